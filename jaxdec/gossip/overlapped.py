"""Models that are mixed in place while gradients are taken, one part after another."""

import functools
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
from jax import lax

from jaxdec._typing import PyTree
from jaxdec.gossip import hierarchical
from jaxdec.gossip.packing import keys_of, parts_of, replaced
from jaxdec.gossip.permute import Links

if TYPE_CHECKING:
    from jaxdec.gossip.gossip import Gossip


def mix(
    gossip: "Gossip",
    phase: int,
    tree: PyTree,
    key: jax.Array | None,
    i: int | jax.Array,
    pieces: int,
) -> PyTree:
    """W x of the i-th pieces of leaves, a part of the tree after another."""
    if gossip.by_shards:
        return jax.tree.map(jnp.add, tree, gossip.round(phase, tree, key))
    leaves, structure = jax.tree.flatten(tree)
    keys = keys_of(key, len(leaves))
    links = gossip.links(phase)
    exchanges = gossip.topology.rounds[phase % gossip.topology.period]
    is_whole = not exchanges or gossip.topology.is_mean(phase)
    parts = parts_of(leaves, 1 if is_whole else gossip.parts, cuts_leaves=gossip.cuts_leaves)
    before: set[int] = set()
    for part in parts:
        now = {index for index, _, _ in part}
        # What arrived before is added up, and its place free, when this part leaves. Nor may a
        # compiler fuse that with what the gradient takes of the same leaf, maybe much later.
        if len(parts) > 1:
            both = sorted(before | now)
            held = lax.optimization_barrier([leaves[index] for index in both])
            for index, leaf in zip(both, held, strict=True):
                leaves[index] = leaf
        for index, j, cuts in part:
            mixed = functools.partial(_leaf, gossip, links=links, key=keys[index])
            leaves[index] = replaced(leaves[index], mixed, i * cuts + j, pieces * cuts)
        before = now
    return jax.tree.unflatten(structure, leaves)


def _leaf(gossip: "Gossip", x: jax.Array, links: Links, key: jax.Array | None) -> jax.Array:
    """W x. What is gathered on hosts is that: x need not be held until then."""
    if x.size == 0:
        return x
    if gossip.local_axis is None:
        return x + gossip.delta(x, links, x.dtype, key).astype(x.dtype)
    return hierarchical.mix(gossip, x, links, key).astype(x.dtype)
