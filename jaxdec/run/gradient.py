"""One node's gradient on a batch, summed over its microbatches."""

import dataclasses
import functools
import itertools
import operator
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.config.factories import MAX_UNROLLED_MICROBATCHES
from jaxdec.models.adapters.base import pick_leaves, replace_leaves
from jaxdec.run.shares import Shares
from jaxdec.run.tasks import loss_scale
from jaxdec.run.tasks.assignments import ASSIGNED, StateWithAssignments, no_changes
from jaxdec.run.tasks.objective import REPORTED, WEIGHT, Metrics, Objective
from jaxdec.workdir import scale_state
from jaxdec.xla.compiled import hlo
from jaxdec.xla.scheduling.overlap import after

# The entry of a gradient's metrics with the minimized value, which may differ from "loss".
VALUE = "__value__"

# (params, i, n) → params, with the i-th of n chunks of every leaf averaged with the neighbours.
Mix = Callable[[PyTree, int | jax.Array, int], PyTree]
# (params, statistics, frozen, batch, key, mix=None) → (metrics, gradient), statistics, mixed.
Gradient = Callable[..., tuple[tuple[Metrics, PyTree], PyTree, PyTree]]
Interleave = Callable[[Callable[..., Any]], Callable[..., Any]]


def make_gradient(
    objective: Objective,
    *,
    accumulate: int = 1,
    unrolled_ends: bool = False,
    in_halves: bool = False,
    interleave: Interleave = lambda step: step,
    with_value: bool = False,
    shares: Shares | None = None,
    axes: str | tuple[str, ...] = "node",
) -> Gradient:
    """Returns a function that computes one node's metrics and gradient on a batch.

    The returned function takes an optional gossip function, `mix`, and then also gossips the
    parameters. With many microbatches, one chunk is gossiped per microbatch. The gradient uses a
    copy of the parameters in their compute dtypes, so gossip can overwrite the originals.

    If the loss assigns to trained parameters, the metrics include the changes, under `ASSIGNED`.
    They also include the sums of `Objective.pooling`.

    Args:
      objective: The model and its loss.
      accumulate: The number of equal microbatches, which run sequentially to save memory.
      unrolled_ends: Whether the first and last microbatches run outside the loop, so that transfers
        that depend on the gradient can overlap with the last backward pass.
      in_halves: Whether the microbatches run in two loops, so that a transfer can start between
        them.
      interleave: Transforms the body of the microbatch loop to alternate collectives with
        computation.
      with_value: Whether the metrics include the minimized loss value, under the key `VALUE`.
      shares: Each node's own number of microbatches. The function then takes padded microbatches
        and their keys in place of a batch and a key, and must be mapped over the nodes.
      axes: The names of the mapped axes that enumerate the nodes.
    """
    if with_value:
        objective = _reporting_value(objective)

    def gradient(
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
        batch: PyTree,
        key: jax.Array,
        mix: Mix | None = None,
    ) -> tuple[tuple[Metrics, PyTree], PyTree, PyTree]:
        copies, mixed = params, params
        mixes_in_loop = mix is not None and accumulate > MAX_UNROLLED_MICROBATCHES and not shares
        if mix is not None:
            copies = jax.tree.map(lambda x, dtype: x.astype(dtype), params, objective.pure.dtypes)
            mixed = params if mixes_in_loop else mix(params, 0, 1)
        if accumulate == 1:
            whole = (batch, key)
            outputs, statistics = _microbatch_gradient(
                objective, copies, statistics, frozen, whole, None, accumulate
            )
            return _cast_gradients(outputs, params), statistics, mixed
        count = None if shares is None else shares.count(axes)
        microbatches = split_batch(batch, key, accumulate) if shares is None else (batch, key)
        total = total_weight(objective, copies, statistics, frozen, microbatches, count)

        def add(i: Any, microbatch: Any, copies: Any, frozen: Any, total: Any, carry: Any) -> Any:
            sums, statistics, mixed = carry
            if mix is not None and mixes_in_loop:
                mixed = mix(mixed, i, accumulate)
            outputs, statistics = _microbatch_gradient(
                objective, copies, statistics, frozen, microbatch, total, accumulate
            )
            return _sum(sums, outputs), statistics, mixed

        fixed, loops = (copies, frozen, total), 2 if in_halves else 1
        if count is None:
            peels = unrolled_ends or (mix is not None and not mixes_in_loop)
            numbered = jnp.arange(accumulate), microbatches
            body = interleave(add) if mixes_in_loop else add
            fold = functools.partial(_fold, body, numbered, peels_ends=peels)
        else:
            fold = functools.partial(
                _fold_first, count, add, microbatches, peels_last=unrolled_ends
            )
        has_loop = count is not None or accumulate > 2 or not peels
        zeros = _zeros(objective, microbatches, params) if has_loop else None
        (metrics, grads), statistics, mixed = fold(fixed, (zeros, statistics, mixed), loops=loops)
        return _cast_gradients((metrics, grads), params), statistics, mixed

    def with_changes(params: PyTree, statistics: PyTree, *args: Any) -> Any:
        before = StateWithAssignments(statistics, no_changes(params, objective.assigned))
        (metrics, grads), after, mixed = gradient(params, before, *args)
        return ({**metrics, ASSIGNED: after.changes}, grads), after.statistics, mixed

    def with_scale(params: PyTree, before: PyTree, *args: Any, **keywords: Any) -> Any:
        count = accumulate if shares is None else shares.count(axes)
        inner = with_changes if objective.assigned else gradient
        (metrics, grads), after, mixed = inner(params, before, *args, **keywords)
        if objective.conjugates:
            grads = jax.tree.map(jnp.conj, grads)
        return (metrics | loss_scale.metrics(before, after, count), grads), after, mixed

    return with_scale


def make_value_fn(
    objective: Objective, accumulate: int, **sharing: Any
) -> Callable[[PyTree, Any], jax.Array]:
    """Returns the function whose gradient a step computes, with the same microbatches and keys.

    It takes the parameters, and a tuple of the other arguments of a `Gradient`. `sharing` holds the
    arguments of `make_gradient` for unequal shares.
    """
    if accumulate == 1 and WEIGHT not in objective.metrics and not objective.scales_loss:
        return lambda params, others: objective(params, *others, train=True)[0]
    options: dict[str, Any] = dict(sharing, accumulate=accumulate, with_value=True)
    # XLA cannot remove an unused backward pass from the loop that repeats overflows, and JAX cannot
    # transpose that loop. So the value and second derivatives do without it.
    once = make_gradient(dataclasses.replace(objective, repeats_overflows=False), **options)
    repeating = make_gradient(objective, **options)

    @jax.custom_jvp
    def gradient(params: PyTree, others: Any) -> tuple[Metrics, PyTree]:
        return repeating(params, *others)[0]

    @gradient.defjvp
    def _second(primals: Any, tangents: Any) -> Any:
        params, (statistics, *rest) = primals
        _, lowered, _ = repeating(jax.lax.stop_gradient(params), statistics, *rest)
        statistics = scale_state.carried_over(lowered, scale_state.without_loss_scale(statistics))
        return jax.jvp(lambda x: once(x, statistics, *rest)[0], (params,), tangents[:1])

    @jax.custom_jvp
    def loss(params: PyTree, others: Any) -> jax.Array:
        (metrics, _), _, _ = once(params, *others)
        return metrics[VALUE]

    @loss.defjvp
    def _first(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
        metrics, grads = gradient(*primals)
        products = jax.tree.map(lambda g, t: (g * t).real.sum(), grads, tangents[0])
        return metrics[VALUE], optax.tree.sum(products).astype(metrics[VALUE].dtype)

    return loss


def _reporting_value(objective: Objective) -> Objective:
    like, plain = objective.metrics[REPORTED], objective.loss

    def loss(*args: Any) -> tuple[jax.Array, Metrics]:
        value, metrics = plain(*args)
        return value, metrics | {VALUE: value.astype(like.dtype)}

    # A new function would be traced again for each optimizer.
    shared = loss if objective.traces is None else objective.traces.setdefault((VALUE, plain), loss)
    return dataclasses.replace(objective, loss=shared, metrics={**objective.metrics, VALUE: like})


def _fold(
    add: Callable[..., Any],
    xs: Any,
    fixed: tuple[Any, ...],
    carry: Any,
    *,
    peels_ends: bool,
    loops: int,
) -> Any:
    """Computes `carry = add(*x, *fixed, carry)` for each `x` along the leading axis of `xs`.

    With `peels_ends`, the first and last iterations run outside the loop. XLA can then start or
    finish the surrounding collectives during those two iterations, which it cannot do inside a
    loop. The other iterations are divided among `loops` consecutive loops.
    """

    def at(index: int | slice) -> Any:
        return jax.tree.map(lambda x: x[index], xs)

    if peels_ends:
        carry = add(*at(0), *fixed, carry)
    inner = at(slice(1, -1)) if peels_ends else xs
    ends = [len(inner[0]) * i // loops for i in range(loops + 1)]
    for begin, end in itertools.pairwise(dict.fromkeys(ends)):
        part = jax.tree.map(operator.itemgetter(slice(begin, end)), inner)
        carry, _ = jax.lax.scan(lambda carry, x: (add(*x, *fixed, carry), None), carry, part)
    if peels_ends:
        sums, fixed = jax.lax.optimization_barrier((carry[0], fixed))
        carry = add(*at(-1), *fixed, (sums, *carry[1:]))
    return carry


def _fold_first(
    count: jax.Array,
    add: Callable[..., Any],
    xs: Any,
    fixed: tuple[Any, ...],
    carry: Any,
    *,
    peels_last: bool,
    loops: int,
) -> Any:
    """Like `_fold`, for the first `count` elements of `xs`. `add` also gets the element's index.

    `count` differs between nodes, so a collective in `add` would hang. It may be 1, so only the
    last iteration can run outside the loop.
    """

    def add_at(i: jax.Array, carry: Any) -> Any:
        return add(i, jax.tree.map(lambda x: x[i], xs), *fixed, carry)

    looped, longest = count - peels_last, len(xs[1]) - peels_last
    for i in range(loops):
        with hlo.loop_of_at_most(longest * (i + 1) // loops - longest * i // loops):
            carry = jax.lax.fori_loop(looped * i // loops, looped * (i + 1) // loops, add_at, carry)
    if peels_last:
        sums, fixed = jax.lax.optimization_barrier((carry[0], fixed))
        carry = add_at(looped, (sums, *carry[1:]))
    return carry


def _sum(total: Any, outputs: Any) -> Any:
    """Adds metrics and gradients to a running total (None at first), in at least float32."""
    if total is None:
        return outputs
    return jax.tree.map(lambda a, b: _widen(a) + b, total, outputs)


def _widen(x: jax.Array) -> jax.Array:
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))


def _cast_gradients(outputs: tuple[Metrics, PyTree], params: PyTree) -> tuple[Metrics, PyTree]:
    """Casts the gradients in a (metrics, gradients) pair to the dtypes of the parameters."""
    metrics, grads = outputs
    return metrics, jax.tree.map(lambda g, x: g.astype(x.dtype), grads, params)


def _microbatch_gradient(
    objective: Objective,
    params: PyTree,
    statistics: PyTree,
    frozen: PyTree,
    microbatch: tuple[PyTree, jax.Array],
    total: jax.Array | None,
    accumulate: int,
) -> tuple[tuple[Metrics, PyTree], PyTree]:
    """Returns a microbatch's (metrics, gradient) and the updated statistics.

    A microbatch has a weight w: the "weight" metric that the loss reports, such as a token count,
    or 1 by default. `total` is the sum of w over all microbatches. Unless `total` is None, the
    metrics and the gradient are multiplied by w / `total`.
    """

    def loss_fn(params: PyTree, overwritten: PyTree) -> tuple[jax.Array, tuple[Metrics, PyTree]]:
        state = _replacing(statistics, overwritten)

        def call() -> tuple[jax.Array, Metrics, PyTree]:
            return objective(params, state, frozen, *microbatch, train=True)

        if (pooling := objective.pooling) is None:
            value, metrics, changed = call()
            return value, (metrics, changed)
        (value, metrics, changed), sums = pooling.with_sums(call)
        # In the log, a whole batch has the weight 1 by default.
        sums = pooling.per_weight(sums, metrics.get(WEIGHT, 1 / accumulate))
        sums = sums.astype(metrics[REPORTED].dtype)
        return value, (metrics | dict(zip(pooling.scalar_names, sums, strict=True)), changed)

    def differentiate(scale: jax.Array | None) -> loss_scale.GradientResult:
        own = statistics.statistics if isinstance(statistics, StateWithAssignments) else statistics
        old = pick_leaves(own, objective.overwritten)
        value, backward, aux = jax.vjp(loss_fn, params, old, has_aux=True)
        metrics, changed = aux
        weight = metrics.pop(WEIGHT, jnp.ones((), value.dtype))
        share = jnp.ones_like(value)
        if total is not None:
            share = share * (weight / total).astype(value.dtype)
            metrics = jax.tree.map(lambda x: x * share.astype(x.dtype), metrics)
        # Compute the metrics first, or XLA may keep the model's outputs alive in the backward pass.
        known = value + sum(jnp.where(x > 0, 1, 0).astype(value.dtype) for x in metrics.values())
        seed = after(known, share)
        grads, new = backward(seed if scale is None else (seed * scale).astype(seed.dtype))
        changed = _replacing(changed, new)
        return loss_scale.GradientResult(value, grads, metrics | {WEIGHT: weight}, changed)

    value, grads, metrics, changed = loss_scale.gradient(
        differentiate,
        statistics,
        repeats=objective.repeats_overflows,
        in_lockstep=objective.in_lockstep,
        spans_nodes=objective.spans_nodes,
    )
    weight = metrics.pop(WEIGHT)
    # An optimizer that skips a failed step cannot protect the statistics.
    changed = jax.tree.map(functools.partial(_if_finite, value), changed, statistics)
    if WEIGHT not in objective.metrics:
        return (metrics, grads), changed
    # The mean over an empty batch is 0/0, which multiplying by its weight would not remove.
    # With a constant 0, XLA would share the zeros with those of a scan over layers, and store them.
    metrics, grads = jax.tree.map(
        lambda x: jnp.where(weight == 0, weight.astype(x.dtype), x), (metrics, grads)
    )
    changed = jax.tree.map(lambda old, new: jnp.where(weight == 0, old, new), statistics, changed)
    return (metrics | {WEIGHT: weight}, grads), changed


def _replacing(statistics: PyTree, arrays: dict[str, jax.Array]) -> PyTree:
    if isinstance(statistics, StateWithAssignments):
        return statistics._replace(statistics=replace_leaves(statistics.statistics, arrays))
    return replace_leaves(statistics, arrays)


def _if_finite(loss: jax.Array, new: jax.Array, old: jax.Array) -> jax.Array:
    """Returns `old` in place of new floating-point numbers if the loss is not finite."""
    if not jnp.issubdtype(jax.typeof(new).dtype, jnp.inexact):  # A constant may be a Python scalar.
        return new
    return jnp.where(jnp.isfinite(loss), new, old)


def total_weight(
    objective: Objective,
    params: PyTree,
    statistics: PyTree,
    frozen: PyTree,
    microbatches: Any,
    count: jax.Array | None,
) -> jax.Array:
    """Sums the "weight" metric, such as a token count, that the loss reports for each microbatch.

    Without that metric, each microbatch counts as 1. XLA removes the forward pass from this
    computation if the metric does not depend on the model's output. If there is a `count`, the
    later microbatches are padding.
    """
    if WEIGHT not in objective.metrics:
        return jnp.float32(len(microbatches[1]) if count is None else count)

    def weight(microbatch: Any) -> jax.Array:
        return objective(params, statistics, frozen, *microbatch, train=True)[1][WEIGHT]

    if count is None:
        return jnp.maximum(jax.vmap(weight)(microbatches).sum(), 1e-30)

    def add(i: jax.Array, total: jax.Array) -> jax.Array:
        return total + weight(jax.tree.map(lambda x: x[i], microbatches))

    zero = jnp.zeros_like(count, objective.metrics[WEIGHT].dtype)
    return jnp.maximum(jax.lax.fori_loop(jnp.zeros_like(count), count, add, zero), 1e-30)


def split_batch(batch: PyTree, key: jax.Array, accumulate: int) -> tuple[PyTree, jax.Array]:
    """Splits a batch and a PRNG key into `accumulate` microbatches.

    Microbatch i is `batch[i::accumulate]`, which preserves the sharding of the batch axis.
    """
    return jax.tree.map(
        lambda x: x.reshape(-1, accumulate, *x.shape[1:]).swapaxes(0, 1), batch
    ), jax.random.split(key, accumulate)


def _zeros(objective: Objective, microbatches: Any, params: PyTree) -> tuple[Metrics, PyTree]:
    """Returns zero metrics and gradients, the initial carry of the microbatch loop."""
    like = jax.tree.leaves(microbatches[0])[0]
    metrics = {
        name: jnp.zeros_like(like, x.dtype, shape=()) for name, x in objective.metrics.items()
    }
    if objective.pooling is not None:
        metrics |= dict.fromkeys(objective.pooling.scalar_names, metrics[REPORTED])
    return metrics, jax.tree.map(lambda x: jnp.zeros_like(_widen(x)), params)
