"""Gossip that treats each link on its own: one message per neighbour, and one-way links.

These functions run one round of the methods of `Gossip` with the same names.
"""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import DTypeLike

from jaxdec._typing import PyTree
from jaxdec.gossip import permute, wire
from jaxdec.gossip.packing import map_leaves
from jaxdec.gossip.permute import PermuteLink
from jaxdec.topology import Topology, blocks, functions
from jaxdec.topology.core import MAX_MESSAGES

Formats = Callable[[DTypeLike], wire.Format]  # The wire format for a leaf of each dtype.


def neighbours(
    tree: PyTree,
    key: jax.Array | None,
    links: list[PermuteLink],
    slots: int,
    formats: Formats,
    axis: str,
) -> tuple[PyTree, jax.Array]:
    """Returns the neighbours' trees and their weights, padded to at least `slots` rows."""
    spare = max(0, slots - len(links))

    def leaf(x: jax.Array, key: jax.Array | None) -> jax.Array:
        if x.size == 0 or not links:
            return jnp.broadcast_to(x, (len(links) + spare, *x.shape))
        message, decode = formats(x.dtype).encode(x, key)
        arrived = (permute.receive(message, link, axis) for link in links)
        return jnp.stack([decode(each).astype(x.dtype) for each in arrived] + [x] * spare)

    weights = jnp.array([*map(_weight, links)] + [0.0] * spare, jnp.result_type(float))
    return map_leaves(leaf, tree, key), weights


def send(
    tree: PyTree,
    key: jax.Array | None,
    links: list[PermuteLink],
    table: np.ndarray,
    formats: Formats,
    axis: str,
) -> tuple[PyTree, jax.Array]:
    """Returns the rows that this node's peers in `table` have for it, and their links' weights."""
    if not links:
        return tree, jnp.zeros(table.shape[1])
    senders = jnp.stack([permute.sender(link, axis) for link in links])
    is_from = senders[:, None] == permute.select_for_node(table, axis)[None]  # [links, slots]
    link_weights = jnp.array([*map(_weight, links)], jnp.result_type(float))
    weights = jnp.where(is_from, link_weights[:, None], 0).sum(axis=0)

    def leaf(rows: jax.Array, key: jax.Array | None) -> jax.Array:
        if rows.size == 0:
            return rows
        form = formats(rows.dtype)
        arrived = jnp.stack([_row_from(link, rows, form, key, table, axis) for link in links])
        has_arrived = lax.broadcast_in_dim(weights > 0, rows.shape, [0])
        return jnp.where(has_arrived, _row(arrived, is_from.argmax(axis=0)), rows)

    return map_leaves(leaf, tree, key), weights


def check_rows(tree: PyTree, slots: int) -> None:
    """Raises ValueError unless each leaf has one row per slot."""
    for path, x in jax.tree.leaves_with_path(tree):
        if jnp.shape(x)[:1] != (slots,):
            raise ValueError(
                f"gossip.send got tree{jax.tree_util.keystr(path)} of shape {jnp.shape(x)}, but "
                f"gossip.slots={slots}; give each array a first axis of that size"
            )


def _row_from(
    link: PermuteLink,
    rows: jax.Array,
    form: wire.Format,
    key: jax.Array | None,
    table: np.ndarray,
    axis: str,
) -> jax.Array:
    """Returns the row that this node's sender in `link` has for it, or any if it has no sender."""
    if isinstance(link.source, jax.Array):  # Simulated nodes, whose graph is an argument.
        slot = jnp.argmax(jnp.asarray(table)[link.source] == lax.axis_index(axis))
        message, decode = form.encode(_row(lax.all_gather(rows, axis), (link.source, slot)), key)
        return decode(message).astype(rows.dtype)
    nodes, source = np.arange(len(table)), np.array(link.source)
    receiver = nodes.copy()
    receiver[source[source != nodes]] = nodes[source != nodes]
    slot = permute.select_for_node(np.argmax(table == receiver[:, None], axis=1), axis)
    message, decode = form.encode(_row(rows, slot), key)
    return decode(permute.send_and_receive(message, link.source, axis)).astype(rows.dtype)


def _row(x: jax.Array, index: jax.Array | tuple[jax.Array, ...]) -> jax.Array:
    return jnp.asarray(x).at[index].get(mode="promise_in_bounds")


def _weight(link: PermuteLink) -> float | jax.Array:
    return link.mine if link.hears is None else jnp.where(link.hears, link.mine, 0)


@functools.lru_cache(maxsize=8)
def peers(topology: Topology) -> np.ndarray:
    """Returns the node in each slot, with the shape [nodes, slots].

    A row lists the nodes that its node sends to or receives from in any round, in ascending order.
    The node itself fills the remaining slots.

    >>> from jaxdec.topology import chain
    >>> peers(chain(3)).tolist()
    [[1, 0], [0, 2], [1, 2]]
    """
    n = topology.n
    if functions.NAME in topology.name:  # A function can link any two nodes.
        _check_size(topology, n - 1)
        node, peer = np.nonzero(~np.eye(n, dtype=bool))
    else:
        rounds = [blocks.messages(topology, phase) for phase in topology.distinct_phases]
        pairs = [i * n + j for x in rounds for i, j in (x[:2], (x.source, x.receiver))]
        node, peer = np.divmod(np.unique(np.concatenate(pairs)), n)
    slots = int(np.bincount(node, minlength=n).max())
    _check_size(topology, slots)
    table = np.tile(np.arange(n, dtype=np.int32)[:, None], slots)
    table[node, np.arange(len(node)) - np.searchsorted(node, node)] = peer
    return table


def _check_size(topology: Topology, slots: int) -> None:
    if topology.n * slots > MAX_MESSAGES:
        raise ValueError(
            f"gossip.send on {topology.name} needs {slots} slots for each of {topology.n} nodes, "
            f"above the limit of {MAX_MESSAGES} in all; use fewer nodes, a graph in which each "
            "node only ever meets a few others, or gossip.neighbours"
        )


def as_sent(formats: Formats, tree: PyTree, key: jax.Array | None) -> PyTree:
    """Returns a tree as its receivers decode it."""

    def leaf(x: jax.Array, key: jax.Array | None) -> jax.Array:
        if x.size == 0:
            return x
        message, decode = formats(x.dtype).encode(x, key)
        return decode(message)

    return map_leaves(leaf, tree, key)


def push(tree: PyTree, delta: PyTree, sent: PyTree, surplus: jax.Array) -> PyTree:
    """Returns x + W q − q for each leaf x of `tree`, whose rounded value q is in `sent`.

    A round sums differences, so its `delta` is W q − r q, where r = 1 + `surplus` is W's row sum.
    """

    def leaf(x: jax.Array, delta: jax.Array, q: jax.Array) -> jax.Array:
        return x + delta + (surplus.astype(q.dtype) * q).astype(x.dtype)

    return jax.tree.map(leaf, tree, delta, sent)
