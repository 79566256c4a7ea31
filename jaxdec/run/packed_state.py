"""Keeps the vectors and scalars of a training state in one buffer per dtype between steps.

A call of a compiled function costs the host time for each array. Most arrays of a state are
biases, norms and their moments, which the devices copy in almost no time.
"""

import collections
import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdec._arrays import is_key
from jaxdec._typing import PyTree
from jaxdec.distributed.placement import Placement
from jaxdec.gossip.packing import unravel
from jaxdec.run.node_step import NodeStep
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import determinism
from jaxdec.xla.calls.dispatch import PhasedJit

PASS = "packed_state"
# A longer vector stays apart, because its copies would cost memory and time.
MAX_LENGTH = 2**16


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class PackedLayout:
    """Where the leaves of a state lie in its packed form.

    Attributes:
      structure: The structure of the state without its step.
      shapes: One node's shape of each leaf.
      groups: The indices of the leaves in each buffer.
      apart: The indices of the other leaves.
    """

    structure: Any
    shapes: tuple[tuple[int, ...], ...]
    groups: tuple[tuple[int, ...], ...]
    apart: tuple[int, ...]

    @classmethod
    def of(cls, state: TrainState, specs: TrainState, node_axes: int) -> "PackedLayout":
        """Returns the layout of a state whose arrays begin with `node_axes` axes for the nodes."""
        leaves, structure = jax.tree.flatten(_without_step(state))
        spec_of = jax.tree.leaves(jax.tree.broadcast(_without_step(specs), _without_step(state)))
        leaves = [jax.typeof(x) for x in leaves]
        shapes = tuple(x.shape[node_axes:] for x in leaves)
        by_dtype, apart = collections.defaultdict(list), []
        for i, (x, shape, spec) in enumerate(zip(leaves, shapes, spec_of, strict=True)):
            is_small = len(shape) <= 1 and 0 < math.prod(shape) <= MAX_LENGTH
            if is_small and not is_key(x) and not any(spec):
                by_dtype[x.dtype, x.weak_type].append(i)
            else:
                apart.append(i)
        return cls(structure, shapes, tuple(map(tuple, by_dtype.values())), tuple(apart))

    def join(self, groups: Sequence[Sequence[jax.Array]]) -> list[jax.Array]:
        """Returns one node's buffers, given the arrays of each."""
        return [jnp.concatenate([jnp.ravel(x) for x in group]) for group in groups]

    def split(self, buffers: Sequence[jax.Array]) -> list[list[jax.Array]]:
        """Undoes `join`."""
        return [
            unravel(buffer, [jax.ShapeDtypeStruct(self.shapes[i], buffer.dtype) for i in group])
            for buffer, group in zip(buffers, self.groups, strict=True)
        ]


class PackedState(NamedTuple):
    """A `TrainState` in few arrays. All but `step` have a leading node axis."""

    step: Any
    buffers: Any  # For each dtype, its small arrays one after another.
    apart: Any  # The other arrays.
    layout: Any


AXES = PackedState(step=None, buffers=0, apart=0, layout=None)


class Packing:
    """Converts the states of a run on a mesh to their packed form and back, to the bit.

    Args:
      node_step: One node's step.
      other_axes: The node axes of its arguments after the state.
      placement: The run's placement.
      specs: The PartitionSpecs of one node's state. An array that they shard stays apart.
      like: The shapes and shardings of the run's state.
      sends_first: Whether the step gossips the parameters before it has their gradient.

    Attributes:
      step: The jitted step of all nodes, which takes and returns a `PackedState`.
    """

    def __init__(
        self,
        node_step: NodeStep,
        other_axes: tuple[int | None, ...],
        placement: Placement,
        specs: TrainState,
        like: TrainState,
        sends_first: bool,
    ):
        def for_all_nodes(method: Callable[..., Any]) -> Any:
            stacked = jax.vmap(method, in_axes=(None, 0), axis_size=placement.n)
            return determinism.jit(stacked, out_shardings=placement.stacked)

        split = _split_for_gpus if placement.platform == "gpu" else PackedLayout.split

        def packed_step(packed: PackedState, *others: Any, phase: Any) -> Any:
            state = _unpacked(packed, split)
            if sends_first and placement.platform == "gpu":
                state = dataclasses.replace(state, params=jax.tree.map(_copied_first, state.params))
            state, metrics = node_step(state, *others, phase=phase)
            return _packed(
                state, PackedLayout.of(state, specs, node_axes=0), PackedLayout.join
            ), metrics

        self._specs = specs
        self._join = for_all_nodes(PackedLayout.join)
        self._split = for_all_nodes(PackedLayout.split)
        apart: Any = placement.stacked
        if any(map(any, jax.tree.leaves(specs))):
            apart = [x.sharding for x in self.pack(like).apart]
        shardings = PackedState(placement.replicated, placement.stacked, apart, layout=None)
        self.step: PhasedJit = placement.lift(
            packed_step,
            in_axes=(AXES, *other_axes),
            out_axes=(AXES, 0),
            out_shardings=(shardings, None),
        )

    def pack(self, state: TrainState) -> PackedState:
        """Packs a state, or its `ShapeDtypeStruct`s. The arrays that stay apart are not copied."""
        is_abstract = isinstance(state.step, jax.ShapeDtypeStruct)
        join = self._join.eval_shape if is_abstract else self._join
        return _packed(state, PackedLayout.of(state, self._specs, node_axes=1), join)

    def unpack(self, packed: PackedState) -> TrainState:
        """Returns the state. It shares the arrays that stay apart, which the next step donates."""
        return _unpacked(packed, self._split)


def _split_for_gpus(layout: PackedLayout, buffers: Sequence[jax.Array]) -> list[list[jax.Array]]:
    """Like `PackedLayout.split`, but hides from XLA that the arrays come from the same buffer.

    XLA fuses the readers of an array. It would fuse parts of the backward pass with the updates of
    other layers, and the backward pass would then wait for all-reduces. The barrier copies nothing.
    """

    def split(buffer: jax.Array, group: Sequence[int]) -> Iterator[jax.Array]:
        start = 0
        for i, alias in zip(group, lax.optimization_barrier([buffer] * len(group)), strict=True):
            end = start + math.prod(layout.shapes[i])
            yield lax.slice_in_dim(alias, start, end).reshape(layout.shapes[i])
            start = end

    return [list(split(*each)) for each in zip(buffers, layout.groups, strict=True)]


def _copied_first(x: jax.Array) -> jax.Array:
    """Makes XLA copy a vector out of its buffer before any layer reads it.

    Gossip needs that copy. XLA would make it in the layer's kernel, for which gossip would wait.
    """
    return lax.optimization_barrier(x) if x.ndim <= 1 else x


def _without_step(state: TrainState) -> tuple[PyTree, PyTree, PyTree]:
    return state.params, state.statistics, state.opt_state


def _packed(state: TrainState, layout: PackedLayout, join: Callable[..., Any]) -> PackedState:
    leaves = jax.tree.leaves(_without_step(state))
    buffers = join(layout, [[leaves[i] for i in group] for group in layout.groups])
    return PackedState(state.step, buffers, [leaves[i] for i in layout.apart], layout)


def _unpacked(packed: PackedState, split: Callable[..., Any]) -> TrainState:
    layout = packed.layout
    leaves = dict(zip(layout.apart, packed.apart, strict=True))
    for group, arrays in zip(layout.groups, split(layout, packed.buffers), strict=True):
        leaves.update(zip(group, arrays, strict=True))
    return TrainState(packed.step, *layout.structure.unflatten(map(leaves.get, sorted(leaves))))
