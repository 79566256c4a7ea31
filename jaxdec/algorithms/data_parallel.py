"""The all-reduce baseline for any optax optimizer."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec._arrays import is_key
from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.algorithms.averaging import FeedbackState, mean_gradients, psum_gradients
from jaxdec.gossip import Gossip


class DataParallelState(NamedTuple):
    """The state of `data_parallel` in "int4"."""

    wrapped_state: optax.OptState  # The state of the wrapped optimizer.
    feedback: FeedbackState


def data_parallel(
    inner: optax.GradientTransformation, gossip: Gossip
) -> optax.GradientTransformationExtraArgs:
    """Applies an optimizer to the gradient averaged over nodes, so all nodes stay identical.

    The keyword arguments `value`, `grad` and `value_fn` of `update`, which line searches use, are
    averaged over nodes too, and so is Sophia's `obj_fn`. The keyword `weight`, such as a node's
    number of tokens, sets that node's weight in all of these averages.

    Args:
      inner: Any optax optimizer.
      gossip: A `Gossip`, which supplies the axis names to average over. Its topology is not used.

    Returns:
      A transform with the state of `inner`, which in "int4" is part of a `DataParallelState`.
    """
    tx, average = optax.with_extra_args_support(inner), psum_gradients(gossip)
    rounded = mean_gradients(gossip) if gossip.few_bits == 4 else None

    def init_fn(params: optax.Params) -> optax.OptState:
        state = tx.init(params)
        return state if rounded is None else DataParallelState(state, rounded.init(params))

    def update_fn(
        updates: optax.Updates,
        state: Any,
        params: optax.Params | None = None,
        *,
        weight: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, optax.OptState]:
        def mean(tree: PyTree) -> PyTree:
            return average.update(tree, optax.EmptyState(), weight=weight)[0]

        def pooled_fn(own: Callable[[optax.Params], jax.Array]) -> Any:
            # Differentiating through the average would give each node only its own gradient.
            @jax.custom_jvp
            def value_fn(params: optax.Params) -> jax.Array:
                return mean(own(params))

            @value_fn.defjvp
            def _(primals: Any, tangents: Any) -> tuple[jax.Array, Any]:
                value, grad = mean(jax.value_and_grad(own)(*primals))
                return value, optax.tree.sum(jax.tree.map(_real_product, grad, *tangents))

            return value_fn

        if rounded is None:
            updates, value = mean((updates, extra.get("value")))
        else:
            updates, feedback = rounded.update(updates, state.feedback, weight=weight)
            state, value = state.wrapped_state, mean(extra.get("value"))
        if extra.keys() & keywords.FUNCTIONS:
            # A line search communicates inside a loop. The maximum changes no value, but proves
            # that all nodes take the same number of iterations.
            state, params = _agreed((state, params), gossip)
            updates = updates if rounded is None else _agreed(updates, gossip)
        pooled = {"value": value, "grad": updates, keywords.NODE_KEY: extra.get("key")}
        extra = {k: pooled.get(k, x) for k, x in extra.items() if k not in ("phase", "key")}
        extra = keywords.with_functions(extra, pooled_fn)
        updates, state = tx.update(updates, state, params, **extra)
        return updates, state if rounded is None else DataParallelState(state, feedback)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _real_product(x: jax.Array, y: jax.Array) -> jax.Array:
    return (x * y).real.sum()


def _agreed(tree: PyTree, gossip: Gossip) -> PyTree:
    """Returns the maximum over the nodes of arrays that are equal on all of them."""

    def largest(x: Any) -> jax.Array:
        if is_key(x):
            return jax.random.wrap_key_data(largest(jax.random.key_data(x)), dtype=x.dtype)
        if jnp.iscomplexobj(x):
            return jax.lax.complex(largest(x.real), largest(x.imag))
        return jax.lax.pmax(x, gossip.axes)

    return jax.tree.map(largest, tree)
