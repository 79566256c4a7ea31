"""Combines a model and its loss into a pure function of arrays."""

import dataclasses
import functools
import inspect
import itertools
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.distributed.placement import to_host
from jaxdec.errors import ConfigError
from jaxdec.models import builders, node_mesh
from jaxdec.models.adapters.base import by_name, is_key
from jaxdec.models.pure import Pure, take_apart
from jaxdec.models.stored_weights import StoredWeight, read_stored
from jaxdec.run.tasks import assignments
from jaxdec.run.tasks.assignments import ASSIGNED, Assigning
from jaxdec.workdir import scale_state
from jaxdec.xla import flops, late_gather, meshless

Metrics = dict[str, jax.Array]

# The metric that gives a batch's weight in averages. It is not reported.
WEIGHT = "weight"
REPORTED = "loss"
# The entry of the metrics in which `as_objective` passes on the state that a loss returned.
_STATE = "__state__"


class _AtStep(NamedTuple):
    """Two inputs of the loss that get no gradient: frozen parameters and the step number."""

    frozen: PyTree
    step: jax.Array


@dataclasses.dataclass(frozen=True)
class Objective:
    """A model and its loss, callable as a pure function.

    Attributes:
      pure: The model in functional form: its arrays, and pure functions that take those arrays.
      loss: A function `(model, batch, key, train) -> (value, metrics)`. Training minimizes `value`
        and reports the scalar `metrics`, which include "loss".
      metrics: The shapes and dtypes of the training metrics.
      spans_nodes: Whether the model or loss uses the axis "node", as synchronized BatchNorm does.
      takes_step: Whether `loss` takes the step number as a fifth argument. See `at_step`.
      assigned: The names of the trained parameters to which the loss assigns.
      assigned_state: The names of the parameters that are kept in `pure.statistics`, because the
        loss assigns to them and they are not trained.
      has_infinite: Whether the trained parameters begin with infinite entries.
      product_dtypes: The names of the dtypes that matrix products and convolutions take.
      scales_loss: Whether training uses a dynamic loss scale. See `loss_scale`.
      repeats_overflows: Whether a microbatch whose scaled gradient overflows is repeated.
      in_lockstep: Whether all nodes compute the same number of gradients, unlike in a line search.
    """

    pure: Pure
    loss: Callable[..., tuple[jax.Array, Metrics]]
    metrics: Mapping[str, jax.ShapeDtypeStruct]
    spans_nodes: bool = False
    takes_step: bool = False
    assigned: frozenset[str] = frozenset()
    assigned_state: frozenset[str] = frozenset()
    has_infinite: bool = False
    product_dtypes: frozenset[str] = frozenset()
    scales_loss: bool = False
    repeats_overflows: bool = False
    in_lockstep: bool = True

    @property
    def initial_statistics(self) -> PyTree:
        """One node's `TrainState.statistics` at step 0, including any loss scale."""
        own = self.pure.statistics
        return scale_state.initial(own) if self.scales_loss else own

    def at_step(self, frozen: PyTree, step: Any) -> PyTree:
        """Bundles `step` with the frozen parameters, if the loss takes the step number.

        Pass the result as the `frozen` argument when calling this objective. If you pass the plain
        frozen parameters instead, the loss receives step 0.
        """
        return _AtStep(frozen, step) if self.takes_step else frozen

    def __call__(
        self,
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
        batch: PyTree,
        key: jax.Array | None,
        *,
        train: bool,
    ) -> tuple[jax.Array, Metrics, PyTree]:
        """Returns the loss, the metrics and the updated `statistics` for one node's batch.

        `statistics` is the model's mutable state, such as BatchNorm's running averages. Wrap it in
        `Assigning` to also get the changes that the loss makes to parameters.
        """
        frozen, *step = frozen if isinstance(frozen, _AtStep) else (frozen,)
        statistics, changes = statistics if isinstance(statistics, Assigning) else (statistics, {})
        adapter = self.pure.adapter

        def of_model(model: Any) -> tuple[jax.Array, Metrics, assignments.Changes]:
            if not changes or adapter is None:
                return *self.loss(model, batch, key, train, *step), changes
            old = adapter.assignable(model)
            value, metrics = self.loss(model, batch, key, train, *step)
            new = adapter.assignable(model)
            total = {k: assignments.accumulated(x, old[k], new[k]) for k, x in changes.items()}
            return value, metrics, total

        def compute() -> tuple[jax.Array, Metrics, PyTree]:
            current = assignments.changed(params, changes) if changes else params
            (value, metrics, total), after = self.pure.call(
                of_model, current, scale_state.removed(statistics), frozen, key, train
            )
            returned = metrics.pop(_STATE, None)
            if train and adapter is not None:
                after = adapter.with_returned_state(returned, after)
            after = scale_state.carried_over(statistics, after)
            return value, metrics, Assigning(after, total) if changes else after

        return _with_node_axis(compute) if self.spans_nodes else compute()


@dataclasses.dataclass(frozen=True)
class MeshObjective(Objective):
    """An `Objective` (a model and its loss) for training on a device mesh.

    The mesh is hidden from the model and the loss, so they can be written as for a single device.

    Attributes:
      gathers: Whether sharded parameters are gathered where the model uses them, as in FSDP.
        If False, the parameters stay sharded and devices exchange activations, as in tensor
        parallelism.
      specs: The PartitionSpecs of the parameters, or None if they are not sharded.
      disable_passes: The optimizations to leave out. See `xla.passes`.
    """

    gathers: bool = False
    specs: PyTree = None
    disable_passes: frozenset[str] = frozenset()

    @property
    def orders_products(self) -> bool:
        """Whether the optimizer should compute its matrix products one after another."""
        return self.specs is not None and "sequential_products" not in self.disable_passes

    def __call__(
        self,
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
        batch: PyTree,
        key: jax.Array | None,
        *,
        train: bool,
    ) -> tuple[jax.Array, Metrics, PyTree]:
        single_device = functools.partial(super().__call__, train=train)
        if self.specs is not None and not jax.sharding.get_abstract_mesh().empty:
            params = jax.lax.with_sharding_constraint(params, self.specs)  # Also shards gradients.
        args = params, statistics, frozen, batch, key

        def gather(jaxpr: core.Jaxpr) -> core.Jaxpr:
            is_weight = jax.tree.leaves(jax.tree.broadcast((True, False, True, False, False), args))
            weights = list(itertools.compress(jaxpr.invars, is_weight))
            if "late_gather" in self.disable_passes:
                return late_gather.gather_first(jaxpr, weights, node_mesh.gather)
            return late_gather.insert(jaxpr, weights, node_mesh.gather)

        with node_mesh.recorded(fsdp=self.gathers):
            return meshless.call(single_device, *args, rewrite=gather if self.gathers else None)


def _with_node_axis(f: Callable[[], Any]) -> Any:
    """Calls `f`, under a dummy mapped axis "node" of size 1 if no such axis is defined.

    The axis is undefined, for example, when the average of the nodes' models is evaluated.
    """
    try:
        jax.lax.axis_size("node")
    except NameError:
        return jax.tree.map(lambda x: x[0], jax.vmap(f, axis_name="node", axis_size=1)())
    return f()


def objective(
    model: Any,
    loss: Callable[..., Any],
    batch: PyTree,
    *,
    seed: int = 0,
    trainable: Any = None,
    lazy: bool = False,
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

    Raises:
      ConfigError: The model has no trainable parameters, or the loss is not a scalar.

    Examples:
      The result is called with the parameters, the batch statistics, the frozen parameters, a batch
      and a PRNG key. This model has no statistics or frozen parameters, and needs no key.

      >>> line = {"slope": jnp.zeros(())}
      >>> def loss(model, batch):
      ...     return jnp.mean((model["slope"] * batch["x"] - batch["y"]) ** 2)
      >>> batch = {"x": jnp.ones(3), "y": 2 * jnp.ones(3)}
      >>> found = objective(line, loss, batch)
      >>> value, metrics, _ = found(found.pure.params, {}, {}, batch, None, train=True)
      >>> float(value)
      4.0
    """
    trace = functools.partial(_traced, model, as_objective(loss), batch, seed, trainable, lazy=lazy)
    try:
        return dataclasses.replace(trace(spans_nodes=False), takes_step=_takes_step(loss))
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
    return dataclasses.replace(trace(spans_nodes=True), takes_step=_takes_step(loss))


def _takes_step(loss: Callable[..., Any]) -> bool:
    """Returns whether `loss` has a parameter `step` without a default, for the step number.

    A `step` with a default is ignored, because it may mean something else, such as a step size.
    """
    parameters = list(inspect.signature(loss).parameters.values())[2:]
    return any(each.name == "step" and each.default is each.empty for each in parameters)


def _traced(
    model: Any,
    loss: Callable[..., Any],
    batch: PyTree,
    seed: int,
    trainable: Any,
    *,
    lazy: bool,
    spans_nodes: bool,
) -> Objective:
    """Builds an `Objective` by splitting the model into its arrays and pure functions.

    The loss is traced on `batch` to find the shapes of its metrics. `spans_nodes` says whether the
    model or the loss uses collectives over the axis "node". See `objective` for the other
    arguments.
    """

    def use(model: Any) -> PyTree:
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), batch)
        return loss(model, zeros, jax.random.key(seed), True)[1].get(_STATE)

    def initialize(module: nn.Module, key: jax.Array) -> PyTree:
        init = functools.partial(nn.init(use, module, mutable=True), {"params": key})
        return _with_node_axis(init) if spans_nodes else init()

    def create() -> Any:
        made = builders.call(model, seed) if builders.is_builder(model) else model
        if _is_unbound(made):
            return made, jax.jit(functools.partial(initialize, made))(jax.random.key(seed))
        return made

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
        return _inspected(Objective(pure, loss, {}, spans_nodes, assigned_state=names), batch)

    found = with_state(frozenset())
    if untrained := _assigned_without_gradient(found, batch):
        found = with_state(untrained)
    known = (x for x in jax.tree.leaves(found.pure.params) if isinstance(x, jax.Array | np.ndarray))
    return dataclasses.replace(
        found, has_infinite=any(np.isinf(np.asarray(x)).any() for x in known)
    )


def _inspected(found: Objective, batch: PyTree) -> Objective:
    """Traces the loss to fill in its metrics, the dtypes of its state, and what it assigns to."""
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
        _, metrics, after = dataclasses.replace(found, loss=watched)(*given, train=True)
        return metrics.pop(ASSIGNED), metrics, after

    given = pure.params, pure.statistics, pure.frozen, batch, jax.eval_shape(jax.random.key, 0)
    traced, (written, metrics, after) = jax.make_jaxpr(trace, return_shape=True)(*given)
    sources = assignments.sources(traced.jaxpr) if written else []
    return dataclasses.replace(
        found,
        pure=pure._replace(statistics=_like_after_a_step(pure.statistics, after)),
        metrics=metrics,
        product_dtypes=flops.product_dtypes(traced.jaxpr),
        assigned=frozenset(
            name for i, name in enumerate(written) if sources[2 * i] is not sources[2 * i + 1]
        ),
    )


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
    dtypes = {path: x.dtype for path, x in jax.tree.leaves_with_path(after)}

    def cast(path: Any, x: Any) -> Any:
        dtype = dtypes.get(path, x.dtype)
        return x if x.dtype == dtype else x.astype(dtype)

    return jax.tree.map_with_path(cast, statistics)


def as_objective(loss: Callable[..., Any]) -> Callable[..., tuple[jax.Array, Metrics]]:
    """Wraps a user's loss as `(model, batch, key, train) -> (value, metrics)`.

    The wrapper also checks that the loss and the metrics are scalars.
    """
    taken = inspect.signature(loss).parameters
    name = getattr(loss, "__name__", type(loss).__name__)

    def called(
        model: Any, batch: PyTree, key: jax.Array | None, train: bool, step: Any = 0
    ) -> tuple[jax.Array, Metrics]:
        offered = {"key": key, "train": train}
        keywords = {field: value for field, value in offered.items() if field in taken}
        if _takes_step(loss):
            keywords["step"] = jnp.asarray(step, jnp.int32)
        try:
            found = loss(model, batch, **keywords)
        except (LookupError, TypeError, ValueError) as error:
            given = jax.tree.map(lambda x: f"{jnp.result_type(x)}{list(jnp.shape(x))}", batch)
            error.add_note(
                f"loss={name} was given the batch {given}, which has the structure of `train`."
            )
            raise
        found = found if isinstance(found, tuple) else (found, {})
        if len(found) not in (2, 3):
            raise ConfigError(
                f"loss={name} returned {len(found)} values; return loss, (loss, metrics) or (loss, "
                "metrics, new_state)"
            )
        value, metrics, *state = found
        if not isinstance(metrics, Mapping):
            raise ConfigError(
                f"loss={name} returned {type(metrics).__name__} as its second value; use a dict of "
                f'metrics: return loss, {{"accuracy": ...}}; return any updated model state as a '
                "third value"
            )
        every = {REPORTED: value, **metrics}
        for what, x in {"its value": value, **every}.items():
            if isinstance(x, Mapping):
                raise ConfigError(
                    f"loss={name} returned a dict for {what}, where a scalar is needed; use a flat "
                    "dict of scalar metrics without nested dicts, and return any model state as a "
                    "third value: return loss, metrics, new_state"
                )
            if jnp.shape(x) != ():
                raise ConfigError(
                    f"loss={name} returned {what} of shape {jnp.shape(x)}, and a scalar is needed; "
                    "take the mean over the batch: .mean()"
                )
        if not jnp.issubdtype(jnp.result_type(value), jnp.floating):
            raise ConfigError(
                f"loss={name} returned {jnp.result_type(value)}, which has no gradient; return a "
                "float"
            )
        scalars = {what: _floating(x) for what, x in every.items()}
        return value, scalars | ({_STATE: state[0]} if state else {})

    return called


def _floating(x: Any) -> jax.Array:
    """Converts a value to a floating-point array of at least 32 bits."""
    return jnp.asarray(x, jnp.promote_types(jnp.result_type(x), jnp.float32))
