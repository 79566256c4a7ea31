"""Trains several single-device runs that differ only in seed and learning rate, compiling once."""

import copy
import functools
import hashlib
import itertools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.config.settings import Settings
from jaxdec.loop import step_loop
from jaxdec.loop.run_context import RunContext
from jaxdec.run import device_memory, execution
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData
from jaxdec.run.run_traffic import Traffic
from jaxdec.workdir.state import AXES, TrainState
from jaxdec.xla import determinism, donation, internals
from jaxdec.xla.per_node import SimulatedFunction
from jaxdec.xla.shared_rounds import SharedRounds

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


def _have_same_frozen(runs: Sequence[Run]) -> bool:
    """Returns whether all runs have the same values for their frozen (untrained) parameters.

    The values can differ if the runs initialized their models with different seeds.
    """
    leaves = zip(*(jax.tree.leaves(run.program.model.frozen) for run in runs), strict=True)
    return all(x is first or (x == first).all() for first, *others in leaves for x in others)


def _can_share_step(program: Program) -> bool:
    """The shared step takes neither graphs and masses as data, nor a seed of more than 32 bits."""
    return not program.dynamic_rounds and program.settings.seed < 2**32


def _rate_and_seed(settings: Settings, rate: float) -> tuple[float, np.uint32]:
    return float(rate), np.uint32(settings.seed)


class SharedPrograms:
    """The jitted step and evaluation that runs with the same code share on one device.

    The step takes the seed and the learning rate as arguments.

    Args:
      run: One of the runs.
      with_rate: Changes the learning rate, or is None if all runs have that of `run`.

    Attributes:
      step_one: The step of one run.
      step_all: The step of several runs, whose arrays are stacked.
      width: The most runs that `step_all` has been given. Fewer are padded to this number.
    """

    def __init__(self, run: Run, with_rate: WithRate | None):
        program = run.program

        def node_step(
            state: TrainState, batch: data.Batch, frozen: PyTree, own: Any, *, phase: int
        ) -> Any:
            rate, seed = own
            tx = with_rate(program, rate)(program.gossip) if with_rate else program.tx
            return program.node_step(tx, seed)(state, batch, frozen, phase=phase)

        one = program.placement.lift(node_step, in_axes=(AXES, 0, None, None), out_axes=(AXES, 0))
        assert isinstance(one, SimulatedFunction)

        def step_all(*arguments: Any, phase: int) -> Any:
            return jax.vmap(functools.partial(one, phase=phase), (0, 0, None, 0))(*arguments)

        self.step_one = one
        options = program.placement.compiler_options
        jitted = donation.CheckedJit(step_all, 0, ["phase"], compiler_options=options)
        shares = "shared_executables" not in run.settings.disable_passes
        self.step_all = SharedRounds(jitted, lambda _: run.settings.nodes, options, shares)
        self.width = 1
        self._run = run
        self._loop: step_loop.StepLoop | None = None

    def prepare(self, state: TrainState, rate: float) -> None:
        """Starts to compile for its own run, so that further runs can be built meanwhile."""
        run, program = self._run, self._run.program
        if program.is_small and program.placement.platform == "cpu" and _can_share_step(program):
            others = jax.device_put((program.model.frozen, _rate_and_seed(run.settings, rate)))
            chosen = execution.choose(program, run.data, self.step_one, state, *others)
            if chosen.steps == "loop":
                self.loop(chosen.rounds).prepare(state, *others)
                self._evaluation.prepare(
                    state.params, state.statistics, program.node_weights(state)
                )

    def fits(self, count: int, state: TrainState, frozen: PyTree, own: Any) -> bool:
        """Returns whether the device can run `step_all` for `count` runs like the given one."""
        if (available := device_memory.limit()) is None:
            return True
        each = state, self._run.program.abstract_batch(), own
        states, batches, owns = jax.eval_shape(_stack, [each] * max(count, self.width))
        available -= count * tree_bytes(state)  # The runs keep their initial states.
        phases = set(self._run.program.phases[: self._run.settings.steps])
        size = functools.partial(self.step_all.peak_memory, states, batches, frozen, owns)
        return all(size(phase=t) <= available for t in phases)

    def evaluation(self, run: Run) -> Evaluation:
        """Returns an evaluator for the run's own test data.

        It shares its compiled functions, unless the run has other frozen parameters or recomputes
        batch statistics from its training data.
        """
        if run is self._run:
            return self._evaluation
        own = run.evaluator.create()
        if run.program.recalibrate_batches or not _have_same_frozen([self._run, run]):
            return own
        shared = copy.copy(self._evaluation)
        shared.test_sets = own.test_sets
        return shared

    def loop(self, rounds: str) -> step_loop.StepLoop:
        """Returns the loop over several steps of one run."""
        self._loop = self._loop or step_loop.StepLoop(self.step_one, self._run.program, rounds)
        return self._loop

    def traffic(self, run: Run) -> Traffic:
        """Returns the traffic of `run`, if possible from a run that has counted it already."""
        # The seed decides which nodes are absent, and when a method gossips by chance.
        is_own = run.program.dynamic_rounds or run.program.algorithm.pattern.branches
        return (run if is_own else self._run).traffic

    @functools.cached_property
    def _evaluation(self) -> Evaluation:
        return self._run.evaluator.create()


class BatchedRuns:
    """The `lockstep.Stepper` of several runs with one compiled step.

    For a small model, the step is vectorized over nodes and over runs with `jax.vmap`. For a model
    so large that its nodes are computed one at a time, the runs also take turns. So do runs whose
    frozen parameters or batch shapes differ, or that do not fit on the device at once. They still
    share the compiled step. On a CPU, runs that suit a `StepLoop` take several steps at a time, and
    share the cores.

    Args:
      contexts: Simulated runs with the same model structure, loss and topology, and their states.
      rates: Each run's learning rate.
      programs: The jitted functions that the runs share, or None if each compiles its own.
    """

    note = None

    def __init__(
        self,
        contexts: Sequence[RunContext],
        rates: Sequence[float],
        programs: SharedPrograms | None,
    ):
        runs = [context.run for context in contexts]
        self._states: Any = [context.state for context in contexts]
        self._count = len(runs)
        self._phases = runs[0].program.phases
        self._step_all: Callable[..., Any] | None = None
        self.loop: step_loop.StepLoop | None = None
        self._choose_step(runs, rates, programs)
        self._loaders = _loaders(contexts, self.loop)
        self.next_count = step_loop.StepsPerCall(runs[0].settings, self.loop).next_count

    def _choose_step(
        self, runs: Sequence[Run], rates: Sequence[float], programs: SharedPrograms | None
    ) -> None:
        first, states = runs[0], self._states
        choose = functools.partial(execution.choose, first.program, first.data)
        if programs is None or not all(_can_share_step(run.program) for run in runs):
            steps = [run.program.train_step() for run in runs]
            self._steps: list[Callable[..., Any]] = list(steps)
            self._others: list[Sequence[Any]] = [step.others(int(states[0].step)) for step in steps]
            self.execution = choose(
                steps[0].lifted, states[0], *self._others[0], may_loop=len(runs) == 1
            )
            if self.execution.steps == "loop":
                self.loop = step_loop.StepLoop(
                    steps[0].lifted, first.program, self.execution.rounds
                )
            return
        is_shared = _have_same_frozen(runs)
        frozen = [jax.device_put(x.program.model.frozen) for x in (runs[:1] if is_shared else runs)]
        own = [_rate_and_seed(run.settings, rate) for run, rate in zip(runs, rates, strict=True)]
        self._others = list(zip(itertools.cycle(frozen), jax.device_put(own)))
        is_alone = max(len(runs), programs.width) == 1
        may_loop = is_alone or first.program.placement.platform == "cpu"
        may_loop &= all(run.data.reads_table for run in runs)
        self.execution = choose(programs.step_one, states[0], *self._others[0], may_loop=may_loop)
        if self.execution.steps == "loop":
            self.loop = programs.loop(self.execution.rounds)
        if (
            is_shared
            and not (is_alone or self.loop)
            and all(run.program.batch_shapes == 1 for run in runs)
            # Other generators draw different numbers under `vmap`.
            and jax.random.key_impl(jax.random.key(0)) == "threefry2x32"
            and self.execution.nodes == "vmap"
            and programs.fits(len(runs), states[0], frozen[0], own[0])
        ):
            self._width = programs.width = max(len(runs), programs.width)
            self._states = _stack(self._padded(states))
            self._step_all = _bind_step(programs.step_all, frozen[0], _stack(self._padded(own)))
        else:
            self._steps = [_bind_step(programs.step_one, *others) for others in self._others]

    def phase(self, step: int) -> Any:
        return 0 if self.loop else self._phases[step % len(self._phases)]

    def load(self, run: int, step: int, count: int) -> data.Batch:
        return self._loaders[run](step, count)

    def load_ahead(self, step: int, count: int) -> None:
        """Does nothing, because the runs keep the cores busy."""

    def put(self, batches: data.Batch) -> data.Batch:
        return batches

    def __call__(self, batches: Mapping[int, data.Batch], step: int) -> Any:
        """Trains the runs in `batches`. The states of the others mean nothing from then on."""
        phase = self.phase(step)
        if self._step_all is not None:
            # A run that has ended stays in the batch, which is cheaper than compiling another.
            filler = next(iter(batches.values()))
            filled = self._padded([batches.get(i, filler) for i in range(self._count)])
            batch = jax.tree.map(lambda *leaves: np.stack(leaves), *filled)
            self._states, stacked = self._step_all(self._states, batch, phase=phase)
            return stacked
        if self.loop:
            calls = [(self._states[i], own, *self._others[i]) for i, own in batches.items()]
            results = self.loop.of_runs(calls)
        else:
            results = [self._steps[i](self._states[i], x, phase=phase) for i, x in batches.items()]
        metrics = {}
        for i, result in zip(batches, results, strict=True):
            self._states[i], metrics[i] = result
        return metrics

    def metrics(self, result: Any) -> Mapping[int, step_loop.Metrics]:
        result = jax.device_get(result)
        if self._step_all is None:
            return result
        return {i: {name: x[i] for name, x in result.items()} for i in range(self._count)}

    def state(self, run: int) -> TrainState:
        return self._states[run] if self._step_all is None else _select(self._states, run)

    def _padded(self, values: Sequence[Any]) -> list[Any]:
        return [*values, *[values[-1]] * (self._width - len(values))]


def _loaders(
    contexts: Sequence[RunContext], loop: step_loop.StepLoop | None
) -> list[step_loop.Loader]:
    """Returns each run's loader. Runs with the same data and seed load their batches only once."""
    shared: dict[tuple[Any, ...], step_loop.Loader] = {}
    loaders = []
    for context in contexts:
        run = context.run
        key = id(run.task.train), run.settings.seed, run.settings.skip_batches, context.position
        if key not in shared:
            loader = step_loop.loader(run.data, int(context.state.step), loop, context.position)
            shared[key] = functools.lru_cache(1)(loader)
        loaders.append(shared[key])
    return loaders


def _bind_step(step: Callable[..., Any], frozen: PyTree, own: PyTree) -> Callable[..., Any]:
    """Binds a step of `SharedPrograms` to the frozen parameters, and the rate and seed in `own`."""
    return lambda state, batch, *, phase: step(state, batch, frozen, own, phase=phase)


@determinism.jit
def _stack(trees: Sequence[PyTree]) -> PyTree:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *trees)


@determinism.jit
def _select(tree: PyTree, index: int) -> PyTree:
    return jax.tree.map(lambda x: x[index], tree)
