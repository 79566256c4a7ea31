"""An all-reduce that runs one step late, so that it overlaps with the next gradient."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks, keywords
from jaxdec.algorithms.averaging import divided_by_weight, mean_gradients, mean_value
from jaxdec.algorithms.keywords import NODE_KEY, STEP
from jaxdec.errors import warn
from jaxdec.gossip import Gossip, rows, stacked
from jaxdec.xla.tracing import step_check

_FREEZE = (
    "freeze parameters outside the all-reduce, as in optax.multi_transform({'trained': "
    "delayed_allreduce(optimizer, gossip), 'frozen': optax.set_to_zero()}, labels)"
)


class Unsent(NamedTuple):
    """What a node has computed in its last step. It is zero before the first."""

    gradient: optax.Updates  # Times the weight; like the parameters, or bfloat16 on a lossy wire.
    value: jax.Array  # The loss times the weight, if `update` gets `value`; a scalar.
    weight: jax.Array  # A scalar.
    exists: jax.Array  # Whether there was a last step; a boolean scalar.


class DelayedState(NamedTuple):
    """The state of `delayed_allreduce`."""

    wrapped_state: optax.OptState  # The state of the wrapped optimizer. All nodes agree on it.
    feedback: optax.OptState  # The state of `mean_gradients`.
    unsent_step: Unsent
    look_ahead_step: optax.Updates  # The parameters minus the common model; like `gradient`.


def delayed_allreduce(
    inner: optax.GradientTransformation, gossip: Gossip
) -> optax.GradientTransformationExtraArgs:
    """Applies an optimizer to the mean gradient of the previous step, and lets nodes look ahead.

    The all-reduce then needs nothing of the current step, and in "int4" it overlaps with all of it.
    To make up for the delay, each node guesses the missing update from its own gradient, and takes
    that guess back in the next step. With x the common model, s the state of `inner`, and g the
    gradient at this node's parameters x + a:

        m    = the mean of the nodes' previous g
        u, s ← inner(m, s, x);  x ← x + u          (not in the first step)
        a, _ ← inner(w g + (1 − w) m, s, x)        (w = min(1, 2/√n) on n nodes)

    Give `inner` the settings of an ordinary all-reduce. With one node, the result is that of
    `inner`. As in gossip, the nodes' parameters differ, and their mean is the model to evaluate.
    A gradient that is not finite reaches its own node's guess at once, and all nodes a step later.
    If `inner` skips such gradients, as `optax.apply_if_finite` does, all nodes skip it.
    Only `inner` may change the parameters, so a projection or a rescaling belongs inside it.

    `update` takes the keyword `weight` as `mean_gradients` does. `value` and `grad` are averaged
    and delayed like the gradient, and `step` is that of the gradient. `inner` gets neither `phase`
    nor `key`, and any other keyword must be equal on all nodes.

    SAPipe (Chen et al., NeurIPS 2022) predicts the weights from either g or m. The mixture is ours.

    Args:
      inner: Any optax optimizer without a line search.
      gossip: Supplies the axis names, the number of nodes and the wire format, as in
        `mean_gradients`. Its graph is not used.

    Returns:
      An optax transform, whose `update` needs the parameters.

    Raises:
      ValueError: From `init` if parameters have less than 32 bits, and from `update` if it is given
        `value_fn`.

    Examples:
      Two nodes have the gradients 1 and 3 in every step. After three steps, the common model has
      taken two steps of −2, and each node has looked ahead with its own gradient.

      >>> import jax, jax.numpy as jnp, jaxdec, optax
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
      >>> tx = jaxdec.algorithms.delayed_allreduce(optax.sgd(1.0), gossip)
      >>> def train(gradient):
      ...     x = jnp.zeros(())
      ...     state = tx.init(x)
      ...     for _ in range(3):
      ...         update, state = tx.update(gradient, state, x)
      ...         x = optax.apply_updates(x, update)
      ...     return x
      >>> print(jaxdec.nodes.simulate(train)(jnp.array([1.0, 3.0])))
      [-5. -7.]
    """
    tx, average = optax.with_extra_args_support(inner), mean_gradients(gossip)
    own_share = min(1.0, 2 / math.sqrt(gossip.topology.n))

    def stored(x: jax.Array) -> jax.Array:
        is_rounded = gossip.wire_dtype is not None and jnp.issubdtype(x.dtype, jnp.floating)
        return rows.as_bfloat16(x) if is_rounded else x

    def guessed(own: jax.Array, mean: jax.Array) -> jax.Array:
        mixed = own_share * own + (1 - own_share) * mean
        return jnp.where(jnp.isfinite(mean), mixed, own)  # `inner` may have skipped that mean.

    def init_fn(params: optax.Params) -> DelayedState:
        _check_precision(params)
        zeros = [jax.tree.map(stored, optax.tree.zeros_like(params)) for _ in range(2)]
        unsent = Unsent(zeros[0], jnp.zeros((), float), jnp.zeros((), float), jnp.array(False))
        with blocks.inside_delay(True):
            wrapped = tx.init(params)
        return DelayedState(wrapped, average.init(params), unsent, zeros[1])

    def update_fn(
        updates: optax.Updates,
        state: Any,
        params: optax.Params | None = None,
        *,
        weight: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, DelayedState]:
        _check_arguments(params, extra)
        last, value = state.unsent_step, extra.get("value")
        sent, last_weight = (_like(params, last.gradient), last.value), None
        if weight is not None:
            sent, last_weight = divided_by_weight(sent, last.weight), last.weight
        gradient, feedback = average.update(
            sent[0], state.feedback, weight=last_weight, overlaps_with=updates
        )
        loss = None if value is None else mean_value(gossip, sent[1], last_weight)
        own = updates, value
        means = optax.tree.where(last.exists, (gradient, loss), own)

        def applied(inputs: PyTree, wrapped: optax.OptState, x: optax.Params, age: int) -> Any:
            keywords = {name: each for name, each in extra.items() if name not in ("phase", "key")}
            ours = {"grad": inputs[0], "value": inputs[1], STEP: extra.get(STEP, 0) - age}
            ours[NODE_KEY] = extra.get("key")  # All nodes must take the same step.
            keywords |= {name: ours[name] for name in ours.keys() & keywords.keys()}
            return tx.update(inputs[0], wrapped, x, **keywords)

        if isinstance(gossip, stacked.NodesGossip):
            _warn_of_frozen(lambda x: applied(means, state.wrapped_state, x, age=1)[0], params)
        before = _like(params, state.look_ahead_step)
        common = optax.tree.sub(params, before)
        step, wrapped = optax.tree.where(
            last.exists,
            applied(means, state.wrapped_state, common, age=1),
            (before, state.wrapped_state),  # In the first step, `before` is zero.
        )
        guess = jax.tree.map(guessed, own, means)
        ahead, _ = applied(guess, wrapped, optax.tree.add(common, step), age=0)
        ahead = jax.tree.map(stored, _like(params, ahead))
        weight = jnp.full_like(last.weight, 1 if weight is None else weight)
        unsent = Unsent(
            jax.tree.map(stored, blocks.scale(weight, updates)),
            weight * jnp.asarray(0 if value is None else value, weight.dtype),
            weight,
            jnp.ones_like(last.exists),
        )
        change = optax.tree.add(step, optax.tree.sub(_like(params, ahead), before))
        return change, DelayedState(wrapped, feedback, unsent, ahead)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _like(params: optax.Params, tree: PyTree) -> PyTree:
    return jax.tree.map(lambda like, x: x.astype(jnp.result_type(like)), params, tree)


def _check_precision(params: optax.Params) -> None:
    """Each node recovers the common model by a subtraction, whose rounding errors add up."""
    for path, x in jax.tree.leaves_with_path(params):
        if (dtype := jnp.result_type(x)).itemsize < 4:
            raise ValueError(
                f"params{jax.tree_util.keystr(path)} has dtype {dtype}, in which the nodes of a "
                "delayed all-reduce would drift apart; keep the trained parameters in float32, "
                f"and {_FREEZE}"
            )


def _warn_of_frozen(update: Callable[[Any], optax.Updates], params: optax.Params) -> None:
    leaves = jax.tree.leaves_with_path(params)
    places = step_check.unchanged_leaves(lambda x: optax.apply_updates(x, update(x)), params)
    frozen = [leaves[i] for i in sorted(places) if leaves[i][1].size]
    if frozen and len(places) < len(leaves):
        warn(
            f"delayed_allreduce sends the gradients of {sum(x.size for _, x in frozen):,} frozen "
            f"parameters, such as params{jax.tree_util.keystr(frozen[0][0])}; {_FREEZE}"
        )


def _check_arguments(params: optax.Params | None, extra: dict[str, Any]) -> None:
    if params is None:
        raise ValueError("params=None, but a delayed all-reduce needs them; pass them to update")
    if extra.keys() & keywords.FUNCTIONS:
        raise ValueError(
            "a line search with value_fn cannot use the delayed all-reduce, whose gradient is of "
            "the previous batch; use the all-reduce without delay"
        )
