"""What gossip asks of its arguments, before anything is compiled."""

from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp

from jaxdec._typing import PyTree
from jaxdec.gossip import stack_inspection
from jaxdec.gossip.permute import axis_size

if TYPE_CHECKING:
    from jaxdec.gossip.gossip import Gossip


def check_tree(gossip: "Gossip", tree: PyTree) -> None:
    """Refuse leaves without a mean, and an axis without the topology's nodes.

    Raises:
      TypeError: a leaf is not floating-point.
      ValueError: an axis has another number of nodes than the topology.
    """
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if not jnp.issubdtype(jnp.result_type(leaf), jnp.floating):
            raise TypeError(
                f"gossip averages floating-point leaves; {jax.tree_util.keystr(path)} has "
                f"dtype {jnp.result_type(leaf)}: leave it out of the tree"
            )
    if not any(gossip.topology.rounds):  # nobody talks, and no axis is needed
        return
    stack_inspection.check_none_skips(gossip.axes)
    for axis, size in zip(gossip.axes, (gossip.between.n, gossip.topology.local), strict=False):
        if axis_size(axis) != size:
            raise ValueError(
                f"{gossip.topology.name} has {size} nodes for the axis {axis!r}, which has "
                f"{axis_size(axis)}; make both equal"
            )


def check_key(gossip: "Gossip", key: jax.Array | None) -> None:
    """Refuse a wire format that draws without a key.

    Raises:
      ValueError: it does.
    """
    if key is None and gossip.is_int8:
        raise ValueError(needs_key(f"wire_dtype={gossip.wire_dtype!r}"))


def needs_key(what: str) -> str:
    """What to write where a key is missing."""
    return (
        f"{what} draws at random and needs a key, the same on all nodes and new in every step; "
        "write key=jax.random.fold_in(jax.random.key(seed), step) for gossip or update"
    )
