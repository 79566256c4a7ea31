"""Gives optax's `reduce_on_plateau` the nodes' mean loss, so that their learning rates stay equal.

With their own losses, the rates would drift apart, and the node with the largest would take over.
A line search or a Polyak step in the same chain still needs the node's own loss. The schedule's
state is therefore advanced separately, and held fixed during the update.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.models.adapters.base import by_name, pick_leaves, replace_leaves
from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxpr_edit import as_function
from jaxdec.xla.tracing.jaxprs import is_collective, walk

Update = Callable[..., tuple[PyTree, PyTree]]
Schedules = dict[str, jax.Array]  # The arrays of all `ReduceLROnPlateauState`s, by their names.
_FIELDS = optax.contrib.ReduceLROnPlateauState._fields


def names(opt_state: PyTree) -> list[str]:
    """Returns the names of the schedules' arrays. An `OptimizerLayout` hides their type.

    >>> len(names(optax.contrib.reduce_on_plateau().init(1.0))), names(optax.adam(1).init(1.0))
    (6, [])
    """
    every = by_name(opt_state)
    parts = (name.partition("plateau_count") for name in every)
    groups = ([before + x + after for x in _FIELDS] for before, found, after in parts if found)
    return [name for group in groups if every.keys() >= set(group) for name in group]


def with_mean_loss(update: Update, axes: Any, weight: jax.Array | None) -> Update:
    """Returns an update whose schedules get the mean of "value" over the nodes, by their `weight`.

    An optimizer that averages the loss itself, as all-reduce does, stays as it is.
    """

    def common(grads: PyTree, state: PyTree, params: PyTree, **extra: Any) -> Any:
        if (step := _stepper(update, state, params, extra)) is None:
            return update(grads, state, params, **extra)
        value = extra["value"]
        if weight is None:
            mean = jax.lax.pmean(value, axes)
        else:
            own = jnp.stack([jnp.where(weight > 0, weight * value, 0), weight])
            total, weights = jax.lax.psum(own, axes)
            mean = (total / jnp.where(weights > 0, weights, 1)).astype(value.dtype)
        return held(update)(grads, replace_leaves(state, step(mean)), params, **extra)

    return common


def _stepper(
    update: Update, state: PyTree, params: PyTree, extra: dict[str, Any]
) -> Callable[[jax.Array], Schedules] | None:
    """Returns a function from a loss to the schedules' next state, which runs nothing else.

    The result is None if there is no schedule, or if the update communicates to advance it.
    """
    if "value" not in extra or not (chosen := names(state)):
        return None

    def advanced(value: jax.Array) -> Schedules:
        # With its own gradient, a node might skip a step that the others take.
        zeros = optax.tree.zeros_like(params)
        return pick_leaves(update(zeros, state, params, **extra | {"value": value})[1], chosen)

    closed, like = jax.make_jaxpr(advanced, return_shape=True)(extra["value"])
    whole = closed.jaxpr
    inputs = [*whole.constvars, *whole.invars]
    live, _ = internals.dce_jaxpr(
        internals.replace_jaxpr(whole, constvars=[], invars=inputs), instantiate=True
    )
    if any(map(is_collective, walk(live.eqns))):
        return None
    run = as_function(live, live.eqns, live.invars, live.outvars)
    return lambda value: jax.tree.unflatten(jax.tree.structure(like), run(*closed.consts, value))


def held(update: Update) -> Update:
    """Returns an update that uses the schedules' current scales, and leaves their state alone."""

    def with_held(grads: PyTree, state: PyTree, params: PyTree, **extra: Any) -> Any:
        kept = pick_leaves(state, names(state))
        # A schedule decides when its count reaches `accumulation_size`, which is positive.
        idle = {name: jnp.full_like(kept[name], -2) for name in kept if "count" in name.split(".")}
        updates, new = update(grads, replace_leaves(state, idle), params, **extra)
        return updates, replace_leaves(new, kept)

    return with_held


def has_decided(old: Schedules, new: Schedules) -> jax.Array:
    """Returns whether a schedule has taken a decision between two states."""
    outcomes = (name for name in old if {"count", "avg_value"}.isdisjoint(name.split(".")))
    return jnp.stack([old[name] != new[name] for name in outcomes]).any()
