"""Keeps `jaxdec.gossip.hierarchical` of version 0.1 working."""

import jax

from jaxdec.gossip.gossip import Gossip
from jaxdec.gossip.permute import Links


def mix(gossip: Gossip, x: jax.Array, links: Links, key: jax.Array | None) -> jax.Array:
    """Returns `x` after one round of hierarchical gossip."""
    return gossip._mix_hierarchical(x, links, key)
