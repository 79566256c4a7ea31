"""Finds and averages the copies of the parameters that some optimizers keep in their state.

For example, `optax.contrib.schedule_free` keeps a second set of weights. Momentum is not a copy.
"""

import dataclasses
from typing import Any

import jax
import optax
from jax.extend import core

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip

# Primitives that preserve values, up to rounding.
SAME = ("convert_element_type", "copy")


def find(
    inner: optax.GradientTransformationExtraArgs,
    updates: optax.Updates,
    state: optax.OptState,
    params: optax.Params,
    **extra: Any,
) -> dict[int, int]:
    """Finds the leaves of an optimizer state that are evolving copies of the parameters.

    Such a leaf starts equal to a parameter and changes with updates. Moments do not count, because
    they start at zero. Nor do copies that never change, such as the initial parameters that DoG
    keeps to measure how far training has moved.

    `inner` is the optimizer, and the other arguments are those of its `update`.

    Returns:
      A mapping from the index of each such state leaf to the index of its parameter leaf.

    Raises:
      ValueError: If the optimizer recomputes parameters from their initial values, undoing gossip.

    Examples:
      Adam and DoG have no such leaf. In schedule-free SGD, state leaf 4 copies parameter leaf 0.

      >>> import jax.numpy as jnp, optax
      >>> from jaxdec.algorithms.copies import find
      >>> x = jnp.ones(3)
      >>> free = optax.contrib.schedule_free(optax.sgd(0.1), 0.1)
      >>> [find(tx, x, tx.init(x), x) for tx in (optax.adam(0.1), optax.contrib.dog(), free)]
      [{}, {}, {4: 0}]
    """
    init_jaxpr = jax.make_jaxpr(inner.init)(params).jaxpr
    origin = {x: i for i, x in enumerate(init_jaxpr.invars)}
    for equation in init_jaxpr.eqns:
        source = equation.invars[0] if equation.primitive.name in SAME else None
        if _is_var(source) and source in origin:
            origin[equation.outvars[0]] = origin[source]
    found = {i: origin[x] for i, x in enumerate(init_jaxpr.outvars) if _is_var(x) and x in origin}
    if not found:
        return {}

    def step(state: optax.OptState) -> tuple[optax.OptState, optax.Updates]:
        return inner.update(updates, state, params, **extra)[::-1]

    update_jaxpr = jax.make_jaxpr(step)(state).jaxpr
    evolving = {
        i: parameter
        for i, parameter in found.items()
        if update_jaxpr.outvars[i] != update_jaxpr.invars[i]
    }
    constant = {
        update_jaxpr.invars[i]
        for i in found.keys() - evolving.keys()
        if _shape(update_jaxpr.invars[i])
    }
    if _elementwise_dependents(update_jaxpr, constant) & {
        x for x in update_jaxpr.outvars[len(update_jaxpr.invars) :] if _is_var(x)
    }:
        raise ValueError(
            "nodes average their parameters, but this optimizer recomputes parameters from their "
            "initial values and would undo every average; use another, such as "
            "optax.adamw or optax.contrib.schedule_free"
        )
    return evolving


def finite_or(state: optax.OptState, old: optax.OptState, copies: dict[int, int]) -> optax.OptState:
    """Returns `state`, with the entries of `old` where a copy of the parameters is not finite."""
    leaves, structure = jax.tree.flatten(state)
    old_leaves = jax.tree.leaves(old)
    for i in copies:
        leaves[i] = blocks.finite_or(leaves[i], old_leaves[i])
    return jax.tree.unflatten(structure, leaves)


def mix(
    gossip: Gossip,
    state: optax.OptState,
    copies: dict[int, int],
    phase: int | jax.Array,
    key: jax.Array | None,
) -> optax.OptState:
    """Gossips the copies of the parameters in an optimizer state, and returns the new state.

    `copies` maps the leaf index of each copy in `state` to the index of its parameter leaf. `phase`
    is the step number, which selects the mixing matrix.
    """
    if not copies:
        return state
    leaves, structure = jax.tree.flatten(state)
    if gossip.specs is not None:
        specs = jax.tree.leaves(gossip.specs)
        gossip = dataclasses.replace(gossip, specs=[specs[i] for i in copies.values()])
    # Derive a key that differs from the keys of all parameter leaves.
    key = None if key is None else jax.random.fold_in(key, len(leaves) + max(copies.values()))
    deltas = gossip([leaves[i] for i in copies], phase, key)
    for i, delta in zip(copies, deltas, strict=True):
        leaves[i] += delta
    return jax.tree.unflatten(structure, leaves)


def _elementwise_dependents(jaxpr: core.Jaxpr, values: set[Any]) -> set[Any]:
    """Returns the variables that depend on `values` through shape-preserving operations only."""
    found = set(values)
    for equation in jaxpr.eqns if values else ():
        shapes = {_shape(x) for x in equation.invars if _is_var(x) and x in found}
        found.update(x for x in equation.outvars if _shape(x) in shapes)
    return found


def _is_var(x: Any) -> bool:
    return isinstance(x, core.Var)


def _shape(x: Any) -> tuple[int, ...]:
    return x.aval.shape
