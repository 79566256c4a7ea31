"""Makes the schedules of a user's optimizer follow the run's step, instead of a node's own."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdec.gossip import Gossip
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.program import Program
from jaxdec.topology import isolated
from jaxdec.workdir.state import state_shapes


def _is_state(x: Any) -> bool:
    return hasattr(x, "_fields")


@functools.cache
def _schedule_states() -> tuple[type, ...]:
    """Returns the optax states whose count only selects a schedule's value, unlike Adam's.

    Their names are private, so they are taken from the transforms that create them.
    """

    def state_of(tx: optax.GradientTransformation) -> Any:
        return jax.eval_shape(tx.init, 0.0)

    schedule = optax.constant_schedule(1.0)
    injected = state_of(optax.inject_hyperparams(optax.scale)(step_size=schedule))
    return (
        type(state_of(optax.scale_by_schedule(schedule))),
        type(state_of(optax.add_decayed_weights(schedule))),
        type(injected.hyperparams_states["step_size"]),
    )


def at_step(state: optax.OptState, step: jax.Array, updates: jax.Array) -> optax.OptState:
    """Returns an optimizer state whose schedules are at `step`.

    `updates` is the number of updates that the state has seen. Inside `optax.MultiSteps`, schedules
    count applied updates, so `step` is divided accordingly.

    >>> tx = optax.adam(optax.linear_schedule(1.0, 0.0, 10))
    >>> [int(each.count) for each in at_step(tx.init(0.0), jnp.int32(7), jnp.int32(0))]
    [0, 7]
    """

    def visit(x: Any) -> Any:
        if type(x) in _schedule_states():
            return jax.tree.map(lambda count: step.astype(count.dtype), x)
        if isinstance(x, optax.MultiStepsState):
            applied = jnp.asarray(x.gradient_step)
            each = jnp.maximum((updates - x.mini_step) // jnp.maximum(applied, 1), 1)
            scaled = jnp.where(applied > 0, step // each, 0)
            return x._replace(inner_opt_state=at_step(x.inner_opt_state, scaled, applied))
        return type(x)(*(at_step(field, step, updates) for field in x)) if _is_state(x) else x

    return jax.tree.map(visit, state, is_leaf=_is_state)


def with_step_schedule(algorithm: Algorithm, step: jax.Array, updates: jax.Array) -> Algorithm:
    """Returns an algorithm that applies `at_step` before each update of the user's optimizer."""
    if (make := algorithm.own) is None:
        return algorithm

    def own(gossip: Gossip) -> optax.GradientTransformationExtraArgs:
        tx = make(gossip)

        def update(grads: optax.Updates, state: Any, *args: Any, **extra: Any) -> Any:
            return tx.update(grads, at_step(state, step, updates), *args, **extra)

        return optax.GradientTransformationExtraArgs(tx.init, update)

    return dataclasses.replace(algorithm, own=own)


def unknown_in(program: Program) -> list[str]:
    """Returns the `unknown_counters` of the user's optimizer, if the run has one."""
    if program.algorithm.own is None:
        return []
    inner = dataclasses.replace(program.algorithm.inner, layout=None, has_infinite=False)
    layout = program.algorithm.layout
    params = program.model.params if layout is None else layout.show(program.model.params)
    gossip = program.gossip if program.settings.config.clock.enabled else Gossip(isolated(1))
    found = set(unknown_counters(state_shapes(inner(gossip), params, gossip)))
    return sorted(found - {optax.contrib.ReduceLROnPlateauState.__name__})  # See `logged_loss`.


def unknown_counters(state: optax.OptState) -> list[str]:
    """Names the states with a step counter that may or may not drive a schedule.

    >>> [unknown_counters(tx.init(0.0)) for tx in (optax.adam(1.0), optax.contrib.prodigy())]
    [[], ['ProdigyState']]
    """
    found = []
    for x in filter(_is_state, jax.tree.leaves(state, is_leaf=_is_state)):
        module = type(x).__module__
        is_known = module.startswith("optax.") and not module.startswith("optax.contrib")
        if not is_known and {"count", "step", "step_count"} & set(x._fields):
            found.append(type(x).__name__)
        found += unknown_counters(tuple(x))
    return found
