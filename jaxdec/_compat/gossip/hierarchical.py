"""Keeps `jaxdec.gossip.hierarchical` of version 0.1 working."""

import jax

from jaxdec.gossip.gossip import Gossip
from jaxdec.gossip.permute import Links


def mix(gossip: Gossip, x: jax.Array, links: Links, key: jax.Array | None) -> jax.Array:
    """Returns `x` after averaging it within each host and gossiping it between hosts."""
    return gossip._mix_hierarchical(x, links, key)
