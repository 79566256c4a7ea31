"""The optimizer of a run: a built-in algorithm or the user's optax transform."""

import contextlib
import dataclasses
import functools
import inspect
import itertools
import textwrap
from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp
import optax
from jax.extend import core

from jaxdec import algorithms
from jaxdec._typing import PyTree
from jaxdec.algorithms.data_parallel import data_parallel
from jaxdec.algorithms.local_updates import LocalSteps, LocalStepsState, SyncSchedule
from jaxdec.distributed import engine_table
from jaxdec.distributed.engine_table import Feature
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.topology import isolated
from jaxdec.training import infinite_entries, optimizer_noise
from jaxdec.training.configuration import factories
from jaxdec.training.configuration.settings import Settings
from jaxdec.training.optimizer_layout import Layout, layouts
from jaxdec.training.optimizer_noise import NODE
from jaxdec.training.tasks import assignments
from jaxdec.training.tasks.assignments import ASSIGNED
from jaxdec.training.tasks.objective import WEIGHT, Objective
from jaxdec.xla.jaxprs import GATHERS, SUMS, axis_names, bytes_of, is_collective, walk

Factory = Callable[[Gossip], optax.GradientTransformationExtraArgs]
Optimizer: TypeAlias = (
    optax.GradientTransformation
    | optax.MultiSteps
    | Callable[[Gossip], optax.GradientTransformation | optax.MultiSteps]
)

# The keywords that an optimizer may need in addition to `phase` and `key`, fewest first.
_LOSS_ARGS = ((), ("value",), ("value", "grad", "value_fn"))


class _Traits(NamedTuple):
    """What an optimizer's update does in one step."""

    gossip: Gossip  # Kept alive, so that its `id` is not reused.
    bytes_sent: float  # Between hosts, averaged over nodes.
    collectives: set[str]  # The names of their primitives.
    draws: bool  # Whether it draws random numbers.


@dataclasses.dataclass(frozen=True)
class Algorithm:
    """Creates a run's optax transform for a given `Gossip`.

    Attributes:
      settings: The run's settings, which hold the name and hyperparameters of a built-in algorithm.
      own: A function from a `Gossip` to the user's transform, or None for a built-in algorithm.
      layout: Converts jaxdec's parameter pytree to the structure that the user's transform expects.
        None means no conversion.
      extra_args: The keywords that the transform's `update` receives in addition to `phase` (the
        position in the communication schedule) and `key` (a PRNG key).
      sync: The steps at which nodes exchange models, for runs that take several local steps between
        exchanges. None for other runs.
      own_outer: A function from a `Gossip` to the user's outer optimizer, which is applied at those
        exchanges, or None for a built-in one.
      assigned: The names of the trained parameters to which the loss assigns.
      has_infinite: Whether the parameters have infinite entries.
      all_reduces: Whether all nodes apply the same update, so that their models stay identical.
        It is only determined for runs in which the loss assigns or the optimizer draws noise.
    """

    settings: Settings
    own: Factory | None = None
    layout: Layout | None = None
    extra_args: tuple[str, ...] = ()
    sync: SyncSchedule | None = None
    own_outer: Factory | None = None
    assigned: frozenset[str] = frozenset()
    has_infinite: bool = False
    all_reduces: bool = False
    _traced: dict[Any, _Traits] = dataclasses.field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __call__(
        self, gossip: Gossip, schedule: optax.Schedule | None = None
    ) -> optax.GradientTransformationExtraArgs:
        """Creates the run's optax transform, which communicates through `gossip`.

        `schedule` overrides the learning rate of a built-in algorithm.
        """
        tx = self._transform(dataclasses.replace(gossip, explicit_phase=True), schedule)
        if self.has_infinite:
            tx = infinite_entries.hidden_from(tx)
        if self.assigned:
            tx = assignments.applied_before(tx, gossip.axes if self.all_reduces else ())
        return tx

    def _transform(
        self, gossip: Gossip, schedule: optax.Schedule | None
    ) -> optax.GradientTransformationExtraArgs:
        if self.sync is not None:
            local = self.local_steps(gossip, schedule)
            return optax.GradientTransformationExtraArgs(local.init, local.update)
        if self.own is None:
            return self.settings.algorithm.make(gossip, schedule or self.settings.schedule)
        if self.layout is not None and gossip.specs is not None:
            gossip = dataclasses.replace(gossip, specs=self.layout.show(gossip.specs))
        tx = _as_transform(self.own(gossip))
        if NODE in self.extra_args:
            only_optax = self.settings.algorithm.name == factories.OWN
            tx = optimizer_noise.independent(tx, only_optax=only_optax)
        return tx if self.layout is None else self.layout.wrap(tx)

    def local_steps(self, gossip: Gossip, schedule: optax.Schedule | None = None) -> LocalSteps:
        """Returns the optimizer of a run whose nodes take several local steps between exchanges.

        The result has two parts. Its inner optimizer takes the local steps without communication.
        Its outer optimizer then combines the nodes' models through `gossip`.
        """
        assert self.sync is not None
        inner = self.inner(Gossip(isolated(1)), schedule)
        custom = self.custom_outer
        if custom is not None and self.settings.outer.name == factories.DECENTRALIZED:
            assert custom.own is not None
            per_node = functools.partial(optimizer_noise.independent_on_axes, custom.own)
            custom = dataclasses.replace(custom, own=per_node)
        outer = self.settings.outer.make(gossip) if custom is None else custom(gossip)
        return LocalSteps(inner, outer, self.sync)

    @property
    def inner(self) -> "Algorithm":
        """A copy of this algorithm with only the inner optimizer, which runs at every step.

        It omits the outer optimizer, which combines the nodes every `config.local_steps` steps.
        """
        return dataclasses.replace(self, sync=None, own_outer=None, assigned=frozenset())

    @property
    def custom_outer(self) -> "Algorithm | None":
        """The user's optimizer for combining the nodes' models after their local steps, or None.

        This optimizer receives the parameters in the pytree structure of the user's model. With
        `config.outer.fragments` above 1, those outside the group that is being sent are None.
        """
        if self.sync is None or self.own_outer is None:
            return None
        return Algorithm(self.settings, self.own_outer, self.layout)

    def example_args(self, params: PyTree) -> dict[str, Any]:
        """Returns dummy values for the optimizer's extra keywords, such as `value` and `grad`.

        They allow its `update` to be traced or run without a batch.
        """

        def value_fn(params: PyTree) -> jax.Array:
            return optax.tree.norm(params, squared=True) / 2

        offered = {
            "value": value_fn(params) if "value" in self.extra_args else None,
            "grad": params,
            "value_fn": value_fn,
            WEIGHT: jnp.ones(()),
            NODE: 0,
            ASSIGNED: assignments.no_changes(params, self.assigned) if self.assigned else None,
        }
        return {name: offered[name] for name in self.extra_args}

    def trace(self, gossip: Gossip, params: PyTree, phase: int) -> core.Jaxpr:
        """Returns the jaxpr of one node's optimizer update. `phase` selects the mixing matrix."""
        tx = self(dataclasses.replace(gossip, specs=None))

        def update(params: PyTree) -> Any:
            extra = {"phase": phase, "key": jax.random.key(0), **self.example_args(params)}
            return tx.update(params, tx.init(params), params, **extra)

        sizes = zip(gossip.axes, (gossip.between.n, gossip.topology.local), strict=False)
        # Without a mesh, gossip adds dummy messages for the nodes that have no sender.
        manual = (jax.sharding.AxisType.Manual,)
        mesh = jax.sharding.AbstractMesh((gossip.between.n,), (gossip.axis_name,), manual)
        with jax.sharding.use_abstract_mesh(mesh):
            return jax.make_jaxpr(update, axis_env=list(sizes))(params).jaxpr

    def _traits(self, gossip: Gossip, params: PyTree, phase: int) -> _Traits:
        """Describes the traced update. Tracing is slow for many arrays, so it is done only once."""
        key = id(gossip), tuple((x.shape, x.dtype) for x in jax.tree.leaves(params)), phase
        if key not in self._traced:
            update = self.trace(gossip, params, phase)
            sent = list(filter(is_collective, walk(update.eqns)))
            between_hosts = (each for each in sent if gossip.axis_name in axis_names(each))
            self._traced[key] = _Traits(
                gossip,
                float(sum(_bytes(each, gossip.between.n) for each in between_hosts)),
                {each.primitive.name for each in sent},
                optimizer_noise.draws(update),
            )
        return self._traced[key]

    def bytes_sent(self, gossip: Gossip, params: PyTree, phase: int) -> float:
        """Returns the bytes that a node sends in one training step, averaged over nodes.

        `phase` is the step's position in the repeating communication schedule.
        """
        if self.sync is not None and self.sync.finished(phase) is None:
            return 0.0
        if self.own is not None or self.sync is not None:
            return self._traits(gossip, params, phase).bytes_sent
        named = self.settings.algorithm
        compression = {field: named.options.get(field) for field in ("compressor", "keep")}
        return algorithms.bytes_sent(named.name, gossip, params, phase, **compression)


def make_algorithm(
    settings: Settings,
    own: Factory | None,
    objective: Objective,
    gossip: Gossip,
    own_outer: Factory | None = None,
) -> Algorithm:
    """Returns a run's `Algorithm`, after finding out how its optimizer has to be called.

    `own` and `own_outer` create the user's optimizer and outer optimizer, and are None for built-in
    ones.

    An optax transform declares neither the pytree structure nor the extra keywords that it expects.
    This function therefore traces its `update` with each combination of a parameter structure and a
    set of keywords, until one works.

    Raises:
      ConfigError: No combination works, or the engine cannot supply a required keyword.
    """
    name, sync = settings.algorithm.name, settings.sync
    may_average_gradients = name in (*factories.ALL_REDUCING, factories.OWN)
    weighted = [(WEIGHT,), ()] if may_average_gradients and WEIGHT in objective.metrics else [()]
    params = objective.pure.params
    if sync is not None:
        with factories.as_config_error():
            sync.assign(params)
    if own is None and own_outer is None:
        return _adapted(Algorithm(settings, extra_args=weighted[0], sync=sync), objective, gossip)
    errors = []
    for layout in layouts(objective.pure):
        for weight_args, loss_args in itertools.product(weighted, _LOSS_ARGS):
            algorithm = Algorithm(settings, own, layout, weight_args + loss_args, sync, own_outer)
            try:
                traits = _checked_traits(algorithm, gossip, params)
            except ConfigError:
                raise
            except (AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
                errors.append(error)
                continue
            if "value_fn" in loss_args:
                what = "an optimizer that needs value_fn to evaluate the loss again"
                engine_table.require(settings.engine, Feature.LINE_SEARCH, what, "pass another")
            if own is not None and name == factories.OWN:
                _reject_local_steps(jax.eval_shape(own(gossip).init, layout.show(params)))
            return _adapted(algorithm, objective, gossip, traits.draws)
    cause = errors[len(_LOSS_ARGS) - 1]  # with the usual layout and every keyword
    raise ConfigError(
        f"optimizer cannot update this model: {textwrap.shorten(str(cause), 250)} (check that "
        "optax masks and labels have the structure of the parameters, and that update() requires "
        "no keywords other than value, grad and value_fn)"
    ) from cause


def _checked_traits(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> _Traits:
    """Traces a step that communicates, and refuses optimizers that need per-example gradients."""
    sync, plain = algorithm.sync, dataclasses.replace(gossip, wire_dtype=None)
    shown = params if algorithm.layout is None else algorithm.layout.show(params)
    phase = 0 if sync is None else sync.every - 1 + sync.delay
    traits = None
    try:
        traits = algorithm._traits(gossip, params, phase)
    finally:  # A private optimizer draws noise, or fails on the gradient of a whole batch.
        for own in filter(None, (algorithm.own, algorithm.own_outer)):
            if traits is None or traits.draws:
                optimizer_noise.check_not_per_example(
                    own(gossip), shown, lambda: algorithm.trace(plain, params, phase)
                )
    return traits


def _adapted(
    algorithm: Algorithm, objective: Objective, gossip: Gossip, draws: bool = False
) -> Algorithm:
    """Adapts `algorithm` to assignments in the loss, infinite parameters and optimizer noise.

    `draws` says whether its update draws random numbers.
    """
    is_noisy, all_reduces = draws and algorithm.own is not None, False
    if not (is_noisy or objective.assigned or objective.has_infinite):
        return algorithm  # A copy would trace its update again.
    if (is_noisy or objective.assigned) and algorithm.sync is None:
        all_reduces = averages_gradients(algorithm, gossip, objective.pure.params)
    added = {NODE: is_noisy and not all_reduces, ASSIGNED: objective.assigned}
    return dataclasses.replace(
        algorithm,
        extra_args=(*algorithm.extra_args, *filter(added.get, added)),
        assigned=objective.assigned,
        has_infinite=objective.has_infinite,
        all_reduces=all_reduces,
    )


def averages_gradients(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> bool:
    """Returns whether an algorithm averages over all nodes instead of gossiping.

    A user's own algorithm does so if it communicates even on a graph without edges.
    """
    name = algorithm.settings.algorithm.name
    if name != factories.OWN:
        return name in factories.ALL_REDUCING
    if "ppermute" in algorithm._traits(gossip, params, 0).collectives:
        return False
    return bool(algorithm._traits(Gossip(isolated(gossip.topology.n)), params, 0).collectives)


def _reject_local_steps(state: optax.OptState) -> None:
    """Raises `ConfigError` if the user wrapped their optimizer in `algorithms.local_steps`.

    The wrapper is detected from the optimizer's `state`. The wrapped optimizer communicates only
    every few steps, and the trainer would not know which steps those are.
    """

    def is_local_steps(x: Any) -> bool:
        return isinstance(x, LocalStepsState)

    if any(map(is_local_steps, jax.tree.leaves(state, is_leaf=is_local_steps))):
        raise ConfigError(
            "optimizer contains algorithms.local_steps(inner, outer, every), which is for custom "
            "training loops; pass its parts to fit as optimizer=inner, outer=outer and "
            "local_steps=every"
        )


def _as_transform(optimizer: Any) -> optax.GradientTransformationExtraArgs:
    """Wraps an object with `init` and `update` as an optax transform that takes extra keywords."""
    parameters = inspect.signature(optimizer.update).parameters.values()
    if any(each.kind is each.VAR_KEYWORD or each.name == "phase" for each in parameters):
        return optax.GradientTransformationExtraArgs(optimizer.init, optimizer.update)
    return optax.with_extra_args_support(optimizer)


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


def own_algorithm(
    optimizer: Any, order: str | None = None, *, allreduce: bool = False
) -> tuple[str, Callable[[Gossip], optax.GradientTransformationExtraArgs]]:
    """Converts a user's optimizer to a pair (name for `config.algorithm.name`, factory).

    The factory takes a `Gossip` and returns the transform to train with.

    Args:
      optimizer: An optax transform, to which gossip is added, or a function that takes a `Gossip`
        and returns a transform.
      order: Whether gossip runs alongside the optimizer's update ("awc", adapt while communicating)
        or after it ("atc", adapt then combine). None means "awc". See `algorithms.decentralize`.
      allreduce: Whether an optax transform gets the mean gradient, in place of gossip.

    Raises:
      ConfigError: `optimizer` has another type, or is a transform that already gossips.
    """
    if hasattr(optimizer, "init") and hasattr(optimizer, "update"):
        optimizer = _with_lookahead_support(_as_transform(optimizer))
        if _gossips(optimizer):
            raise ConfigError(
                "optimizer gossips already, and fit would add gossip again; pass the plain optax "
                "transform, or a function: optimizer=lambda gossip: ..."
            )
        if allreduce:
            return factories.ALLREDUCED, functools.partial(data_parallel, optimizer)
        inner = functools.partial(algorithms.decentralize, optimizer)
        return factories.DECENTRALIZED, functools.partial(inner, order=order or "awc")
    if allreduce:
        raise ConfigError(
            f"algorithm='allreduce' needs an optax transform, but optimizer={optimizer!r}; pass "
            "one such as optax.adamw(1e-3)"
        )
    if not callable(optimizer):
        raise ConfigError(
            "optimizer must be an optax transform such as optax.adamw(1e-3), the name of an "
            f"algorithm, or a function from a Gossip to a transform; got {optimizer!r}"
        )
    return factories.OWN, functools.partial(_from_factory, optimizer)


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
    made = factory(gossip)
    accumulates = isinstance(getattr(made.update, "__self__", None), optax.MultiSteps)

    def is_wrapper(state: optax.OptState) -> bool:
        return isinstance(state, optax.MultiStepsState | optax.ApplyIfFiniteState)

    def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> Any:
        tx, inner = made, state
        if accumulates and not jax.tree.leaves(state.skip_state):
            extra["phase"], inner = state.gradient_step, state.inner_opt_state
        if any(map(is_wrapper, jax.tree.leaves(inner, is_wrapper))):
            tx = factory(dataclasses.replace(gossip, explicit_phase=False))
        return _as_transform(tx).update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(made.init, update)


def _gossips(tx: optax.GradientTransformation) -> bool:
    """Returns whether the optax transform `tx` uses collectives.

    Tracing such a transform outside a mapped axis fails with an "unbound axis name" error.
    """
    params = {"w": jnp.zeros(2)}
    try:
        jax.eval_shape(lambda: tx.update(params, tx.init(params), params))
    except NameError:
        return True
    except Exception:  # It needs the real parameters, and is checked with them later.
        return False
    return False


def _bytes(equation: core.JaxprEqn, n: int) -> float:
    size = bytes_of([v for v in equation.invars if isinstance(v.aval, jax.core.ShapedArray)])
    if equation.primitive.name in SUMS | {"pmax", "pmin"}:
        return 2 * (n - 1) / n * size
    if equation.primitive.name in GATHERS:
        return (n - 1) * size
    if equation.primitive.name == "all_to_all":
        return (n - 1) / n * size
    return size * len(equation.params.get("perm", range(n))) / n
