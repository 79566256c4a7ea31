"""Loading rejects what it does not understand, and packed rows do not mix their examples.

tests/interop compares the logits with those of transformers.
"""

import json
import pathlib
import pickle

import jax
import numpy as np
import pytest
from flax import nnx

import jaxdec
from jaxdec.data import packing
from jaxdec.data.packing import Tokens
from jaxdec.errors import ConfigError
from jaxdec.loop.results import model_files
from jaxdec.models import Gpt, attention, blocked_attention, from_pretrained, lora, take_apart
from jaxdec.xla.tracing.jaxprs import jaxprs_of
from tests.support import tiny_llama

NORM, EMBEDDING = "model.norm.weight", "model.embed_tokens.weight"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model_type": "gemma"}, "model_type='gemma' in .* choices: gemma3_text, gpt2, llama"),
        ({"hidden_act": "gelu"}, "use a model with hidden_act='silu'"),
        ({"rope_scaling": {"type": "yarn", "factor": 4}}, "rope_scaling={'type': 'yarn'"),
        ({"rope_parameters": {"partial_rotary_factor": 0.5}}, "partial_rotary_factor"),
        ({"quantization_config": {"bits": 4}}, "quantization_config=.* quantize='nf4'"),
        ({"sliding_window": 8}, "sliding_window=8 .* sliding_window=None"),
        ({"is_causal": False}, "use a model with is_causal=True"),
        ({"model_type": "gemma3_text", "final_logit_softcapping": 30}, "softcapping=None"),
        ({"model_type": "mistral", "layer_types": ["linear_attention"] * 2}, "layer_types="),
        ({"model_type": "qwen2", "use_sliding_window": True}, "use_sliding_window=True"),
        ({"model_type": "qwen2", "layer_types": ["sliding_attention"] * 2}, "layer_types="),
        ({"model_type": "qwen2"}, "has no tensor model.layers.0.self_attn.k_proj.bias"),
        ({"num_hidden_layers": 1}, "has a tensor model.layers.1.* implies no such tensor"),
        ({"vocab_size": 300}, r"of shape \(260, 16\), .* implies the shape \(300, 16\)"),
        ({"tie_word_embeddings": False}, "has no tensor lm_head.weight"),
    ],
)
def test_a_setting_is_never_ignored(settings, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        from_pretrained(tiny_llama.write(tmp_path, **settings))


def test_keys_that_transformers_ignores_are_accepted(tmp_path):
    keys = dict(my_note="v2", sliding_window=128, partial_rotary_factor=1.0, is_decoder=False)
    keys |= dict(quantization_config=None, rope_scaling={"type": "default", "factor": 1.0})
    model = from_pretrained(tiny_llama.write(tmp_path, **keys), lazy=True)
    assert model.block_at(()).rope_scaling is None


@pytest.mark.parametrize(
    ("tensors", "message"),
    [
        ({"score.weight": np.ones(2, "f")}, "score.weight .* implies no such tensor"),
        ({"lm_head.weight": np.ones((260, 16), "f")}, "differs from the embedding"),
        ({NORM: np.ones(16, np.int8)}, f"stores {NORM} as I8"),
    ],
)
def test_a_tensor_is_never_ignored(tensors, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        from_pretrained(tiny_llama.write(tmp_path, tiny_llama.weights() | tensors))


def test_a_copy_of_the_embedding_and_names_without_a_prefix_are_understood(tmp_path):
    weights = tiny_llama.weights()
    saved = {name.removeprefix("model."): x for name, x in weights.items()}
    model = from_pretrained(
        tiny_llama.write(tmp_path, saved | {"lm_head.weight": weights[EMBEDDING]})
    )
    np.testing.assert_array_equal(model.embed.embedding[...], weights[EMBEDDING])


def test_missing_or_damaged_files_are_one_error(tmp_path):
    with pytest.raises(ConfigError, match=r"is not a folder with a config\.json"):
        from_pretrained(tmp_path / "nowhere")
    weights = pathlib.Path(tiny_llama.write(tmp_path), "model.safetensors")
    weights.write_bytes(weights.read_bytes()[:-1])
    with pytest.raises(ConfigError, match=r"model\.safetensors cannot be read"):
        from_pretrained(tmp_path)
    weights.unlink()
    with pytest.raises(ConfigError, match=r"has no model\.safetensors"):
        from_pretrained(tmp_path)


@pytest.mark.weekly("gpt2")
@pytest.mark.slow
@pytest.mark.parametrize("style", ["gpt2", "llama"])
def test_a_packed_batch_has_the_loss_and_gradient_of_its_examples(style, monkeypatch):
    if style == "llama":  # The other path of attention.
        monkeypatch.setattr(attention, "MIN_SPLIT_LENGTH", 8)
        monkeypatch.setattr(blocked_attention, "MIN_BLOCK", 4)
    model = Gpt((16,), 20, 2, 2, 8, style, scan_layers=True, rngs=nnx.Rngs(0))
    model = jax.tree.map(lambda x: x * (1 if x.ndim == 1 else 20), model)
    rng = np.random.default_rng(0)
    examples = [Tokens(rng.integers(20, size=n), np.arange(n) > n // 3) for n in (6, 7, 5, 9, 4)]
    packed = packing.pack([examples], 16).tree
    assert len(packed["inputs"]) == 2

    def padded(x, fill):
        return np.pad(x, (0, 16 - len(x)), constant_values=fill)

    single = {
        "inputs": np.stack([padded(ids[:-1], 0) for ids, _ in examples]),
        "labels": np.stack([padded(np.where(mask, ids, -1)[1:], -1) for ids, mask in examples]),
    }
    loss = jax.jit(
        jax.value_and_grad(lambda m, batch: jaxdec.make_loss()(m, batch, None, False)[0])
    )
    for x, y in zip(
        *(jax.tree.leaves(loss(model, each)) for each in (packed, single)), strict=True
    ):
        np.testing.assert_allclose(x, y, atol=1e-5)


@pytest.mark.slow
def test_the_adapters_gradients_are_those_of_plain_products(monkeypatch):
    model = from_pretrained(tiny_llama.folder(), lora_rank=2)
    model = jax.tree.map(lambda x: np.asarray(x) + np.float32(0.1), model)  # B starts at zero.

    def gradient():
        return jax.jit(jax.grad(lambda m: (m(np.arange(10).reshape(2, 5)) ** 2).mean()))(model)

    found = gradient()
    monkeypatch.setattr(lora, "_expand", lambda low, b: low @ b)
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(gradient()), strict=True):
        np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-6)


def _product_shapes(jaxpr):
    for equation in jaxpr.eqns:
        if equation.primitive.name == "dot_general":
            yield tuple(sorted(equation.outvars[0].aval.shape))
        for inner in jaxprs_of(equation):
            yield from _product_shapes(inner)


@pytest.mark.slow
@pytest.mark.parametrize("remat", [False, True])
@pytest.mark.parametrize("rank", [0, 2])
def test_frozen_weights_get_no_gradient(rank, remat):
    model = from_pretrained(tiny_llama.folder(), lora_rank=rank, remat=remat, scan_layers=not remat)
    pure, tokens = take_apart(model), np.ones((1, 5), np.int32)

    def loss(params, frozen):
        return pure.call(lambda m: m(tokens).sum(), params, pure.statistics, frozen, None, True)[0]

    shapes = set(_product_shapes(jax.make_jaxpr(jax.grad(loss))(pure.params, pure.frozen).jaxpr))
    of_weights = {(16, 260), (16, 24)}
    assert shapes & of_weights == (set() if rank else of_weights)


def test_an_adapter_ignores_its_own_config_and_can_get_another_base_model(tmp_path):
    adapter, quantized = tmp_path / "adapter", {"quantization_config": {"load_in_4bit": True}}
    model = from_pretrained(tiny_llama.folder(), lora_rank=1)
    model_files.write_published(model, adapter, "peft", None)
    (adapter / "config.json").write_text(json.dumps(tiny_llama.CONFIG | quantized))
    assert from_pretrained(adapter, lora_rank=1, lazy=True).origin.base is None

    path = adapter / "adapter_config.json"
    for name in (tiny_llama.write(tmp_path / "4bit", **quantized), str(tmp_path / "missing")):
        path.write_text(
            json.dumps(json.loads(path.read_text()) | {"base_model_name_or_path": name})
        )
        with pytest.raises(ConfigError, match=r"set model\.base to"):
            from_pretrained(adapter)
    other = tiny_llama.write(tmp_path / "other", weights := tiny_llama.weights(seed=1))
    model = from_pretrained(adapter, base=other, lora_rank=1)
    np.testing.assert_array_equal(model.embed.embedding[...], weights[EMBEDDING])
    model_files.write_published(model, tmp_path / "next", "peft", None)
    assert other in (tmp_path / "next" / "adapter_config.json").read_text()
    with pytest.raises(ConfigError, match="needs an adapter"):
        from_pretrained(other, base=other)


@pytest.mark.parametrize("name", ["LoraAdapter", "LoraLinear", "StackedLoraParam"])
def test_the_layers_are_where_pickled_results_look_for_them(name):
    assert issubclass(
        pickle.loads(f"cjaxdec.models.lora\n{name}\n.".encode()), nnx.Module | nnx.Param
    )
