"""The all-reduce baseline for any optax optimizer."""

from typing import Any

import jax
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms.allreduce import mean_gradients
from jaxdec.gossip import Gossip


def data_parallel(
    inner: optax.GradientTransformation, gossip: Gossip
) -> optax.GradientTransformationExtraArgs:
    """Applies an optimizer to the gradient averaged over nodes, so all nodes stay identical.

    The keyword arguments `value`, `grad` and `value_fn` of `update`, which line searches use, are
    averaged over nodes too. The keyword `weight`, such as a node's number of tokens, sets that
    node's weight in all of these averages.

    Args:
      inner: Any optax optimizer.
      gossip: A `Gossip`, which supplies the axis names to average over. Its topology is not used.

    Returns:
      A transform with the state of `inner`.
    """
    tx, average = optax.with_extra_args_support(inner), mean_gradients(gossip)

    def update_fn(
        updates: optax.Updates,
        state: optax.OptState,
        params: optax.Params | None = None,
        *,
        weight: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, optax.OptState]:
        def mean(tree: PyTree) -> PyTree:
            return average.update(tree, optax.EmptyState(), weight=weight)[0]

        # Differentiating through the average would give each node only its own gradient.
        @jax.custom_jvp
        def value_fn(params: optax.Params) -> jax.Array:
            return mean(extra["value_fn"](params))

        @value_fn.defjvp
        def _(primals: Any, tangents: Any) -> tuple[jax.Array, Any]:
            value, grad = mean(jax.value_and_grad(extra["value_fn"])(*primals))
            return value, optax.tree.vdot(grad, *tangents)

        if "value_fn" in extra:
            # A line search communicates inside a loop. The maximum changes no value, but proves
            # that all nodes take the same number of iterations.
            state, params = jax.lax.pmax((state, params), gossip.axes)
        updates, value = mean((updates, extra.get("value")))
        pooled = {"value": value, "grad": updates, "value_fn": value_fn}
        keywords = {k: pooled.get(k, x) for k, x in extra.items() if k not in ("phase", "key")}
        return tx.update(updates, state, params, **keywords)

    return optax.GradientTransformationExtraArgs(tx.init, update_fn)
