"""Tests which axis of each parameter is sharded across a node's devices."""

import jax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

from jaxdec.models import Gpt, Mlp, functional, sharding


def _specs(model, devices, style):
    params = functional(model).params
    found = sharding.specs(model, params, devices, style)
    return {
        jax.tree_util.keystr(path, simple=True, separator=".").removesuffix(".value"): spec
        for path, spec in jax.tree_util.tree_leaves_with_path(found)
    }


@pytest.mark.parametrize("style", ["gpt2", "llama"])
def test_all_of_a_gpts_matrices_are_split_but_its_positions(style):
    model = Gpt((8,), 100, layers=1, heads=4, width=16, style=style, rngs=nnx.Rngs(0))
    found = _specs(model, 4, "tensor")
    params = jax.tree_util.tree_leaves_with_path(functional(model).params)
    matrices = {name for name, (_, x) in zip(found, params, strict=True) if x.ndim > 1}
    whole = {name for name, spec in found.items() if spec == P()}
    assert matrices & whole == ({"positions.embedding"} if style == "gpt2" else set())
    assert found["blocks.0.qkv.kernel"] == P(None, "model")
    assert found["blocks.0.down.kernel"] == P("model")
    biases = {"blocks.0.qkv.bias", "blocks.0.up.bias"} if style == "gpt2" else set()
    assert {name for name in found if name.endswith("bias")} - whole == biases


@pytest.mark.slow
def test_fsdp_splits_the_longest_axis_that_divides():
    model = Mlp((3,), 10, hidden=(9, 12), rngs=nnx.Rngs(0))
    found = _specs(model, 2, "fsdp")
    kernels = [found[f"layers.{i}.kernel"] for i in range(3)]
    assert kernels == [P(), P(None, "model"), P("model")]
    assert {found[f"layers.{i}.bias"] for i in range(3)} == {P()}


def test_a_padded_vocabulary_divides():
    fields = {"layers": 1, "heads": 8, "width": 16, "rngs": nnx.Rngs(0)}
    with pytest.raises(ValueError, match=r"vocabulary of 99 .* vocabulary_multiple=8"):
        _specs(Gpt((8,), 99, **fields), 8, "tensor")
    assert _specs(Gpt((8,), 99, **fields, vocabulary_multiple=8), 8, "tensor")
    with pytest.raises(ValueError, match="vocabulary_multiple=0 must be at least 1"):
        Gpt((8,), 99, **fields, vocabulary_multiple=0)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (Mlp((4,), 3, hidden=(8,), rngs=nnx.Rngs(0)), "Mlp has no split_axes .*; use 'fsdp'"),
        (
            Gpt((8,), 16, layers=1, heads=2, width=16, rngs=nnx.Rngs(0)),
            "heads=2 cannot be split evenly over 4 devices",
        ),
    ],
)
def test_unshardable_models_are_rejected(model, message):
    with pytest.raises(ValueError, match=message):
        _specs(model, 4, "tensor")
