"""Rounds whose messages are compressed, and say so: for algorithms that make up for the error."""

from typing import TYPE_CHECKING

import jax

from jaxdec._typing import PyTree
from jaxdec.gossip import wire
from jaxdec.gossip.packing import by_shard, map_leaves
from jaxdec.gossip.permute import links_of, mixed_messages

if TYPE_CHECKING:
    from jaxdec.gossip.gossip import Gossip


def mix(
    gossip: "Gossip", phase: int, tree: PyTree, key: jax.Array | None, compressor: wire.Format
) -> tuple[PyTree, PyTree]:
    """q(x) and W q(x) − q(x) of every leaf x, in the dtype of sums; an exact mean is no `psum`."""

    def leaves(tree: PyTree, key: jax.Array | None) -> tuple[PyTree, PyTree]:
        rounds = gossip.topology.rounds
        links = links_of(rounds[phase % len(rounds)], gossip.axis_name)

        def leaf(x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
            if x.size == 0:
                empty = x.astype(wire.sum_dtype(x.dtype))
                return empty, empty
            return mixed_messages(x, compressor, links, key, gossip.axis_name, is_lossy=False)

        pairs = map_leaves(leaf, tree, key)
        return jax.tree.transpose(jax.tree.structure(tree), jax.tree.structure((0, 0)), pairs)

    if gossip.specs is None:
        return leaves(tree, key)
    return by_shard(leaves, gossip.specs, (gossip.specs, gossip.specs))(tree, key)
