"""Describes a model and its loss by tracing them before the first step."""

import dataclasses
import functools
import inspect
import operator
import re
from collections.abc import Callable
from typing import Any

import flax.errors
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn

from jaxdec._typing import PyTree
from jaxdec.distributed.placement import to_host
from jaxdec.errors import ConfigError
from jaxdec.models import builders
from jaxdec.models.adapters import flax_linen
from jaxdec.models.adapters.base import by_name, is_key, is_overwritten, pick_leaves, replace_leaves
from jaxdec.models.adapters.flax_nnx import NnxAdapter
from jaxdec.models.gpt import Gpt
from jaxdec.models.pure import take_apart
from jaxdec.models.stored_weights import StoredWeight, read_stored
from jaxdec.models.transformer import Transformer
from jaxdec.run.tasks import assignments, learned_state, pooled_metrics, seed_state
from jaxdec.run.tasks.assignments import ASSIGNED
from jaxdec.run.tasks.classification import is_built_in
from jaxdec.run.tasks.objective import (
    RETURNED_STATE,
    Objective,
    as_objective,
    takes_step,
    with_node_axis,
)
from jaxdec.xla import internals
from jaxdec.xla.tracing import flops, jaxprs

# The functions that `jax.random` compiles for normal and Gumbel noise.
_LATENT_SAMPLERS = "_normal", "_truncated_normal", "_multivariate_normal", "_gumbel"


def make_objective(
    model: Any,
    loss: Callable[..., Any],
    batch: PyTree,
    *,
    seed: int = 0,
    trainable: Any = None,
    lazy: bool = False,
    first_batch: Callable[[], PyTree] | None = None,
    has_only_means: bool = False,
) -> Objective:
    """Builds an `Objective`, and traces it to check that the model, loss and batch fit together.

    Args:
      model: An NNX module, a Linen module, a pytree of arrays, or a function that builds one.
      loss: The loss function, as described in `Task`.
      batch: One node's batch, or its shapes.
      seed: The seed for initializing a Linen module or for the function that builds the model.
      trainable: A filter that selects the parameters to train. See `take_apart`.
      lazy: Whether to keep parameters off the devices. Existing ones are copied to the host, and
        new ones are not initialized until they are needed.
      first_batch: Reads the batch for a Linen module whose initial variables depend on it.
      has_only_means: Whether all metrics are known to be means, which saves a trace.

    Raises:
      ConfigError: The model has no trainable parameters, or the loss is not a scalar.

    Examples:
      The result is called with the parameters, the batch statistics, the frozen parameters, a batch
      and a PRNG key. This model has no statistics or frozen parameters, and needs no key.

      >>> line = {"slope": jnp.zeros(())}
      >>> def loss(model, batch):
      ...     return jnp.mean((model["slope"] * batch["x"] - batch["y"]) ** 2)
      >>> batch = {"x": jnp.ones(3), "y": 2 * jnp.ones(3)}
      >>> found = make_objective(line, loss, batch)
      >>> value, metrics, _ = found(found.pure.params, {}, {}, batch, None, train=True)
      >>> float(value)
      4.0
    """
    trace = functools.partial(
        _split_model,
        model,
        as_objective(loss),
        batch,
        seed,
        trainable,
        lazy=lazy,
        first_batch=first_batch,
    )
    try:
        found = trace(spans_nodes=False)
    except NameError as error:
        unbound = re.search(r"unbound axis name: ([^\s.]+)", str(error))
        if unbound is None:
            raise
        if unbound[1] != "node":
            raise ConfigError(
                f"model or loss uses axis_name={unbound[1]!r}, which is not defined; use "
                "axis_name='node' to average over all nodes, or axis_name=None to average within "
                "each node's own batch (in Equinox, call the model under "
                f"jax.vmap(..., axis_name={unbound[1]!r}))"
            ) from error
        found = trace(spans_nodes=True)
    found = dataclasses.replace(found, takes_step=takes_step(loss))
    adapter = found.pure.adapter
    kind = adapter.module_type if isinstance(adapter, NnxAdapter) else None
    predicts_tokens = kind in (Gpt, Transformer) and (has_only_means or is_built_in(loss))
    if has_only_means or predicts_tokens:
        return dataclasses.replace(found, has_only_means=True, predicts_tokens=predicts_tokens)
    return dataclasses.replace(found, pooling=pooled_metrics.find(found, batch, train=True))


def is_evaluated_at_random(found: Objective, loss: Callable[..., Any], batch: PyTree) -> bool:
    """Returns whether a Linen model draws masks in evaluation, under a `loss` without `train`.

    It may sample latent variables, as a VAE does.

    Raises:
      ConfigError: Such a model changes its state in evaluation, which Flax does not allow.
    """
    pure, adapter = found.pure, found.pure.adapter
    if not isinstance(adapter, flax_linen.LinenAdapter) or not (adapter.streams or pure.statistics):
        return False
    if "train" in inspect.signature(loss).parameters:
        return False

    def scores(key: jax.Array, batch: PyTree, *arrays: PyTree) -> Any:
        def of_model(model: Any) -> Any:
            return found.loss(model, batch, jax.random.key(0), False)

        return pure.call(of_model, *arrays, key, False)[0]

    given = jax.random.key(0), batch, pure.params, pure.statistics, pure.frozen
    try:
        traced = jax.make_jaxpr(scores, axis_env=[("node", 1)])(*given)
    except flax.errors.ModifyScopeVariableError as error:
        raise ConfigError(
            f"the Linen model changes its state in evaluation ({str(error).split(' because')[0]}); "
            "give the loss the argument train, and pass that on to the model"
        ) from error
    live, (reads_key, *_) = internals.dce_jaxpr(traced.jaxpr)
    return reads_key and any(map(_draws_masks, live.eqns))


def _draws_masks(equation: JaxprEqn) -> bool:
    """Returns whether an equation draws random bits for anything but a latent variable."""
    if internals.params_of(equation).get("name") in _LATENT_SAMPLERS:
        return False
    inner = jaxprs.inner_of(equation)
    return equation.primitive.name == "random_bits" or any(map(_draws_masks, inner))


def _split_model(
    model: Any,
    loss: Callable[..., Any],
    batch: PyTree,
    seed: int,
    trainable: Any,
    *,
    lazy: bool,
    first_batch: Callable[[], PyTree] | None,
    spans_nodes: bool,
) -> Objective:
    """Builds an `Objective` by splitting the model into its arrays and pure functions.

    The loss is traced on `batch` to find the shapes of its metrics. `spans_nodes` says whether the
    model or the loss uses collectives over the axis "node". See `make_objective` for the other
    arguments.
    """

    def use_on(model: Any, batch: PyTree) -> PyTree:
        return loss(model, batch, jax.random.key(seed), True)[1].get(RETURNED_STATE)

    def use(model: Any) -> PyTree:
        return use_on(model, jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), batch))

    def create() -> Any:
        objective = builders.call(model, seed) if builders.is_builder(model) else model
        if not _is_unbound(objective):
            return objective
        key, mapped = jax.random.key(seed), with_node_axis if spans_nodes else operator.call
        return objective, flax_linen.initialize(objective, use_on, key, batch, first_batch, mapped)

    def unplaced(x: Any) -> Any:
        """Copies `x` to host memory if it is sharded on a mesh.

        If the enclosing function's `lazy` argument is true, unsharded arrays are copied too, to
        keep all parameters off the devices.
        """
        if not isinstance(x, jax.Array) or is_key(x):
            return x
        return to_host(x) if lazy or isinstance(x.sharding, jax.NamedSharding) else x

    if lazy and (builders.is_builder(model) or _is_unbound(model)):
        split = functools.partial(builders.take_apart_lazily, create, trainable, use)
    else:
        split = functools.partial(take_apart, create(), trainable, use)

    def with_state(names: frozenset[str]) -> Objective:
        pure = split(names)
        arrays = jax.tree.map(unplaced, (pure.params, pure.statistics, pure.frozen))
        if not lazy and any(isinstance(x, StoredWeight) for x in jax.tree.leaves(arrays)):
            arrays = read_stored(arrays)
        pure = pure._replace(params=arrays[0], statistics=arrays[1], frozen=arrays[2])
        return _inspect_loss(Objective(pure, loss, {}, spans_nodes, assigned_state=names), batch)

    found = with_state(frozenset())
    if untrained := _assigned_without_gradient(found, batch):
        found = with_state(untrained)
    if found.overwritten:
        _check_overwriting(found, batch)
    known = [x for x in jax.tree.leaves(found.pure.params) if isinstance(x, jax.Array | np.ndarray)]
    try:
        jax.block_until_ready(known)  # Reading an array whose allocation failed aborts the process.
    except jax.errors.JaxRuntimeError as error:
        if "Out of memory" not in str(error):
            raise
        raise ConfigError("the model does not fit into memory; use a smaller one") from error
    return dataclasses.replace(
        found, has_infinite=any(np.isinf(np.asarray(x)).any() for x in known)
    )


def _inspect_loss(found: Objective, batch: PyTree) -> Objective:
    """Traces the loss to fill in its metrics, and what it does with its state and parameters."""
    pure, adapter = found.pure, found.pure.adapter
    assert adapter is not None
    parameters = by_name(pure.params).keys() | by_name(pure.frozen).keys()

    def watched(model: Any, *args: Any) -> tuple[jax.Array, dict[str, Any]]:
        old = adapter.assignable(model)
        value, metrics = found.loss(model, *args)
        new = adapter.assignable(model)
        written = (k for k in parameters & old.keys() & new.keys() if new[k] is not old[k])
        return value, metrics | {ASSIGNED: {k: (old[k], new[k]) for k in written}}

    def trace(*given: Any) -> Any:
        value, metrics, after = dataclasses.replace(found, loss=watched)(*given, train=True)
        return metrics.pop(ASSIGNED), value, metrics, after

    given = pure.params, pure.statistics, pure.frozen, batch, jax.eval_shape(jax.random.key, 0)
    traced, shapes = jax.make_jaxpr(trace, return_shape=True)(*given)
    jaxpr, (written, _, metrics, after) = traced.jaxpr, shapes
    _, old, _, examples, key = jax.tree.unflatten(jax.tree.structure(given), jaxpr.invars)
    structure = jax.tree.structure(shapes)
    _, value, _, new = jax.tree.unflatten(structure, jaxpr.outvars)
    old, new = by_name(old), by_name(new)
    seeds = seed_state.find(jaxpr, key, {name: (x, new[name]) for name, x in old.items()})
    seeds = seeds.union(adapter.key_types)
    sources = assignments.sources(jaxpr) if written or seeds else jaxpr.outvars
    pairs, _, _, passed_on = jax.tree.unflatten(structure, sources)
    kept = by_name(passed_on, is_leaf=lambda x: x is None)
    overwritten = frozenset(filter(is_overwritten, old))
    others = old.keys() - overwritten - adapter.batch_norms - adapter.key_types.keys()
    changes = {name: (old[name], new[name]) for name in others}
    examples = jax.tree.leaves(examples)
    return dataclasses.replace(
        found,
        pure=pure._replace(statistics=_like_after_a_step(pure.statistics, after)),
        metrics=metrics,
        product_dtypes=flops.product_dtypes(jaxpr),
        assigned=frozenset(name for name, (x, y) in pairs.items() if x is not y),
        overwritten=overwritten,
        learned=learned_state.find(jaxpr, value, changes, examples),
        without_batches=learned_state.without_batches(jaxpr, changes, examples),
        advanced_keys=frozenset(name for name in seeds if kept[name] is not old[name]),
        draws_from_rngs=_draws_from_rngs(jaxpr),
    )


def _draws_from_rngs(jaxpr: Jaxpr) -> bool:
    """Returns whether a result depends on a call of `models.pure.key_of_rngs`."""

    def creates(equation: JaxprEqn) -> bool:
        is_named = internals.params_of(equation).get("name") == "key_of_rngs"
        return is_named or any(map(creates, jaxprs.inner_of(equation)))

    return any(map(creates, jaxpr.eqns)) and any(map(creates, internals.dce_jaxpr(jaxpr)[0].eqns))


def _check_overwriting(found: Objective, batch: PyTree) -> None:
    """Refuses FP8 layers whose uses JAX cannot combine by their maximum."""
    pure, key = found.pure, jax.random.key(0)

    def loss(scales: PyTree, params: PyTree, frozen: PyTree, batch: PyTree) -> jax.Array:
        return found(
            params, replace_leaves(pure.statistics, scales), frozen, batch, key, train=True
        )[0]

    scales = pick_leaves(pure.statistics, found.overwritten)
    try:
        jax.eval_shape(jax.grad(loss), scales, pure.params, pure.frozen, batch)
    except TypeError as error:
        raise ConfigError(
            f"model has {min(scales)} and others like it, whose new values cannot be computed "
            f"({str(error).splitlines()[0]}); call FP8 layers on a whole batch, or give each item "
            "of a vmap its own scales"
        ) from error


def _assigned_without_gradient(found: Objective, batch: PyTree) -> frozenset[str]:
    """Returns the names of the parameters that only assignments in the loss change."""
    pure = found.pure
    trained = by_name(pure.params).keys()
    if found.assigned.isdisjoint(trained):
        return found.assigned
    given = pure.params, pure.statistics, pure.frozen, batch, jax.random.key(0)
    with_gradient = assignments.with_gradient(lambda *args: found(*args, train=True)[0], *given)
    untrained = found.assigned - with_gradient
    return untrained if trained - untrained else untrained - trained  # Some must stay parameters.


def _is_unbound(model: Any) -> bool:
    return isinstance(model, nn.Module) and model.scope is None


def _like_after_a_step(statistics: PyTree, after: PyTree) -> PyTree:
    """Casts the model's initial state `statistics` to the dtypes that it has after one step.

    `after` is the state after that step. Without the cast, a change of dtype would make the second
    training step compile again.
    """
    old, new = by_name(statistics), by_name(after)
    cast = {k: x.astype(new[k].dtype) for k, x in old.items() if x.dtype != new[k].dtype}
    return replace_leaves(statistics, cast)
