"""Keeps `jaxdec.gossip.overlapped` of version 0.1 working."""

import jax

from jaxdec._typing import PyTree
from jaxdec.gossip.gossip import Gossip


def mix(
    gossip: Gossip, phase: int, tree: PyTree, key: jax.Array | None, i: int | jax.Array, pieces: int
) -> PyTree:
    """Applies gossip round `phase` to chunk `i` out of `pieces` chunks of each array in `tree`."""
    return gossip.mixed(tree, phase, key, (i, pieces))
