"""Gossip: averages each node's values with those of its neighbours, optionally compressed."""

from jaxdec.gossip.gossip import Gossip, PyTree
from jaxdec.gossip.permute import axis_size, difference, exchange
from jaxdec.gossip.precomputed import PrecomputedGossip
from jaxdec.gossip.wire import all_reduce_bytes

__all__ = [
    "Gossip",
    "PrecomputedGossip",
    "PyTree",
    "all_reduce_bytes",
    "axis_size",
    "difference",
    "exchange",
]
