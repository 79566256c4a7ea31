"""What surrounds an update, and tells it nothing: read from the call stack."""

import sys
from collections.abc import Collection, Iterator
from types import FrameType
from typing import Any

import jax
import optax

from jaxdec.xla.replicated import divergent_exchange


def completed_steps() -> jax.Array | None:
    """Steps that an `optax.MultiSteps` around this call has completed; None: there is none.

    It undoes all updates but every k-th.
    """
    return next((state.gradient_step for state in _multi_steps()), None)


def check_none_skips(axes: Collection[str]) -> None:
    """Refuse what leaves out updates of a node, for which its neighbours would wait.

    Args:
      axes: that hold nodes.

    Raises:
      ValueError: there is an `optax.apply_if_finite`, or a `MultiSteps` that may skip; or, on a
        mesh, a branch or a loop by a value that differs by node.
    """
    skips = [
        "optax.apply_if_finite"
        for frame in _frames(optax.apply_if_finite.__module__)
        if frame.f_code.co_qualname.startswith("apply_if_finite.")
    ] + ["should_skip_update_fn" for state in _multi_steps() if jax.tree.leaves(state.skip_state)]
    if skips:
        raise ValueError(
            f"{skips[0]} around gossip would leave a node out while its neighbours wait for it; "
            "write it inside, decentralize(optax.apply_if_finite(optimizer, 5), gossip), or put "
            "optax.zero_nans() before: optax.chain(optax.zero_nans(), ...)"
        )
    # For a caller's own `shard_map`. `nodes.on_mesh` has no varying types, and checks its jaxpr.
    for name, condition in _conditions():
        if not condition.mat.varying.isdisjoint(axes):
            raise divergent_exchange(name, next(iter(axes)))


def _conditions() -> Iterator[tuple[str, Any]]:
    """The types of what decides whether, or how often, this call is made by the program."""
    decides = {"cond": "pred", "switch": "index"}
    for frame in _frames("jax._src.lax.control_flow.conditionals"):
        name = frame.f_code.co_name
        if name in decides:
            yield name, jax.typeof(frame.f_locals[decides[name]])
    for frame in _frames("jax._src.lax.control_flow.loops"):
        if "cond_jaxpr" in frame.f_locals:
            yield "while_loop", frame.f_locals["cond_jaxpr"].out_avals[0]


def _multi_steps() -> Iterator[optax.MultiStepsState]:
    for frame in _frames(optax.MultiSteps.__module__):
        state = frame.f_locals.get("state")
        if isinstance(state, optax.MultiStepsState):
            yield state


def _frames(module: str) -> Iterator[FrameType]:
    """The calls of a module's functions that led here, the latest first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == module:
            yield frame
        frame = frame.f_back
