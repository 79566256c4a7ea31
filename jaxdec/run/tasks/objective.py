"""A model and its loss as a pure function of arrays, with a description of what they do."""

import dataclasses
import functools
import inspect
import itertools
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend import core

from jaxdec._arrays import key_mask
from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.models import node_mesh
from jaxdec.models.adapters.base import by_name, pick_leaves, replace_leaves
from jaxdec.models.pure import Pure
from jaxdec.run.tasks import assignments, fused_loss
from jaxdec.run.tasks.assignments import StateWithAssignments
from jaxdec.run.tasks.pooling import Pooling
from jaxdec.workdir import scale_state
from jaxdec.xla.calls import meshless
from jaxdec.xla.scheduling import late_gather

Metrics = dict[str, jax.Array]

# The metric that gives a batch's weight in averages. It is not reported.
WEIGHT = "weight"
REPORTED = "loss"
# The keyword of `update` with the model's state by name, if the nodes exchange some of it.
MODEL_STATE = "model_state"
# The entry of the metrics in which `as_objective` passes on the state that a loss returned.
RETURNED_STATE = "__state__"


class _AtStep(NamedTuple):
    """Two inputs of the loss that get no gradient: frozen parameters and the step number."""

    frozen: PyTree
    step: jax.Array


@dataclasses.dataclass(frozen=True)
class Objective:
    """A model and its loss, callable as a pure function, and what `tracing` has found out.

    The parameters change by the optimizer, and the frozen ones never. The state, `pure.statistics`,
    changes in the forward pass, except for the arrays in `overwritten`.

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
      overwritten: The names of the state that its gradient replaces, such as FP8 scales.
      learned: The names of the state that is computed from batches, and on which the training loss
        depends, such as a codebook or a recurrent carry. BatchNorm's is not among them.
      without_batches: The names of the state that no batch enters, such as an average of weights.
      advanced_keys: The names of the random keys and seeds in the state that training advances.
      draws_from_rngs: Whether the model draws from the `rngs` that `make_loss` passes to it.
      conjugates: Whether the optimizer expects the conjugate of a complex gradient.
      has_infinite: Whether the trained parameters begin with infinite entries.
      product_dtypes: The names of the dtypes that matrix products and convolutions take.
      scales_loss: Whether training uses a dynamic loss scale. See `loss_scale`.
      repeats_overflows: Whether a microbatch whose scaled gradient overflows is repeated.
      in_lockstep: Whether all nodes compute the same number of gradients, unlike in a line search.
      has_only_means: Whether model and loss are built in, so that all metrics are weighted means.
      predicts_tokens: Whether they are also those of a language model, which has a perplexity.
      pooling: Computes the training metrics that are functions of sums, if there are any.
      traces: If given, it keeps the jitted form of each `loss`, so that JAX traces it only once.
    """

    pure: Pure
    loss: Callable[..., tuple[jax.Array, Metrics]]
    metrics: Mapping[str, jax.ShapeDtypeStruct]
    spans_nodes: bool = False
    takes_step: bool = False
    assigned: frozenset[str] = frozenset()
    assigned_state: frozenset[str] = frozenset()
    overwritten: frozenset[str] = frozenset()
    learned: frozenset[str] = frozenset()
    without_batches: frozenset[str] = frozenset()
    advanced_keys: frozenset[str] = frozenset()
    draws_from_rngs: bool = False
    conjugates: bool = False
    has_infinite: bool = False
    product_dtypes: frozenset[str] = frozenset()
    scales_loss: bool = False
    repeats_overflows: bool = False
    in_lockstep: bool = True
    has_only_means: bool = False
    predicts_tokens: bool = False
    pooling: Pooling | None = None
    traces: dict[Any, Callable[..., Any]] | None = None

    @property
    def initial_statistics(self) -> PyTree:
        """One node's `TrainState.statistics` at step 0, including any loss scale."""
        own = self.pure.statistics
        return scale_state.initial(own) if self.scales_loss else own

    @property
    def batch_statistics(self) -> set[str]:
        """The names of the state that `recalibrate_batches` recomputes."""
        others = self.assigned_state | self.overwritten | self.learned | self.advanced_keys
        return by_name(self.pure.statistics).keys() - others - self.without_batches

    def state_shapes(self, names: Collection[str]) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of the named arrays of the state."""
        arrays = pick_leaves(self.pure.statistics, names)
        return {name: jax.ShapeDtypeStruct(x.shape, x.dtype) for name, x in arrays.items()}

    def reseeded(self, statistics: PyTree, node: Any, seed: Any, *, back: bool = False) -> PyTree:
        """Converts a stored state to the one with the random keys of `node` and `seed`, or `back`.

        A state that is copied to several nodes thus gives each of them other random numbers.
        """
        keys = pick_leaves(statistics, self.advanced_keys)
        for name, x in keys.items():
            mask = key_mask(node, seed).astype(x.dtype)
            is_typed = self.pure.adapter is not None and name in self.pure.adapter.key_types
            # A sum keeps the value of a seed that is also a counter.
            keys[name] = x ^ mask if is_typed else x + (-mask if back else mask)
        return replace_leaves(statistics, keys)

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
        `StateWithAssignments` to also get the changes that the loss makes to parameters.
        """
        if self.traces is not None:
            if self.loss not in self.traces:
                pure = self.pure._replace(params=None, frozen=None)  # It may outlive these arrays.
                plain = dataclasses.replace(self, pure=pure, traces=None)
                call = functools.partial(Objective.__call__, plain)
                self.traces[self.loss] = jax.jit(call, static_argnames="train", inline=True)
            return self.traces[self.loss](params, statistics, frozen, batch, key, train=train)
        frozen, *step = frozen if isinstance(frozen, _AtStep) else (frozen,)
        statistics, changes = (
            statistics if isinstance(statistics, StateWithAssignments) else (statistics, {})
        )
        adapter = self.pure.adapter

        def of_model(model: Any) -> tuple[jax.Array, Metrics, assignments.Changes]:
            if not changes or adapter is None:
                return *self.loss(model, batch, key, train, *step), changes
            old = adapter.assignable(model)
            value, metrics = self.loss(model, batch, key, train, *step)
            new = adapter.assignable(model)
            total = {
                k: assignments.accumulate_change(x, old[k], new[k]) for k, x in changes.items()
            }
            return value, metrics, total

        def compute() -> tuple[jax.Array, Metrics, PyTree]:
            current = assignments.apply_changes(params, changes) if changes else params
            (value, metrics, total), after = self.pure.call(
                of_model, current, scale_state.without_loss_scale(statistics), frozen, key, train
            )
            returned = metrics.pop(RETURNED_STATE, None)
            if train and adapter is not None:
                after = adapter.with_returned_state(returned, after)
            after = scale_state.carried_over(statistics, after)
            return value, metrics, StateWithAssignments(after, total) if changes else after

        return with_node_axis(compute) if self.spans_nodes else compute()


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
      fuses_loss: Whether the built-in loss of a language model takes the form of `fused_loss`.
    """

    gathers: bool = False
    specs: PyTree = None
    disable_passes: frozenset[str] = frozenset()
    fuses_loss: bool = False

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

        with node_mesh.record_mesh(fsdp=self.gathers), fused_loss.is_used(self.fuses_loss):
            return meshless.call(single_device, *args, rewrite=gather if self.gathers else None)


def with_node_axis(f: Callable[[], Any]) -> Any:
    """Calls `f`, under a dummy mapped axis "node" of size 1 if no such axis is defined.

    The axis is undefined, for example, when the average of the nodes' models is evaluated.
    """
    try:
        jax.lax.axis_size("node")
    except NameError:
        return jax.tree.map(lambda x: x[0], jax.vmap(f, axis_name="node", axis_size=1)())
    return f()


def takes_step(loss: Callable[..., Any]) -> bool:
    """Returns whether `loss` has a parameter `step` without a default, for the step number.

    A `step` with a default is ignored, because it may mean something else, such as a step size.
    """
    parameters = list(inspect.signature(loss).parameters.values())[2:]
    return any(each.name == "step" and each.default is each.empty for each in parameters)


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
        if takes_step(loss):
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
        scalars = {what: _as_float(x) for what, x in every.items()}
        return value, scalars | ({RETURNED_STATE: state[0]} if state else {})

    return called


def _as_float(x: Any) -> jax.Array:
    """Converts a value to a floating-point array of at least 32 bits."""
    return jnp.asarray(x, jnp.promote_types(jnp.result_type(x), jnp.float32))
