"""Keeps `jaxdec.gossip.phases` of version 0.1 working."""

from collections.abc import Callable

import jax

from jaxdec._typing import PyTree
from jaxdec.gossip.gossip import Gossip


def switch(
    gossip: Gossip, round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
) -> PyTree:
    """Calls `round_(phase, *operands)` with the gossip round index `phase` as a Python integer.

    A traced `phase` selects among the rounds with `lax.switch`.
    """
    return gossip._select_round(round_, phase, *operands)
