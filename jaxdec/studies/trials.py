"""Trains the runs of a comparison or a sweep, in batches and on all devices where it can."""

import collections
import contextlib
import dataclasses
import functools
import math
import threading
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from rich.console import Console

from jaxdec import engines, storage
from jaxdec._arrays import tree_bytes
from jaxdec.console import ProgressBar, ProgressLines, silenced
from jaxdec.errors import CheckpointError, ConfigError, TrainingDivergedError
from jaxdec.identity import traces
from jaxdec.loop import batched, idle_devices, lifecycle, lockstep, memory_check, messages
from jaxdec.loop.device_data import DeviceData
from jaxdec.loop.reporting import decisions
from jaxdec.loop.reporting.metrics import logged_by_callbacks, with_nan
from jaxdec.loop.results.result import Result
from jaxdec.loop.run_context import RunContext, keeping_compiled, no_gc_of_existing_objects
from jaxdec.loop.store import Store
from jaxdec.models import builders
from jaxdec.run import device_memory, execution, loss_weights
from jaxdec.run.build import Template, with_graph_passed
from jaxdec.run.memo import Memo
from jaxdec.run.processes import JAX_PROCESSES, Processes
from jaxdec.run.program import Program, weight_bytes
from jaxdec.run.run import Run
from jaxdec.studies import schedule_changes, training_loss
from jaxdec.studies.outcome import EPOCH, Outcome, comparable_history, restored_step
from jaxdec.trainer import trainer
from jaxdec.trainer.experiment import Experiment
from jaxdec.workdir import lock, workdir
from jaxdec.workdir.state import TrainState

MAX_RUNS = 32  # On one device at a time. Each has open files and threads.


@dataclasses.dataclass(eq=False)
class Trial:
    """One run, before and after its training.

    Attributes:
      experiment: Returns the run's description.
      memo: What the runs of its study share.
      folder: Its workdir, or None if nothing is written.
      rate: Its learning rate, or None if that is not varied.
      keeps_result: Whether to keep the models for `result`.
      is_scored: Whether its summary needs the mean model's training loss, to choose a rate.
      is_ongoing: Whether its study has runs left to train.
      when_built: Is called once the run has been built, and so has imported the user's modules.
      sets_module: Whether its task or model builder changed a module in the latest `build`.
      outcome: The run's config and metrics, once it has ended.
      metrics: The names of the metrics that its loss reports, once it has ended.
      result: Returns the result of a run that has finished.
    """

    experiment: Callable[[], Experiment]
    memo: Memo
    folder: storage.Path | None = None
    rate: float | None = None
    keeps_result: bool = False
    is_scored: bool = False
    is_ongoing: bool = False
    when_built: Callable[[], None] = lambda: None
    sets_module: bool = False
    outcome: Outcome = dataclasses.field(init=False, repr=False)
    metrics: tuple[str, ...] = ()
    result: Callable[[], Result] | None = None

    def build(
        self, processes: Processes, experiment: Experiment, template: Template | None = None
    ) -> Run:
        """Builds the run. It draws no plots, because the study has one figure for all."""
        model = experiment.task and experiment.task.model
        calls_user = experiment.task is None or builders.is_builder(model)
        modules = self.memo.modules
        if before := calls_user and modules.snapshot(model):
            self.memo.set_state(before)  # A callback may have changed it.
        run = experiment.build(processes, self.folder, template, self.memo)
        self.sets_module = bool(before and processes.any(modules.has_changed(before, model)))
        if self.sets_module:
            del run  # Two models may not fit into memory.
            jax.clear_caches()  # The user's jitted functions have kept traces of the former state.
            self.memo.clear()
            run = self.experiment().build(processes, self.folder, None, self.memo)
        self.when_built()
        return dataclasses.replace(run, draws_plots=False, is_ongoing=self.is_ongoing)

    def end(self, run: Run, ending: Store | TrainingDivergedError) -> None:
        """Takes the outcome from the store of the finished run, or from its error."""
        self.metrics = tuple(run.program.objective.metrics)
        if isinstance(ending, TrainingDivergedError):
            self.outcome = Outcome(run.config, {}, {}, diverged=str(ending))
            workdir.note_divergence(self.folder, ending)
            return
        if self.keeps_result:
            # Of the runs that had finished before, only those at the best rate will be read.
            may_wait = ending.measured is None and self.rate is not None
            self.result = ending.result if may_wait and run.processes.count == 1 else _kept(ending)
        summary = with_nan(ending.summary) | self._training_loss(ending)
        summary.setdefault(EPOCH, run.data.steps_per_epoch())
        logged = set(logged_by_callbacks(ending.records))
        history, sent = comparable_history(ending.records), messages.describe(run)
        self.outcome = Outcome(
            run.config,
            history,
            summary,
            messages=sent,
            logged=logged,
            decisions=self._decisions(ending, history),
            restored_step=restored_step(ending.records),
            schedule_changes=self._schedule_changes(run) if run.config.restore else (),
        )

    def _schedule_changes(self, run: Run) -> list[schedule_changes.Change]:
        def find() -> list[schedule_changes.Change]:
            describe = functools.partial(traces.describe_optimizers, run.program)
            changes = schedule_changes.find(run.config, self.folder, describe)
            if self.folder is not None:
                schedule_changes.save(self.folder, changes)
            return changes

        return run.processes.on_first(find, CheckpointError)

    def _decisions(self, store: Store, recorded: Collection[str]) -> decisions.Decisions:
        def find() -> decisions.Decisions:
            if self.folder is None:
                return decisions.of_callbacks(store.run.task.callbacks, recorded, store.kept)
            return decisions.read(self.folder)

        if not store.run.task.callbacks:
            return decisions.Decisions()
        return decisions.Decisions(*store.run.processes.on_first(find, CheckpointError))

    def _training_loss(self, store: Store) -> dict[str, float]:
        run = store.run
        if not self.is_scored or run.program.model_shards > 1:
            return {}
        known = run.processes.on_first(lambda: training_loss.read(self.folder), CheckpointError)
        if known:
            return known
        mean = store.final()[1] if store.final else (self.result or store.result)()._mean
        if run.data.streams():  # Training has used up their first batches.
            run = dataclasses.replace(run, data=self.experiment().build(run.processes).data)
        return training_loss.compute(run, mean, self.folder)


def _kept(store: Store) -> Callable[[], Result]:
    """Collects a result now, so that its run and the compiled programs can be freed."""
    result = store.result()
    return lambda: result


class TrialFamily:
    """Runs that are described alike except for their seed and learning rate.

    Args:
      trials: The runs.
      example: One of them, already built. It is not kept.
      with_rate: Returns the algorithm of a run with another learning rate.
      naming: Returns a context that adds the family's name to errors.
      code_may_differ: Whether each run creates its own model or loss.
      most: The most runs to batch together. The default is `MAX_RUNS`.

    Attributes:
      capacity: The most runs in one batch, or 0 if they must train one after another.
      code_may_differ: Whether one run's traced functions may be wrong for another.
      ignores_weights: Whether its gossip minimizes another loss than an all-reduce would.
      all_reduces: Whether its nodes average their gradients.
      is_deterministic: Whether its runs set `deterministic`.
    """

    def __init__(
        self,
        trials: Sequence[Trial],
        example: Run,
        with_rate: batched.WithRate,
        naming: Callable[[], contextlib.AbstractContextManager[None]],
        *,
        code_may_differ: bool,
        most: int | None = None,
    ):
        self.trials = trials
        self.naming = naming
        self.steps = example.settings.steps
        self.idle_note = idle_devices.note(example.settings)
        self.capacity = 0
        if _is_measured(example.program) and not _fits(example.program):
            memory_check.check(example)  # Its nodes take turns, or it is refused before any trains.
        else:
            self.capacity = _batch_size(example, len(trials), most or MAX_RUNS)
        self.code_may_differ = code_may_differ
        self.ignores_weights = loss_weights.are_ignored(example)
        self.all_reduces = not example.settings.algorithm.gossips
        self.is_deterministic = example.settings.deterministic
        has_rates = self.capacity and len({trial.rate for trial in trials}) > 1
        traces_rate = has_rates and batched.can_trace_rate(example.program, with_rate)
        self._with_rate = with_rate if traces_rate else None
        # `SharedPrograms` keep one run's frozen parameters in memory, beside those of the next.
        frozen = tree_bytes(example.program.model.frozen)
        self._shares = len(trials) > 1 and frozen <= execution.MAX_COPIED_BYTES

    @property
    def has_ended(self) -> bool:
        """Whether each run has finished or diverged."""
        return all(hasattr(trial, "outcome") for trial in self.trials)

    def compiled_rate(self, trial: Trial) -> float | None:
        """Returns the learning rate of a run if it is a constant of the compiled step."""
        return None if self._with_rate else trial.rate

    def code_of(self, run: Run) -> Hashable:
        """Returns a value that is equal for runs that can share a compiled model and loss."""
        if not self._shares:
            return object()
        if self.code_may_differ and "code" not in run.shared:
            run.shared["code"] = batched.code_of(run.program)
        return run.shared["code"] if self.code_may_differ else self, run.settings.loss_weights

    def for_sharing(self, context: RunContext) -> RunContext:
        """Makes a graph that each seed draws an argument of the step, so that they can share it."""
        run = context.run
        if self._shares and context.revision is None and batched.may_pass_graph(run.program):
            return dataclasses.replace(context, run=with_graph_passed(run))
        return context

    def programs(self, run: Run, state: TrainState) -> batched.SharedPrograms | None:
        """Returns jitted functions for the runs with the code of `run`, if they can share any."""
        return batched.SharedPrograms(run, state, self._with_rate) if self._shares else None


def capacity(program: Program) -> int:
    """Returns how many simulated runs of this size may train on one device at a time.

    The memory of an accelerator decides. On a CPU, and in place of a mesh, only small runs pay.
    """
    count = execution.MAX_COPIED_BYTES // weight_bytes(program.model, program.settings.nodes)
    is_simulated = program.placement.mesh is None
    if not (_is_measured(program) and (count or is_simulated)):
        return count
    devices = program.placement.n // program.placement.nodes_per_device
    # Runs that are stacked keep their initial states too.
    each = devices * device_memory.step_bytes(program) + tree_bytes(program.abstract_state())
    fitting = int((device_memory.limit() or 0) / each)
    return fitting if is_simulated else min(count, fitting)


def _fits(program: Program) -> bool:
    return device_memory.step_bytes(program) <= (device_memory.limit() or math.inf)


def _is_measured(program: Program) -> bool:
    """Returns whether a run's memory is worth a compilation before any run trains."""
    is_alone = program.settings.traits.is_one_program and jax.process_count() == 1
    return is_alone and not device_memory.is_tiny(program)


def _batch_size(run: Run, count: int, most: int) -> int:
    """Returns how many of `count` runs like `run` train together, or 0 if each trains alone."""
    if not batched.can_batch(run.data):
        return 0
    if run.program.placement.mesh is None:
        return min(most, max(1, capacity(run.program)))
    # With a run for each device, simulating uses all of them too, and compiles less.
    return min(most, capacity(run.program)) if count >= run.program.placement.mesh.size else 0


class _Batch(NamedTuple):
    """Runs of one family that are on one device at the same time."""

    family: TrialFamily
    rate: float | None  # The learning rate, if it is a constant of the compiled step.
    trials: Sequence[Trial]


def train(families: Sequence[TrialFamily], console: Console) -> Iterator[Sequence[Trial]]:
    """Trains all runs, shows the progress on `console`, and yields the runs as they end.

    Runs that had finished before come first, so that a workdir of another experiment is reported
    before anything is trained.
    """
    _check_same_loss(families)
    alone = []
    finished, simulated = collections.defaultdict(list), collections.defaultdict(list)
    for family in families:
        for trial in family.trials:
            if not family.capacity:
                alone.append((family, trial))
            elif trial.folder is not None and (trial.folder / "summary.json").exists():
                finished[family, family.compiled_rate(trial)].append(trial)
            else:
                simulated[family, family.compiled_rate(trial)].append(trial)
    unfinished = [trial for _, trial in alone] + [x for each in simulated.values() for x in each]
    lock.observe(trial.folder for trial in unfinished if trial.folder is not None)
    devices = [_Device(device) for device in _usable_devices()]
    batches = _divided([_Batch(*key, trials) for key, trials in simulated.items()], len(devices))
    single = [family for family, _ in alone] + [x.family for x in batches if len(batches) == 1]
    if note := next(filter(None, (family.idle_note for family in single)), None):
        console.print(note, soft_wrap=True)

    count = sum(len(family.trials) for family in families)
    total = sum(len(family.trials) * family.steps for family in families)
    bar = ProgressLines(console, f"{count} runs", total)

    def at_once(some: Sequence[_Batch]) -> Iterator[list[Trial]]:
        with silenced():
            has_trained = _train_in_turns(devices, some, bar)
        trainer.release_memory()
        if has_trained:
            yield [trial for batch in some for trial in batch.trials]
        else:
            for part in some if len(some) > 1 else _divided(some, len(some[0].trials)):
                yield from at_once([part])

    with keeping_compiled(), no_gc_of_existing_objects(), bar:
        for batch in _divided([_Batch(*key, trials) for key, trials in finished.items()], 1):
            yield from at_once([batch])  # This only checks them.
        for family, trial in alone:
            with family.naming(), silenced():
                _train_alone(trial)
            trainer.release_memory()
            bar.advance(family.steps)
            yield [trial]
        for some in _filling(batches, len(devices)):
            yield from at_once(some)


def _check_same_loss(families: Sequence[TrialFamily]) -> None:
    unweighted = next((family for family in families if family.ignores_weights), None)
    if unweighted is not None and any(family.all_reduces for family in families):
        with unweighted.naming():
            raise ConfigError(
                'the metric "weight" differs between nodes, but unlike the all-reduce, this '
                "gossip ignores it; use settings that support weight_nodes, or divide the summed "
                'loss by a constant and leave out "weight"'
            )


def _usable_devices() -> Sequence[jax.Device | None]:
    """Returns the host's devices, or [None] to keep to JAX's default device."""
    is_chosen = getattr(jax.config, "jax_default_device", None) is not None
    if is_chosen or jax.process_count() > 1 or jax.local_device_count() == 1:
        return [None]
    return jax.local_devices()


def _divided(wholes: Sequence[_Batch], devices: int) -> list[_Batch]:
    """Divides batches evenly, into as few as fit their capacity and give each device one."""
    total = sum(len(whole.trials) for whole in wholes)
    batches = []
    for whole in wholes:
        size = len(whole.trials)
        for_devices = min(size, math.ceil(devices * size / total))
        count = max(math.ceil(size / whole.family.capacity), for_devices)
        # The larger batches come first, so that the others can be padded to their compiled size.
        batches += [whole._replace(trials=whole.trials[i::count]) for i in range(count)]
    return batches


def _turns(batches: Sequence[_Batch], devices: int) -> list[Sequence[_Batch]]:
    return [batches[first : first + devices] for first in range(0, len(batches), devices)]


def _filling(batches: Sequence[_Batch], devices: int) -> Iterator[list[_Batch]]:
    """Yields one batch for each device at a time, and as many more as fit."""
    chosen: list[_Batch] = []
    used, was_deterministic = 0.0, False
    for turn in _turns(batches, devices):
        share = max(len(batch.trials) / batch.family.capacity for batch in turn)
        # While a deterministic run is open, all programs are compiled for that.
        is_deterministic = any(batch.family.is_deterministic for batch in turn)
        if chosen and (used + share > 1 or is_deterministic != was_deterministic):
            yield chosen
            chosen, used = [], 0.0
        chosen, used, was_deterministic = [*chosen, *turn], used + share, is_deterministic
    if chosen:
        yield chosen


def _train_alone(trial: Trial) -> None:
    experiment = trial.experiment()
    with engines.connected(experiment.config) as processes:
        run = trial.build(processes, experiment)
        try:
            trial.end(run, engines.train(run, trial.folder))
        except TrainingDivergedError as error:
            trial.end(run, error)


class _Device:
    """A device, with what its batches of runs leave for the next one."""

    def __init__(self, device: jax.Device | None):
        self._device = device
        self._programs: dict[
            tuple[TrialFamily, float | None, Hashable], batched.SharedPrograms | None
        ] = {}
        # Frozen arrays and their copies, by id. Holding an array keeps its id from being reused.
        self._copies: dict[int, tuple[jax.Array, jax.Array]] = {}

    @contextlib.contextmanager
    def scope(self, family: TrialFamily) -> Iterator[None]:
        """Makes this the default device, and names `family` in errors."""
        selected = jax.default_device(self._device) if self._device else contextlib.nullcontext()
        with selected, family.naming():
            yield

    def moved(self, run: Run) -> Run:
        """Returns the run with its frozen parameters on this device. Call it inside `scope`."""

        def move(x: Any) -> Any:
            if not isinstance(x, jax.Array) or self._device is None or self._device in x.devices():
                return x
            if id(x) not in self._copies:
                # An array that is committed to its device would make the step compile twice.
                self._copies[id(x)] = x, jax.device_put(jax.device_get(x))
            return self._copies[id(x)][1]

        has_frozen = jax.tree.leaves(run.program.model.frozen)
        return run.with_frozen(jax.tree.map(move, run.program.model.frozen)) if has_frozen else run

    def programs(
        self, batch: _Batch, code: Hashable, context: RunContext, rate: float
    ) -> batched.SharedPrograms | None:
        """Returns a run's programs. They are new unless an earlier run has the same code."""
        key = batch.family, batch.rate, (code, batched.rounds_of(context.run.program))
        if key not in self._programs:
            programs = new = batch.family.programs(context.run, context.state)
            if new is not None and context.run.settings.is_graph_passed:
                same_step = batch.family, batch.rate, (code, new.digest(context.state, rate))
                programs = self._programs.setdefault(same_step, new)
            self._programs[key] = programs
            if new is not None and programs is new:
                new.prepare(context.state, rate)
        return self._programs[key]

    def keep_only(self, used: Collection[batched.SharedPrograms | None]) -> None:
        """Frees the other programs."""
        self._programs = {key: x for key, x in self._programs.items() if x and x in used}


def _train_in_turns(
    devices: Sequence[_Device], batches: Sequence[_Batch], bar: ProgressBar
) -> bool:
    """Trains one batch on each device at a time.

    Meanwhile, the later batches compile, and the checkpoints of the previous one are written.
    Returns False, without training, if the runs set modules differently.
    """
    turns, on_device = list[_Turn](), DeviceData()
    with contextlib.ExitStack() as stack:
        # Runs must end in the opposite order in which they start, as they install signal handlers.
        with storage.syncing_together():
            for some in reversed(_turns(batches, len(devices))):
                turn = stack.enter_context(_Turn())
                if not turn.build(devices, some, is_first=not turns):
                    return False
                turns.append(turn)
        for device in devices:
            device.keep_only([programs for turn in turns for programs in turn.programs])
        requests = [request for turn in turns for request in turn.requests]
        previous = _Turn()
        while turns:
            turn = turns.pop()
            try:
                turn.train(on_device, bar, requests, functools.partial(previous.end_if_saved, turn))
            except Exception:
                previous.end(turn)
                raise
            previous.end(turn)
            previous = turn
        previous.end()
    return True


def _template(first_with: Mapping[float | None, Run], rate: float | None) -> Template | None:
    """Returns the run whose inspection serves another of its batch, given the first at each rate.

    A batch has several rates only if its optimizer accepts a traced one, and so does not branch.
    """
    if rate in first_with:
        return Template(first_with[rate], has_same_rate=True)
    return next((Template(run, has_same_rate=False) for run in first_with.values()), None)


class _Turn(contextlib.ExitStack):
    """Runs that train at the same time. Leaving the `with` block closes their workdirs.

    Attributes:
      programs: What its groups of runs have compiled.
      requests: The events by which signals ask its runs to stop.
    """

    def __init__(self) -> None:
        super().__init__()
        self.programs: list[batched.SharedPrograms | None] = []
        self.requests: list[threading.Event] = []
        self._stores: dict[Trial, Store] = {}
        self._groups: dict[lockstep.Lockstep, list[Trial]] = {}
        self._steps = 0

    def build(
        self, devices: Sequence[_Device], batches: Sequence[_Batch], *, is_first: bool
    ) -> bool:
        """Starts a batch on each device. Returns False if a later run sets a module."""
        stores, contexts = self._stores, {}
        for device, batch in zip(devices, batches, strict=False):
            scope = functools.partial(device.scope, batch.family)
            self._steps += len(batch.trials) * batch.family.steps
            with scope():
                alike = collections.defaultdict(list)
                first_with: dict[float | None, Run] = {}  # By the learning rate.
                for trial in batch.trials:
                    experiment, template = trial.experiment(), _template(first_with, trial.rate)
                    run = device.moved(trial.build(JAX_PROCESSES, experiment, template))
                    if trial.sets_module:
                        for each in devices:
                            each.keep_only(())
                        if stores or not is_first:  # They have yet to trace and to read data.
                            return False
                    first_with.setdefault(trial.rate, run)
                    code, model = batch.family.code_of(run), run.program.model
                    shared = trial.memo.setdefault(code, run.shared, (model.params, model.frozen))
                    stores[trial] = Store(dataclasses.replace(run, shared=shared), trial.folder)
                    if context := self.enter_context(lifecycle.start_run(stores[trial])):
                        contexts[trial] = context = batch.family.for_sharing(context)
                        self.requests.append(context.terminated)
                        # A kill can leave runs at different steps.
                        start = int(context.state.step)
                        programs = device.programs(batch, code, context, trial.rate or 0.0)
                        rounds = None if programs else batched.rounds_of(context.run.program)
                        alike[programs, start, rounds].append(trial)
                for (programs, *_), trials in alike.items():
                    members = [contexts[trial] for trial in trials]
                    rates = [trial.rate or 0.0 for trial in trials]
                    self._groups[lockstep.Lockstep(members, programs, rates, scope=scope)] = trials
                    self.programs.append(programs)
        return True

    def train(
        self,
        on_device: DeviceData,
        bar: ProgressBar,
        requests: Sequence[threading.Event],
        when_paused: Callable[[], None],
    ) -> None:
        """Trains the runs, and starts their last saves. For the arguments, see `lockstep.train`."""
        stores, groups = self._stores, self._groups
        end = bar.completed + self._steps
        bar.advance(sum(group.step * len(trials) for group, trials in groups.items()))
        lockstep.train(list(groups), on_device, bar.advance, requests, when_paused)
        for group, trials in groups.items():
            for i, trial in enumerate(trials):
                try:
                    group.finish(i, stores[trial])
                except TrainingDivergedError as error:
                    trial.end(stores[trial].run, error)
        bar.advance(end - bar.completed)

    def end_if_saved(self, following: "_Turn") -> None:
        """Calls `end`, unless that would wait for the disk."""
        busy = [store.checkpoints.is_busy() for store in self._stores.values()]
        if busy and not any(busy):
            self.end(following)

    def end(self, following: "_Turn | None" = None) -> None:
        """Closes the workdirs and ends the trials. A request to stop passes to `following`."""
        stores, self._stores, self._groups = self._stores, {}, {}
        for store in stores.values():
            store.checkpoints.start_closing()
        for request in self.requests:
            if request.is_set() and following and following.requests:
                following.requests[-1].set()
                request.clear()
        with storage.syncing_together():
            self.close()
            for trial, store in stores.items():
                if store.summary:
                    trial.end(store.run, store)
