"""Averages values between neighbouring nodes of a graph, using `jax.lax.ppermute`.

The code is written for one node. It runs under `jax.vmap(axis_name=...)`, which simulates all nodes
on one device, and under `jax.shard_map`, which gives each node its own devices.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import DTypeLike

from jaxdec._typing import PyTree
from jaxdec.errors import setting
from jaxdec.gossip import edges, mixing, permute, selection, slices, stack_inspection, stages, wire
from jaxdec.gossip.packing import by_shard, on_own_rows, pack, spare_axes
from jaxdec.gossip.permute import Links, PermuteLink, axis_size, links_of, mixed_messages
from jaxdec.topology import Topology, blocks, consensus, functions
from jaxdec.xla.scheduling import streams

FEW_BITS = {"int2": 2, "int4": 4}
# The `jax.named_scope` of a round on a graph that is only column-stochastic.
PUSH_SCOPE = "column_stochastic_gossip"
ALLOW = "or set allow_unstable=True if that is intended"
_NOT_THE_GRAPHS = (
    "gossip.topology does not hold the graphs of a topology function, so no other gossip can be "
    "built from it; call the run's own gossip, or pass the run a Topology"
)
# A function that returns lists of arrays. See `Gossip.map_shards`.
OnShards = Callable[..., Sequence[list[jax.Array]]]


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Gossip:
    """Averages a pytree with the neighbours' copies of it, and returns the change.

    Call it inside a per-node function (see `jaxdec.nodes`). With W the mixing matrix of the step
    and q the rounding to `wire_dtype`, node i gets δ_i = Σ_j W[i, j] (q(x_j) − q(x_i)), where x_j
    is node j's value. Adding δ_i to x_i gives the weighted average. The sum uses at least float32
    and is returned in the dtype of x.

    Because δ sums differences, identical replicas stay bitwise identical. A doubly stochastic W
    preserves the mean over nodes for any q. Rounding in the addition x + δ could still make that
    mean drift. So if q loses precision, each term W[i, j] q(x_j) is rounded to a multiple of 2u,
    where u is the gap between adjacent float32 numbers at q(x_j). The addition is then exact for
    nodes whose values nearly agree.

    A global average (`topology.complete`, or the averaging steps of `topology.with_mean`) runs as
    one `psum` instead of one `ppermute` per peer. It preserves the mean up to float32 rounding.
    On the complete graph, a `wire_dtype` of 8 or 16 bits replaces the `psum` by two `all_to_all`
    calls in that format: each node averages one slice of every array, and returns the rounded δ.

    Args:
      topology: The communication graph over all replicas.
      axis_name: The name of the node axis, or of the host axis if `local_axis` is set.
      wire_dtype: The dtype in which values are sent, one of `jaxdec.wire.DTYPES`. None sends each
        leaf in its own dtype. "int8" uses stochastic rounding (`jaxdec.wire.Int8`) and needs a PRNG
        key, from which leaf l derives `fold_in(key, l)`. "int4" and "int2" are too coarse for a
        plain call on a model (see `jaxdec.wire.Int4` and `Int2`). They are for `rounded_mean`, for
        `algorithms.decentralize`, which then sends differences from references, and "int4" also
        for `algorithms.mean_gradients`.
      local_axis: The name of the axis of replicas within a host, for a hierarchical topology. The
        replicas average by reduce-scatter, exchange their shards with other hosts, and all-gather
        the result. Each link between hosts then carries one model in total.
      specs: The `PartitionSpec` of each leaf, if the model is sharded within a node. Hierarchical
        gossip, "int8" and compressors then process each shard on the device that holds it.
      buckets: The number of flat arrays into which leaves are packed for sending, or 0 to send each
        leaf separately. Packing costs a copy and does not change the result. It is not used with
        "int8", `specs` or `slices_means`. In "int2" and "int4", simulated nodes pack small leaves.
      parts: The number of consecutive transfers into which the method `mixed` splits the tree. More
        parts need smaller receive buffers. Gossip in "int2" and "int4" sends as many messages.
      by_permutes: Whether hierarchical gossip builds its reduce-scatter and all-gather from
        `ppermute`, for backends that overlap no other collective with computation.
      explicit_phase: If False, jaxdec searches the Python call stack for optimizer wrappers that
        discard or skip updates, such as `optax.MultiSteps`. True turns the search off. You must
        then run every update on every node, and pass the correct step number as `phase`.
      always_sums: Whether the complete graph uses a `psum` whatever the `wire_dtype`. The values
        are then rounded, but no bytes are saved.
      safeguards: Whether to protect a hand-written loop. Algorithms then keep overflowed gradients
        out of their messages, agree on step counts, refuse an unstable graph, and warn if they
        cannot overlap. `fit` turns this off, because it checks its own runs.
      equal_phases: Whether a traced `phase` is known to be equal on all nodes. Simulated nodes then
        compile less code.
      allow_unstable: Whether to accept a graph or a momentum with which the nodes diverge, never
        agree, or do not keep their mean.

    Raises:
      ValueError: If `wire_dtype` is unknown, or `local_axis` is set and the topology is not
        hierarchical.

    Examples:
      >>> import jax, jax.numpy as jnp, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3))
      >>> jax.vmap(lambda x: x + gossip(x, phase=0), axis_name="node")(jnp.array([0.0, 3.0, 6.0]))
      Array([3., 3., 3.], dtype=float32)
    """

    topology: Topology
    axis_name: str = "node"
    wire_dtype: DTypeLike | None = None
    local_axis: str | None = None
    specs: PyTree | None = None
    buckets: int = 0
    parts: int = 1
    by_permutes: bool = False
    explicit_phase: bool = dataclasses.field(default=False, kw_only=True)
    always_sums: bool = dataclasses.field(default=False, kw_only=True)
    safeguards: bool = dataclasses.field(default=True, kw_only=True)
    equal_phases: bool = dataclasses.field(default=False, kw_only=True)
    allow_unstable: bool = dataclasses.field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        if self.wire_dtype is not None:
            wire.wire_format(self.wire_dtype)
        if self.local_axis is not None and self.topology.outer is None:
            raise ValueError(
                f"local_axis={self.local_axis!r} needs a hierarchical topology, got "
                f"{self.topology.name}; use topology.hierarchical(outer, local), where outer "
                "is the topology between hosts and local is the number of replicas per host"
            )

    @property
    def axes(self) -> tuple[str, ...]:
        """The names of the mesh axes over which replicas are distributed."""
        return (self.axis_name,) if self.local_axis is None else (self.axis_name, self.local_axis)

    @property
    def between(self) -> Topology:
        """The communication graph over which gossip messages are sent.

        In hierarchical gossip, where each host first averages its own replicas, this is the graph
        between hosts. Otherwise, it is the graph between all nodes.
        """
        between = self.topology if self.local_axis is None else self.topology.outer
        assert between is not None
        return between

    @property
    def checks_stability(self) -> bool:
        """Whether algorithms refuse a graph or a momentum with which nodes miss their mean."""
        return self.safeguards and not self.allow_unstable

    def check_graph(self) -> None:
        """Raises ValueError if the nodes would never reach their mean, unless that is allowed."""
        if self.checks_stability:
            try:
                consensus.check(self.topology)
            except ValueError as error:
                raise ValueError(f"{error}; {ALLOW}") from None

    def __call__(
        self,
        tree: PyTree,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        *,
        every: int = 1,
    ) -> PyTree:
        """Runs one gossip round.

        Args:
          tree: This node's pytree of floating-point arrays.
          phase: The step number (required). It selects one of the topology's mixing matrices. With
            a Python int, only the communication for that matrix is compiled. A traced integer
            selects the matrix with a `lax.switch`, which cannot overlap with computation. On a
            mesh, it must be equal on all nodes. Simulated nodes each get their row of their own
            round.
          key: A PRNG key for `wire_dtype="int8"`, equal on all nodes and new in every call.
          every: The period K. Nodes exchange only in steps K − 1, 2K − 1 and so on, and the
            topology advances by one mixing matrix per exchange. Other steps send nothing.

        Returns:
          W x − x for every leaf x, where W is the mixing matrix of the round, or zeros in a step
          without an exchange. A graph that is only column-stochastic needs `push`. With
          `allow_unstable`, the result there is W x − r x, where r is the row sum of W.

        Raises:
          TypeError: If a leaf is not floating-point, or `phase` is missing.
          ValueError: If the axis size does not match the topology, `wire_dtype` is "int8" and
            `key` is None, or `every` is not a positive Python int.

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
          >>> pull = jaxdec.nodes.simulate(lambda x, *, phase: gossip(x, phase, every=3))
          >>> [pull(jnp.array([0.0, 4.0]), phase=t).tolist() for t in range(3)]
          [[0.0, 0.0], [0.0, 0.0], [2.0, -2.0]]
        """
        if phase is None:
            # `optax.inject_hyperparams` calls every callable with the step count, as a schedule.
            if isinstance(tree, jax.Array) and jnp.issubdtype(tree.dtype, jnp.integer):
                return self
            raise TypeError("gossip(tree) needs the step number; call gossip(tree, phase=step)")
        if not isinstance(every, int | np.integer) or every < 1:
            raise ValueError(f"every={every!r} must be a Python int of at least 1")
        self._check_key(key)
        self._check_tree(tree)
        self._check_balanced("gossip(...)")
        if every == 1 or not any(self.topology.rounds):
            gossip = self._at(phase)
            return gossip._select_round(gossip.round, phase, tree, key)

        def exchange(tree: PyTree) -> PyTree:
            chosen = self._at(phase, int(every))
            return chosen._select_round(chosen.round, phase // int(every), tree, key)

        return selection.periodic(self, exchange, int(every), tree, phase)

    def _at(self, phase: int | jax.Array, every: int = 1) -> "Gossip":
        """Returns the operator that runs the exchange of a call with these arguments."""
        del phase, every
        return self

    def mixed(
        self,
        tree: PyTree,
        phase: int | jax.Array,
        key: jax.Array | None = None,
        piece: tuple[int | jax.Array, int] = (0, 1),
    ) -> PyTree:
        """Runs one gossip round and returns the averaged tree.

        The data is sent in `self.parts` parts, one after another. Each part can be overwritten with
        its average before the later parts arrive, which saves memory.

        Args:
          tree: This node's pytree of floating-point arrays.
          phase: The step number, which selects the topology's mixing matrix.
          key: A PRNG key for `wire_dtype="int8"`, equal on all nodes and new in every call.
          piece: A pair (i, n) that selects the data to average: chunk i of n in every leaf. The
            other chunks are not sent, and are returned unchanged.

        Returns:
          W x for every leaf x, where W is the mixing matrix of the round. A graph that is only
          column-stochastic needs `push`. With `allow_unstable`, the result there is W x +
          (1 − r) x, where r is the row sum of W.

        Raises:
          TypeError: If a leaf is not floating-point.
          ValueError: If the axis size does not match the topology, `key` is None with "int8", or
            `piece` is used with a sharded model (`specs`) or with `wire_dtype="int8"`.

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3))
          >>> x = jnp.array([[0.0, 0.0], [3.0, 3.0], [6.0, 6.0]])
          >>> jax.vmap(lambda x: gossip.mixed(x, 0, piece=(1, 2)), axis_name="node")(x).tolist()
          [[0.0, 3.0], [3.0, 3.0], [6.0, 3.0]]
        """
        self._check_key(key)
        self._check_tree(tree)
        self._check_balanced("gossip.mixed")
        if piece[1] > 1 and not self.cuts_leaves:
            raise ValueError(
                f"piece={piece} selects one chunk of each array, but arrays cannot be split "
                "with a sharded model (Gossip(specs=...)) or with wire_dtype='int8'; "
                "omit the argument `piece` to average whole arrays"
            )
        gossip = self._at(phase)

        def round_(phase: int, tree: PyTree) -> PyTree:
            return streams.together(lambda: gossip._mixed_round(phase, tree, key, piece))

        return gossip._select_round(round_, phase, tree)

    def _mixed_round(
        self, phase: int, tree: PyTree, key: jax.Array | None, piece: tuple[int | jax.Array, int]
    ) -> PyTree:
        if self.by_shards:
            return jax.tree.map(jnp.add, tree, self.round(phase, tree, key))
        exchanges = self.topology.rounds[phase % self.topology.period]
        is_whole = not exchanges or self.topology.is_mean(phase)
        return mixing.in_parts(self, phase, tree, key, 1 if is_whole else self.parts, *piece)

    def compressed(
        self,
        tree: PyTree,
        phase: int | jax.Array,
        compressor: wire.Format,
        key: jax.Array | None = None,
    ) -> tuple[PyTree, PyTree]:
        """Runs one gossip round with compressed messages.

        This method ignores `wire_dtype` and does not support `local_axis`. A global average over n
        nodes takes n − 1 `ppermute` calls, because compressed messages cannot be summed by `psum`.

        Args:
          tree: This node's pytree of floating-point arrays.
          phase: The step number, which selects the topology's mixing matrix.
          compressor: The compression operator q, a format from `jaxdec.wire`.
          key: A PRNG key for a randomized compressor, equal on all nodes and new in every call.

        Returns:
          The trees q(x) and W q(x) − q(x), in float32 or wider, where x is `tree` and W is the
          mixing matrix. A graph that is only column-stochastic needs `allow_unstable`. The second
          tree is then W q(x) − r q(x), where r is the row sum of W.

        Raises:
          TypeError: If a leaf is not floating-point.
          ValueError: If the axis size does not match the topology, or the compressor is randomized
            and `key` is None.

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3))
          >>> def largest(x):
          ...     return gossip.compressed(x, 0, jaxdec.wire.TopK(keep=0.5))
          >>> x = jnp.array([[1.0, 3.0], [1.0, 3.0], [6.0, 0.0]])
          >>> q, delta = jax.vmap(largest, axis_name="node")(x)
          >>> q.tolist(), delta.tolist()
          ([[0.0, 3.0], [0.0, 3.0], [6.0, 0.0]], [[2.0, -1.0], [2.0, -1.0], [-4.0, 2.0]])
        """
        if key is None and compressor.draws:
            raise ValueError(_missing_key_message(f"compressor {compressor}"))
        self._check_tree(tree)
        self._check_balanced("gossip.compressed")
        gossip = self._at(phase)
        round_ = functools.partial(gossip._compressed_round, compressor=compressor)
        return gossip._select_round(round_, phase, tree, key)

    def _compressed_round(
        self, phase: int, tree: PyTree, key: jax.Array | None, compressor: wire.Format
    ) -> tuple[PyTree, PyTree]:
        def leaf(x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
            if x.size == 0:
                empty = x.astype(wire.sum_dtype(x.dtype))
                return empty, empty
            links = self._exchanges(phase) if self.topology.is_mean(phase) else self.links(phase)
            return self._combine(x, compressor, links or [], key, False)

        return mixing.map_to_pairs(self.specs, leaf, tree, key)

    def neighbours(
        self, tree: PyTree, phase: int | jax.Array, key: jax.Array | None = None
    ) -> tuple[PyTree, jax.Array]:
        """Sends a pytree to the neighbours, and returns theirs with their mixing weights.

        Use it for rules that are not linear, such as clipping or a median. All nodes get the same
        number k of slots, which is at least the largest number of neighbours. A slot that holds
        no neighbour, or an absent one, has the weight 0, and its value must be ignored. A node's
        own weight is one minus the sum of the others, plus `surplus`. A slot can hold another
        neighbour in each round, so use `send` for state that belongs to an edge.

        A global average over n nodes takes n − 1 `ppermute` calls.

        Args:
          tree: This node's pytree of floating-point arrays. It is sent as `wire_dtype`.
          phase: The step number, which selects the topology's mixing matrix.
          key: A PRNG key for `wire_dtype="int8"`, equal on all nodes and new in every call.

        Returns:
          A tree whose leaves have a leading axis of size k, and the k weights W[i, j].

        Raises:
          TypeError: If a leaf is not floating-point.
          ValueError: If the axis size does not match the topology, `key` is None with "int8", or
            `local_axis` is set.

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.chain(3))
          >>> def largest(x):
          ...     theirs, weights = gossip.neighbours(x, phase=0)
          ...     return jnp.max(theirs, where=weights > 0, initial=-jnp.inf)
          >>> jax.vmap(largest, axis_name="node")(jnp.array([1.0, 2.0, 3.0])).tolist()
          [2.0, 3.0, 2.0]
        """
        self._check_flat("gossip.neighbours")
        self._check_key(key)
        self._check_tree(tree)
        gossip = self._at(phase)
        # The branches for a traced phase must agree in shape.
        slots = 0 if isinstance(phase, int | np.integer) else max(map(len, gossip.topology.rounds))

        def round_(phase: int, tree: PyTree, key: jax.Array | None) -> tuple[PyTree, jax.Array]:
            links = gossip._exchanges(phase)
            return edges.neighbours(tree, key, links, slots, self.format, self.axis_name)

        return gossip._select_round(round_, phase, tree, key if self.is_quantized else None)

    @property
    def slots(self) -> int:
        """The number of rows that `send` takes, which is the most peers that any node has.

        A topology that is a function of the step can link any two nodes, and has n − 1 slots.
        """
        return edges.peers(self.topology).shape[1]

    @property
    def peers(self) -> jax.Array:
        """The index of the node in each of this node's `slots`, which is the same in every round.

        The peers are the nodes that this one ever sends to or receives from, in ascending order. A
        spare slot holds this node's own index.
        """
        self._check_flat("gossip.peers")
        return permute.select_for_node(edges.peers(self.topology), self.axis_name)

    def send(
        self, tree: PyTree, phase: int | jax.Array, key: jax.Array | None = None
    ) -> tuple[PyTree, jax.Array]:
        """Sends each neighbour its own message, and returns theirs with their mixing weights.

        Row s of each leaf goes to node `peers[s]` if the round has that link, and row s of the
        result comes from that node. If that node sends nothing in this round, the slot has the
        weight 0 and keeps its row. State with one row per slot therefore belongs to the edges.

        Args:
          tree: A pytree of floating-point arrays whose first axis has the size `slots`. Each row is
            sent as `wire_dtype`.
          phase: The step number, which selects the topology's mixing matrix.
          key: A PRNG key for `wire_dtype="int8"`, equal on all nodes and new in every call.

        Returns:
          A tree like `tree`, and the weights W[i, peers[s]].

        Raises:
          TypeError: If a leaf is not floating-point.
          ValueError: If a leaf has another number of rows, the axis size does not match the
            topology, `key` is None with "int8", or `local_axis` is set.

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3))
          >>> def addressed(node):  # The tens are the sender, and the ones the receiver.
          ...     return gossip.send(10.0 * node + gossip.peers, phase=0)[0]
          >>> jax.vmap(addressed, axis_name="node")(jnp.arange(3)).tolist()
          [[10.0, 20.0], [1.0, 21.0], [2.0, 12.0]]
        """
        self._check_flat("gossip.send")
        self._check_key(key)
        self._check_tree(tree)
        edges.check_rows(tree, self.slots)
        gossip, table = self._at(phase), edges.peers(self.topology)

        def round_(phase: int, tree: PyTree, key: jax.Array | None) -> tuple[PyTree, jax.Array]:
            links = gossip._exchanges(phase)
            return edges.send(tree, key, links, table, self.format, self.axis_name)

        return gossip._select_round(round_, phase, tree, key if self.is_quantized else None)

    def push(self, tree: PyTree, phase: int | jax.Array, key: jax.Array | None = None) -> PyTree:
        """Runs one round on any graph, also a column-stochastic one, and returns the mixed tree.

        If the columns of W sum to one, this preserves the sum over nodes, in any `wire_dtype`. A
        node keeps the share that it would have sent to an absent one.

        Args:
          tree: This node's pytree of floating-point arrays.
          phase: The step number, which selects the topology's mixing matrix.
          key: A PRNG key for `wire_dtype="int8"`, equal on all nodes and new in every call.

        Returns:
          W x for every leaf x, where W is the mixing matrix of the round.

        Raises:
          TypeError: If a leaf is not floating-point.
          ValueError: If the axis size does not match the topology, or `key` is None with "int8".

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.column_stochastic([[0.5, 0], [0.5, 1]]))
          >>> jax.vmap(lambda x: gossip.push(x, phase=0), axis_name="node")(jnp.ones(2)).tolist()
          [0.5, 1.5]
        """
        self._check_key(key)
        self._check_tree(tree)
        gossip = self._at(phase)
        as_sent: Callable[..., PyTree] = functools.partial(edges.as_sent, self.format)
        if self.by_shards:
            as_sent = by_shard(as_sent, self.specs, self.specs)

        def round_(phase: int, tree: PyTree, key: jax.Array | None) -> PyTree:
            delta = gossip.round(phase, tree, key)
            if not self.topology.column_stochastic:
                return jax.tree.map(jnp.add, tree, delta)
            return edges.push(tree, delta, as_sent(tree, key), gossip._surplus(phase))

        return gossip._select_round(round_, phase, tree, key if self.is_quantized else None)

    def on(self, topology: Topology) -> "Gossip":
        """Returns gossip on a second graph, with the same wire format and the same absent nodes.

        Args:
          topology: A graph with the same nodes. It may have several rounds.

        Returns:
          The operator. In a run, its messages count towards the bytes sent.

        Raises:
          ValueError: If `topology` is not a `Topology` of the same size, or `local_axis` is set.

        Examples:
          >>> import jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(4), wire_dtype="bfloat16")
          >>> gossip.on(jaxdec.topology.star(4)).wire_dtype
          'bfloat16'
        """
        self._check_flat("gossip.on")
        if not isinstance(topology, Topology):
            raise ValueError(
                f"gossip.on needs a Topology, but got a {type(topology).__name__}; make one with "
                "topology.from_matrices, column_stochastic or from_networkx, which for a changing "
                "graph take the matrices of all its rounds"
            )
        if topology.n != self.topology.n:
            raise ValueError(
                f"gossip.on got {topology.name} with {topology.n} nodes, but this gossip has "
                f"{self.topology.n}; build the second graph for gossip.topology.n nodes"
            )
        if topology is self.topology:
            return self
        if functions.NAME in topology.name:
            raise ValueError(_NOT_THE_GRAPHS)
        return self._on(topology)

    def _copy_as[Subclass: Gossip](self, subclass: type[Subclass], **changes: Any) -> Subclass:
        """Returns a `subclass` with this operator's options, and with the fields in `changes`."""
        fields = {x.name: getattr(self, x.name) for x in dataclasses.fields(Gossip)}
        return subclass(**fields | changes)

    def _on(self, topology: Topology) -> "Gossip":
        return dataclasses.replace(self, topology=topology)

    def rounded_mean(self, tree: PyTree, key: jax.Array | None = None) -> tuple[PyTree, PyTree]:
        """Averages a pytree over all nodes in `wire_dtype`, whatever the graph.

        Values are rounded twice, before and after averaging, which suits updates rather than
        models. `local_axis` is not supported.

        Args:
          tree: This node's pytree of floating-point arrays.
          key: A PRNG key for `wire_dtype="int8"`, equal on all nodes and new in every call.

        Returns:
          The mean, which is bitwise equal on all nodes, and this node's rounding error, both in
          float32 or wider. The exact mean is the returned one plus the mean of the errors, so no
          part of an update is lost if each node adds its error to its next one.

        Raises:
          TypeError: If a leaf is not floating-point.
          ValueError: If the axis size does not match the topology, or `key` is None with "int8".

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2), wire_dtype="bfloat16")
          >>> x = jnp.array([[1.0] * 32, [513.0] * 32])
          >>> mean, error = jax.vmap(gossip.rounded_mean, axis_name="node")(x)
          >>> mean[:, 0].tolist(), error[:, 0].tolist()
          ([256.0, 256.0], [1.0, 1.0])
        """
        self._check_key(key)
        self._check_tree(tree)

        def leaf(x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
            if self._is_sliced(x):
                return slices.mean(x, self.format(x.dtype), key, self.axis_name)
            x = x.astype(wire.sum_dtype(x.dtype))
            return self._mean(x), jnp.zeros_like(x)

        return mixing.map_to_pairs(self.specs, leaf, tree, key if self.is_quantized else None)

    def surplus(self, phase: int | jax.Array) -> jax.Array:
        """Returns the sum of this node's row of the mixing matrix, minus one.

        It is zero unless the topology is only column-stochastic. `push` includes it.
        """
        if not self.topology.column_stochastic:
            return jnp.zeros(())
        gossip = self._at(phase)
        return gossip._select_round(gossip._surplus, phase)

    def _surplus(self, phase: int) -> jax.Array:
        """Returns the weight that this node receives in a round, minus the weight that it sends."""
        receiver, source, weight = blocks.messages(self.topology, phase)
        n = self.topology.n
        surplus = np.bincount(receiver, weight, n) - np.bincount(source, weight, n)
        return permute.select_for_node(surplus.astype(jnp.result_type(float)), self.axis_name)

    def gathered(self, message: jax.Array) -> jax.Array:
        """Sends a vector to all nodes, whatever the graph. `local_axis` is not supported.

        If a node has several devices, each sends a part of the vector.

        Args:
          message: This node's vector, which is sent unchanged.

        Returns:
          A matrix whose row i is the vector of node i.

        Raises:
          ValueError: If the axis size does not match the topology.

        Examples:
          >>> import jax, jax.numpy as jnp, jaxdec
          >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
          >>> jax.vmap(gossip.gathered, axis_name="node")(jnp.array([[1], [2]]))[0].tolist()
          [[1], [2]]
        """
        self._check_tree(())
        if self.topology.n == 1 or not message.size:
            return jnp.broadcast_to(message, (self.topology.n, message.size))

        def gather(columns: jax.Array) -> jax.Array:
            with streams.between_nodes():
                return lax.all_gather(columns, self.axis_name, axis=1, tiled=True)

        mesh = jax.sharding.get_abstract_mesh()
        if self.axis_name in mesh.manual_axes and mesh.auto_axes:
            return on_own_rows(gather, message[:, None]).T
        return lax.all_gather(message, self.axis_name)

    def bytes_sent(self, tree: PyTree, phase: int, compressor: wire.Format | None = None) -> float:
        """Counts the bytes that a node sends in one round.

        With hierarchical gossip (`local_axis`), only traffic between hosts counts. A global average
        counts as a ring all-reduce, in float32 or wider unless `slices_means` is true.

        Args:
          tree: One node's arrays, or their shapes and dtypes.
          phase: The step number, which selects the topology's mixing matrix.
          compressor: The compressor, if the round is run by the method `compressed`.

        Returns:
          The number of bytes, averaged over nodes.

        Examples:
          >>> import jax.numpy as jnp, jaxdec
          >>> jaxdec.Gossip(jaxdec.topology.ring(8)).bytes_sent(jnp.zeros(100), phase=0)
          800.0
        """
        replicas = self.topology.local if self.local_axis is not None else 1
        n, leaves = self.between.n, jax.tree.leaves(tree)
        shards = [jax.ShapeDtypeStruct((-(-x.size // replicas),), x.dtype) for x in leaves]
        if compressor is None and self.slices_means:
            return float(sum(slices.bytes_sent(x, self.format(x.dtype), n) for x in shards))
        if compressor is None and self.between.is_mean(phase):
            return wire.all_reduce_bytes(tree, n) / replicas
        model = sum(wire.message_bytes(compressor or self.format(x.dtype), x) for x in shards)
        return self.between.messages(phase) / n * model

    @property
    def slices_means(self) -> bool:
        """Whether every round is a global average that sends `wire_dtype` instead of float32."""
        is_small = self.wire_dtype is not None and jnp.dtype(self.wire_dtype).itemsize < 4
        is_complete = self.between.n > 1 and len(self.between.means) == self.between.period
        return is_small and is_complete and not self.always_sums

    def _is_sliced(self, x: jax.Array) -> bool:
        return self.slices_means and x.size >= slices.SMALLEST * self.between.n

    @property
    def few_bits(self) -> int | None:
        """The bits per entry if `wire_dtype` is "int2" or "int4", and otherwise None."""
        return None if self.wire_dtype is None else FEW_BITS.get(jnp.dtype(self.wire_dtype).name)

    @property
    def is_quantized(self) -> bool:
        """Whether values are sent as integers, in blocks that have their own scales."""
        return self.wire_dtype is not None and jnp.issubdtype(self.wire_dtype, jnp.integer)

    @property
    def cuts_leaves(self) -> bool:
        """Whether arrays may be split into chunks, or concatenated, for sending.

        This is False if the model is sharded or messages are quantized.
        """
        return self.specs is None and not self.is_quantized

    @property
    def by_shards(self) -> bool:
        """Whether gossip runs separately on each device's shard of the model.

        This is the case for a sharded model with hierarchical gossip, quantization or
        `slices_means`.
        """
        reshapes = self.local_axis is not None or self.is_quantized or self.slices_means
        return self.specs is not None and reshapes

    def format(self, dtype: DTypeLike) -> wire.WireFormat:
        """Returns the encoding (floating-point or integers) used to send a leaf of this dtype."""
        return (
            wire.Floating(dtype) if self.wire_dtype is None else wire.wire_format(self.wire_dtype)
        )

    def round(self, phase: int, tree: PyTree, key: jax.Array | None) -> PyTree:
        """Runs one gossip round without validating the arguments, and returns each leaf's change.

        The change of a leaf x is W x − x, where W is the mixing matrix of step `phase`, which must
        be a Python int.
        """
        leaves = functools.partial(mixing.deltas, self, phase)
        if self.buckets and self.cuts_leaves and not self.slices_means:
            packed, unpack = pack(tree, self.buckets)
            return unpack(leaves(packed, key))
        return (by_shard(leaves, self.specs, self.specs) if self.by_shards else leaves)(tree, key)

    def links(self, phase: int) -> Links:
        """Returns whom each node receives from at step `phase`, and with which mixing weights.

        The result has one `PermuteLink` for each `ppermute` call of that step. It is None if the
        step averages over all nodes with an all-reduce.
        """
        return None if self.between.is_mean(phase) else self._exchanges(phase)

    def map_shards(
        self,
        f: OnShards,
        alone: OnShards,
        specs: list[jax.P],
        scalar: jax.Array | None,
        lists: list[list[jax.Array]],
        before: Sequence[stages.Stage] = (),
    ) -> Sequence[list[jax.Array]]:
        """Runs an exchange on each device's shards of some arrays, and returns lists like `lists`.

        Args:
          f: The exchange, `f(spare, scalar, *lists)`. For each array of a list, `spare` has the
            mesh axes along which the node's devices hold the same shard.
          alone: Computes the result from `*lists` in a step of `jaxdec.Nodes` that sends nothing.
          specs: The sharding of each array of a list.
          scalar: A number of this node, or None.
          lists: Lists of arrays, which all have the same shapes.
          before: The earlier `stages` of an exchange that has several.
        """
        del alone
        mesh = jax.sharding.get_abstract_mesh()
        if self.axis_name not in mesh.manual_axes or not mesh.auto_axes:
            return stages.in_turn([*before, f], [()] * len(specs), scalar, *lists)
        spare = [spare_axes(spec, mesh.auto_axes) for spec in specs]
        numbers = None if scalar is None else jnp.asarray(scalar)[jnp.newaxis]
        return stages.on_devices([*before, f], spare, numbers, lists, specs, mesh)

    def _exchanges(self, phase: int) -> list[PermuteLink]:
        """Like `links`, but also a global average has one `PermuteLink` per peer."""
        if self.safeguards and functions.is_placeholder(self.topology):  # A run's own has none.
            raise ValueError(_NOT_THE_GRAPHS)
        return links_of(self.between.rounds[phase % self.between.period], self.axis_name)

    def _mean(self, x: jax.Array) -> jax.Array:
        return permute.psum(x, self.axis_name) / lax.axis_size(self.axis_name)

    def _combine(
        self,
        x: jax.Array,
        form: wire.Format,
        links: list[PermuteLink],
        key: jax.Array | None,
        lossy: bool,
    ) -> tuple[jax.Array, jax.Array]:
        return mixed_messages(
            x, form, links, key, self.axis_name, is_lossy=lossy, waits=self.parts > 1
        )

    def delta(
        self, x: jax.Array, links: Links, dtype: DTypeLike, key: jax.Array | None
    ) -> jax.Array:
        """Gossips one array and returns its change, W q(x) − q(x), in float32 or wider.

        W is the mixing matrix, and q is the rounding applied for sending. `links` holds the round's
        senders and weights, or is None for a global average. `dtype` is the dtype that `x` had
        before any upcast by the caller. It is used for sending if `wire_dtype` is None.
        """
        form = self.format(dtype)
        if links is None and self._is_sliced(x):
            return slices.delta(x, form, key, self.axis_name)
        if links is None:
            message, decode = form.encode(x, key)
            own = decode(message)
            return self._mean(own) - own
        return self._combine(x, form, links, key, form.rounds(dtype))[1]

    def _select_round(
        self, round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
    ) -> PyTree:
        """Calls `round_(phase, *operands)` with the step number `phase` as a Python int.

        If `phase` is traced, a `lax.switch` chooses among the calls for the topology's different
        mixing matrices.
        """
        topology = self.topology
        if topology.column_stochastic:
            round_ = jax.named_scope(PUSH_SCOPE)(round_)
        distinct = topology.distinct_phases
        if len(distinct) == 1:
            return round_(distinct[0], *operands)
        if isinstance(phase, int | np.integer):
            index = topology._index(phase, reads_matrix=False)  # The graph may come as data.
            return round_(topology.phase(index), *operands)
        rounds = [topology.phase(p) for p in range(topology.period)]
        return selection.switch(self, round_, rounds, phase, *operands)

    def _check_tree(self, tree: PyTree) -> None:
        """Checks that leaves are floating-point and that all nodes take part in the round.

        The axis sizes must match the topology. Unless `explicit_phase` is set, this also looks for
        optimizer wrappers that could make a node skip the round.
        """
        check_floating(tree, may_be_complex=self.wire_dtype is None)
        if not any(self.topology.rounds):  # Without edges, no axis needs to be bound.
            return
        if not self.explicit_phase:
            stack_inspection.check_none_skips(self.axes)
        for axis, size in zip(self.axes, (self.between.n, self.topology.local), strict=False):
            if axis_size(axis) != size:
                raise ValueError(
                    f"{self.topology.name} has {size} nodes for the axis {axis!r}, whose size is "
                    f"{axis_size(axis)}; use a topology with {axis_size(axis)} nodes on that axis"
                )

    def _check_flat(self, call: str) -> None:
        if self.local_axis is not None:
            raise ValueError(
                f"local_axis={self.local_axis!r} is set, but {call} does not support "
                f"hierarchical gossip; set local_axis=None ({setting('mesh.local')}=1)"
            )

    def _check_balanced(self, call: str) -> None:
        if self.topology.column_stochastic and not self.allow_unstable:
            raise ValueError(
                f"{self.topology.name} is only column-stochastic, so {call} does not apply its "
                f"mixing matrix W; use gossip.push or algorithms.push_sum, {ALLOW}"
            )

    def _check_key(self, key: jax.Array | None) -> None:
        """Raises ValueError if `key` is None with "int8", whose rounding is random."""
        if key is None and self.format(jnp.float32).draws:
            raise ValueError(_missing_key_message(f"wire_dtype={self.wire_dtype!r}"))


def check_floating(tree: PyTree, *, may_be_complex: bool = False) -> None:
    """Raises TypeError if a leaf is not floating-point."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if jnp.iscomplexobj(leaf) and not may_be_complex:
            raise TypeError(
                f"{jax.tree_util.keystr(path)} is complex, and cannot be rounded for sending; set "
                "wire_dtype=None"
            )
        if not jnp.issubdtype(jnp.result_type(leaf), jnp.inexact):
            raise TypeError(
                f"gossip averages floating-point leaves; {jax.tree_util.keystr(path)} has "
                f"dtype {jnp.result_type(leaf)}: leave it out of the tree"
            )


def _missing_key_message(what: str) -> str:
    return (
        f"{what} is randomized and needs a key that is equal on all nodes and new in every step; "
        "pass key=jax.random.fold_in(jax.random.key(seed), step) to gossip or update"
    )
