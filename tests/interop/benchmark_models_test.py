"""The GPU benchmark times the same models in PyTorch as in jaxdec."""

import jax
import pytest
import torch
from flax import nnx

from experiments.gpu import config, torch_models, workloads
from jaxdec import models

pytestmark = pytest.mark.torch


def in_jaxdec(name, workload):
    if name == "resnet20":
        return models.ResNet20(workload.shape, 10, rngs=nnx.Rngs(0))
    if workload.sizes and name != "wmt":
        sizes = workload.sizes._asdict()
        return models.Gpt(workload.shape, sizes.pop("vocabulary"), **sizes, rngs=nnx.Rngs(0))
    return config.build(name, workload, nnx.Rngs(0))


@pytest.mark.parametrize("name", workloads.WORKLOADS)
def test_both_sides_have_as_many_parameters(name):
    workload = workloads.WORKLOADS[name]
    with torch.device("meta"):
        theirs = sum(x.numel() for x in torch_models.build(name, workload).parameters())
    ours = jax.eval_shape(lambda: nnx.state(in_jaxdec(name, workload), nnx.Param))
    second_biases = 2 * 4 * 256 if name == "lstm" else 0  # PyTorch has two in each gate.
    assert theirs == sum(x.size for x in jax.tree.leaves(ours)) + second_biases
