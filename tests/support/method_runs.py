"""Builds runs of a user's methods, and compares them with their NumPy models."""

import numpy as np
import pytest

from jaxdec import topology
from jaxdec.run.build import build
from jaxdec.trainer import arguments
from tests.support import methods
from tests.support.methods import (
    NODES,
    models,
)

RING, ONE_PEER = topology.ring(NODES), topology.one_peer_exponential(NODES)
STEPS = 14


def check(result, expected, mix=None):
    np.testing.assert_allclose(models(result), expected, atol=1e-5)
    if mix is not None:
        sent = result.history["bytes_sent_per_node"][result.summary["steps"]]
        assert sent == pytest.approx(mix.sent, abs=0.5)


def built(optimizer, **fields):
    given = methods.problem() | fields
    del given["verbose"]
    request = arguments.parse(given.pop("model"), given.pop("loss"), optimizer=optimizer, **given)
    return build(
        request.config, request.task, request.optimizer, outer=request.outer, graphs=request.graphs
    )


def shuffled_chain(round_):
    order = np.random.default_rng(round_).permutation(NODES)
    return topology.chain(NODES).matrix(0)[np.ix_(order, order)]
