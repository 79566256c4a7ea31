"""The round of a phase: one that is compiled alone, or all of them behind a switch."""

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec._typing import PyTree
from jaxdec.xla import dispatch

if TYPE_CHECKING:
    from jaxdec.gossip.gossip import Gossip


def switch(
    gossip: "Gossip", round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
) -> PyTree:
    """round_(phase, *operands), whose phase is a Python int."""
    topology = gossip.topology
    distinct = topology.distinct_phases
    if len(distinct) == 1:
        return round_(distinct[0], *operands)
    if isinstance(phase, int | np.integer):
        dispatch.meet(topology)
        return round_(topology.phase(phase), *operands)
    if gossip.axis_name not in jax.sharding.get_abstract_mesh().manual_axes:
        # Of a phase that each node holds, `vmap` would compute every round and select.
        phase = lax.pmax(phase, gossip.axes)
    index = [distinct.index(topology.phase(p)) for p in range(topology.period)]
    branches = [functools.partial(round_, p) for p in distinct]
    return lax.switch(jnp.asarray(index)[phase % topology.period], branches, *operands)
