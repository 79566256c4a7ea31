"""Keeps `jaxdec.gossip.phases` of version 0.1 working."""

from collections.abc import Callable

import jax

from jaxdec._typing import PyTree
from jaxdec.gossip.gossip import Gossip


def switch(
    gossip: Gossip, round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
) -> PyTree:
    """Calls the function `round_(phase, *operands)` with `phase` as a Python integer.

    `phase` selects the mixing matrix of a time-varying topology. If it is a traced value, the call
    goes through `lax.switch`, with one branch per matrix.
    """
    return gossip._select_round(round_, phase, *operands)
