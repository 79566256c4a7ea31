"""The training loop of synchronous runs. It trains one run, or several at once.

A `Stepper` loads batches and takes steps. The loop decides when to log, evaluate, save and stop.
"""

import contextlib
import dataclasses
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec.distributed import hosts
from jaxdec.errors import CheckpointError, TrainingDivergedError, TrainingInterruptedError
from jaxdec.loop.batched import SharedPrograms
from jaxdec.loop.device_data import DeviceData
from jaxdec.loop.reporter import Reporter
from jaxdec.loop.results.collect import Model, on_host
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.step_loop import StepLoop
from jaxdec.loop.stepper import Stepper
from jaxdec.loop.store import Store

# After SIGTERM, a process waits this long for the others before a step, and this often in vain.
BARRIER_SECONDS, BARRIER_ATTEMPTS = 3.0, 2


class Lockstep:
    """Runs that are at the same step, with the `Stepper` that trains them.

    Args:
      contexts: The runs. For them, `programs`, `rates` and `loop`, see `Stepper`.
      scope: Returns the context in which the methods are called, which selects the device.

    Attributes:
      reporters: Each run's log, evaluation and checkpoints.
      stepper: Takes the steps.
      step: The number of completed steps.
      active: The reporters of the runs that have neither stopped nor diverged, by their index.
    """

    def __init__(
        self,
        contexts: Sequence[RunContext],
        programs: SharedPrograms | None = None,
        rates: Sequence[float] = (),
        loop: StepLoop | None = None,
        scope: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    ):
        self.reporters = reporters = [_reporter(context, programs) for context in contexts]
        self.stepper, self.scope = Stepper(contexts, programs, rates, loop), scope
        self._runs = [context.run for context in contexts]
        self.step = self._start = reporters[0].step
        run = reporters[0].context.run
        self._steps = run.settings.steps
        self._placement, self._processes = run.program.placement, run.processes
        self._diverged: dict[int, TrainingDivergedError] = {}
        self._pending: tuple[Any, int] | None = None  # The latest call's result, and its steps.
        self._is_intact = True  # A call that fails may have deleted the states.
        self._may_rescue = jax.process_count() == 1  # A process of several cannot save alone.
        self._attempts_left = BARRIER_ATTEMPTS if run.data.streams() else 0
        self.active = {i: x for i, x in enumerate(reporters) if not x.is_stopped}

    @property
    def has_ended(self) -> bool:
        """Whether each run has finished, stopped or diverged."""
        return self.step >= self._steps or not self.active

    @property
    def is_due(self) -> bool:
        """Whether a run logs, evaluates, saves or revises its weights after the latest steps."""
        return any(any(reporter.due) or reporter.revises for reporter in self.active.values())

    def advance(self) -> int:
        """Starts the next steps, and returns how many all runs take together."""
        stepper, step, first = self.stepper, self.step, next(iter(self.active.values()))
        count = 1 if first.context.terminated.is_set() else stepper.next_count(step)
        batches, last = {}, jax.tree.leaves(self._pending and self._pending[0])[-1:]
        with self._stopping_together(first.context.terminated):
            for i, reporter in self.active.items():
                load, phase = functools.partial(self._load, i, count), stepper.phase(step)
                batches[i] = reporter.clock.fetch(load, last, phase)
            batches = stepper.put(batches)
        self._is_intact = False
        with first.clock.dispatching(self._pending):
            result = stepper(batches, step, count)
        if step == self._start and (note := stepper.note) is not None:
            first.context.log.note(note)
        # The metrics of call k − 1 are fetched once call k is dispatched: the device never
        # waits for the host, and the host is never far ahead.
        self._fetch_metrics()
        self._pending, self.step = (result, count), step + count
        if first.context.trace.starts_or_ends(self.step):
            jax.block_until_ready(result)
        for reporter in self.active.values():
            reporter.advance(count)
        self._is_intact = True
        self.write_logs()
        if any(first.due):
            stepper.load_ahead(self.step, count)  # The next call probably has as many steps.
        hosts.report_step(self.step)
        return count * len(self.reporters)

    def agree_to_stop(self, is_asked: bool) -> bool:
        """Returns whether any process is asked to stop, and makes timed checkpoints due.

        Several processes decide that only at logging steps, where they synchronize anyway.
        """
        first = next(iter(self.active.values()))
        if any(first.due):
            first.clock.wait_for(self._pending)
        if jax.process_count() > 1 and not first.due.logs:
            return False
        stops = self._processes.any(is_asked)
        for reporter in self.active.values():
            reporter.check_timer()
        return stops

    def record(self) -> None:
        """Stops the clocks, keeps the metrics for `write_logs`, and notices divergence."""
        self._fetch_metrics()
        for reporter in self.reporters:
            reporter.clock.pause()
        for i, reporter in list(self.active.items()):
            # One process that is slow, or has no batch, holds up all.
            own = np.array([reporter.clock.waited, reporter.clock.host_seconds], np.float32)
            delays = self._placement.gather_own(np.tile(own, (len(self._placement.own), 1)))
            waited, host = delays.max(axis=0).tolist()
            with self._may_end(i):
                reporter.record(waited, functools.partial(self.stepper.state, i), host)
        self._follow_revisions()

    def write_logs(self) -> None:
        """Logs the training metrics that are due, also of the runs that have just diverged."""
        for reporter in self.reporters:
            reporter.write_logs()

    def _follow_revisions(self) -> None:
        """Takes further steps with masses, once the nodes of some run count unequally."""
        revisions = [reporter.context.revision for reporter in self.reporters]
        if all(x is None or x.run is run for x, run in zip(revisions, self._runs, strict=True)):
            return
        runs = []
        with self.scope():
            for run, reporter, revision in zip(self._runs, self.reporters, revisions, strict=True):
                assert revision is not None
                if revision.run is run:  # The runs share their phases.
                    revision.use((), always=True)
                    reporter.follow_revision()
                runs.append(revision.run)
            self._runs = runs
            self.stepper.replace_runs(runs)

    def report(self, *, stops: bool) -> None:
        """Evaluates and saves the runs if that is due, or if they stop. Call `record` first."""
        due = {i: x for i, x in self.active.items() if stops or x.due.saves or x.due.evaluates}
        if due or self.has_ended:  # Otherwise the logs can wait until the next steps have started.
            self.write_logs()
        for i, reporter in due.items():
            if reporter.due.evaluates and self.stepper.execution.steps == "loop" and len(due) > 1:
                reporter.start_evaluation(self.stepper.state(i))  # They then share the cores.
        for i, reporter in due.items():
            with self._may_end(i):
                sent = reporter.traffic.bytes_until(self.step)
                reporter.save_and_evaluate(self.stepper.state(i), sent, stops)

    def rescue(self) -> None:
        """Saves the finished steps after an error, if that is possible."""
        self.write_logs()
        if not (self._is_intact and self._may_rescue):
            return
        self._fetch_metrics()
        for i, reporter in list(self.active.items()):
            if reporter.step > reporter.saved:
                with self._may_end(i):
                    reporter.failures.check_steps(entries := reporter.window.entries(), self.step)
                    reporter.save(self.step, self.stepper.state(i), entries)

    def measured(self, run: int) -> dict[str, Any]:
        """Returns the traffic of a run that has ended, and the speed of all.

        Raises:
          TrainingDivergedError: The run has diverged.
        """
        if run in self._diverged:
            raise self._diverged[run]
        last = max(self.reporters, key=lambda reporter: reporter.step)
        speed = len(self.reporters) * last.clock.steps_per_second
        how = {"execution": dataclasses.asdict(self.stepper.execution)}
        return self.reporters[run].measured(speed) | how

    def finish(self, run: int, store: Store) -> None:
        """Gives a run's store the result of `measured`, and its models if they are simulated."""
        store.measured = self.measured(run)
        # The state of a run that has stopped early is only in its checkpoint.
        if run in self.active and self._placement.mesh is None and self._processes.count == 1:
            store.final = functools.cache(functools.partial(self._final_models, run))

    def _final_models(self, run: int) -> tuple[Model, Model]:
        with self.scope():
            state = self.stepper.state(run)
            return on_host((state.evaluated, self.reporters[run].mean_model(state)))

    @contextlib.contextmanager
    def _stopping_together(self, terminated: threading.Event) -> Iterator[None]:
        """Stops all processes before a step, if one fails to load its batch after SIGTERM.

        The signal may also have ended a loader's workers. A process that has already begun the
        step, or that has not received the signal, does not reach the barrier.
        """
        failure = None
        try:
            yield
        except Exception as error:
            failure = error
        if terminated.is_set() and jax.process_count() > 1 and (failure or self._attempts_left > 0):
            if not hosts.try_barrier(self.step, BARRIER_SECONDS):
                self._attempts_left -= 1
            elif self._processes.any(failure is not None):
                self._may_rescue = True
                raise TrainingInterruptedError(self.step) from failure
        if failure is not None:
            raise failure

    def _load(self, run: int, count: int) -> data.Batch:
        with self.reporters[run].context.terminated.interruptible(self.step):
            return self.stepper.load(run, self.step, count)

    def _fetch_metrics(self) -> None:
        if self._pending is not None:
            (result, count), self._pending = self._pending, None
            metrics = self.stepper.metrics(result)
            for i, reporter in self.active.items():
                reporter.window.add(metrics[i], count)

    @contextlib.contextmanager
    def _may_end(self, run: int) -> Iterator[None]:
        """Takes a run out of `active` if it diverges or is stopped in the block."""
        try:
            yield
        except TrainingDivergedError as error:
            self._diverged[run] = error
        if run in self._diverged or self.reporters[run].is_stopped:
            del self.active[run]


def _reporter(context: RunContext, programs: SharedPrograms | None) -> Reporter:
    """Returns the reporter of a run, which shares what `programs` have compiled and counted."""
    run = context.run
    shared = (programs.evaluation(run), programs.traffic(run)) if programs else ()
    reporter = Reporter(context, *shared)
    reporter.catch_up(reporter.traffic.bytes_until(reporter.step))
    return reporter


def train(
    groups: Sequence[Lockstep],
    on_device: DeviceData,
    progress: Callable[[int], None] = lambda steps: None,
    other_requests: Sequence[threading.Event] = (),
    when_paused: Callable[[], None] = lambda: None,
) -> None:
    """Trains groups of runs until all have ended.

    The groups take turns to start a step. JAX does not wait for it, so their devices work at once.

    Args:
      groups: The runs.
      on_device: Keeps their data on the devices.
      progress: Gets the steps of each call.
      other_requests: The stop requests of other open runs, whose handlers may get the signals.
      when_paused: Is called between steps, whenever the clocks have stopped.

    Raises:
      TrainingInterruptedError: A run was asked to stop. All runs are saved.
    """
    reporters = [reporter for group in groups for reporter in group.reporters]
    requests = {*(reporter.context.terminated for reporter in reporters), *other_requests}
    for group in groups:
        with group.scope():
            group.stepper.start(on_device, [each.evaluation for each in group.reporters])
    try:
        while running := [group for group in groups if not group.has_ended]:
            for group in running:
                with group.scope():
                    progress(group.advance())
            is_asked = any(request.is_set() for request in requests)
            stops = max(group.agree_to_stop(is_asked) for group in running)
            if not (stops or any(group.is_due for group in running)):
                continue
            for group in running:  # No clock counts another group's evaluation.
                group.record()
                if len(reporters) == 1:  # Its progress is shown even if its next batch is late.
                    group.write_logs()
            for group in running:
                with group.scope():
                    group.report(stops=stops)
            if stops and any(group.active for group in running):
                raise TrainingInterruptedError(running[0].step)
            when_paused()
    except CheckpointError:  # A checkpoint must not be ahead of the logs.
        raise
    except Exception:  # Bad data, or one run's callback, must not cost any run its steps.
        for group in groups:
            with group.scope():
                group.rescue()
        if len(reporters) == 1 and groups[0]._diverged:  # That came before the other error.
            raise groups[0]._diverged[0]  # noqa: B904
        raise
