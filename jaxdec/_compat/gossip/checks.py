"""Keeps `jaxdec.gossip.checks` of version 0.1 working."""

import jax

from jaxdec._typing import PyTree
from jaxdec.gossip.gossip import Gossip, _missing_key_message


def check_tree(gossip: Gossip, tree: PyTree) -> None:
    """Checks the dtypes of the leaves and the size of the node axis."""
    gossip._check_tree(tree)


def check_key(gossip: Gossip, key: jax.Array | None) -> None:
    """Raises ValueError if the wire format needs a PRNG key and none is given."""
    gossip._check_key(key)


needs_key = _missing_key_message
