"""Trains several single-device runs that differ only in seed and learning rate, compiling once."""

import copy
import dataclasses
import functools
import hashlib
import weakref
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.config import random_graphs
from jaxdec.config.settings import Settings
from jaxdec.gossip import Gossip
from jaxdec.loop import step_loop
from jaxdec.run import execution
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.optimizer.algorithm import Algorithm, Factory
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData
from jaxdec.run.run_traffic import Traffic
from jaxdec.workdir.state import AXES, TrainState
from jaxdec.xla import internals
from jaxdec.xla.calls import determinism, donation
from jaxdec.xla.simulation.per_node import SimulatedFunction
from jaxdec.xla.simulation.shared_rounds import SharedRounds
from jaxdec.xla.tracing.constants import Constants

# Returns a program's algorithm with another learning rate, which may be traced.
WithRate = Callable[[Program, Any], Algorithm]


def can_batch(run_data: RunData) -> bool:
    """Returns whether a run can be trained together with other runs in this process.

    Its nodes must be simulated on one device, at least if it is built under `jax.default_device`.
    The run must not read from a data iterator, because an iterator cannot always be shared. It must
    not use the profiler or Weights & Biases, because both are global to the process.
    """
    settings = run_data.settings
    is_chosen = settings.nodes_per_device > 1 and settings.config.lift == "auto"
    can_simulate = settings.lift == "simulate" or (is_chosen and jax.process_count() == 1)
    if not (settings.traits.is_one_program and can_simulate):
        return False
    if settings.config.clock.enabled or run_data.shares:  # These need another loop or step.
        return False
    return not (run_data.streams() or settings.profile_steps or settings.wandb)


def with_named_rate(program: Program, rate: Any) -> Algorithm:
    """Returns the algorithm that the run's config names, with another peak learning rate."""
    return program.algorithm.with_schedule(lambda step: rate * program.settings.unit_schedule(step))


def can_trace_rate(program: Program, with_rate: WithRate) -> bool:
    """Returns whether the run's optimizer accepts a tracer as its learning rate."""

    def try_update(rate: jax.Array) -> None:
        with_rate(program, rate).trace(program.gossip, program.model.params, 0)

    try:
        jax.eval_shape(try_update, 1.0)
    except (TypeError, ValueError):  # Some schedules and algorithms read the rate in Python.
        return False
    return True


def code_of(program: Program) -> Hashable:
    """Returns a value that is equal for two runs only if their model and loss compute the same.

    The weights may differ. A task can depend on its seed in any other way too, for example through
    a constant in the loss, and then one compiled step cannot serve both runs.
    """
    objective, model = program.objective, program.model

    def compute(
        params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree, step: Any
    ) -> Any:
        inputs = statistics, objective.at_step(frozen, step), batch, jax.random.key(step)

        def loss(params: PyTree) -> Any:
            value, *others = objective(params, *inputs, train=True)
            return value, others

        trained = jax.value_and_grad(loss, has_aux=True)(params)
        return trained, objective(params, *inputs, train=False)

    batch = jax.tree.map(lambda x: x.update(shape=x.shape[1:]), program.abstract_batch())
    inputs = model.params, model.statistics, model.frozen, batch, np.int32(0)
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), inputs)
    try:
        lowered = determinism.jit(compute).lower(*shapes)
    except Exception:  # In evaluation, the loss may need columns that only test batches have.
        return object()
    digest = hashlib.sha256(internals.program_key(lowered).encode()).digest()
    return digest, jax.tree.structure(inputs), objective.assigned, objective.has_infinite


def rounds_of(program: Program) -> Hashable:
    """Returns a value that is equal for runs of one family whose steps communicate alike."""
    settings, graphs = program.settings, program.settings.graphs
    if random_graphs.redraw(settings.config) and not (graphs and settings.graph_is_data):
        return settings.seed  # The step may hold its graph. `SharedPrograms.digest` can tell.
    if program.dynamic_rounds is None:
        return None
    # A method may ask for the graphs of other rounds, which the program then holds.
    held = graphs.digest() if graphs and program.algorithm.has_method else None
    return program.dynamic_rounds.bounds, held, program.topology.period, program.topology.means


def may_pass_graph(program: Program) -> bool:
    """Returns whether a graph that is drawn for each seed may become an argument of the step."""
    settings = program.settings
    # A deterministic run has the bits of its own call of `fit`.
    if random_graphs.redraw(settings.config) != "run" or settings.deterministic:
        return False
    # If the graph is an argument, a method's nodes cannot choose different rounds.
    may_choose = program.algorithm.has_method and len(settings.topology.distinct_phases) > 1
    is_possible = dataclasses.replace(settings, is_graph_passed=True).graph_is_data
    return is_possible and can_share_step(program) and not may_choose


def have_same_frozen(runs: Sequence[Run]) -> bool:
    """Returns whether all runs have the same values for their frozen (untrained) parameters.

    The values can differ if the runs initialized their models with different seeds.
    """
    leaves = zip(*(jax.tree.leaves(run.program.model.frozen) for run in runs), strict=True)
    return all(x is first or (x == first).all() for first, *others in leaves for x in others)


def can_share_step(program: Program) -> bool:
    """Returns False for a seed of more than 32 bits, which cannot be an argument."""
    return program.settings.seed < 2**32


def can_stack(runs: Sequence[Run], chosen: execution.Execution) -> bool:
    """Returns whether runs that share a step may take it under one `vmap`."""
    if runs[0].program.placement.platform == "cpu":
        # Loops run side by side on the cores, and a stack would copy each run's batch.
        is_wanted = chosen.steps != "loop" and execution.has_small_batches(runs[0].program)
    else:  # A stack rounds differently, and its size depends on the card and on the other runs.
        is_wanted = not runs[0].settings.deterministic
    return (
        is_wanted
        and chosen.nodes == "vmap"
        and chosen.rounds != "data"
        and all(run.program.batch_shapes == 1 for run in runs)
        # Other generators draw different numbers under `vmap`.
        and jax.random.key_impl(jax.random.key(0)) == "threefry2x32"
    )


class SharedPrograms:
    """The jitted step and evaluation that runs with the same code share on one device.

    The step takes the result of `own_argument` and any `Program.round_arguments` as arguments.

    Args:
      run: One of the runs.
      state: Its state.
      with_rate: Changes the learning rate, or is None if all runs have that of `run`.

    Attributes:
      step_one: The step of one run.
      step_all: The step of several runs, whose arrays are stacked.
      width: The most runs that have been stacked. Fewer are padded to this number.
    """

    def __init__(self, run: Run, state: TrainState, with_rate: WithRate | None):
        program, settings = run.program, run.settings
        shares = "shared_executables" not in settings.disable_passes
        # Variants that differ in a number of their optimizer then compile the same program.
        has_numbers = shares and program.is_small and can_share_step(program)
        constants = Constants() if has_numbers and not settings.deterministic else None
        self._constants = constants

        def node_step(
            state: TrainState, batch: data.Batch, frozen: PyTree, own: Any, *given: Any, phase: int
        ) -> Any:
            rate, seed, numbers = own
            algorithm: Factory | None = with_rate(program, rate) if with_rate else None
            if constants is not None:
                algorithm = functools.partial(
                    _with_numbers, algorithm or program.algorithm, constants, numbers
                )
            return program.node_step(seed, algorithm)(state, batch, frozen, *given, phase=phase)

        in_axes = AXES, 0, None, None, *[None for _ in program.round_arguments(0)]
        one = program.placement.lift(node_step, in_axes=in_axes, out_axes=(AXES, 0))
        assert isinstance(one, SimulatedFunction)

        def step_all(*arguments: Any, phase: int) -> Any:
            return jax.vmap(functools.partial(one, phase=phase), (0, 0, None, 0))(*arguments)

        self.step_one = one
        options = program.placement.compiler_options
        jitted = donation.CheckedJit(step_all, 0, ["phase"], compiler_options=options)
        self.step_all = SharedRounds(jitted, lambda _: settings.nodes, options, shares)
        self.width = 1
        self._run = run
        self._loops: dict[bool, step_loop.StepLoop] = {}
        if constants is not None:
            others = self._others(0.0)
            if execution.choose(program, run.data, one, state, *others).nodes == "vmap":
                one.trace(state, program.step_batch(), *others, phase=program.phases[0])
            constants.close()

    def own_argument(self, settings: Settings, rate: float) -> tuple[Any, ...]:
        """Returns a run's learning rate, its seed, and the other numbers of the optimizer."""
        numbers = None if self._constants is None else self._constants.values
        return float(rate), np.uint32(settings.seed), numbers

    def prepare(self, state: TrainState, rate: float) -> None:
        """Starts to compile for its own run, so that further runs can be built meanwhile."""
        run, program = self._run, self._run.program
        if program.is_small and program.placement.platform == "cpu" and can_share_step(program):
            others = self._others(rate)
            chosen = execution.choose(program, run.data, self.step_one, state, *others)
            if chosen.steps == "loop":
                loop = self.loop(chosen.rounds, is_stacked=False)
                loop.prepare(state, loop.abstract(program.abstract_batch()), *others)
                self._evaluation.prepare(
                    state.params, state.statistics, program.node_weights(state)
                )
            elif not execution.has_small_batches(program):  # Such runs are not stacked.
                batch = program.abstract_batch()
                self.step_one.prepare(state, batch, *others, phase=program.phases[0])

    def digest(self, state: TrainState, rate: float) -> Hashable:
        """Returns a value that is equal for two runs only if one's step can serve the other."""
        program = self._run.program
        arguments = state, program.step_batch(), *self._others(rate)
        lowered = (self.step_one.lower(*arguments, phase=x) for x in sorted(set(program.phases)))
        numbers = self._constants and self._constants.values.tobytes()
        return program.phases, numbers, tuple(map(internals.program_key, lowered))

    def _others(self, rate: float) -> tuple[PyTree, ...]:
        """Returns the arguments of its own run's first step that follow the batch."""
        program = self._run.program
        others = jax.device_put((program.model.frozen, self.own_argument(program.settings, rate)))
        return *others, *program.round_arguments(0)

    def evaluation(self, run: Run) -> Evaluation:
        """Returns an evaluator for the run's own test data.

        It shares its compiled functions, unless the run has other frozen parameters or recomputes
        batch statistics from its training data.
        """
        if run is self._run:
            return self._evaluation
        own = run.evaluator.create()
        if run.program.recalibrate_batches or not have_same_frozen([self._run, run]):
            return own
        shared = copy.copy(self._evaluation)
        shared.test_sets = own.test_sets
        return shared

    def loop(self, rounds: str, *, is_stacked: bool) -> step_loop.StepLoop:
        """Returns the loop over several steps of one run, or of a stack of runs."""
        if is_stacked not in self._loops:
            program, axes = self._run.program, (None, 0) if is_stacked else ()
            known = self._run.shared.setdefault("loops", weakref.WeakValueDictionary())
            self._loops[is_stacked] = step_loop.StepLoop(
                self.step_one, program, rounds, axes, known
            )
        return self._loops[is_stacked]

    def traffic(self, run: Run) -> Traffic:
        """Returns the traffic of `run`, if possible from a run that has counted it already."""
        # The seed decides which nodes are absent, and when a method gossips by chance.
        is_own = run.program.dynamic_rounds or run.program.algorithm.pattern.branches
        return (run if is_own else self._run).traffic

    @functools.cached_property
    def _evaluation(self) -> Evaluation:
        return self._run.evaluator.create()


def _with_numbers(
    algorithm: Factory, constants: Constants, numbers: jax.Array, gossip: Gossip
) -> optax.GradientTransformationExtraArgs:
    """Returns the transform of `algorithm`, whose update reads its constants from `numbers`."""
    tx = algorithm(gossip)

    def update(*args: Any, **extra: Any) -> Any:
        return constants.replacing(lambda: tx.update(*args, **extra), numbers)

    return tx._replace(update=update)


@determinism.jit
def stack(trees: Sequence[PyTree]) -> PyTree:
    """Stacks the arrays of several runs."""
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *trees)
