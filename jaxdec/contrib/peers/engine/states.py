"""A peer's state: what a step needs is on the device, and the outer optimizer's is on the host.

It is a `TrainState` whose fragments hold NumPy arrays. They lack the snapshots and rounding errors
of the other engines, which `as_saved` adds for a checkpoint.
"""

import dataclasses
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.algorithms.local_updates import FragmentState, LocalStepsState
from jaxdec.algorithms.outer import RoundingState
from jaxdec.distributed.placement import uncached_to_host
from jaxdec.run.program import Program
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls.dispatch import PhasedJit


def abstract(program: Program) -> TrainState:
    """Returns the shapes of the arrays on the device, and zeros for those on the host."""
    state = program.abstract_state()
    fragments = tuple(map(_essential, state.opt_state.fragments))
    return with_fragments(state, jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), fragments))


def initial(program: Program) -> TrainState:
    """Returns the state at step 0. All outer optimizers of peers begin with zeros."""
    params, statistics = program.initial_model()
    fragments = abstract(program).opt_state.fragments
    for x, z in zip(jax.tree.leaves(params), anchors(params, fragments), strict=True):
        np.copyto(z, uncached_to_host(x))
        z[np.isinf(z)] = 0
    step = program.placement.replicate(np.zeros([], np.int32))
    return with_fragments(
        TrainState(step, params, statistics, new_inner(program, params)), fragments
    )


def new_inner(program: Program, params: PyTree) -> LocalStepsState:
    """Returns a new optimizer state without fragments, which are never allocated."""
    return _inner_init(program)(params)


def lower_inner(program: Program) -> jax.stages.Lowered:
    """Lowers the program of `new_inner`."""
    return _inner_init(program).lower(program.abstract_state().params)


def _inner_init(program: Program) -> PhasedJit:
    def init(params: PyTree) -> LocalStepsState:
        state: Any = program.tx.init(params)
        return state._replace(fragments=())

    placement = program.placement
    return placement.lift(init, donate_argnums=(), out_shardings=placement.stacked)


def with_fragments(state: TrainState, fragments: tuple[FragmentState, ...]) -> TrainState:
    """Returns a state with another outer state. With `()`, that is the part on the device."""
    return dataclasses.replace(state, opt_state=state.opt_state._replace(fragments=fragments))


def anchors(params: PyTree, fragments: tuple[FragmentState, ...]) -> list[np.ndarray]:
    """Returns the anchor of each array of the parameters."""
    return _merged(params, [fragment.anchor for fragment in fragments])


def buffers(params: PyTree, fragments: tuple[FragmentState, ...], kind: Any) -> list[np.ndarray]:
    """Returns for each array the one field of the outer state `kind`, or nothing without it."""
    states: Any = jax.tree.leaves([x.outer for x in fragments], lambda x: isinstance(x, kind))
    trees = [state[0] for state in states if isinstance(state, kind)]
    return _merged(params, trees) if trees else []


def as_saved(program: Program, state: TrainState) -> TrainState:
    """Returns a state as the other engines save it. The added arrays take no memory."""

    def completed(fragment: FragmentState, like: FragmentState) -> FragmentState:
        if _rounds(like):
            zeros = jax.tree.map(
                lambda x: np.broadcast_to(np.zeros((), x.dtype), x.shape), like.outer[-1]
            )
            fragment = fragment._replace(outer=(*fragment.outer, zeros))
        return fragment._replace(snapshot=None if like.snapshot is None else fragment.anchor)

    likes = program.abstract_state().opt_state.fragments
    return with_fragments(state, tuple(map(completed, state.opt_state.fragments, likes)))


def _rounds(fragment: FragmentState) -> bool:
    return isinstance(fragment.outer[-1], RoundingState)


def _essential(fragment: FragmentState) -> FragmentState:
    outer = fragment.outer[:-1] if _rounds(fragment) else fragment.outer
    return FragmentState(fragment.anchor, outer, None)


def _merged(params: PyTree, parts: list[PyTree]) -> list[np.ndarray]:
    """Returns the leaves of trees like `params`, in which all but one have None for each."""
    structure: Any = jax.tree.structure(params)
    columns = zip(*map(structure.flatten_up_to, parts), strict=True)
    return [next(x for x in column if x is not None) for column in columns]
