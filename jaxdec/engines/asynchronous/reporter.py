"""Writes the metrics, evaluation results and checkpoints of an asynchronous run.

It also writes a log of all model updates, from which the run can be replayed.
"""

import collections
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxdec.config import serialization
from jaxdec.engines import node
from jaxdec.engines.asynchronous import build, shared_data
from jaxdec.engines.asynchronous.averaging_rate import AveragingRate
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.host_state import Threads
from jaxdec.engines.asynchronous.replica import KINDS, Cut, Events
from jaxdec.engines.asynchronous.report_schedule import ReportSchedule
from jaxdec.engines.asynchronous.trace import Mark, Trace, TraceWriter, digest
from jaxdec.engines.asynchronous.worker import Counter, Cuts, GradientRecord
from jaxdec.errors import TrainingInterruptedError
from jaxdec.loop.reporter import Reporter
from jaxdec.loop.reporting.metrics import means_by_worker
from jaxdec.loop.reporting.throughput import BatchTally
from jaxdec.loop.run_context import RunContext
from jaxdec.workdir.state import TrainState

_SETTLED_STEPS = 100  # Before this step, unequal shares may only reflect who started first.


class AsyncReporter(Reporter):
    """Logs, evaluates and saves an asynchronous run.

    Under MPI, the surviving process with the lowest rank does this. With n workers, every n
    gradients count as one step, whichever workers computed them.

    Args:
      context: The run and its outputs.
      group: The workers.
      cuts: Collects a copy of every worker's model for evaluations and checkpoints.

    Attributes:
      records: The queue to which workers append the metrics of each gradient that they apply.
      progress: The counts of gradients and exchanges so far.
      schedule: The reports that are yet to be made.
      logged: How many of each worker's events have reached this reporter.
      untraced: The lost workers whose events could not be recovered.
      stopped_at: The step at which a callback has ended the run, or None.
    """

    def __init__(self, context: RunContext, group: Group, cuts: Cuts):
        super().__init__(context)
        self._settings, self._n, self._group = self._run.settings, self._run.settings.nodes, group
        self.records: collections.deque[GradientRecord] = collections.deque()
        self.cuts, self._start = cuts, self.step
        self.schedule = ReportSchedule(self._settings, self.step, self._owes_evaluation())
        self.progress = GradientCounts(self._n, self.step, context.window)
        self.progress.rotates = shared_data.rotates(self._run.data, context.window)
        self._watches_shares = not self.progress.rotates
        self._rate = AveragingRate(self._n, self._settings.asynchronous.mode)
        is_apart = isinstance(self._run.processes, Threads)
        self._stacked = node.stacked_on_host if is_apart else node.stack_models
        self._first = list(self.progress.gradients)
        self.stopped_at: int | None = None
        self._window: list[GradientRecord] = []
        self._events = [Events() for _ in range(self._n)]  # Those since the last checkpoint.
        self.logged = [0] * self._n
        self.untraced: set[int] = set()
        self._writer = None if context.folder is None else TraceWriter(context.folder)

    def _owes_evaluation(self) -> bool:
        """Returns whether the run was interrupted while an evaluation was due."""
        log, due = self.context.log, self.step - self.step % self._settings.eval_every
        is_resumed = self.context.checkpoints.latest_step() == self.step
        if not (due and is_resumed and self.step < self._settings.steps):
            return False
        since = {record["step"] for record in log.history if record["step"] >= due}
        return not self._run.processes.any(any(map(log.has_evaluation, since)))

    def take_over(self, known: Sequence[int], own: Events) -> None:
        """Starts writing the run's logs from this process, because the previous writer has died.

        Args:
          known: The number of gradients that each worker has applied.
          own: The events of this process's worker.
        """
        self.progress.gradients = list(known)
        self.step = self._step_of(self.progress.total)
        self.context.log.take_over(self.step)
        if self._writer and (trace := self._writer.take_over(self._start, self._group.leader, own)):
            self.untraced.update(trace.lost)
            for worker, events in enumerate(trace.events):
                self._count_events(worker, events)

    def watch(self, tickets: Counter) -> None:
        """Logs, evaluates and saves whatever is due. Call it periodically during training."""
        # A snapshot gets the step that has been counted, so the count must not pass its models.
        if not self.cuts.is_open and self.needs_snapshot(tickets):
            self.cuts.ask()
        if (parts := self.cuts.take()) is not None:
            self._count_until(parts)
            self.report(parts)

    def _count_until(self, parts: Mapping[int, Cut]) -> None:
        """Counts the reported gradients that the models in `parts` include, and keeps the rest."""
        later = []
        for _ in range(len(self.records)):
            record = self.records.popleft()
            if self.progress.gradients[record.worker] < parts[record.worker].gradients:
                self._account_for(record)
            else:
                later.append(record)
        self.records.extendleft(reversed(later))

    def needs_snapshot(self, tickets: Counter) -> bool:
        """Logs newly reported metrics, and returns whether the workers' models are needed."""
        if self.stopped_at is not None:
            return False
        while self.records:
            self._account_for(self.records.popleft())
        step = self._step_of(tickets.applied)
        is_due = (
            self.schedule.evaluates(step) or self.schedule.saves(step) or self._is_overdue(step)
        )
        return step < self._settings.steps and (is_due or self.failures.needs_state)

    def _step_of(self, gradients: int) -> int:
        """Returns the step of a report after so many gradients.

        MPI workers learn of each other's gradients with a delay, and may overrun their limit by
        these. They then count for the next report, so that none is skipped.
        """
        return min(gradients // self._n, self.schedule.last_step)

    def _is_overdue(self, step: int) -> bool:
        return step > self.saved and self.timer.is_due

    def end(self, parts: Mapping[int, Cut], tickets: Counter) -> dict[str, Any]:
        """Saves and evaluates the final models, and returns throughput and staleness statistics.

        `parts` holds each worker's final model, and `tickets` counts the gradients applied.

        Raises:
          TrainingInterruptedError: The workers were stopped before the last step.
        """
        if self.stopped_at is None:
            self._report_final(parts, self._step_of(tickets.applied))
        self._check_shares()
        rates = self.progress.rates()
        return {
            **self.context.throughput.summary(sum(rates) / self._n),
            "bytes_sent_per_node_per_step": self._sent()
            / (self.stopped_at or self._settings.steps),
            "workers": self._n,
            "workers_lost": len(self._group.lost),
            "steps_per_second_workers": rates,
            **self.progress.staleness(),
            "exchanges": self.progress.exchanges,
            "averages_per_step": self.progress.averages / sum(self.progress.gradients_at_last_copy),
            "gradient_share_workers": shared_data.shares(self.progress.gradients_at_last_copy),
        }

    def _check_shares(self) -> None:
        if self._watches_shares:
            shares = shared_data.shares(self.progress.gradients_at_last_copy)
            self._watches_shares = not shared_data.warn_if_unequal(shares)

    def _report_final(self, parts: Mapping[int, Cut], step: int) -> None:
        while self.records:
            self._account_for(self.records.popleft())
        ends = step == self._settings.steps
        if not ends and step == self.saved:
            raise TrainingInterruptedError(step)
        self._add(self.cuts.rest())
        self._add(parts)
        self.failures.conclude(self._damage(parts), step)
        if ends:
            self._log(step)
        self._save(parts, step)
        if not ends:
            raise TrainingInterruptedError(step)
        self._evaluate(parts, step)

    def keep_trace(self, parts: Mapping[int, Cut], tickets: Counter) -> None:
        """Writes the log of model updates, so that a failed run can be replayed up to the failure.

        `parts` holds each worker's last model and logged updates, and `tickets` counts the
        gradients applied.
        """
        self._add(self.cuts.rest())
        self._add(parts)
        self._write_trace(parts, tickets.applied // self._n)

    def _account_for(self, record: GradientRecord) -> None:
        when = f"its gradient {self.progress.gradients[record.worker]}"
        self.failures.check(record.metrics, f"worker {record.worker}", when)
        self.progress.add(record)
        self._rate.add(record.worker, record.averages)
        self._window.append(record)
        self._log_until(self._step_of(self.progress.total))

    def _log_until(self, step: int) -> None:
        while self.step < step:
            self.advance()
            if self.due.logs and self.step < self._settings.steps:
                self._log(self.step)

    def _log(self, step: int) -> None:
        if not self._window:
            return
        # The workers time themselves, because records arrive in bursts after an evaluation.
        tally = functools.reduce(BatchTally.plus, (each.tally for each in self._window))
        alive = 1 - len(self._group.lost) / self._n
        rate = alive * tally.batches / max(tally.seconds, 1e-9)
        tally = tally._replace(seconds=tally.seconds / self._n, waited=tally.waited / self._n)
        speed = self.context.throughput.lap(tally, rate)
        speed["averages_per_step"] = float(np.mean([each.averages for each in self._window]))
        self.context.log.record(step, speed | means(self._window, self._n))
        self._window = []

    def report(self, parts: Mapping[int, Cut], saves: bool = False) -> None:
        """Saves a checkpoint of the workers' models if one is due, and evaluates them if due.

        `parts` maps each worker's index to a copy of its model. With `saves`, the checkpoint is
        written even if none is due.
        """
        self._add(parts)
        step = self._step_of(self.progress.total)
        if step >= self._settings.steps or self.stopped_at is not None:
            return
        self._log_until(step)
        self.failures.conclude(self._damage(parts), step)
        if self.schedule.saves(step) or saves or self._is_overdue(step):
            self._save(parts, step)
        if self.schedule.evaluates(step):
            self._evaluate(parts, step)
        self.schedule.note_report(step)
        if step >= _SETTLED_STEPS:
            self._check_shares()

    def _add(self, parts: Mapping[int, Cut]) -> None:
        for worker, part in parts.items():
            self._events[worker].extend(part.events)
            self._count_events(worker, part.events)
            self.progress.gradients_at_last_copy[worker] = part.gradients

    def _count_events(self, worker: int, events: Events) -> None:
        self.logged[worker] += len(events)
        self.progress.averages += events.kinds.count(KINDS.index("average"))

    def _evaluate(self, parts: Mapping[int, Cut], step: int) -> None:
        """Evaluates `parts`, a copy of each worker's model, and runs the user's callbacks.

        If a callback stops the run or raises an exception, the models are saved in a checkpoint.
        """
        with self._saving_if_out_of_memory(step, lambda: self._save(parts, step)):
            state = self._evaluate_models(parts, step)
        # Only this process has the run's metrics, so the others take no part.
        self.run_callbacks(step, state, lambda: self._save(parts, step), any_process=bool)
        self.stopped_at = step if self.is_stopped else None

    def _evaluate_models(self, parts: Mapping[int, Cut], step: int) -> TrainState:
        """Evaluates `parts`, a copy of each worker's model, and returns the evaluated state."""
        state = self._stacked([part.model for part in parts.values()], step)
        self.evaluate(step, state, self._sent())
        return state

    def _damage(self, parts: Mapping[int, Cut]) -> str:
        return max(self.failures.damage(part.model) for part in parts.values())

    def _hashes(self, parts: Mapping[int, Cut]) -> dict[int, str]:
        return {worker: digest(part.model) for worker, part in parts.items()}

    def _write_trace(self, parts: Mapping[int, Cut], step: int) -> None:
        if self._writer is not None:
            known = self._hashes(parts)
            hashes = [known.get(worker, "") for worker in range(self._n)]
            cut = next(iter(parts.values())).number
            piece = Trace(
                serialization.to_json(self._run.config),
                self._start,
                self._first,
                self._events,
                [Mark(step, cut, hashes)],
                sorted(self.untraced),
                rotates=self.progress.rotates,
                sets_schedules=True,
            )
            self._writer.append(piece)
        self._events = [Events() for _ in range(self._n)]

    def _save(self, parts: Mapping[int, Cut], step: int) -> None:
        """Checkpoints the workers' models in `parts`, and writes the log of updates for replay.

        The first surviving worker's model is saved in place of the model of any dead worker.
        """
        self._write_trace(parts, step)
        self._save_models(parts, step)

    def _save_models(self, parts: Mapping[int, Cut], step: int) -> None:
        first = next(iter(parts.values()))
        models = [parts.get(worker, first).model for worker in range(self._n)]
        self._write(step, self._stacked(models, step), self.progress.saved())

    def _sent(self) -> float:
        """Returns the total bytes sent in model exchanges, divided by the number of workers."""
        return 2 * self.progress.exchanges * build.model_bytes(self._run.program) / self._n


def means(gradients: Sequence[Any], workers: int) -> dict[str, Any]:
    """Averages the training metrics of applied gradients, both overall and per worker.

    The result also has the gradients' mean staleness. `workers` is the number of workers.
    """
    of_each = [each.worker for each in gradients], [each.metrics for each in gradients]
    staleness = np.mean([each.staleness for each in gradients])
    return {"staleness": staleness} | means_by_worker(*of_each, workers)


class GradientCounts:
    """Counts applied gradients, their staleness, and pairwise model averages.

    The counts are saved with each checkpoint.

    Args:
      workers: The number of workers.
      start: The step at which the run starts or resumes.
      window: The counts restored from a checkpoint, in the format that the method `saved` returns.
        If empty, each worker's gradient count begins at `start`.

    Attributes:
      gradients: The gradient count of each worker, as reported by the workers so far.
      gradients_at_last_copy: The gradient count of each worker when the models were last copied
        for a checkpoint or an evaluation.
      averages: Twice the number of pairwise averages made before the models were last copied. Both
        workers of a pair count the same average.
      rotates: Whether the workers take turns on all parts of the data.
    """

    def __init__(self, workers: int, start: int, window: list[dict[str, list[float]]]):
        empty = {"gradients": [start] * workers, "staleness": [0, 0, 0], "averages": [0]}
        before: dict[str, Any] = window[0] if window else empty
        self.gradients = [int(count) for count in before["gradients"]]
        self.gradients_at_last_copy = list(self.gradients)
        # The count, sum and maximum of the staleness values.
        self._staleness = [int(each) for each in before["staleness"]]
        self.averages = int(before["averages"][0])
        self.rotates = False
        # Per worker: the times of its first and last gradient, and the count after the first.
        self._seen: list[tuple[float, float, int] | None] = [None] * workers

    @property
    def total(self) -> int:
        """The total number of gradients that the workers have applied."""
        return sum(map(max, self.gradients, self.gradients_at_last_copy))

    @property
    def exchanges(self) -> int:
        """The number of pairwise model exchanges up to the latest checkpoint or evaluation."""
        return self.averages // 2

    def add(self, record: GradientRecord) -> None:
        self.gradients[record.worker] = max(self.gradients[record.worker], record.number + 1)
        count, total, most = self._staleness
        self._staleness = [count + 1, total + record.staleness, max(most, record.staleness)]
        first, _, later = self._seen[record.worker] or (record.seconds, 0.0, -1)
        self._seen[record.worker] = (first, record.seconds, later + 1)

    def rates(self) -> list[float]:
        """Returns the gradients per second of each worker, measured from its first gradient."""
        return [
            later / (last - first) if later else 0.0
            for first, last, later in (seen or (0.0, 0.0, 0) for seen in self._seen)
        ]

    def staleness(self) -> dict[str, float]:
        """Returns the mean and maximum staleness of the gradients applied so far, as a dict."""
        count, total, most = self._staleness
        return {"staleness_mean": total / max(count, 1), "staleness_max": most}

    def saved(self) -> list[dict[str, list[float]]]:
        """Returns the progress counters to store in a checkpoint.

        They hold the number of gradients that each worker has applied, statistics of the gradients'
        staleness, and the number of pairwise model averages.
        """
        return [
            {
                "gradients": list(self.gradients_at_last_copy),
                "staleness": list(self._staleness),
                "averages": [self.averages],
                shared_data.ROTATES: [int(self.rotates)],
            }
        ]
