"""Logging, evaluation and checkpointing for the host (MPI) engine.

If the nodes synchronize their models only every few steps, these tasks run in a background thread.
"""

import collections
import copy
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import jax
import numpy as np

from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.contrib.host_engine.nodes import Node
from jaxdec.engines.node import host_state
from jaxdec.errors import TrainingInterruptedError
from jaxdec.loop.reporter import Reporter
from jaxdec.loop.run_context import RunContext
from jaxdec.workdir.state import TrainState

MAX_COPIES = 2  # Training waits if this many copies of the state have not been reported yet.


class _StoppedError(Exception):
    """A callback has ended the run."""


class Reports:
    """Logs, evaluates and saves during training, as a context manager around the training loop.

    If a callback stops the run, the `with` block ends early without an error.

    Logging, evaluating and saving need communication between all processes. In an evaluation, each
    process sends twice as many bytes as the model holds. By default, training waits for this work.

    Runs that set `config.local_steps` synchronize only every few steps to reduce network traffic,
    and waiting would stall them. If each node has one device, these runs do the work in a
    background thread, on copies of the state. If a node has several devices, training still waits,
    because two threads cannot safely launch collectives on the same devices.
    """

    def __init__(self, context: RunContext, reporter: Reporter, exchange: BackgroundExchange):
        self._context, self._reporter, self._exchange = context, reporter, exchange
        sync = context.run.settings.sync
        self._in_background = sync is not None and context.run.program.placement.mesh is None
        self._snapshot_every, self._snapshot_at = 1 if sync is None else sync.every, reporter.step
        self._thread = ThreadPoolExecutor(1)
        self._copies: collections.deque[Future[None]] = collections.deque()
        self._metrics: list[dict[str, jax.Array]] = []
        self._error: BaseException | None = None
        self._step_lock = threading.Lock()
        self._stop_at: int | None = None
        self._save_at = 0  # The step of the latest checkpoint that the timer has asked for.

    def __enter__(self) -> "Reports":
        if self._in_background:
            self._exchange.world.give_way = self._give_way
        return self

    def _give_way(self) -> None:
        """Lets model exchanges go before an evaluation's traffic, unless the run must end."""
        if not self._context.terminated.is_set():
            self._exchange.give_way()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        self._thread.shutdown(cancel_futures=error is not None)
        self._exchange.world.give_way = None
        error = self._error or error
        if error is not None and not isinstance(error, _StoppedError):
            raise error
        return True

    def after_step(self, node: Node, metrics: dict[str, jax.Array], sent: float) -> None:
        """Records a finished training step, and logs, evaluates or saves if that is due.

        `sent` is the mean number of bytes that a node sends per step.
        """
        reporter = self._reporter
        jax.block_until_ready(self._metrics[-1:])  # At most two steps are in flight.
        self._metrics.append(metrics)
        with self._step_lock:
            reporter.advance()
            stops = reporter.step == self._stop_at
            if reporter.step == self._save_at:
                reporter.due = reporter.due._replace(saves=True)
        if any(reporter.due) or stops:
            reporter.clock.wait_for(metrics)
            reporter.clock.pause()
            metrics_since, self._metrics = self._metrics, []
            state = self._copy_state(node, stops)
            if self._in_background:
                self._submit(metrics_since, state, sent, stops)
            else:
                stops = self._record(reporter, metrics_since, node)
                if state is None and (stops or reporter.due.saves or reporter.due.evaluates):
                    unsaved = not (stops or reporter.due.saves or self._context.callbacks)
                    model = node.model()._replace(opt_state=None) if unsaved else node.model()
                    state = host_state(model, reporter.step)
                self._keep(reporter, state, sent, stops)
        if self._error is not None:
            raise self._error

    def _copy_state(self, node: Node, stops: bool) -> TrainState | None:
        """Returns a copy of the node's state in host memory, or None if no copy is needed now.

        A copy is needed for background evaluations and checkpoints, and for rolling training back
        after a process dies. `stops` is True if the run ends early at this step.
        """
        step, due, snapshots = self._reporter.step, self._reporter.due, self._context.snapshots
        is_kept = stops or due.saves or due.evaluates
        is_stale = step - self._snapshot_at >= self._snapshot_every
        if not ((is_kept and self._in_background) or (snapshots and (is_kept or is_stale))):
            return None
        while len(self._copies) >= MAX_COPIES:
            self._copies.popleft().result()
        state = host_state(node.model(), step, copy=True)
        if snapshots is not None:
            snapshots.states[step], self._snapshot_at = state, step
        return state

    def _submit(
        self,
        metrics: list[dict[str, jax.Array]],
        state: TrainState | None,
        sent: float,
        stops: bool,
    ) -> None:
        """Schedules the logging, evaluation and saving of this step on the background thread.

        The thread gets a copy of the `Reporter`, so it still sees this step's number after training
        has moved on. `sent` is the mean number of bytes that a node sends per step. `stops` says
        whether the run is interrupted at this step.
        """
        view = copy.copy(self._reporter)
        view.clock = copy.copy(view.clock)
        if view.due.logs:
            self._reporter.clock.end_lap()
        self._reporter.clock.resume()

        def report() -> None:
            if self._error is not None:
                return
            try:
                if self._record(view, metrics) and self._stop_at is None:
                    with self._step_lock:
                        self._stop_at = self._step_ahead()
                self._keep(view, state, sent, stops)
            except BaseException as error:
                self._error = error
                self._exchange.abort(error)

        done = self._thread.submit(report)
        if state is not None:
            self._copies.append(done)
        if stops:
            done.result()

    def _step_ahead(self) -> int:
        """Agrees on a step that no process has passed. The caller must hold the step lock."""
        return self._exchange.world.reduce(self._reporter.step + 1, max)

    def _record(
        self, reporter: Reporter, metrics: list[dict[str, jax.Array]], node: Node | None = None
    ) -> bool:
        """Gathers the training metrics of all nodes, and logs them if a log entry is due.

        Without a `node` that waits meanwhile, the state after a failed step is checked later, at
        the next evaluation or checkpoint. If `checkpoint_minutes` have passed on any process, all
        save at their next common step.

        Returns whether any process has been asked to terminate, for example by SIGTERM.
        """
        # Arrays are a tenth of the size of JSON numbers, and share a slow link with the models.
        series = {name: np.array([each[name] for each in metrics]) for name in metrics[0]}
        own = (
            series,
            self._context.terminated.is_set(),
            reporter.clock.waited,
            reporter.timer.is_due,
        )
        by_node, asked, waits, overdue = zip(*self._exchange.world.all_gather(own), strict=True)
        if any(overdue) and not reporter.due.saves and self._save_at < reporter.step:
            with self._step_lock:
                self._save_at = self._step_ahead()
        if self._context.snapshots is not None:
            self._context.snapshots.confirm(reporter.step)
        reporter.window.extend(
            {name: [float(node[name][i]) for node in by_node] for name in sorted(series)}
            for i in range(len(metrics))
        )
        try:
            reporter.record(max(waits), node.model if node else None)
        finally:  # The steps before a divergence are logged.
            reporter.write_logs()
        return any(asked)

    def _keep(self, reporter: Reporter, state: TrainState | None, sent: float, stops: bool) -> None:
        """Saves `state` if a checkpoint is due, and evaluates it if an evaluation is due.

        Raises an exception if the run must stop.

        `sent` is the mean number of bytes that a node sends per step, and `stops` says whether the
        run is interrupted at this step.
        """
        if state is not None:
            total = sent * reporter.step * self._context.run.traffic.relative_traffic(reporter.step)
            reporter.save_and_evaluate(state, total, stops)
        if stops or reporter.is_stopped or reporter.step == self._context.run.settings.steps:
            self._context.checkpoints.wait()
            self._exchange.world.barrier()  # Heartbeats continue until every process is done.
        if reporter.is_stopped:
            raise _StoppedError
        if stops:
            raise TrainingInterruptedError(reporter.step)
