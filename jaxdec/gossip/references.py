"""Gossip in 2 or 4 bits, in which a node sends only how its model differs from a reference.

Each link has a reference r, which both ends hold to the bit. With Q for the rounding, and w for the
link's weight:

    q_i = Q(x_i − r)         node i sends this, and receives q_j
    δ_i = w (q_j − q_i)      the sum over its links takes the place of (W x − x)_i
    r ← r + (q_i + q_j) / 2

The δ sum to zero, so the mean model is kept. What rounding leaves out stays in x_i − r for the next
exchange. This is the idea of CHOCO (arXiv 1902.00340), with one estimate per link instead of one
per node, which suits changing peers.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec._typing import PyTree
from jaxdec.errors import setting
from jaxdec.gossip import permute, rows, wire
from jaxdec.gossip.gossip import Gossip, check_floating
from jaxdec.gossip.rows import Arrays, Axes
from jaxdec.topology.core import GIVEN_TOLERANCE, Exchange, Topology
from jaxdec.xla.scheduling import overlap, streams


class ReferenceLink(NamedTuple):
    """One `ppermute` of a round."""

    exchange: Exchange  # Each node's sender and weight. An idle node is its own sender.
    slot: np.ndarray  # For each node, the index of its sender's reference, or −1 if it is idle.
    reply: np.ndarray  # For each node, the link on which it hears from the one it sends to here.


class ReferencePlan(NamedTuple):
    """How the rounds of a topology use the references."""

    slots: int  # The number of references that each node holds.
    rounds: dict[
        int, list[ReferenceLink]
    ]  # By phase. A periodic global average is exact, and is left out.


@functools.lru_cache(maxsize=16)
def plan(topology: Topology) -> ReferencePlan:
    """Gives each node one reference per distinct neighbour, in the order in which it meets them.

    Raises:
      ValueError: If a mixing matrix is not symmetric.

    >>> import jaxdec
    >>> plan(jaxdec.topology.one_peer_exponential(8, symmetric=True)).slots
    3
    """
    slots: list[dict[int, int]] = [{} for _ in range(topology.n)]
    phases = [t for t in topology.distinct_phases if not is_exact(topology, t)]
    rounds = {phase: _links(topology, phase, slots) for phase in phases}
    return ReferencePlan(max(map(len, slots)), rounds)


def _links(topology: Topology, phase: int, slots: list[dict[int, int]]) -> list[ReferenceLink]:
    """Returns the links of a round, and adds new neighbours to each node's `slots`."""
    n = topology.n
    links: list[ReferenceLink] = []
    heard_on: dict[tuple[int, int], int] = {}
    weights: dict[tuple[int, int], float] = {}
    for exchange in topology.rounds[phase]:
        index = len(links)
        weight = np.broadcast_to(np.asarray(exchange.weight, float), n)
        source = tuple(j if weight[i] else i for i, j in enumerate(exchange.source))
        if source == tuple(range(n)):
            continue
        slot, reply = np.full(n, -1, np.int32), np.full(n, index, np.int32)
        links.append(ReferenceLink(exchange._replace(source=source), slot, reply))
        for i, j in enumerate(source):
            if i != j:
                slot[i] = slots[i].setdefault(j, len(slots[i]))
                heard_on[i, j] = index
                weights[i, j] = weights.get((i, j), 0) + weight[i]
    for (i, j), forth in weights.items():
        if (j, i) not in weights or abs(forth - weights[j, i]) > GIVEN_TOLERANCE:
            raise ValueError(
                f"gossip in int2 or int4 needs an undirected graph, but {topology.name} is "
                "directed; use one_peer_exponential with symmetric=True, base_k or ring, or set "
                "wire_dtype='bfloat16'"
            )
    for link in links:
        for i, j in enumerate(link.exchange.source):
            link.reply[j] = heard_on.get((j, i), link.reply[j])
    return links


def check(gossip: Gossip) -> None:
    """Raises ValueError if `gossip` is hierarchical, or its graph is directed."""
    if gossip.local_axis is not None:
        raise ValueError(
            f"wire_dtype={gossip.wire_dtype!r} does not support hierarchical gossip; set "
            f"local_axis=None ({setting('mesh.local')}=1), and make each host one node "
            f"({setting('mesh.data')})"
        )
    plan(gossip.topology)


def initial_references(gossip: Gossip, params: PyTree) -> tuple[PyTree, ...]:
    """Returns the references for the start of a run, which are all the mean model in bfloat16.

    Outside a `vmap` or `shard_map` over the nodes, `params` counts as the model of every node.

    >>> import jaxdec
    >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3), wire_dtype="int2")
    >>> initialize = jax.vmap(lambda x: initial_references(gossip, x))
    >>> [r.tolist() for r in initialize(jnp.array([0.0, 3.0, 6.0]))]
    [[3.0, 3.0, 3.0], [3.0, 3.0, 3.0]]
    """
    check_floating(params)
    model = jax.tree.map(lambda x: _wide(x, x), wire.without_infinities(params))
    model = _mean_over_nodes(model, gossip.topology.n, gossip.axis_name)
    return tuple(jax.tree.map(rows.as_bfloat16, model) for _ in range(plan(gossip.topology).slots))


def _mean_over_nodes(model: PyTree, n: int, axis_name: str) -> PyTree:
    with contextlib.suppress(NameError):
        if lax.axis_size(axis_name) == n:
            # The zeros keep the type of an array that varies between nodes.
            return jax.tree.map(lambda x: jnp.zeros_like(x) + lax.pmean(x, axis_name), model)

    @jax.custom_batching.custom_vmap
    def mean(x: jax.Array) -> jax.Array:
        return x

    @mean.def_vmap  # The axis of `jax.vmap(tx.init)` has no name.
    def _(size: int, batched: list[bool], x: jax.Array) -> tuple[jax.Array, bool]:
        return (jnp.zeros_like(x) + x.mean(0, keepdims=True) if size == n else x), batched[0]

    return jax.tree.map(mean, model)


def exchange(
    gossip: Gossip,
    tree: PyTree,
    references: tuple[PyTree, ...],
    phase: int | jax.Array,
    after: PyTree = None,
) -> tuple[PyTree, tuple[PyTree, ...]]:
    """Runs one gossip round, and returns the δ of every leaf and the new references.

    All nodes must keep the new references. A periodic global average is exact instead.

    Args:
      gossip: The gossip operator, whose `wire_dtype` is "int2" or "int4".
      tree: This node's pytree of floating-point arrays.
      references: The result of `initial_references`, or of the previous call.
      phase: The step number, which selects the topology's mixing matrix.
      after: A tree like `tree`, such as its gradient. The transfer overlaps with its computation.

    Examples:
      >>> import jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2), wire_dtype="int2")
      >>> mix = lambda x: x + exchange(gossip, x, initial_references(gossip, x), phase=0)[0]
      >>> jax.vmap(mix, axis_name="node")(jnp.array([99.0, 101.0])).tolist()
      [100.0, 100.0]
    """
    gossip._check_tree(tree)
    rounds = plan(gossip.topology).rounds
    structure: Any = jax.tree.structure(tree)
    if structure != jax.tree.structure(after):
        after = tree

    def round_(phase: int, tree: PyTree, references: tuple[PyTree, ...]) -> PyTree:
        if phase not in rounds:
            return dataclasses.replace(gossip, wire_dtype=None)(tree, phase), references
        stages = _Stages(rounds[phase], _form(gossip), gossip.axis_name, gossip.buckets > 0)
        delta, _, *moved = rows.on_shards(
            gossip,
            stages.combine,
            _empty_round,
            None,
            *(tree, after, *references),
            before=[stages.encode, stages.send] if stages.links else [],
            parts=gossip.parts,
        )
        return delta, tuple(moved)

    return gossip._select_round(round_, phase, wire.without_infinities(tree), references)


def bytes_sent(gossip: Gossip, tree: PyTree, phase: int) -> float:
    """Returns the bytes that a node sends in `exchange`, averaged over nodes."""
    form = None if is_exact(gossip.topology, phase) else _form(gossip)
    return gossip.bytes_sent(tree, phase, form)


def is_exact(topology: Topology, phase: int) -> bool:
    """Returns whether a round is a global average between other rounds."""
    return topology.is_mean(phase) and len(topology.means) < topology.period


def _form(gossip: Gossip) -> rows.RowFormat:
    assert gossip.few_bits is not None
    return rows.RowFormat(gossip.few_bits)


_SMALL = 2**12  # Up to this many entries, an array takes less time than its kernels' overhead.
_Messages = tuple[Arrays, jax.Array]  # Each group's message for each link, and a device's transfer.


@dataclasses.dataclass(frozen=True)
class _Stages:
    """The `stages` of `exchange` on one device. `early_send` puts barriers between them."""

    links: Sequence[ReferenceLink]
    form: rows.RowFormat
    axis_name: str
    packs: bool

    def encode(
        self, spare: Sequence[Axes], _: None, arrays: Arrays, after: Arrays, *references: Arrays
    ) -> _Messages:
        del after
        choices = [_NodeIndex(link.slot, self.axis_name) for link in self.links]
        by_array = list(zip(arrays, *references, strict=True))
        groups, sent = self._groups(arrays), []
        for group in groups:
            members = [by_array[i] for i in group]
            differences = [
                [_wide(x, x) - _wide(choice.among(held), x) for x, *held in members]
                for choice in choices
            ]
            sent.append(jnp.stack([self.form.encode_all(each) for each in differences]))
        # Without the barrier, XLA would encode again wherever a node decodes its own message.
        sent = lax.optimization_barrier(sent)
        packed = rows.pack_messages(sent, [spare[group[0]] for group in groups])
        # Without the barrier, XLA fuses the concatenation into the gather, which is slow on CPUs.
        return sent, lax.optimization_barrier(packed) if self._merges else packed

    def send(self, spare: Sequence[Axes], messages: _Messages, *lists: Arrays) -> _Messages:
        del spare, lists
        sent, packed = messages

        def transfers() -> jax.Array:
            arrived = []
            for link, sender, own in zip(self.links, self._senders(), packed, strict=True):
                reply = _NodeIndex(link.reply, self.axis_name).among(packed)
                theirs = permute.send_and_receive(reply, sender.source, self.axis_name)
                arrived.append(permute.select_received(theirs, own, sender.hears))
            return jnp.stack(arrived)

        return sent, streams.together(transfers)

    def combine(
        self,
        spare: Sequence[Axes],
        messages: _Messages,
        arrays: Arrays,
        after: Arrays,
        *references: Arrays,
    ) -> tuple[Arrays, ...]:
        if not self.links:
            return _empty_round(arrays, after, *references)
        (sent, arrived), groups = messages, self._groups(arrays)
        spare = [spare[group[0]] for group in groups]
        received = rows.unpack_messages(overlap.used_after(after, arrived), sent, spare)
        if any(spare):  # A node's GPUs may have encoded differently, and each has sent a share.
            sent = rows.send_together(lambda own: own, sent, spare)
        choices = [_NodeIndex(link.slot, self.axis_name) for link in self.links]
        senders, before = self._senders(), list(zip(*references, strict=True))
        held, deltas = list(map(list, before)), list(arrays)
        for group, *pair in zip(groups, sent, received, strict=True):
            terms: dict[int, Arrays] = {i: [] for i in group}
            for k, choice in enumerate(choices):
                decoded = [self.form.decode_all(q[k], [arrays[i] for i in group]) for q in pair]
                for i, ours, theirs in zip(group, *decoded, strict=True):
                    terms[i].append(jnp.asarray(senders[k].mine, ours.dtype) * (theirs - ours))
                    moved = _wide(choice.among(before[i]), arrays[i]) + (ours + theirs) / 2
                    held[i] = choice.replaced(held[i], rows.as_bfloat16(moved))
            for i, (first, *others) in terms.items():
                deltas[i] = sum(others, first).astype(arrays[i].dtype)
        return deltas, after, *map(list, zip(*held, strict=True))

    @property
    def _merges(self) -> bool:
        """Whether small arrays are encoded together, which would slow down a mesh of GPUs."""
        return self.packs and self.axis_name not in jax.sharding.get_abstract_mesh().manual_axes

    def _groups(self, arrays: Arrays) -> list[list[int]]:
        """Returns the indices of the arrays that are encoded together."""
        groups: dict[Hashable, list[int]] = {}
        for i, x in enumerate(arrays):
            key = wire.sum_dtype(x.dtype).name if self._merges and x.size <= _SMALL else i
            groups.setdefault(key, []).append(i)
        return list(groups.values())

    def _senders(self) -> list[permute.PermuteLink]:
        return permute.links_of(tuple(link.exchange for link in self.links), self.axis_name)


def _empty_round(arrays: Arrays, *others: Arrays) -> tuple[Arrays, ...]:
    """Returns what `_Stages.combine` does for a round in which nothing is sent."""
    return [jnp.zeros_like(x) for x in arrays], *others


class _NodeIndex:
    """An index that may differ between nodes. If it does not, it costs nothing at run time."""

    def __init__(self, indices: np.ndarray, axis_name: str):
        self._values = [value for value in np.unique(indices).tolist() if value >= 0]
        is_common = (indices == indices[0]).all()
        self._own = None if is_common else permute.select_for_node(indices, axis_name)

    def among(self, arrays: Sequence[jax.Array] | jax.Array) -> jax.Array:
        """Returns `arrays[index]`, or any of them if the index is −1."""
        chosen = arrays[max(self._values, default=0)]
        for value in self._values[:-1]:
            chosen = jnp.where(self._own == value, arrays[value], chosen)
        return chosen

    def replaced(self, arrays: Arrays, new: jax.Array) -> Arrays:
        """Returns `arrays` with `new` at the index, unless that is −1."""
        arrays = list(arrays)
        for value in self._values:
            is_own = self._own is None or self._own == value
            arrays[value] = jnp.where(is_own, new, arrays[value])
        return arrays


def _wide(x: jax.Array, like: jax.Array) -> jax.Array:
    return x.astype(wire.sum_dtype(like.dtype))
