"""The GPU benchmark's sweep takes the same steps in PyTorch as in jaxdec."""

import numpy as np
import pytest
import torch

from experiments.gpu import torch_sweep, workloads
from jaxdec import topology

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("graph", ["ring", "complete"])
def test_a_step_mixes_the_updated_models_by_jaxdecs_matrix(graph):
    def stacked(f):
        rows = ([f(x).detach().flatten() for x in model.parameters()] for model in run.models)
        return torch.stack([torch.cat(row) for row in rows]).numpy()

    run = torch_sweep.SweepRun(workloads.get("lenet", True)._replace(nodes=5), "cpu", graph, 0.3)
    before = stacked(lambda x: x)
    assert (before == before[0]).all()
    run.train(steps=1)
    expected = getattr(topology, graph)(5).matrix(0) @ (before - 0.3 * stacked(lambda x: x.grad))
    np.testing.assert_allclose(stacked(lambda x: x), expected, atol=1e-6)
