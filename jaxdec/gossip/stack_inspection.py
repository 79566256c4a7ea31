"""Detects optax wrappers and JAX control flow that a user has put around gossip.

`optax.MultiSteps` discards most updates, which would skip gossip rounds. `optax.apply_if_finite`
and `lax.cond` can skip an update on one node, which would deadlock its neighbours. None of them
informs the code it calls, so this module reads the Python call stack during tracing.

Reading the stack depends on private names in optax and JAX. Before first use, the module therefore
tests that it can detect each construct in the installed versions. `Gossip(explicit_phase=True)`
bypasses this module.
"""

import contextlib
import functools
import sys
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdec.xla.tracing.replicated import divergent_exchange


def completed_steps() -> jax.Array | None:
    """Returns the step count of an enclosing `optax.MultiSteps`, or None if there is none."""
    if any(_frames("optax")):
        _verify_optax_detectors()
    return next((state.gradient_step for state in _multi_steps_states()), None)


def check_none_skips(axes: Collection[str], *, all_reduces: bool = False) -> None:
    """Checks that no enclosing wrapper or branch can make only some nodes skip a gossip step.

    Args:
      axes: The names of the node axes.
      all_reduces: Whether the step is an all-reduce, for which the error has other advice.

    Raises:
      ValueError: If the call is inside `optax.apply_if_finite`, or inside a `MultiSteps` that may
        skip updates. Under `shard_map`, also if an enclosing branch or loop has a condition that
        can differ between nodes.
      RuntimeError: If these cannot be detected with the installed optax or JAX.
    """
    if any(_frames("optax")):
        _verify_optax_detectors()
    for wrapper in _skipping_wrappers():
        if all_reduces:
            raise ValueError(
                f"{wrapper} around an all-reduce could skip one node's update while the others "
                "wait for that node; move it inside, as in "
                "delayed_allreduce(optax.apply_if_finite(optimizer, 5), gossip) or "
                "optax.chain(mean_gradients(gossip), optax.apply_if_finite(optimizer, 5))"
            )
        raise ValueError(
            f"{wrapper} around gossip could skip one node's update while its neighbours wait for "
            "that node; to keep this wrapper, move it inside decentralize, as in "
            "decentralize(optax.apply_if_finite(optimizer, 5), gossip), "
            "or else use optax.chain(optax.zero_nans(), ...)"
        )
    # This covers a user's own `shard_map`. `nodes.on_mesh` checks its jaxpr instead.
    if jax.sharding.get_abstract_mesh().manual_axes:
        _verify_jax_detectors()
        for name, varying in _conditions():
            if not varying.isdisjoint(axes):
                raise divergent_exchange(name, next(iter(axes)))


def _multi_steps_states() -> Iterator[optax.MultiStepsState]:
    for frame in _frames(optax.MultiSteps.__module__):
        state = frame.f_locals.get("state")
        if isinstance(state, optax.MultiStepsState):
            yield state


def _skipping_wrappers() -> Iterator[str]:
    for frame in _frames(optax.apply_if_finite.__module__):
        if frame.f_code.co_qualname.startswith("apply_if_finite."):
            yield "optax.apply_if_finite"
    for state in _multi_steps_states():
        if jax.tree.leaves(state.skip_state):
            yield "should_skip_update_fn"


def _conditions() -> Iterator[tuple[str, frozenset[str]]]:
    """Yields (name, axes) for each `lax` branch or loop that encloses the caller.

    `axes` are the mesh axes along which the condition can differ between devices.
    """
    variables = {"cond": "pred", "switch": "index"}
    for frame in _frames("jax._src.lax.control_flow"):
        name = frame.f_code.co_name
        if variables.get(name) in frame.f_locals:
            yield name, jax.typeof(frame.f_locals[variables[name]]).mat.varying
        elif "cond_jaxpr" in frame.f_locals:
            yield "while_loop", frame.f_locals["cond_jaxpr"].out_avals[0].mat.varying


def _frames(package: str) -> Iterator[FrameType]:
    """Yields the stack frames that belong to a module or package, innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if f"{frame.f_globals.get('__name__')}.".startswith(f"{package}."):
            yield frame
        frame = frame.f_back


@functools.cache
def _verify_optax_detectors() -> None:
    def update_inside(wrapper: Callable[..., Any], f: Callable[..., Any], x: jax.Array) -> Any:
        tx = wrapper(optax.stateless(lambda updates, _: f(updates)), 2)
        return tx.update(x, tx.init(x), x)

    for name, wrapper, detector in (
        ("optax.MultiSteps", optax.MultiSteps, _multi_steps_states),
        ("optax.apply_if_finite", optax.apply_if_finite, _skipping_wrappers),
    ):
        _verify(name, detector, functools.partial(update_inside, wrapper))


@functools.cache
def _verify_jax_detectors() -> None:
    _verify("lax.cond", _conditions, lambda f, x: lax.cond(x > 0, f, f, x))
    _verify("lax.switch", _conditions, lambda f, x: lax.switch(jnp.int32(x), [f, f], x))
    _verify("lax.while_loop", _conditions, lambda f, x: lax.while_loop(jnp.isnan, f, x))


def _verify(name: str, detector: Callable[[], Iterator[Any]], wrap: Callable[..., Any]) -> None:
    """Checks that call stack inspection works with the installed versions of optax and JAX.

    `wrap(f, x)` calls `f` inside the wrapper called `name`, such as `optax.MultiSteps`. Raises
    RuntimeError if `detector`, when it is called from `f`, does not find that wrapper.
    """
    detected: list[Any] = []

    def probe(x: jax.Array) -> jax.Array:
        with contextlib.suppress(AttributeError):  # It is reported below.
            detected.extend(detector())
        return x

    def trace() -> None:
        with jax.numpy_dtype_promotion("standard"), jax.disable_jit(False):
            jax.eval_shape(lambda x: wrap(probe, x), jax.ShapeDtypeStruct((), jnp.float32))

    # A new thread has none of the caller's wrappers on its stack.
    with ThreadPoolExecutor(1) as new_thread:
        new_thread.submit(trace).result()
    if not detected:
        raise RuntimeError(
            f"jaxdec cannot detect {name} with jax {jax.__version__} and optax "
            f"{optax.__version__}, so it cannot check that no gossip step is skipped; upgrade "
            "jaxdec, or use Gossip(..., explicit_phase=True) if your code never skips or "
            "discards updates"
        )
