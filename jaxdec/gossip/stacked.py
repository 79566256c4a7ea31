"""Gossip on arrays that are stacked over the mesh axis "node", for `jaxdec.Nodes`.

A trainer's step runs under `vmap`, where `ppermute` would become a gather. Each exchange therefore
enters a `shard_map` of its own.
"""

import collections
import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, Literal, NoReturn

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from jaxdec._typing import PyTree
from jaxdec.gossip import stack_inspection, stages, wire
from jaxdec.gossip.gossip import Gossip, OnShards, check_floating
from jaxdec.gossip.packing import spare_axes
from jaxdec.xla.compiled import hlo
from jaxdec.xla.scheduling import overlap
from jaxdec.xla.tracing import step_check

Arrays = list[jax.Array]
Kind = Literal["plain", "references", "all-reduce"]


@dataclasses.dataclass(eq=False)
class RoundContext:
    """What the step that is being traced shares with the gossip of its optimizer."""

    phase: int | None  # None in a step that sends nothing.
    key: jax.Array | None  # For a randomized wire format.
    layout: list[tuple[tuple[int, ...], PartitionSpec]]  # Of each array of the stacked state.
    sent: list[jax.ShapeDtypeStruct] = dataclasses.field(default_factory=list)  # In the first call.
    kind: Kind = "plain"  # The kind of that call.

    def record_shapes(self, arrays: Arrays) -> None:
        """Records one node's arrays in a call of gossip."""
        self.sent = self.sent or [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in arrays]

    def specs(self, arrays: Arrays) -> list[PartitionSpec]:
        """Takes the k-th of `arrays` with some shape to be sharded like the k-th in the state.

        Tracing does not reveal automatic shardings. A wrong guess only costs a resharding.
        """
        alike = collections.defaultdict(list)
        for shape, spec in self.layout:
            alike[shape].append(spec)
        specs = {x.shape: itertools.cycle(alike[x.shape] or [jax.P("node")]) for x in arrays}
        return [next(specs[x.shape]) for x in arrays]


# Unlike a `ContextVar`, this is part of the cache key of a `jax.jit` inside the step.
current_round = jax.make_user_context(None)


def refuse(what: str, *args: Any, **kwargs: Any) -> NoReturn:
    """Raises the error for a feature that needs a per-node function."""
    raise ValueError(
        f"jaxdec.Nodes cannot run {what}, because it supports only plain calls of gossip; use "
        "jaxdec.fit, or jaxdec.nodes.on_mesh with a jaxdec.Gossip"
    )


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class NodesGossip(Gossip):
    """The `Gossip` of a step from `Nodes.jit`, which supplies the round and the PRNG key."""

    mesh: Mesh = dataclasses.field(kw_only=True)

    compressed = staticmethod(functools.partial(refuse, "gossip.compressed"))
    gathered = staticmethod(functools.partial(refuse, "gossip.gathered"))
    mixed = staticmethod(functools.partial(refuse, "gossip.mixed"))
    neighbours = staticmethod(functools.partial(refuse, "gossip.neighbours"))
    on = staticmethod(functools.partial(refuse, "gossip.on"))
    peers = property(functools.partial(refuse, "gossip.peers"))
    push = staticmethod(functools.partial(refuse, "gossip.push"))
    rounded_mean = staticmethod(functools.partial(refuse, "gossip.rounded_mean"))
    send = staticmethod(functools.partial(refuse, "gossip.send"))
    surplus = staticmethod(functools.partial(refuse, "gossip.surplus"))

    @property
    def axes(self) -> tuple[str, ...]:
        refuse("a collective over gossip.axes")

    @property
    def phase(self) -> int:
        """The first step with the mixing matrix of the step that is being traced."""
        return _round_context().phase or 0

    @property
    def is_idle(self) -> bool:
        """Whether the step that is being traced sends nothing."""
        return _round_context().phase is None

    def __call__(
        self,
        tree: PyTree,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        *,
        every: int = 1,
    ) -> PyTree:
        """Returns W X − X for one node's `tree`, or zeros in a step that sends nothing.

        The user's step runs under `vmap`, so the batching rule below sees all nodes' arrays.
        """
        del key
        leaves, structure = jax.tree.flatten(tree)
        if not all(jnp.issubdtype(jnp.result_type(x), jnp.floating) for x in leaves):
            return super().__call__(tree, phase)  # An error, or a call by `inject_hyperparams`.
        if every != 1:
            refuse(f"gossip(..., {every=})")
        round_ = _round_context()
        round_.record_shapes(leaves)
        step_check.mark_sent(leaves)
        if round_.phase is None:
            return jax.tree.map(jnp.zeros_like, tree)
        self._check_phase(phase)

        @jax.custom_batching.custom_vmap
        def exchange(leaves: Arrays, key: jax.Array | None) -> Arrays:
            return [jnp.zeros_like(x) for x in leaves]  # Unbatched arrays are equal on all nodes.

        @exchange.def_vmap
        def _(size: int, batched: Any, leaves: Arrays, key: jax.Array | None) -> tuple[Arrays, Any]:
            deltas = [jnp.zeros_like(x) for x in leaves]
            places = [i for i, differs in enumerate(batched[0]) if differs]
            found = self._exchange_stacked(round_, size, [leaves[i] for i in places], key)
            for i, delta in zip(places, found, strict=True):
                deltas[i] = delta
            return deltas, batched[0]

        return jax.tree.unflatten(structure, exchange(leaves, round_.key))

    def _exchange_stacked(
        self, round_: RoundContext, rows: int, sent: Arrays, key: jax.Array | None
    ) -> Arrays:
        assert round_.phase is not None
        if (specs := self._specs(round_, rows, sent)) is None:
            on_device = jax.named_scope(hlo.GOSSIP)(functools.partial(self.round, round_.phase))
            return _within_shard_map(on_device)(sent, key)
        return self.deltas(round_.phase, sent, specs, key)

    def _specs(self, round_: RoundContext, rows: int, arrays: Arrays) -> list[PartitionSpec] | None:
        """Returns the shardings of stacked arrays, or None if the step is a `shard_map`."""
        manual = jax.sharding.get_abstract_mesh().manual_axes
        if rows != (1 if "node" in manual else self.topology.n):
            refuse("gossip inside the step's own jax.vmap")
        if manual:
            return None
        if self.mesh.abstract_mesh.are_all_axes_explicit:
            return [jax.typeof(x).sharding.spec for x in arrays]
        return round_.specs(arrays)

    def _spare(self, specs: Sequence[PartitionSpec]) -> list[tuple[str, ...]]:
        inner = [name for name, size in self.mesh.shape.items() if name != "node" and size > 1]
        return [spare_axes(spec, inner) for spec in specs]

    def begin_all_reduce(self) -> None:
        """Records that the step averages gradients, and checks that no node can skip that."""
        stack_inspection.check_none_skips((), all_reduces=True)
        _round_context().kind = "all-reduce"

    def _check_phase(self, phase: int | jax.Array | None) -> None:
        ours = _round_context().phase
        if isinstance(phase, int) and ours not in (None, self.topology.phase(phase)):
            refuse(f"gossip(..., {phase=}) in the round of phase={ours}")

    def _check_tree(self, tree: PyTree) -> None:
        check_floating(tree)
        step_check.mark_sent(tree)
        stack_inspection.check_none_skips(())  # A node would lose its references.

    def _select_round(
        self, round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
    ) -> PyTree:
        self._check_phase(phase)
        _round_context().kind = "references"  # Plain calls do not come here.
        return round_(self.phase, *operands)

    def map_shards(
        self,
        f: OnShards,
        alone: OnShards,
        specs: list[PartitionSpec],
        scalar: jax.Array | None,
        lists: list[Arrays],
        before: Sequence[stages.Stage] = (),
    ) -> Sequence[Arrays]:
        del specs
        round_ = _round_context()
        round_.record_shapes(lists[0])
        if round_.phase is None:
            return alone(*lists)

        @jax.custom_batching.custom_vmap
        def exchange(scalar: jax.Array | None, *lists: Arrays) -> Sequence[Arrays]:
            return alone(*lists)  # Unbatched arrays are equal on all nodes.

        @exchange.def_vmap
        def _(size: int, batched: Any, *operands: Any) -> tuple[Sequence[Arrays], Any]:
            def stack(x: jax.Array, differs: bool) -> jax.Array:
                return x if differs else jnp.broadcast_to(x, (size, *x.shape))

            scalar, *lists = jax.tree.map(stack, list(operands), batched)
            specs = self._specs(round_, size, lists[-1])
            found = self._on_devices([*before, f], specs, scalar, lists)
            return found, jax.tree.map(lambda _: True, found)

        return exchange(scalar, *lists)

    def _on_devices(
        self,
        steps: Sequence[stages.Stage],
        specs: list[PartitionSpec] | None,
        scalar: jax.Array | None,
        lists: list[Arrays],
    ) -> Sequence[Arrays]:
        """Implements `map_shards` for stacked arrays, of which each shard has one row."""
        steps = [jax.named_scope(hlo.GOSSIP)(step) for step in steps]
        if specs is not None:
            return stages.on_devices(steps, self._spare(specs), scalar, lists, specs, self.mesh)

        def on_device(scalar: jax.Array | None, *lists: Arrays) -> Sequence[Arrays]:
            own = None if scalar is None else scalar[0]
            return stages.in_turn(steps, [()] * len(lists[0]), own, *lists)

        return _within_shard_map(on_device)(scalar, *lists)

    def deltas(
        self,
        phase: int,
        arrays: Arrays,
        specs: Sequence[PartitionSpec],
        key: jax.Array | None,
        after: Arrays | None = None,
    ) -> Arrays:
        """Returns W X − X for each stacked array X, whose sharding is in `specs`.

        Devices of a node that hold the same shard each send a part of it. `after` has arrays like
        `arrays`, and the transfer overlaps with their computation.
        """
        spare = self._spare(specs)

        @jax.named_scope(hlo.GOSSIP)
        def on_device(arrays: Arrays, key: jax.Array | None, after: Arrays | None) -> Arrays:
            if after is None:
                deltas = self.round(phase, list(map(_own_part, arrays, spare)), key)
            else:
                # Without barriers, XLA fuses both ends of the transfer with the backward pass.
                sent = list(map(_own_part, lax.optimization_barrier(arrays), spare))
                deltas = self.round(phase, lax.optimization_barrier(sent), key)
                # A barrier here would make XLA wait for the transfer before a scan over layers.
                firsts = [x.ravel()[:1].real.astype(float) for x in lax.optimization_barrier(after)]
                end = jnp.concatenate(firsts).max()
                deltas = [overlap.after(end, delta) for delta in deltas]
            return list(map(_whole, deltas, arrays, spare))

        in_specs = specs, PartitionSpec(), None if after is None else specs
        return jax.shard_map(
            on_device, mesh=self.mesh, in_specs=in_specs, out_specs=specs, check_vma=False
        )(arrays, key, after)


def _within_shard_map(f: Callable[..., Any]) -> Callable[..., Any]:
    """Adapts `f` to a step that is a `shard_map`, which leaves an explicit node axis explicit."""
    if "node" in jax.sharding.get_abstract_mesh().manual_axes:
        return f
    return jax.shard_map(f, out_specs=jax.P("node"), axis_names={"node"})


def _round_context() -> RoundContext:
    if current_round.value is None:
        raise ValueError("nodes.gossip was called outside a step; compile the step with nodes.jit")
    return current_round.value


def _own_part(x: jax.Array, axes: tuple[str, ...]) -> jax.Array:
    """Returns this device's part of an array that is replicated over `axes`."""
    x = wire.without_infinities(x).ravel()
    if not axes or not x.size:
        return x
    parts = lax.axis_size(axes)
    return jnp.pad(x, (0, -x.size % parts)).reshape(parts, -1)[lax.axis_index(axes)]


def _whole(part: jax.Array, like: jax.Array, axes: tuple[str, ...]) -> jax.Array:
    whole = lax.all_gather(part, axes, tiled=True) if axes and like.size else part
    return whole[: like.size].reshape(like.shape)
