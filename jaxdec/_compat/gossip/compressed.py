"""Keeps `jaxdec.gossip.compressed` of version 0.1 working."""

import jax

from jaxdec._typing import PyTree
from jaxdec.gossip import wire
from jaxdec.gossip.gossip import Gossip


def mix(
    gossip: Gossip, phase: int, tree: PyTree, key: jax.Array | None, compressor: wire.Format
) -> tuple[PyTree, PyTree]:
    """Averages `tree` with the neighbours, compressing what is sent with `compressor`.

    `phase` selects the mixing matrix of a time-varying topology. See `Gossip.compressed`.
    """
    return gossip.compressed(tree, phase, compressor, key)
