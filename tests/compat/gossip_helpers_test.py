"""The gossip helper modules of version 0.1 still compute the same rounds."""

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.gossip import checks, compressed, hierarchical, overlapped, phases


def test_the_helpers_apply_the_mixing_matrix():
    topology = jaxdec.topology.hierarchical(jaxdec.topology.one_peer_exponential(4), 1)
    flat, nested = jaxdec.Gossip(topology), jaxdec.Gossip(topology, local_axis="local")

    def rounds(x):
        return (
            x + phases.switch(flat, flat.round, 1, x, None),
            sum(compressed.mix(flat, 1, x, None, jaxdec.wire.Floating())),
            overlapped.mix(flat, 1, x, None, 0, 1),
            hierarchical.mix(nested, x, nested.links(1), None),
        )

    x = np.arange(4.0)[:, None]
    for mixed in jaxdec.nodes.simulate(jax.vmap(rounds, axis_name="local"))(x):
        np.testing.assert_allclose(mixed, topology.matrix(1) @ x)


def test_the_checks_reject_bad_arguments():
    gossip = jaxdec.Gossip(jaxdec.topology.ring(4), wire_dtype="int8")
    with pytest.raises(TypeError, match="floating-point"):
        checks.check_tree(gossip, 1)
    with pytest.raises(ValueError, match="needs a key"):
        checks.check_key(gossip, None)
