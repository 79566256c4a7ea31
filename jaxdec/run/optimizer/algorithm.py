"""The optimizer of a run: a built-in algorithm or the user's optax transform."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend import core

from jaxdec import algorithms
from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.algorithms.keywords import STEP
from jaxdec.algorithms.local_updates import LocalSteps, SyncSchedule
from jaxdec.config import factories
from jaxdec.config.settings import Settings
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.gossip.gossip import PUSH_SCOPE
from jaxdec.models.adapters.base import by_name, pick_leaves, replace_leaves
from jaxdec.run.node_step import shared_key
from jaxdec.run.optimizer import (
    chosen_rounds,
    infinite_entries,
    optimizer_noise,
    phases,
    shared_state,
)
from jaxdec.run.optimizer.chosen_rounds import GossipCall, GossipCalls
from jaxdec.run.optimizer.optimizer_layout import OptimizerLayout
from jaxdec.run.optimizer.phases import Pattern
from jaxdec.run.optimizer.shared_state import StateSharing
from jaxdec.run.optimizer.traffic import UpdateTraffic
from jaxdec.run.tasks import assignments
from jaxdec.run.tasks.assignments import ASSIGNED
from jaxdec.run.tasks.objective import MODEL_STATE, WEIGHT, Objective
from jaxdec.topology import isolated
from jaxdec.workdir.state import NODE, axis_sizes
from jaxdec.xla.tracing.jaxprs import ancestors, axes_within, free_inputs, is_collective, walk

Factory = Callable[[Gossip], optax.GradientTransformationExtraArgs]


class TracedOptimizer(NamedTuple):
    """One node's optimizer as jaxprs."""

    init: core.Jaxpr
    update: core.ClosedJaxpr  # (step, gradient, parameters, state) → (updates, state)
    state: PyTree  # Its shapes and dtypes.
    new_state: PyTree  # The same after the update.

    @property
    def waits_for_gradient(self) -> bool:
        """Whether some message depends on the gradient."""
        jaxpr = self.update.jaxpr
        sends = [each for each in jaxpr.eqns if any(map(is_collective, walk([each])))]
        arrays = len(jaxpr.outvars) - len(jax.tree.leaves(self.state))
        read = free_inputs(ancestors(sends, jaxpr.eqns) + sends)
        return not set(jaxpr.invars[1 : 1 + arrays]).isdisjoint(read)


class MessageCounts(Protocol):
    """The members of `GivenRounds` that say how many of the traced messages a step sends."""

    @property
    def cycle(self) -> int: ...

    def share(
        self, call: GossipCall | None, program: int, steps: np.ndarray
    ) -> np.ndarray | float: ...


class _Traits(NamedTuple):
    """What an optimizer's update does in one step."""

    gossip: Gossip  # Kept alive, so that its `id` is not reused.
    traffic: UpdateTraffic  # In hierarchical gossip, that between hosts.
    calls: GossipCalls
    collectives: set[str]  # The names of their primitives.
    draws: bool  # Whether it draws random numbers.
    init_uses_axis: bool  # Whether `init` reads the node's index, or communicates.
    pushes: bool  # Whether it gossips on a graph that is only column-stochastic.
    has_control_flow: bool
    state: PyTree  # The shapes and dtypes of the optimizer's state.
    new_dtypes: dict[str, Any]  # Those of the state's arrays whose dtype it changes, by name.


@dataclasses.dataclass(frozen=True)
class Algorithm:
    """Creates a run's optax transform for a given `Gossip`.

    Attributes:
      settings: The run's settings, which hold the name and hyperparameters of a built-in algorithm.
      own: A function from a `Gossip` to the user's transform, or None for a built-in algorithm.
      layout: Converts jaxdec's parameter pytree to the structure that the user's transform expects.
        None means no conversion.
      extra_args: The keywords that the transform's `update` receives in addition to `phase` (the
        number of the step) and `key` (a PRNG key).
      sync: The steps at which nodes exchange models, for runs that take several local steps between
        exchanges. None for other runs.
      own_outer: A function from a `Gossip` to the user's outer optimizer, which is applied at those
        exchanges, or None for a built-in one.
      assigned: The names of the trained parameters to which the loss assigns.
      has_infinite: Whether the parameters have infinite entries.
      all_reduces: Whether all nodes apply the same update, so that their models stay identical.
        It is only determined for runs in which that matters to `adapted`.
      exchange: The model's state that the nodes share, or None. `update` then takes `MODEL_STATE`,
        and returns the updates together with the exchanged arrays.
      state_dtypes: The dtypes that updates give arrays of the optimizer's state, by name, if its
        `init` gives them others. They have these from the start.
      takes_step: Whether the optimizer gets the step that `extra_args` lists.
      outer_takes_step: The same for the outer optimizer.
      found: The pattern of a user's method, or None if it follows from the settings.
    """

    settings: Settings
    own: Factory | None = None
    layout: OptimizerLayout | None = None
    extra_args: tuple[str, ...] = ()
    sync: SyncSchedule | None = None
    own_outer: Factory | None = None
    assigned: frozenset[str] = frozenset()
    has_infinite: bool = False
    all_reduces: bool = False
    exchange: StateSharing | None = None
    state_dtypes: dict[str, Any] = dataclasses.field(default_factory=dict)
    takes_step: bool = False
    outer_takes_step: bool = False
    found: Pattern | None = None
    _traced: dict[Any, _Traits] = dataclasses.field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __call__(self, gossip: Gossip) -> optax.GradientTransformationExtraArgs:
        """Creates the run's optax transform, which communicates through `gossip`."""
        gossip = dataclasses.replace(gossip, explicit_phase=True, safeguards=False)
        if not self.has_method:
            gossip = dataclasses.replace(gossip, equal_phases=True)
        tx = self._transform(gossip)
        if self.state_dtypes:
            tx = _with_dtypes(tx, self.state_dtypes)
        if self.has_infinite:
            tx = infinite_entries.hidden_from(tx)
        if self.assigned:
            tx = assignments.applied_before(tx, gossip.axes if self.all_reduces else ())
        if self.exchange is not None:
            tx = shared_state.beside(tx, MODEL_STATE, functools.partial(self._exchanged, gossip))
        return tx

    def with_schedule(self, schedule: optax.Schedule) -> "Algorithm":
        """Returns a copy with another learning rate, which only a named algorithm uses."""
        settings = dataclasses.replace(self.settings, schedule=schedule)
        return dataclasses.replace(self, settings=settings)

    def for_run(self, settings: Settings, own: Factory | None) -> "Algorithm":
        """Returns a copy for a run with another seed or learning rate. It shares the traces."""
        result = dataclasses.replace(self, settings=settings).with_optimizer(own)
        if not self.pattern.branches:  # Otherwise the seed may decide which steps communicate.
            object.__setattr__(result, "_traced", self._traced)
        return result

    def with_optimizer(self, own: Callable[..., Any] | None) -> "Algorithm":
        """Returns a copy with the user's optimizer, in the order that the settings have chosen."""
        named = self.settings.algorithm
        if own and named.name == factories.DECENTRALIZED and not self.settings.chooses_push_sum:
            own = functools.partial(own, order=named.order)
        return dataclasses.replace(self, own=own)

    def _exchanged(self, gossip: Gossip, state: Any, /, *, phase: Any, **extra: Any) -> Any:
        assert self.exchange is not None
        if self.all_reduces:
            return self.exchange.all_reduced(state, gossip.axes)
        step = extra[STEP] if self._traces_phase else phase
        return self.exchange.gossiped(state, gossip, self.sync, phase, step)

    def check_stability(self, gossip: Gossip) -> None:
        """Creates a user's optimizer with the checks that built-in parts make in a plain loop.

        Raises:
          ConfigError: One of those parts is unstable on the run's graph.
        """
        settings = self.settings
        is_users = self.own or self.own_outer or self.has_method
        if is_users and settings.traits.is_synchronous and settings.graphs is None:
            checked = dataclasses.replace(settings, gossip_momentum=None)  # The config's is known.
            allowed = settings.config.allow_unstable
            gossip = dataclasses.replace(gossip, safeguards=True, allow_unstable=allowed)
            with factories.as_config_error():
                dataclasses.replace(self, settings=checked)._transform(gossip)

    def _transform(self, gossip: Gossip) -> optax.GradientTransformationExtraArgs:
        if self.sync is not None:
            local = self.local_steps(gossip)
            return optax.GradientTransformationExtraArgs(local.init, local.update)
        tx = self._optimizer(gossip)
        if STEP not in self.extra_args:
            return tx
        return _with_step(tx, self.takes_step, (lambda t: t) if self._traces_phase else None)

    def unwrapped(self, gossip: Gossip) -> optax.GradientTransformationExtraArgs:
        """Returns the (inner) optimizer as its factory makes it."""
        named, schedule = self.settings.algorithm, self.settings.schedule
        beta = self.settings.gossip_momentum
        more = {} if beta is None else {"gossip_momentum": beta}
        if self.own is not None:
            return self.own(gossip, **more)
        return named.make(gossip, schedule, **({} if named.is_method else more))

    def _optimizer(self, gossip: Gossip) -> optax.GradientTransformationExtraArgs:
        named = self.settings.algorithm
        if self.own is None and not named.is_method:
            return self.unwrapped(gossip)
        if self.layout is not None and gossip.specs is not None:
            gossip = dataclasses.replace(gossip, specs=self.layout.show(gossip.specs))
        tx = keywords.tolerant(self.unwrapped(gossip))
        if NODE in self.extra_args:
            tx = optimizer_noise.with_node_keys(tx, only_optax=named.is_method)
        return tx if self.layout is None else self.layout.wrap(tx)

    def local_steps(self, gossip: Gossip) -> LocalSteps:
        """Returns the optimizer of a run whose nodes take several local steps between exchanges.

        The result has two parts. Its inner optimizer takes the local steps without communication.
        Its outer optimizer then combines the nodes' models through `gossip`.
        """
        settings, sync = self.settings, self.sync
        assert sync is not None
        inner = self.inner(Gossip(isolated(1)))
        custom = self.custom_outer
        if custom is not None and self.settings.outer.name == factories.DECENTRALIZED:
            assert custom.own is not None
            per_node = functools.partial(optimizer_noise.independent_on_axes, custom.own)
            custom = dataclasses.replace(custom, own=per_node)
        outer = keywords.tolerant(settings.outer.make(gossip) if custom is None else custom(gossip))
        is_traced = self._traces_phase and settings.outer.is_method
        outer_args = (STEP,) if is_traced or self.outer_takes_step else ()
        if is_traced:
            outer = _with_step(outer, self.outer_takes_step, sync.round_at)
        return LocalSteps(inner, outer, sync, settings.algorithm.is_method, outer_args)

    @property
    def has_method(self) -> bool:
        """Whether the user has written an update that receives `gossip` and `phase`."""
        outer = self.sync is not None and self.settings.outer.is_method
        return outer or self.settings.algorithm.is_method

    @property
    def pattern(self) -> Pattern:
        """How the communication changes from step to step."""
        return self.found or Pattern(self.settings.phases)

    @property
    def _traces_phase(self) -> bool:
        return self.found is not None and self.found.is_traced

    @property
    def inner(self) -> "Algorithm":
        """A copy of this algorithm with only the inner optimizer, which runs at every step.

        It omits the outer optimizer, which combines the nodes every `config.local_steps` steps.
        """
        prefix = "" if self.sync is None else "inner."
        return dataclasses.replace(
            self,
            sync=None,
            own_outer=None,
            assigned=frozenset(),
            exchange=None,
            extra_args=tuple(name for name in self.extra_args if name != MODEL_STATE),
            state_dtypes={name.removeprefix(prefix): x for name, x in self.state_dtypes.items()},
        )

    @property
    def evaluates_loss(self) -> bool:
        """Whether the update takes the loss as a function of the parameters."""
        return any(name in self.extra_args for name in keywords.FUNCTIONS)

    @property
    def custom_outer(self) -> "Algorithm | None":
        """The user's optimizer for combining the nodes' models after their local steps, or None.

        This optimizer receives the parameters in the pytree structure of the user's model. With
        `config.outer.fragments` above 1, those outside the group that is being sent are None.
        """
        if self.sync is None or self.own_outer is None:
            return None
        takes_step = self.outer_takes_step
        extra_args = (STEP,) if takes_step else ()
        return Algorithm(
            self.settings, self.own_outer, self.layout, extra_args, takes_step=takes_step
        )

    def example_args(self, params: PyTree, step: Any = 0) -> dict[str, Any]:
        """Returns dummy values for the optimizer's extra keywords, such as `value` and `grad`.

        They allow its `update` to be traced or run without a batch.
        """

        def value_fn(params: PyTree) -> jax.Array:
            return optax.tree.norm(params, squared=True) / 2

        offered = {
            "value": value_fn(params) if "value" in self.extra_args else None,
            "grad": params,
            **dict.fromkeys(keywords.FUNCTIONS, value_fn),
            STEP: jnp.int32(step) if STEP in self.extra_args else None,
            WEIGHT: jnp.ones(()),
            NODE: 0,
            keywords.NODE_KEY: jax.random.key(0) if keywords.NODE_KEY in self.extra_args else None,
            ASSIGNED: assignments.no_changes(params, self.assigned) if self.assigned else None,
        }
        state = {} if self.exchange is None else {MODEL_STATE: self.exchange.zeros()}
        return {name: offered.get(name) for name in self.extra_args} | state

    def trace(self, gossip: Gossip, params: PyTree, phase: int) -> core.Jaxpr:
        """Returns the jaxpr of one node's optimizer update. `phase` selects the mixing matrix."""
        return self.traced(gossip, params, phase).update.jaxpr

    def traced(
        self, gossip: Gossip, params: PyTree, phase: int, calls: GossipCalls | None = None
    ) -> TracedOptimizer:
        """Traces one node's optimizer, and records its calls of gossip in `calls`."""
        gossip = dataclasses.replace(gossip, specs=None)
        tx = self(gossip if calls is None else calls.through(gossip))

        def update(step: jax.Array, grads: PyTree, params: PyTree, state: Any) -> Any:
            key = shared_key(self.settings.seed, step, gossip.topology.n)
            extra = self.example_args(grads, step)
            if calls is not None:
                calls.step = extra.get(STEP, step)
            return tx.update(grads, state, params, phase=phase, key=key, **extra)

        sizes = axis_sizes(gossip)
        # Without a mesh, gossip adds dummy messages for the nodes that have no sender.
        manual = (jax.sharding.AxisType.Manual,)
        mesh = jax.sharding.AbstractMesh((gossip.between.n,), (gossip.axis_name,), manual)
        with jax.sharding.use_abstract_mesh(mesh):
            init, state = jax.make_jaxpr(tx.init, axis_env=sizes, return_shape=True)(params)
            trace = jax.make_jaxpr(update, axis_env=sizes, return_shape=True)
            closed, (_, new_state) = trace(np.int32(0), params, params, state)
        return TracedOptimizer(init.jaxpr, closed, state, new_state)

    def traits(self, gossip: Gossip, params: PyTree, phase: int) -> _Traits:
        """Describes the traced update. Tracing is slow for many arrays, so it is done only once."""
        key = _cache_key(gossip, params, phase)
        if key not in self._traced:
            self._traced[key] = _describe(self, gossip, params, phase)
        return self._traced[key]

    def static_phases(self, gossip: Gossip, params: PyTree, limit: int) -> tuple[int, ...] | None:
        """Returns `Pattern.phases`, or None if that would take more than `limit` programs."""

        def trace(step: int, phase: Any) -> None:
            self._traced[_cache_key(gossip, params, step)] = _describe(self, gossip, params, phase)

        return phases.find(trace, self.settings, limit)

    def with_pattern(self, pattern: Pattern, gossip: Gossip, params: PyTree) -> "Algorithm":
        """Returns a copy with `pattern`, to which it adds what the traces of its phases show."""
        traits = {each: self.traits(gossip, params, each) for each in set(pattern.phases)}
        calls = {phase: each.calls for phase, each in traits.items()}
        periods = {
            call.every for each in calls.values() for call in each.recorded if call.second is None
        }
        pattern = pattern._replace(
            periods=tuple(sorted(periods)) or (1,),
            branches=any(each.traffic.branches for each in traits.values()),
            chosen=chosen_rounds.find(calls, pattern.phases, self.settings),
            pushes=any(each.pushes for each in traits.values()),
        )
        result = dataclasses.replace(self, found=pattern)
        result._traced.update(self._traced)
        return result

    def adapted(self, objective: Objective, gossip: Gossip, draws: bool = False) -> "Algorithm":
        """Adapts it to assignments in the loss, shared state, infinite parameters and noise.

        `draws` says whether its update draws random numbers.
        """
        if objective.overwritten and "obj_fn" in self.extra_args:
            raise ConfigError(
                "the optimizer takes obj_fn for second derivatives, which Flax's FP8 layers lack; "
                "use another optimizer, or layers without FP8"
            )
        is_noisy = draws and (self.own is not None or self.settings.algorithm.is_method)
        all_reduces, exchange = False, self.exchange
        depends = is_noisy or objective.assigned or objective.overwritten or exchange is not None
        if not (depends or objective.has_infinite):
            return self  # A copy would trace its update again.
        params = objective.pure.params
        if depends and self.sync is None:
            all_reduces = averages_gradients(self, gossip, params)
        if all_reduces and objective.overwritten:
            maxima = objective.state_shapes(objective.overwritten)
            exchange = StateSharing(exchange.averaged if exchange else {}, maxima)
        added = {
            NODE: is_noisy and not (all_reduces or is_all_reducing_method(self, gossip, params)),
            ASSIGNED: objective.assigned,
            MODEL_STATE: exchange is not None,
        }
        result = dataclasses.replace(
            self,
            extra_args=(*self.extra_args, *filter(added.get, added)),
            exchange=exchange,
            assigned=objective.assigned,
            has_infinite=objective.has_infinite,
            all_reduces=all_reduces,
        )
        if not (objective.assigned or exchange is not None or objective.has_infinite):
            result._traced.update(self._traced)  # The nodes' own keys change none of the traits.
        return result

    def may_search(self, gossip: Gossip, params: PyTree) -> bool:
        """Returns whether the update takes `value_fn` and has loops or branches, as L-BFGS does."""
        traits = (self.traits(gossip, params, each) for each in set(self.pattern.phases))
        return self.evaluates_loss and any(each.has_control_flow for each in traits)

    def bytes_by_step(
        self,
        gossip: Gossip,
        params: PyTree,
        cycle: Sequence[int],
        given: MessageCounts | None = None,
    ) -> list[tuple[int, float]]:
        """Returns the phase and the bytes of each step, until they repeat.

        `cycle` holds the phases, and `given` the steps' graphs and absent nodes. All links of the
        topology count, so that the result does not depend on where the nodes run.
        """
        if gossip.local_axis is not None:
            flat = dataclasses.replace(gossip, local_axis=None)
            # A method that addresses the axis "local" itself can only run hierarchically.
            with contextlib.suppress(NameError, *keywords.MISMATCHES):
                return self.bytes_by_step(flat, params, cycle, given)
        length = phases.counted_steps(self.settings) if self.pattern.branches else len(cycle)
        repeated = np.resize(cycle, length if given is None else given.cycle)
        sent = np.zeros(len(repeated))
        for phase in np.unique(repeated).tolist():
            steps = np.flatnonzero(repeated == phase)
            for call, sizes in self.bytes_by_call(gossip, params, phase, steps):
                sent[steps] += sizes * (1 if given is None else given.share(call, phase, steps))
        return list(zip(repeated.tolist(), sent.tolist(), strict=True))

    def bytes_by_call(
        self, gossip: Gossip, params: PyTree, phase: int, steps: np.ndarray
    ) -> list[tuple[GossipCall | None, np.ndarray]]:
        """Returns the bytes in `steps`, which all have `phase`, as `UpdateTraffic.by_call` does."""
        if self.sync is not None and self.sync.finished(phase) is None:
            return []
        named = self.settings.algorithm
        if self.own or self.sync or named.is_method or self.exchange:
            return self.traits(gossip, params, phase).traffic.by_call(steps)
        compression = {field: named.options.get(field) for field in ("compressor", "keep")}
        size = algorithms.bytes_sent(named.name, gossip, params, phase, **compression)
        return [(None, np.full(len(steps), size))]


def _cache_key(gossip: Gossip, params: PyTree, phase: int) -> Any:
    return id(gossip), tuple((x.shape, x.dtype) for x in jax.tree.leaves(params)), phase


def _describe(algorithm: Algorithm, gossip: Gossip, params: PyTree, phase: int) -> _Traits:
    calls = GossipCalls(algorithm.settings)
    traced = algorithm.traced(gossip, params, phase, calls=calls)
    update, before = traced.update.jaxpr, by_name(traced.state)
    after = pick_leaves(traced.new_state, before)
    return _Traits(
        gossip,
        UpdateTraffic(traced.update, calls, gossip.axis_name, gossip.between.n),
        calls,
        {each.primitive.name for each in walk(update.eqns) if is_collective(each)},
        optimizer_noise.draws(update) or optimizer_noise.draws(traced.init),
        any(map(axes_within, traced.init.eqns)),
        any(PUSH_SCOPE in str(each.source_info.name_stack) for each in walk(update.eqns)),
        any(each.primitive.name in ("cond", "while") for each in walk(update.eqns)),
        traced.state,
        {name: x.dtype for name, x in after.items() if x.dtype != before[name].dtype},
    )


def _with_dtypes(
    tx: optax.GradientTransformationExtraArgs, dtypes: dict[str, Any]
) -> optax.GradientTransformationExtraArgs:
    """Returns a transform whose first state has the given dtypes for the named arrays."""

    def init(params: PyTree) -> PyTree:
        state = tx.init(params)
        cast = {
            name: jnp.asarray(x, dtypes[name]) for name, x in pick_leaves(state, dtypes).items()
        }
        return replace_leaves(state, cast)

    return optax.GradientTransformationExtraArgs(init, tx.update)


def _with_step(
    tx: optax.GradientTransformationExtraArgs,
    takes_step: bool,
    phase_at: Callable[[jax.Array], jax.Array] | None,
) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that gets `step`, and passes it on to `tx` only with `takes_step`.

    `phase_at` computes the `phase` for `tx` from the step. None keeps the caller's.
    """

    def update(*args: Any, **extra: Any) -> Any:
        step = extra[STEP] if takes_step else extra.pop(STEP)
        if phase_at is not None:
            extra["phase"] = phase_at(step)
        return tx.update(*args, **extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)


def averages_gradients(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> bool:
    """Returns whether an algorithm is known to average over all nodes instead of gossiping."""
    name = algorithm.settings.algorithm.name
    if name != factories.OWN:
        return name in factories.ALL_REDUCING
    return is_all_reducing_method(algorithm, gossip, params)


def is_all_reducing_method(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> bool:
    """Returns whether it is a user's method that communicates even on a graph without edges."""
    if not algorithm.settings.algorithm.is_method or algorithm.sync is not None:
        return False
    if algorithm.exchange is not None:
        algorithm = algorithm.inner
    if "ppermute" in algorithm.traits(gossip, params, 0).collectives:
        return False
    return bool(algorithm.traits(Gossip(isolated(gossip.topology.n)), params, 0).collectives)
