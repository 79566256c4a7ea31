"""Quantized matrices have the values that their formats define, and stay small in training."""

import os
import shutil

import jax
import numpy as np
import pytest
import qwix
import scipy.stats
from flax import nnx

from jaxdec.contrib.finetuning.models import quantization, quantized_cache, tensors
from jaxdec.errors import ConfigError
from jaxdec.models import from_pretrained, take_apart
from tests.support import tiny_llama


def levels(format):
    """Returns the values that a group can hold, relative to its largest magnitude."""
    if format == "int8":
        return np.arange(-128, 128) / 127.5
    offset = 1 - (1 / 30 + 1 / 32) / 2  # NF4 has quantiles of the normal distribution.
    below, above = (scipy.stats.norm.ppf(np.linspace(0.5, offset, n)) for n in (8, 9))
    return np.concatenate([-below[1:], above]) / above[-1]


def rounded(matrix, format):
    """Returns `matrix` [inputs, outputs] with each entry moved to the nearest level."""
    groups = matrix.reshape(-1, np.gcd(len(matrix), 64), matrix.shape[1])
    most = np.maximum(np.abs(groups).max(axis=1, keepdims=True), 1e-30)
    nearest = np.abs((groups / most)[..., np.newaxis] - levels(format)).argmin(axis=-1)
    return (levels(format)[nearest] * most).reshape(matrix.shape)


@pytest.mark.parametrize(("format", "bits"), [("int8", 8.25), ("nf4", 4.25)])
def test_entries_move_to_the_nearest_level(format, bits):
    matrix = np.random.default_rng(0).normal(size=(128, 5)).astype("f")
    matrix[:64] *= np.array([0, 1, 10, 1e-3, 1], "f")
    parts = quantization.quantize(matrix, format)
    assert 8 * sum(x.nbytes for x in parts) == bits * matrix.size
    found, expected = np.asarray(quantization.dequantize(*parts, "f")), rounded(matrix, format)
    is_tie = np.abs(expected) == np.abs(expected).reshape(2, 64, 5).max(axis=1).repeat(64, axis=0)
    np.testing.assert_allclose(found[~is_tie], expected[~is_tie], rtol=2**-8)  # Scales are rounded.
    np.testing.assert_allclose(found, expected, rtol=2**-6)


@pytest.mark.weekly("int8-False")
@pytest.mark.slow
@pytest.mark.parametrize(("format", "scans"), [("int8", False), ("nf4", True)])
def test_a_model_computes_with_the_restored_matrices(format, scans, tmp_path):
    options = dict(lora_rank=2, scan_layers=scans)
    model = from_pretrained(tiny_llama.folder(), quantize=format, **options)
    weights = tiny_llama.weights()
    for name in filter(lambda name: "_proj" in name, weights):
        parts = quantization.quantize(weights[name].T, format)
        weights[name] = np.asarray(quantization.dequantize(*parts, "f")).T.copy()
    plain = from_pretrained(tiny_llama.write(tmp_path, weights), **options)

    @jax.jit
    def loss_and_gradient(model):
        graph, adapters, frozen = nnx.split(model, nnx.LoRAParam, ...)
        return jax.value_and_grad(
            lambda x: (nnx.merge(graph, x, frozen)(np.arange(10).reshape(2, 5)) ** 2).mean()
        )(adapters)

    for x, y in zip(*(jax.tree.leaves(loss_and_gradient(m)) for m in (model, plain)), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-5)


def test_shapes_need_no_weights_and_the_backward_pass_keeps_no_float_matrix(monkeypatch):
    monkeypatch.setattr(tensors.Checkpoint, "read", None)
    pure = take_apart(from_pretrained(tiny_llama.folder(), lora_rank=2, quantize="nf4", lazy=True))

    def backward(params, frozen):
        def loss(params):
            tokens = np.ones((1, 5), np.int32)
            arrays = params, pure.statistics, frozen
            return pure.call(lambda m: m(tokens).sum(), *arrays, None, True)[0]

        return jax.vjp(loss, params)[1]

    kept = {x.shape for x in jax.tree.leaves(jax.eval_shape(backward, pure.params, pure.frozen))}
    assert (2, 8, 24) in kept
    assert (2, 16, 24) not in kept


@pytest.mark.parametrize(
    ("options", "message"),
    [({"quantize": "nf8", "lora_rank": 2}, "did you mean nf4"), ({"quantize": "nf4"}, "lora_rank")],
)
def test_errors(options, message):
    with pytest.raises(ConfigError, match=message):
        from_pretrained(tiny_llama.folder(), **options)


def test_the_codes_are_those_of_qwix_also_at_the_borders_between_levels():
    near = np.array(quantization.NF4_BORDERS, "f").view("i")[:, np.newaxis] + np.arange(-31, 33)
    matrix = near.astype("i").view("f").T
    matrix[0] = 1  # The scale.
    matrix = np.hstack([matrix, np.random.default_rng(0).normal(size=(64, 2100)).astype("f")])
    with jax.numpy_rank_promotion("allow"):
        expected = qwix.quantize(jax.device_put(matrix), "nf4", channelwise_axes=[1])
    codes, scales = quantization.quantize(matrix, "nf4")
    found = np.stack([codes & 15, codes >> 4], axis=1).reshape(matrix.shape)
    np.testing.assert_array_equal(found, expected.qvalue.astype("uint8"))
    np.testing.assert_array_equal(scales, expected.scale.astype("bfloat16"))


@pytest.fixture
def reads(tmp_path, monkeypatch):
    """Empties the cache, and lists the matrices that are read from a published model."""
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", tmp_path / "assets")
    found, read = [], tensors.Checkpoint.read

    def counted(self, name):
        found.extend([name] * ("_proj" in name))
        return read(self, name)

    monkeypatch.setattr(tensors.Checkpoint, "read", counted)
    return found


def loaded(folder, format="nf4"):
    model = from_pretrained(folder, lora_rank=1, quantize=format)
    return [np.asarray(x).tobytes() for x in jax.tree.leaves(nnx.state(model))]


@pytest.mark.slow
def test_each_matrix_is_read_once_and_then_cached(reads, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("jaxdec.data.progress._LOG_SECONDS", 0)
    folder = tiny_llama.write(tmp_path / "model")
    first = loaded(folder)
    assert len(reads) == len(set(reads)) == 14
    assert "quantizing the weights: 0%" in capsys.readouterr().err
    assert (loaded(folder), len(reads), capsys.readouterr().err) == (first, 14, "")
    assert loaded(folder, "int8") != first

    reads.clear()
    [entry] = quantized_cache.folder().glob("*/*.up_proj.*.nf4.npz")
    content = bytearray(entry.read_bytes())
    content[len(content) // 2] ^= 1
    entry.write_bytes(content)
    assert (loaded(folder), len(reads)) == (first, 2)
    shutil.rmtree(quantized_cache.folder())
    assert loaded(folder) == first


def test_a_change_that_the_digest_misses_replaces_the_entries(reads, tmp_path, monkeypatch):
    monkeypatch.setattr("jaxdec.storage.digest", lambda path: "")
    folder = tiny_llama.write(tmp_path / "model")
    loaded(folder)
    tiny_llama.write(tmp_path / "model", tiny_llama.weights(seed=1))
    os.utime(tmp_path / "model" / "model.safetensors", (1, 1))
    found = loaded(folder)
    assert len(list(quantized_cache.folder().glob("*/*"))) == 5
    assert found == loaded(tiny_llama.write(tmp_path / "other", tiny_llama.weights(seed=1)))


def test_a_cache_that_cannot_be_written_only_warns(reads, tmp_path):
    (tmp_path / "assets").touch()
    with pytest.warns(UserWarning, match="set HF_ASSETS_CACHE to a folder with room"):
        loaded(tiny_llama.folder())
    assert len(reads) == 14


def test_an_entry_of_the_first_format_is_read(reads):
    entry = quantized_cache.folder() / "model-9372c470" / "w.npz"
    entry.parent.mkdir(parents=True)
    np.savez(entry, version="v", codes=np.uint8([[0xF0]]), scales=np.uint16([[0x4000]]))
    parts = quantized_cache.get("model", "w", "v", compute=None)
    np.testing.assert_array_equal(quantization.dequantize(*parts, "f"), [[-2], [2]])
