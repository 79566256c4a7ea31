"""Makes assignments to NNX parameters inside the loss take effect, as under `nnx.grad`.

An assigned parameter that gets no gradient, such as a moving average, becomes part of the model's
state. One that is also trained, such as a clipped weight, stays a parameter: the step computes the
change that the assignment makes, and applies it before gossip and the optimizer.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.custom_derivatives import SymbolicZero
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.models.adapters.base import by_name, pick_leaves, replace_leaves
from jaxdec.xla.tracing.jaxprs import jaxprs_of

# The entry of a gradient's metrics, and the keyword of `update`, with the changes by name.
ASSIGNED = "assigned_changes"

Changes = Mapping[str, jax.Array]


class StateWithAssignments(NamedTuple):
    """A model's state during a step whose loss assigns to trained parameters."""

    statistics: PyTree
    changes: Changes  # What the microbatches so far have added to each of those parameters.


def no_changes(params: PyTree, names: Collection[str]) -> Changes:
    """Returns zeros for the named parameters."""
    return jax.tree.map(jnp.zeros_like, pick_leaves(params, names))


def apply_changes(params: PyTree, changes: Changes) -> PyTree:
    """Adds `changes` to the parameters that they name."""
    return replace_leaves(
        params, {k: x + changes[k] for k, x in pick_leaves(params, changes).items()}
    )


def accumulate_change(change: jax.Array, old: jax.Array, new: jax.Array) -> jax.Array:
    """Adds `new − old` to `change`. An infinite entry that stays the same adds nothing."""
    old, new = (jnp.asarray(x, change.dtype) for x in (old, new))
    return change + jnp.where(new == old, 0, new - old)


def applied_before(
    tx: optax.GradientTransformationExtraArgs, axes: tuple[str, ...]
) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that applies the changes in the keyword `ASSIGNED`, and then `tx`.

    The changes are first averaged over the named `axes`, if any, to keep replicas identical.
    """

    def update(updates: PyTree, state: Any, params: PyTree, **extra: Any) -> Any:
        changes = jax.lax.pmean(extra.pop(ASSIGNED), axes) if axes else extra.pop(ASSIGNED)
        updates, state = tx.update(updates, state, apply_changes(params, changes), **extra)
        return apply_changes(updates, changes), state

    return optax.GradientTransformationExtraArgs(tx.init, update)


def sources(jaxpr: core.Jaxpr) -> list[Any]:
    """Returns, for each output of `jaxpr`, the variable of `jaxpr` whose value it passes on.

    `nnx.jit` and `nnx.remat` write every variable back, so a new array need not be an assignment.
    """
    same: dict[Any, Any] = {}

    def source(x: Any) -> Any:
        return same.get(x, x) if isinstance(x, core.Var) else None

    for equation in jaxpr.eqns:
        # `nnx.scan` moves the scanned axis and back, and keys are stored as integers.
        if equation.primitive.name in ("transpose", "random_wrap", "random_unwrap"):
            same[equation.outvars[0]] = source(equation.invars[0])
        bodies = [x for x in jaxprs_of(equation) if len(x.outvars) == len(equation.outvars)]
        passed = []
        for body in bodies:  # The last operands of an equation are the arguments of its bodies.
            operands = dict(zip(body.invars[::-1], equation.invars[::-1], strict=False))
            passed.append([source(operands.get(x)) for x in sources(body)])
        for result, (first, *others) in zip(
            equation.outvars, zip(*passed, strict=True), strict=False
        ):
            if first is not None and all(x is first for x in others):
                same[result] = first
    return [source(x) for x in jaxpr.outvars]


def with_gradient(loss: Callable[..., jax.Array], params: PyTree, *args: PyTree) -> set[str]:
    """Returns the names of the parameters that get a gradient from `loss(params, *args)`."""
    names: set[str] = set()

    def backward(_: None, gradient: PyTree) -> tuple[None]:
        names.update(k for k, x in by_name(gradient).items() if not isinstance(x, SymbolicZero))
        return (None,)

    watched = jax.custom_vjp(lambda tree: tree)
    watched.defvjp(
        lambda tree: (jax.tree.map(lambda x: x.value, tree), None), backward, symbolic_zeros=True
    )
    jax.eval_shape(jax.grad(lambda tree, *args: loss(watched(tree), *args)), params, *args)
    return names
