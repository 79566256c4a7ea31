"""Keeps `jaxdec.gossip.overlapped` of version 0.1 working."""

import jax

from jaxdec._typing import PyTree
from jaxdec.gossip.gossip import Gossip


def mix(
    gossip: Gossip, phase: int, tree: PyTree, key: jax.Array | None, i: int | jax.Array, pieces: int
) -> PyTree:
    """Splits each array of `tree` into `pieces` chunks, and gossips only chunk `i`.

    `phase` selects the mixing matrix of a time-varying topology.
    """
    return gossip.mixed(tree, phase, key, (i, pieces))
