"""Tests the GPT's Llama layers and memory-saving paths against plain implementations."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from scipy import special

import jaxdec
from jaxdec.algorithms.blocks import decay_mask
from jaxdec.models import Gpt, attention
from jaxdec.run.tasks import chunked, classification
from tests.support import cudnn
from tests.support.compilation import compiled

LLAMA = dict(style="llama", kv_heads=2, mlp=24, rope_base=50.0, tie_embeddings=False)
TOKENS = np.random.default_rng(0).integers(0, 12, (4, 8)).astype(np.int32)
BATCH = {"inputs": TOKENS[:, :-1], "labels": np.where(TOKENS == 3, -1, TOKENS)[:, 1:]}


def _initialized(**fields):
    fields = dict(layers=2, heads=4, width=32) | fields
    return Gpt((7,), 12, **fields, rngs=nnx.Rngs(jax.random.key(0, impl="rbg")))


def _model(**fields):
    """Returns a small GPT whose parameters are all random, including its scales and biases."""
    rng = np.random.default_rng(0)
    shapes = nnx.eval_shape(lambda: _initialized(**fields))
    return jax.tree.map(lambda x: jnp.asarray(rng.normal(0, 0.4, x.shape), x.dtype), shapes)


def _loss_and_gradient(model, smoothing=0.0):
    loss = classification.make_loss(smoothing)
    f = jax.value_and_grad(lambda model: loss(model, BATCH, jax.random.key(0), True), has_aux=True)
    return compiled(f)(model)


def _assert_close(found, expected):
    for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5)


def _numpy_llama(weights, tokens):
    """Returns the logits of one sequence, computed one head and one position at a time."""

    def norm(x, layer):
        return x / np.sqrt(np.mean(x**2, -1, keepdims=True) + 1e-5) * layer["scale"]

    def rotary(x):
        angles = np.outer(np.arange(len(x)), 50.0 ** (-np.arange(4) / 4))
        return (x[:, :4] + 1j * x[:, 4:]) * np.exp(1j * angles)

    x = weights["embed"]["embedding"][tokens]
    for block in weights["blocks"].values():
        columns = norm(x, block["attention_norm"]) @ block["qkv"]["kernel"]
        q0, q1, k0, v0, q2, q3, k1, v1 = np.split(columns, 8, axis=1)
        heads = []
        for q, k, v in ((q0, k0, v0), (q1, k0, v0), (q2, k1, v1), (q3, k1, v1)):
            scores = (rotary(q) @ rotary(k).conj().T).real / np.sqrt(8)
            heads.append([special.softmax(s[: t + 1]) @ v[: t + 1] for t, s in enumerate(scores)])
        x = x + np.hstack(heads) @ block["attention_out"]["kernel"]
        gate, up = (norm(x, block["mlp_norm"]) @ block[name]["kernel"] for name in ("gate", "up"))
        x = x + (gate * special.expit(gate) * up) @ block["down"]["kernel"]
    return norm(x, weights["norm"]) @ weights["head"]["embedding"].T


@pytest.mark.slow
def test_llama_matches_numpy():
    model = _model(**LLAMA)
    weights = jax.tree.map(lambda x: np.asarray(x, float), nnx.to_pure_dict(nnx.state(model)))
    expected = np.stack([_numpy_llama(weights, row) for row in BATCH["inputs"]])
    _assert_close(compiled(Gpt.__call__)(model, BATCH["inputs"]), expected)


def _unstacked(stacked, like):
    """Returns the unrolled model `like`, with the parameters of a scanned model."""
    values = dict(nnx.to_flat_state(nnx.state(stacked)))

    def pick(path, x):
        if path[0] != "blocks":
            return values[path]
        layers = np.asarray(values["blocks", "layers", *path[2:]][...])
        return x.replace(layers.reshape(-1, *x.shape)[path[1]])

    return nnx.merge(nnx.graphdef(like), nnx.map_state(pick, nnx.state(like)))


@pytest.mark.weekly("fields0")
@pytest.mark.slow
@pytest.mark.parametrize("fields", [LLAMA | {"remat": True}, {"dropout": 0.2}])
def test_scanned_layers_match_unrolled_layers(fields):
    scanned, like = _model(**fields, scan_layers=True), _model(**fields)
    loss, grads = _loss_and_gradient(scanned)
    _assert_close((loss, _unstacked(grads, like)), _loss_and_gradient(_unstacked(scanned, like)))


@pytest.mark.slow
def test_scanned_layers_start_differently_and_only_their_kernels_decay():
    layers = compiled(lambda: _initialized(scan_layers=True))().blocks.layers
    first, second = layers.up.kernel[...]
    assert np.std(first - second) == pytest.approx(0.02 * 2**0.5, rel=0.1)
    mask = decay_mask("matrices")(nnx.to_pure_dict(nnx.state(layers)))
    decayed = {path[-1].key for path, decays in jax.tree.leaves_with_path(mask) if decays}
    assert decayed == {"kernel"}


@pytest.mark.slow
def test_a_scanned_program_does_not_grow_with_depth():
    def lines(layers):
        gradient = jax.jit(jax.grad(lambda model: model(BATCH["inputs"]).sum()))
        return gradient.lower(_model(layers=layers, scan_layers=True)).as_text().count("\n")

    assert lines(3) == lines(30)


def _lower_the_limits(monkeypatch):
    """Makes tiny models chunk their logits and recompute their attention."""
    monkeypatch.setattr(
        classification, "MAX_LOGITS", 12
    )  # 4 chunks in training, the last one padded
    monkeypatch.setattr(attention, "MAX_STORED_SCORES", 0)


@pytest.mark.slow
def test_chunking_and_recomputation_change_no_result(monkeypatch):
    model = _model(layers=1, dropout=0.2)
    expected = _loss_and_gradient(model, smoothing=0.1)
    _lower_the_limits(monkeypatch)
    _assert_close(_loss_and_gradient(model, smoothing=0.1), expected)


def test_gpt2_stores_neither_logits_nor_attention_scores():
    model = nnx.eval_shape(lambda: Gpt((1024,), 50_257, layers=1, rngs=nnx.Rngs(0)))
    batch = dict.fromkeys(BATCH, np.zeros((8, 1024), np.int32))
    loss = functools.partial(classification.make_loss(), batch=batch, key=None, train=True)
    residuals = jax.eval_shape(lambda model: jax.vjp(loss, model, has_aux=True)[1], model)
    assert max(x.size for x in jax.tree.leaves(residuals)) == 50_257 * 768  # the embedding


@pytest.mark.slow
@pytest.mark.weekly("None-*", "fsdp-False-*", "tensor-True-per_device3")
@pytest.mark.parametrize(
    ("style", "scan", "per_device"),
    [
        (None, True, (4, 8, 4, 8)),
        ("fsdp", True, (2, 8, 4, 8)),
        ("fsdp", False, (2, 8, 4, 8)),
        ("tensor", True, (4, 8, 2, 8)),
    ],
)
def test_fit_with_every_memory_option_matches_a_plain_step(
    style, scan, per_device, monkeypatch, capsys
):
    model = _model(**LLAMA, scan_layers=scan, remat=True)
    expected = jax.tree.map(lambda x, g: x - 0.1 * g, model, _loss_and_gradient(model)[1])
    _lower_the_limits(monkeypatch)
    shapes, kernel = set(), jax.nn.dot_product_attention

    def emulated_cudnn(q, k, v, implementation, **options):
        shapes.add(q.shape)
        return kernel(q, k, v, **options)

    monkeypatch.setattr(attention, "cudnn_obstacle", lambda *_, **__: None)
    monkeypatch.setattr(jax.nn, "dot_product_attention", emulated_cudnn)
    options = dict(lift="mesh", mesh={"model": 2}, model_parallel=style) if style else {}
    result = jaxdec.fit(
        model,
        classification.make_loss(),
        train=jaxdec.each_node(lambda _: BATCH),
        test=BATCH,
        optimizer=optax.sgd(0.1),
        nodes=2,
        batch_size=8,
        steps=1,
        **options,
    )
    _assert_close(result.model, expected)
    assert per_device in shapes
    assert "attention: cuDNN" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("capability", "fields", "described"),
    [
        (9.0, {}, "cuDNN flash attention"),
        (7.5, {}, "compute capability 8.0"),
        (9.0, {"dtype": "float32"}, "needs dtype='bfloat16'"),
        (8.0, {"dtype": "float16"}, "cuDNN flash attention"),
        (9.0, {"heads": 8}, "multiple of 8 up to 256, not 4"),
        (9.0, {"head_size": 256}, "cuDNN flash attention"),
        (8.9, {"head_size": 256}, "up to 128, not 256"),
        (12.0, {"head_size": 256}, "up to 128, not 256"),
        (9.0, {"dropout": 0.1}, "does not support dropout"),
        (9.0, {"flash_attention": False}, "flash_attention=False"),
    ],
)
def test_the_logged_attention_is_the_one_that_is_traced(capability, fields, described, monkeypatch):
    cudnn.install(monkeypatch, capability)
    model = _model(**LLAMA | {"dtype": "bfloat16", "layers": 1} | fields)
    assert described in model.describe_attention()
    gradient = jax.grad(lambda model: model(BATCH["inputs"], jax.random.key(0)).sum())
    traced = jax.make_jaxpr(jax.vmap(gradient))(jax.tree.map(lambda x: np.stack([x, x]), model))
    assert ("dot_product_attention_bwd" in str(traced)) == ("XLA" not in model.describe_attention())


@pytest.mark.oldest
@pytest.mark.parametrize(("length", "described"), [(6, "cuDNN flash"), (7, "over 6 tokens")])
def test_the_logged_attention_of_packed_rows_is_traced(length, described, monkeypatch):
    cudnn.install(monkeypatch)
    monkeypatch.setattr(attention, "MAX_MASKED_LENGTH", 6)
    model, tokens = _model(dtype="bfloat16", layers=1), TOKENS[:, :length]
    line = model.describe_attention(length)
    assert (described if jax.__version_info__ >= (0, 11, 1) else "jax 0.11.1") in line
    traced = jax.make_jaxpr(lambda model: model(tokens, segments=tokens))(model)
    assert ("dot_product_attention_fwd" in str(traced)) == ("XLA" not in line)


@pytest.mark.parametrize(
    ("fields", "message"),
    [({"kv_heads": 3}, "kv_heads=3 must divide heads=4"), ({"mlp": 0}, "mlp=0 must be positive")],
)
def test_invalid_sizes_are_named(fields, message):
    with pytest.raises(ValueError, match=message):
        _initialized(**fields)


@pytest.mark.slow
@pytest.mark.parametrize("trained", [(0, 1), (0,), (1,)])
def test_chunks_give_the_gradient_of_whatever_is_trained(trained):
    rng = np.random.default_rng(0)
    inputs = [np.float32(rng.normal(size=shape)) for shape in ((12, 5), (4, 7, 5))]

    def score(logits, labels):
        total, correct = classification.token_scores(logits, labels)
        return {"loss": total, "accuracy": correct}

    def whole(head, x):
        return score(jnp.einsum("btd,vd->btv", x, head), BATCH["labels"])["loss"] / 3

    def in_chunks(head, x):
        return chunked.sums(score, (50, 100), head, x, BATCH["labels"])["loss"] / 3

    _assert_close(*(jax.jit(jax.value_and_grad(f, trained))(*inputs) for f in (in_chunks, whole)))
