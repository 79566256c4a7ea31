"""Logs, evaluates and checkpoints a run at the configured intervals, for any engine."""

import collections
import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec.config.settings import Settings
from jaxdec.data.normalize import named_arrays
from jaxdec.distributed import job_file
from jaxdec.distributed.placement import to_host
from jaxdec.errors import DeviceMemoryError
from jaxdec.loop.data_order import DataOrder
from jaxdec.loop.divergence import DivergenceTracker
from jaxdec.loop.reporting.metrics import MetricBuffer
from jaxdec.loop.reporting.throughput import BatchClock, WorkCounter
from jaxdec.loop.results.running import RunningNodes
from jaxdec.loop.run_context import RunContext
from jaxdec.models.adapters.base import pick_leaves
from jaxdec.run import device_memory
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.run_traffic import Traffic
from jaxdec.workdir import array_names, recalibrated
from jaxdec.workdir.state import TrainState

with lazy_imports():
    from jaxdec.contrib.finetuning import tuning_checks

Entries = list[dict[str, list[float]]]


class DueReports(NamedTuple):
    """Whether logging, evaluation and checkpointing are due after a step."""

    logs: bool
    evaluates: bool
    saves: bool


def due(settings: Settings, step: int, since: int | None = None) -> DueReports:
    """Returns whether logging, evaluation and checkpointing are due at any step in (since, step].

    `since` defaults to the previous step. At the last step, all actions are due.

    >>> from jaxdec import default_config
    >>> from jaxdec.config.settings import resolve
    >>> config = default_config()
    >>> config.log_every, config.eval_every, config.checkpoint_every = 10, 20, 30
    >>> due(resolve(config), 20)
    DueReports(logs=True, evaluates=True, saves=False)
    >>> due(resolve(config), 31, since=21)
    DueReports(logs=True, evaluates=False, saves=True)
    """
    since = step - 1 if since is None else since
    is_last = step == settings.steps
    passed = (is_last or step // each > since // each for each in intervals(settings))
    logs, evaluates, *saves = passed
    return DueReports(logs, evaluates, any(saves))


def intervals(settings: Settings) -> tuple[int, ...]:
    """Returns the steps between two logs, evaluations and checkpoints, and any milestones."""
    milestones = [] if settings.keep_every is None else [settings.keep_every]
    return settings.log_every, settings.eval_every, settings.checkpoint_every, *milestones


def _bad_columns(context: RunContext, start: int, step: int) -> list[str]:
    """Reads the batch of a step again if that is possible, and names its non-finite columns.

    A value that the column also had in the previous step did no harm, as in a mask. Without a
    previous step, that is assumed of −∞.
    """
    run = context.run
    if step <= start or not run.data.has_random_access:
        return []

    def non_finite(step: int) -> dict[str, set[str]]:
        position = DataOrder(run.data, start, context.position).position(step - 1)
        columns = named_arrays(next(DataOrder(run.data, step - 1, position).batches()))
        return {name: set(map(str, np.unique(x[~np.isfinite(x)]))) for name, x in columns.items()}

    harmless = non_finite(step - 1) if step - 1 > start else {}
    bad = (name for name, x in non_finite(step).items() if x - harmless.get(name, {"-inf"}))
    return [f"batch[{name!r}]" if name else "batch" for name in bad]


class SaveTimer:
    """Tells when the latest checkpoint is `minutes` old. With None, it never is."""

    def __init__(self, minutes: float | None):
        self.minutes = minutes
        self.restart()

    def restart(self) -> None:
        self._saved_at = time.monotonic()

    @property
    def is_due(self) -> bool:
        return self.minutes is not None and time.monotonic() - self._saved_at >= 60 * self.minutes


class Reporter:
    """Logs, evaluates and checkpoints a run.

    Args:
      context: The run's setup, initial state, log and checkpoints.
      evaluation: Computes the test metrics. The default is that of `context.run`.
      traffic: Counts the bytes sent. The default is that of `context.run`.

    Attributes:
      is_stopped: Whether a callback has ended the run. If so, the final state has been saved.
      step: The number of completed steps.
      due: Whether logging, evaluation and checkpointing are due after the latest step.
      saved: The step of the latest checkpoint.
      timer: The age of that checkpoint, on this process.
      clock: Measures throughput. The training loop fetches its batches through it, and pauses it
        while doing other work.
      window: The training metrics that have not been logged yet.
      failures: Checks the steps' metrics and the state.
    """

    def __init__(
        self,
        context: RunContext,
        evaluation: Evaluation | None = None,
        traffic: Traffic | None = None,
    ):
        run = context.run
        self.context, self.traffic = context, traffic or run.traffic
        self._run, self._evaluation = run, evaluation or run.evaluator.create()
        self.is_stopped = False
        self.step = self.saved = self._call_start = int(context.state.step)
        self.timer = SaveTimer(run.config.checkpoint_minutes)
        self.due = DueReports(False, False, False)
        self.clock = BatchClock(run.program.first_steps, WorkCounter(run.program, run.data))
        self.window = MetricBuffer(run.program.placement, context.window)
        bad_columns = functools.partial(_bad_columns, context, self.step)
        self.failures = DivergenceTracker(run.program, context.non_finite, bad_columns)
        self._started: Callable[[], dict[str, np.ndarray]] | None = None
        self._unlogged = collections.deque[tuple[int, Entries, dict[str, float]]]()
        if run.program.origin:
            with device_memory.explaining_evaluation(run.evaluator):
                tuning_checks.print_first_loss(context, self._evaluation)

    def advance(self, steps: int = 1) -> None:
        """Counts completed steps, and works out whether they make a log, evaluation or save due."""
        self.context.checkpoints.check()
        self._call_start, self.step = self.step, self.step + steps
        self.due = due(self._run.settings, self.step, self._call_start)
        self.clock.step(steps)
        self.context.log.advance(steps)
        self.context.trace.step(self.step)

    def measured(self, steps_per_second: float) -> dict[str, float]:
        """Returns the run's speed and traffic, for its summary."""
        sent = self.traffic.mean_bytes_sent() * self.traffic.relative_traffic(self.step)
        speed = self.context.throughput.summary(steps_per_second)
        return speed | {"bytes_sent_per_node_per_step": sent}

    def check_timer(self) -> None:
        """Makes a checkpoint due if the last one is `checkpoint_minutes` old on any process.

        All processes must call this together.
        """
        if self.timer.minutes and self._run.processes.any(self.timer.is_due):
            self.due = self.due._replace(saves=True)

    def record(
        self,
        data_wait_seconds: float | None = None,
        get_state: Callable[[], Any] | None = None,
        host_seconds: float | None = None,
    ) -> None:
        """Checks the buffered training metrics. If logging is due, keeps them for `write_logs`.

        `data_wait_seconds` is the largest `clock.waited` of all processes, and by default this
        one's. `host_seconds` is the same for `clock.host_seconds`. `get_state` returns the current
        state, which is checked if a step has failed.

        Raises:
          TrainingDivergedError: See `DivergenceTracker`.
        """
        speed: dict[str, float] = {}
        if self.due.logs:
            tally, rate = self.clock.end_lap()
            if data_wait_seconds is not None:
                tally = tally._replace(waited=data_wait_seconds)
            if host_seconds is not None:
                tally = tally._replace(host=host_seconds)
            speed = self.context.throughput.lap(tally, rate)
        for step, entries in self._logging_intervals():
            self.failures.check_steps(entries, step)
            if get_state is not None and self.failures.needs_state:
                self.failures.check_state(get_state(), self.step)
            self._count_weights(step, entries)
            if due(self._run.settings, step).logs:
                self._unlogged.append((step, entries, speed))
                self.window.drop(len(entries))

    def write_logs(self) -> None:
        """Logs the metrics that `record` has kept. Call it before any save or evaluation."""
        while self._unlogged:
            step, entries, speed = self._unlogged.popleft()
            self.context.log.training(step, entries, scored=self._run.settings.scored, **speed)

    def _logging_intervals(self) -> Iterator[tuple[int, Entries]]:
        """Divides the window at the logging steps that the latest call has passed."""
        entries, every = self.window.entries(), self._run.settings.log_every
        for step in range((self._call_start // every + 1) * every, self.step, every):
            later = self.step - step
            yield step, entries[:-later]
            entries = entries[-later:]
        yield self.step, entries

    @property
    def revises(self) -> bool:
        """Whether `record` revises the nodes' weights after the latest step."""
        return self.context.revision is not None and self.context.revision.is_due(self.step)

    def _count_weights(self, step: int, entries: Entries) -> None:
        if (revision := self.context.revision) is not None:
            revision.count(step, entries)
            self.follow_revision()

    def follow_revision(self) -> None:
        """Reports on the run that mixes by the revised weights, if there is one."""
        if (revision := self.context.revision) is not None and revision.run is not self._run:
            self._run, self.traffic = revision.run, revision.run.traffic

    def save_and_evaluate(self, state: TrainState, sent: float, stops: bool) -> None:
        """Saves `state` if a checkpoint is due, and evaluates it if an evaluation is due.

        `stops` means that the run is ending early, in which case the state is always saved.

        Saving comes first, so that a failed evaluation loses nothing. `sent` is the number of bytes
        that a node has sent so far, as the engine counts them.

        Raises:
          TrainingDivergedError: The state is not finite. It is not saved.
        """
        if self.due.saves or stops:
            self.save(self.step, state, self.window.entries())
        elif self.due.evaluates:
            self.failures.check_state(state, self.step)
        if self.due.evaluates:
            with self._saving_if_out_of_memory(
                self.step, lambda: self.save(self.step, state, self.window.entries())
            ):
                self.evaluate(self.step, state, sent)
            self.run_callbacks(self.step, state)

    @contextlib.contextmanager
    def _saving_if_out_of_memory(self, step: int, save: Callable[[], None]) -> Iterator[None]:
        """Keeps the steps before an evaluation. A process of several cannot save alone."""
        try:
            yield
        except DeviceMemoryError:
            if self.saved != step and self._run.processes.count == 1:
                save()
            raise

    def catch_up(self, sent: float) -> None:
        """Runs an evaluation that was missed because the run was interrupted.

        This happens if the run stopped after saving a step's checkpoint but before evaluating that
        step. The step's callbacks run again too, because they may not have finished. `sent` is the
        number of bytes that a node has sent so far.
        """
        context = self.context
        if (
            context.checkpoints.latest_step() != self.step
            or not due(self._run.settings, self.step).evaluates
        ):
            return
        if self._run.program.recalibrate_batches:
            DataOrder(self._run.data, self.step, context.position).skip_used()
        if self._run.processes.any(not context.log.has_evaluation(self.step)):
            self.evaluate(self.step, context.state, sent)
        self.run_callbacks(self.step, context.state)

    def run_callbacks(
        self,
        step: int,
        state: TrainState,
        save: Callable[[], None] | None = None,
        any_process: Callable[[bool], bool] | None = None,
    ) -> None:
        """Runs the callbacks after an evaluation, and saves the run if they stop it or raise.

        A run that stops also gets its final metrics. `save` replaces the saving of `state`. See
        `CallbackRunner` for `any_process`.
        """
        if (callbacks := self.context.callbacks) is None:
            return
        self.is_stopped = True
        try:
            self.is_stopped = callbacks(
                step,
                lambda: self.mean_model(state),
                any_process,
                RunningNodes(self._run.program, state),
            )
        finally:
            if self.is_stopped and self.saved != step:
                save() if save else self.save(step, state, self.window.entries())
        if self.is_stopped:
            self.context.log.note(f"a callback stopped the run at step {step}")
            settings = self._run.settings
            # Peers train on until they have agreed on their last step.
            is_missing = step != settings.steps and not settings.traits.uses_hub
            if is_missing and (scores := self._final_scores(state)):
                self.context.log.evaluation(step, scores)

    def _final_scores(self, state: TrainState) -> dict[str, Any]:
        with device_memory.explaining_function("scores"):
            return self._run.evaluator.final_scores(self._evaluation, state)

    def mean_model(self, state: TrainState) -> tuple[Any, Any]:
        """Returns the parameters and batch statistics of the mean model."""
        return self._evaluation.mean_model(*state.evaluated, self._run.program.node_weights(state))

    @property
    def evaluation(self) -> Evaluation:
        """Scores the run's models."""
        return self._evaluation

    def prepare_evaluation(self, state: TrainState) -> None:
        """Starts to compile the evaluation of a small model, without waiting for that."""
        self._evaluation.prepare(
            state.params, state.statistics, self._run.program.node_weights(state)
        )

    def start_evaluation(self, state: TrainState) -> None:
        """Starts to evaluate the current state. The next call of `evaluate` takes the result."""
        weights = self._run.program.node_weights(state)
        with device_memory.explaining_evaluation(self._run.evaluator):
            self._started = self._evaluation.start(*state.evaluated, self.step, weights)

    def evaluate(self, step: int, state: TrainState, sent: float, *, is_last: bool = False) -> None:
        """Evaluates `state`, and logs the metrics with `sent`, the bytes sent per node so far.

        At the last step, it also computes the task's expensive final metrics, such as BLEU. With
        `is_last`, an earlier step counts as that.
        """
        started, self._started = self._started, None
        with device_memory.explaining_evaluation(self._run.evaluator):
            if started is None:
                weights = self._run.program.node_weights(state)
                scores = self._evaluation(*state.evaluated, step, weights)
            else:
                scores = started()
        if is_last or step == self._run.settings.steps:
            scores |= self._final_scores(state)
        if not self._run.settings.traits.is_one_program:  # Its processes may save separately.
            self._save_statistics(step, state)
        revision = self.context.revision
        sent += self.context.bytes_offset + (revision.bytes_offset if revision else 0)
        self.context.log.evaluation(step, scores | {"bytes_sent_per_node": sent})

    def save(self, step: int, state: TrainState, window: Entries) -> None:
        """Saves a checkpoint of `state` and of `window`, the metrics not yet logged.

        Raises:
          TrainingDivergedError: The state is not finite. It is not saved.
        """
        self.failures.check_state(state, step)
        self._count_weights(step, window)
        self._write(step, state, window)

    def _write(self, step: int, state: TrainState, window: Entries) -> None:
        self.context.log.flush()
        self.context.checkpoints.save(step, state, window, self._run.program.model.dtypes)
        self.saved = step
        self.timer.restart()
        job_file.tell(saved=step)
        if self._run.settings.traits.is_one_program:
            self._save_statistics(step, state)

    def _save_statistics(self, step: int, state: TrainState) -> None:
        context, program = self.context, self._run.program
        if context.folder is None or not program.recalibrate_batches:
            return
        statistics = pick_leaves(self.mean_model(state)[1], program.objective.batch_statistics)
        arrays = {name: to_host(x) for name, x in array_names.named_leaves(statistics).items()}
        if not context.log.quiet:
            recalibrated.write(context.folder, step, arrays, context.checkpoints.steps())
