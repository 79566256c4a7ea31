"""One round of a topology as `jax.lax.ppermute`: the only place where models are exchanged.

The code is written for one node and runs under `jax.vmap(axis_name=...)` (nodes simulated on one
device) and under `jax.shard_map` (one node a device) alike.
"""

import dataclasses

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import DTypeLike

from jaxdec._typing import PyTree
from jaxdec.gossip import checks, compressed, hierarchical, overlapped, wire
from jaxdec.gossip.packing import by_shard, map_leaves, pack
from jaxdec.gossip.permute import Links, links_of, mixed_messages
from jaxdec.gossip.phases import switch
from jaxdec.topology import Topology


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Gossip:
    r"""Mixes a tree with the neighbours' trees: (tree, phase) → W_phase x − x.

    With q the rounding to `wire_dtype` (none: q(x) = x), node i gets
    δ_i = Σ_j W[i, j] (q(x_j) − q(x_i)), summed in float32 at least and returned in the dtype of
    x_i. A doubly stochastic W keeps the mean whatever q does, and the differences keep identical
    replicas identical to the bit, which a weighted sum would not. Where q rounds, so does each
    W[i, j] q(x_j), to two units in the last place of q(x_j) in float32: nodes that agree to within
    q never stop exchanging differences, and x + δ is then exact, not a drift of the mean.

    "int8" rounds at random, by `jaxdec.wire.Int8`: about a quarter of float32's bytes. It needs a
    key, the same on all nodes, and draws from fold_in(key, l) for the l-th leaf.

    An exact mean (`complete`, the steps of `with_mean`) is one `psum` in float32 instead of n − 1
    exchanges: it leaves all nodes with the same model, but may move that model by its rounding.

    >>> import jaxdec
    >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3))
    >>> jax.vmap(lambda x: x + gossip(x, phase=0), axis_name="node")(jnp.array([0.0, 3.0, 6.0]))
    Array([3., 3., 3.], dtype=float32)

    Attributes:
      topology: over all replicas.
      axis_name: of the nodes; with `local_axis`, of the hosts.
      wire_dtype: what travels, one of `jaxdec.wire.DTYPES`; None: the leaf's own dtype.
      local_axis: axis of the replicas inside a host, for a hierarchical topology: averages inside
        the host by reduce-scatter, exchanges shards between hosts, gathers back, so that a link
        between hosts carries one model and not one a replica.
      specs: the PartitionSpec of each leaf over further automatic mesh axes, so that `local_axis`
        scatters, and "int8" and compressors take, each model shard where it lies; None: no such
        axes.
      buckets: flat arrays, of about equal size, in which the leaves of a tree travel, at the price
        of copying them; 0: each leaf on its own. The sums are the same. "int8", whose blocks are a
        leaf's own, and trees with `specs` keep their leaves.
      parts: of about equal size, in which `mixed` lets a tree travel, one after another: a node
        then holds little of what its neighbours send. See `overlap.interleave_collectives`.
      by_permutes: whether reduce-scatter and gathering under `local_axis` are made of permutes,
        for back ends that run nothing else beside compute. The bytes are the same.
    """

    topology: Topology
    axis_name: str = "node"
    wire_dtype: DTypeLike | None = None
    local_axis: str | None = None
    specs: PyTree | None = None
    buckets: int = 0
    parts: int = 1
    by_permutes: bool = False

    def __post_init__(self) -> None:
        if self.wire_dtype is not None:
            wire.wire_format(self.wire_dtype)
        if self.local_axis is not None and self.topology.outer is None:
            raise ValueError(
                f"local_axis={self.local_axis!r} needs a hierarchical topology, got "
                f"{self.topology.name}; write hierarchical(topology, local)"
            )

    @property
    def axes(self) -> tuple[str, ...]:
        """The mesh axes that hold replicas."""
        return (self.axis_name,) if self.local_axis is None else (self.axis_name, self.local_axis)

    @property
    def between(self) -> Topology:
        """Who exchanges messages: the nodes, or with `local_axis` the hosts."""
        between = self.topology if self.local_axis is None else self.topology.outer
        assert between is not None
        return between

    def __call__(
        self, tree: PyTree, phase: int | jax.Array | None = None, key: jax.Array | None = None
    ) -> PyTree:
        """W_phase x − x of every leaf x.

        Args:
          tree: floating-point leaves, this node's.
          phase: a Python int (the step, or its phase) compiles that round's exchanges only; a
            traced integer, the same on all nodes, compiles every round behind a `lax.switch`,
            which is right but cannot overlap with compute.
          key: of a wire format that rounds at random ("int8"), the same on all nodes; another for
            every call.

        Raises:
          TypeError: a leaf is not floating-point, or there is no phase.
          ValueError: an axis has another number of nodes than the topology, or the wire format
            needs a key.
        """
        if phase is None:
            # `optax.inject_hyperparams` takes what can be called for a schedule of the count.
            if isinstance(tree, jax.Array) and jnp.issubdtype(tree.dtype, jnp.integer):
                return self
            raise TypeError("gossip(tree) lacks a phase; write gossip(tree, phase=step)")
        checks.check_key(self, key)
        checks.check_tree(self, tree)
        return switch(self, self.round, phase, tree, key)

    def mixed(
        self,
        tree: PyTree,
        phase: int | jax.Array,
        key: jax.Array | None = None,
        piece: tuple[int | jax.Array, int] = (0, 1),
    ) -> PyTree:
        """W_phase x of every leaf x, in `parts`: each can take the place of x once it has arrived.

        Args:
          tree: as for a call.
          phase: likewise.
          key: likewise.
          piece: (i, n): only the i-th of n pieces of every leaf is exchanged, and mixed.

        Raises:
          TypeError: as a call does.
          ValueError: likewise; or there are pieces of leaves with `specs`, or of "int8".

        >>> import jaxdec
        >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3))
        >>> x = jnp.array([[0.0, 0.0], [3.0, 3.0], [6.0, 6.0]])
        >>> jax.vmap(lambda x: gossip.mixed(x, 0, piece=(1, 2)), axis_name="node")(x).tolist()
        [[0.0, 3.0], [3.0, 3.0], [6.0, 3.0]]
        """
        checks.check_key(self, key)
        checks.check_tree(self, tree)
        if piece[1] > 1 and not self.cuts_leaves:
            raise ValueError(
                f"piece={piece}: leaves with specs, or sent as int8, are mixed whole; write (0, 1)"
            )

        def round_(phase: int, tree: PyTree) -> PyTree:
            return overlapped.mix(self, phase, tree, key, *piece)

        return switch(self, round_, phase, tree)

    def compressed(
        self,
        tree: PyTree,
        phase: int | jax.Array,
        compressor: wire.Format,
        key: jax.Array | None = None,
    ) -> tuple[PyTree, PyTree]:
        """Q(x) and W_phase q(x) − q(x) of every leaf x, with nothing but messages on the wire.

        An exact mean too is n − 1 exchanges here, and `wire_dtype` has no say.

        Args:
          tree: as for a call, without `local_axis`.
          phase: likewise.
          compressor: q, of `jaxdec.wire`.
          key: of a compressor that draws, the same on all nodes; another for every call.

        Returns:
          Two trees in the dtypes of sums: float32 at least.

        Raises:
          TypeError, ValueError: as a call does.

        >>> import jaxdec
        >>> gossip = jaxdec.Gossip(jaxdec.topology.ring(3))
        >>> def largest(x):
        ...     return gossip.compressed(x, 0, jaxdec.wire.TopK(keep=0.5))
        >>> x = jnp.array([[1.0, 3.0], [1.0, 3.0], [6.0, 0.0]])
        >>> q, delta = jax.vmap(largest, axis_name="node")(x)
        >>> q.tolist(), delta.tolist()
        ([[0.0, 3.0], [0.0, 3.0], [6.0, 0.0]], [[2.0, -1.0], [2.0, -1.0], [-4.0, 2.0]])
        """
        if key is None and compressor.draws:
            raise ValueError(checks.needs_key(f"compressor {compressor}"))
        checks.check_tree(self, tree)

        def round_(phase: int, tree: PyTree, key: jax.Array | None) -> tuple[PyTree, PyTree]:
            return compressed.mix(self, phase, tree, key, compressor)

        return switch(self, round_, phase, tree, key)

    def bytes_sent(self, tree: PyTree, phase: int, compressor: wire.Format | None = None) -> float:
        """Bytes that a node sends in a round, the mean over nodes; with a compressor, `compressed`.

        With `local_axis`, those between hosts, a replica; what a host's own links carry is left
        out. An exact mean counts as a ring all-reduce in the dtype of its sums.
        """
        replicas = self.topology.local if self.local_axis is not None else 1
        if compressor is None and self.between.is_mean(phase):
            return wire.all_reduce_bytes(tree, self.between.n) / replicas
        model = 0
        for x in jax.tree.leaves(tree):
            shard = jax.ShapeDtypeStruct((-(-x.size // replicas),), x.dtype)
            model += wire.message_bytes(compressor or self.format(x.dtype), shard)
        return self.between.messages(phase) / self.between.n * model

    @property
    def is_int8(self) -> bool:
        """Whether leaves travel in blocks that are rounded at random."""
        return self.wire_dtype is not None and jnp.dtype(self.wire_dtype) == jnp.int8

    @property
    def cuts_leaves(self) -> bool:
        """Whether leaves may travel in pieces, and with others."""
        return self.specs is None and not self.is_int8

    @property
    def by_shards(self) -> bool:
        """Whether each shard of a leaf has to be taken where it lies."""
        return self.specs is not None and (self.local_axis is not None or self.is_int8)

    def format(self, dtype: DTypeLike) -> wire.Floating | wire.Int8:
        """Of the messages of a leaf."""
        return (
            wire.Floating(dtype) if self.wire_dtype is None else wire.wire_format(self.wire_dtype)
        )

    def round(self, phase: int, tree: PyTree, key: jax.Array | None) -> PyTree:
        """W x − x of every leaf, for a Python phase."""

        def leaves(tree: PyTree, key: jax.Array | None) -> PyTree:
            links = self.links(phase)
            return map_leaves(lambda x, key: self._leaf_delta(x, links, key), tree, key)

        if self.buckets and self.cuts_leaves:
            packed, unpack = pack(tree, self.buckets)
            return unpack(leaves(packed, key))
        return (by_shard(leaves, self.specs, self.specs) if self.by_shards else leaves)(tree, key)

    def links(self, phase: int) -> Links:
        """The exchanges of a round as this node sees them."""
        if self.between.is_mean(phase):
            return None
        return links_of(self.between.rounds[phase % self.between.period], self.axis_name)

    def _leaf_delta(self, x: jax.Array, links: Links, key: jax.Array | None) -> jax.Array:
        if x.size == 0:
            return x
        if self.local_axis is None:
            return self.delta(x, links, x.dtype, key).astype(x.dtype)
        mixed = hierarchical.mix(self, x, links, key)
        return (mixed - x.astype(mixed.dtype)).astype(x.dtype)

    def delta(
        self, x: jax.Array, links: Links, dtype: DTypeLike, key: jax.Array | None
    ) -> jax.Array:
        """W q(x) − q(x) in the dtype of sums, for x that holds values of `dtype`."""
        form = self.format(dtype)
        if links is None:
            own, _ = mixed_messages(x, form, [], key, self.axis_name, is_lossy=False)
            return lax.pmean(own, self.axis_name) - own
        return mixed_messages(
            x, form, links, key, self.axis_name, is_lossy=form.rounds(dtype), waits=self.parts > 1
        )[1]
