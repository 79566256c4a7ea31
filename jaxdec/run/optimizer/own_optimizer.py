"""Turns the `optimizer` that a user passes into a function from a `Gossip` to a transform."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from jaxdec import algorithms
from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.algorithms.data_parallel import data_parallel
from jaxdec.config import factories
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.run.optimizer.algorithm import Factory

type Optimizer = (
    optax.GradientTransformation
    | optax.MultiSteps
    | Callable[[Gossip], optax.GradientTransformation | optax.MultiSteps]
)


def own_algorithm(
    optimizer: Any,
    order: str | None = None,
    *,
    allreduce: bool = False,
    delayed: bool = False,
    argument: str = "optimizer",
) -> tuple[str, Callable[[Gossip], optax.GradientTransformationExtraArgs]]:
    """Converts a user's optimizer to a pair (name for `config.algorithm.name`, factory).

    The factory takes a `Gossip` and returns the transform to train with.

    Args:
      optimizer: An optax transform, to which gossip is added, or a function that takes a `Gossip`
        and returns a transform.
      order: Whether gossip runs alongside the optimizer's update ("awc", adapt while communicating)
        or after it ("atc", adapt then combine). None means "awc". See `algorithms.decentralize`.
      allreduce: Whether an optax transform gets the mean gradient, in place of gossip.
      delayed: Whether that is the mean gradient of the previous step.
      argument: The argument of `fit` that held the optimizer, for error messages.

    Raises:
      ConfigError: `optimizer` has another type, or is a transform that already gossips.
    """
    if hasattr(optimizer, "init") and hasattr(optimizer, "update"):
        optimizer = keywords.forwarding(
            _with_lookahead_support(keywords.tolerant(optimizer)), optimizer
        )
        if _gossips(optimizer):
            raise ConfigError(
                f"{argument} gossips already, and fit would add gossip again; pass the plain optax "
                f"transform, or a function: {argument}=lambda gossip: ..."
            )
        if allreduce:
            wrapper = algorithms.delayed_allreduce if delayed else data_parallel
            return factories.ALLREDUCED, functools.partial(_all_reduced, wrapper, optimizer)
        return factories.DECENTRALIZED, functools.partial(_decentralized, optimizer, order=order)
    if allreduce:
        raise ConfigError(
            f"algorithm='allreduce' needs an optax transform, but optimizer={optimizer!r}; pass "
            "one such as optax.adamw(1e-3)"
        )
    if not callable(optimizer):
        raise ConfigError(
            f"{argument} must be an optax transform such as optax.adamw(1e-3), the name of an "
            f"algorithm, or a function from a Gossip to a transform; got {optimizer!r}"
        )
    return factories.OWN, functools.partial(_from_factory, optimizer)


def _with_lookahead_support(
    tx: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Gives `optax.lookahead` only the gradient of the fast parameters, as it expects."""

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> Any:
        if isinstance(updates, optax.LookaheadParams):
            # A user's wrapper may select that gradient itself.
            with contextlib.suppress(AttributeError, TypeError, ValueError):
                return tx.update(updates, state, params, **extra)
            updates = updates.fast
        elif isinstance(state, optax.LookaheadState):
            raise ConfigError(
                "optimizer=optax.lookahead needs fast and slow parameters; pass model="
                "optax.LookaheadParams.init_synced(params), and use model.fast in the loss"
            )
        return tx.update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def _decentralized(
    optimizer: optax.GradientTransformation, gossip: Gossip, order: Any, **options: Any
) -> optax.GradientTransformationExtraArgs:
    if gossip.topology.column_stochastic:
        return keywords.forwarding(algorithms.push_sum(optimizer, gossip), optimizer)
    tx = algorithms.decentralize(optimizer, gossip, order or "awc", **options)
    return keywords.forwarding(tx, optimizer)


def _all_reduced(
    wrapper: Callable[..., Any], optimizer: optax.GradientTransformation, gossip: Gossip
) -> optax.GradientTransformationExtraArgs:
    return keywords.forwarding(wrapper(optimizer, gossip), optimizer)


def _from_factory(factory: Factory, gossip: Gossip) -> optax.GradientTransformationExtraArgs:
    """Returns the user's transform `factory(gossip)`, adapted to work with `optax.MultiSteps`.

    `MultiSteps` applies only every k-th update and discards the others. A time-varying topology
    must move to its next mixing matrix only when an update is applied.

    If `MultiSteps` is the outermost transform, its count of applied updates selects the matrix.
    If `MultiSteps` is nested in another transform, the gossip operator finds that count by
    inspecting the Python call stack.

    The stack is also inspected if the transform contains `optax.apply_if_finite`, or a `MultiSteps`
    with `should_skip_update_fn`. Gossip inside such a skipping wrapper raises `ValueError`, because
    one node could skip an update while its neighbours wait.
    """
    transform = factory(gossip)
    accumulates = isinstance(getattr(transform.update, "__self__", None), optax.MultiSteps)

    def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> Any:
        tx, inner = transform, state
        if accumulates and not jax.tree.leaves(state.skip_state):
            extra["phase"], inner = state.gradient_step, state.inner_opt_state
        if _has_wrapper(inner):
            tx = factory(dataclasses.replace(gossip, explicit_phase=False))
        return keywords.tolerant(tx).update(updates, state, params, **extra)

    tx = optax.GradientTransformationExtraArgs(transform.init, update)
    return keywords.forwarding(tx, transform)


def _has_wrapper(state: optax.OptState) -> bool:
    """Returns whether a state belongs to a transform with a wrapper that may skip updates."""

    def is_wrapper(x: Any) -> bool:
        return isinstance(x, optax.MultiStepsState | optax.ApplyIfFiniteState)

    return any(map(is_wrapper, jax.tree.leaves(state, is_wrapper)))


def _gossips(tx: optax.GradientTransformation) -> bool:
    """Returns whether the optax transform `tx` uses collectives.

    Tracing such a transform outside a mapped axis fails with an "unbound axis name" error.
    """
    params = {"w": jax.ShapeDtypeStruct((2,), np.float32)}
    try:
        jax.eval_shape(lambda params: tx.update(params, tx.init(params), params), params)
    except NameError:
        return True
    except Exception:  # It needs the real parameters, and is checked with them later.
        return False
    return False
