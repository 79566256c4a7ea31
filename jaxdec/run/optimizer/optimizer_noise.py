"""Supports optimizers that draw random numbers from a key in their state, like `optax.add_noise`.

Each node combines the stored key with its own index by exclusive or, before and after the update.
A node thus follows the stream of a key of its own, and node 0 that of the user's key. A state that
is copied to several nodes, as when a run is resized, gives independent noise without a conversion.
"""

import collections
import contextlib
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.extend import core

from jaxdec._arrays import key_mask
from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.models.adapters.base import is_key
from jaxdec.xla.tracing.jaxprs import walk


def with_node_keys(
    tx: optax.GradientTransformationExtraArgs, *, only_optax: bool
) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that runs `tx` with the random keys of the node given as `node=`.

    With `only_optax`, only the keys of optax's own transforms differ between nodes. A decentralized
    algorithm may keep a key for decisions on which all nodes must agree.
    """

    def toggled(state: Any, mask: jax.Array, is_chosen: bool) -> Any:
        if isinstance(state, jax.Array):
            return _xor_keys(state, mask) if is_chosen else state
        if jax.tree_util.all_leaves([state]):
            return state
        if only_optax and type(state) not in (dict, list, tuple):
            is_chosen = type(state).__module__.startswith("optax.")
        return jax.tree.map(
            lambda x: toggled(x, mask, is_chosen), state, is_leaf=lambda x: x is not state
        )

    def update(updates: PyTree, state: Any, params: PyTree, *, node: Any, **extra: Any) -> Any:
        mask = key_mask(node)
        updates, state = tx.update(updates, toggled(state, mask, not only_optax), params, **extra)
        return updates, toggled(state, mask, not only_optax)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def independent_on_axes(
    factory: Callable[[Gossip], optax.GradientTransformationExtraArgs], gossip: Gossip
) -> optax.GradientTransformationExtraArgs:
    """Returns `factory(gossip)` with the random keys of the node that the mapped axes select."""
    tx = with_node_keys(factory(gossip), only_optax=False)

    def update(*args: Any, **extra: Any) -> Any:
        return tx.update(*args, node=jax.lax.axis_index(gossip.axes), **extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def _xor_keys(x: jax.Array, mask: jax.Array) -> jax.Array:
    """Returns `x` xor `mask` if `x` holds typed or raw PRNG keys, and otherwise `x`."""
    if is_key(x):
        return jax.random.wrap_key_data(jax.random.key_data(x) ^ mask, impl=jax.random.key_impl(x))
    is_raw = x.dtype == jnp.uint32 and x.shape[-1:] == jax.eval_shape(jax.random.PRNGKey, 0).shape
    return x ^ mask if is_raw else x


def draws(update: core.Jaxpr) -> bool:
    """Returns whether a traced update draws random numbers."""
    return bool(_drawn_shapes(update))


def _drawn_shapes(update: core.Jaxpr) -> collections.Counter[tuple[int, ...]]:
    found = (x for x in walk(update.eqns) if x.primitive.name in ("random_bits", "random_gamma"))
    results: list[Any] = [each.outvars[0].aval for each in found]
    return collections.Counter(x.shape for x in results)


def check_not_per_example(
    tx: optax.GradientTransformation, params: PyTree, trace: Callable[[], core.Jaxpr]
) -> None:
    """Refuses optax's differentially private transforms, which expect per-example gradients.

    They would take the first axis of each gradient for the examples. A user's wrapper may add that
    axis, to clip the gradient of a whole batch. The noise then has the shapes of the parameters.

    Args:
      tx: The user's optimizer.
      params: The parameters, in the structure that `tx` expects.
      trace: Returns the traced update.
    """

    def is_private(x: Any) -> bool:
        return isinstance(x, optax.contrib.DifferentiallyPrivateAggregateState)

    try:
        state = jax.make_jaxpr(tx.init, axis_env=[("node", 1)], return_shape=True)(params)[1]
    except Exception:  # It needs another structure or axis, and `trace` tells whether it works.
        return
    if not any(map(is_private, jax.tree.leaves(state, is_private))):
        return
    with contextlib.suppress(IndexError, TypeError, ValueError):  # Such as a missing first axis.
        if _drawn_shapes(trace()) == collections.Counter(x.shape for x in jax.tree.leaves(params)):
            return
    raise ConfigError(
        "optimizer contains optax.contrib.dpsgd or differentially_private_aggregate, which need "
        "one gradient per example, but fit computes one per batch; use your own loop, as in "
        "docs/frameworks.md#differential-privacy"
    )
