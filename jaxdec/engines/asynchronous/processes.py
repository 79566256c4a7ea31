"""Asynchronous training with one worker per MPI process.

The lowest surviving rank is the leader. It counts gradients, writes the logs, and decides when to
copy every worker's model for a checkpoint or an evaluation. For work that involves all processes,
the leader sends a command, which each process executes on its main thread. Meanwhile, each process
keeps computing gradients and communicating on other threads, up to a `ReportSchedule`'s limit.
"""

import contextlib
import itertools
import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec.distributed.transport import TIMEOUT_SECONDS
from jaxdec.distributed.world import World
from jaxdec.engines import node
from jaxdec.engines.asynchronous import build, neighbour_logs, runner, shardings
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.mpi_endpoint import Counts, MpiEndpoint
from jaxdec.engines.asynchronous.process_replica import ProcessReplica
from jaxdec.engines.asynchronous.replica import Cut, Events
from jaxdec.engines.asynchronous.reporter import AsyncReporter
from jaxdec.engines.asynchronous.trace import digest
from jaxdec.engines.asynchronous.worker import LAST_CUT, POLL, Cuts, GradientRecord
from jaxdec.errors import (
    LeaderFailedError,
    PeerLostError,
    PeerTimeoutError,
    TrainingDivergedError,
    TrainingInterruptedError,
    WorkerLostError,
    print_warning,
)
from jaxdec.loop.reporting.throughput import BatchTally
from jaxdec.loop.run_context import RunContext
from jaxdec.run import logged_loss
from jaxdec.topology import pairs as graph
from jaxdec.workdir.checkpoint import Window
from jaxdec.workdir.state import TrainState

_CHANNEL = "async"
_PROGRESS = "async progress"  # Its messages are also handled during a report.
HANG_WATCHDOGS = 10  # A device hangs if one program takes this many times `watchdog_seconds`.


def train(context: RunContext, world: World) -> dict[str, Any] | None:
    """Trains the asynchronous worker of this MPI process.

    On the lowest surviving rank, the result holds throughput, traffic and staleness statistics for
    the run's summary. On the other ranks it is None.
    """
    return _WorkerProcess(context, world).train()


class _ProcessReporter(AsyncReporter):
    """An `AsyncReporter` that has each MPI process save and evaluate its own model.

    The models are never gathered on one process.

    Attributes:
      model: The copy of this process's model made for the latest checkpoint or evaluation.
    """

    model: node.NodeModel

    def __init__(self, context: RunContext, group: Group, command: Callable[..., Any]):
        super().__init__(context, group, Cuts(group))
        self._command = command

    def _damage(self, parts: Mapping[int, Cut]) -> str:
        return max(self._command("damage"))

    def _hashes(self, parts: Mapping[int, Cut]) -> dict[int, str]:
        return dict(self._command("hash"))

    def _save_models(self, parts: Mapping[int, Cut], step: int) -> None:
        self._command("save", step, self.progress.saved())

    def _evaluate_models(self, parts: Mapping[int, Cut], step: int) -> TrainState:
        # The evaluation keeps this state's mean, so callbacks get it without the other processes.
        return self._command("evaluate", step, self._sent())

    def save_own(self, step: int, window: Window) -> None:
        """Starts saving the state of the node that this process trains, in the background.

        All processes must call this. `window` holds progress counters that are saved with the
        state, such as the number of gradients that each worker has applied.
        """
        self._write(step, node.host_state(self.model, step), window)

    def evaluate_own(self, step: int, sent: float) -> TrainState:
        """Evaluates this process's model, and returns the model as a `TrainState`.

        All processes must call this. `sent` is the mean number of bytes that a worker has sent so
        far, which is logged with the metrics.
        """
        state = node.host_state(self.model, step)
        self.evaluate(step, state, sent)
        return state


class _WorkerProcess:
    """Runs the worker of one MPI process, and exchanges control messages with other processes."""

    def __init__(self, context: RunContext, world: World):
        run, settings, rank = context.run, context.run.settings, world.rank
        self._context, self._world, self._transport = context, world, world.transport
        self._group = Group(graph.pairs(run.program.topology))
        self._cuts = Cuts(self._group)
        self._reporter = _ProcessReporter(context, self._group, self._command)
        self._commands: dict[str, Callable[..., Any]] = {
            "snapshot": self._snapshot,
            "hash": lambda: world.gather((rank, digest(self._reporter.model))),
            "damage": lambda: world.gather(self._reporter.failures.damage(self._reporter.model)),
            "save": self._reporter.save_own,
            "evaluate": self._reporter.evaluate_own,
            "settle": self._settle,
            "wait": context.checkpoints.wait,
            "end": self._end,
        }
        self._warnings: queue.SimpleQueue[str] = queue.SimpleQueue()  # Printed by the leader.
        first = self._reporter.progress.gradients
        self._counts = Counts(rank, settings.steps * settings.nodes, first)
        self._counts.allow(self._reporter.schedule.limit)
        # Without a worker that has its own data, the run would optimize another objective.
        self._needs_all = not (self._reporter.progress.rotates or settings.elastic)
        self._follows_loss = follows_loss = logged_loss.is_followed(run.program)
        update = build.make_update_fn(run.program, donate=True, follows_loss=follows_loss)
        gradient_fn = node.make_gradient_fn(run.program)
        sharding = shardings.worker_shardings(jax.local_devices(), settings.mesh.data)[0]
        is_flat = world.reduce(run.program.placement.platform == "gpu", any)  # All must send alike.
        replica = ProcessReplica(
            jax.device_put(node.take_model(context.state), sharding),
            update,
            settings.asynchronous.mode,
            first[rank],
            build.pairwise_average(settings, is_flat=is_flat),
            passes_count=True,
            shared=run.settings.shared_state,
        )
        build.compile_ahead(context, replica, gradient_fn)
        if follows_loss:
            self._follow_loss = build.loss_listener(run.program, [replica])
            context.log.on_loss = self._share_loss
        self._logs = neighbour_logs.NeighbourLogs(replica.events)
        self._endpoint = MpiEndpoint(
            world,
            self._group,
            self._counts,
            replica.like_sent(),
            self._warnings.put,
            reuses_buffers=True,
            logs=None if context.folder is None else self._logs,
        )
        self._worker = build.make_worker(
            context,
            rank,
            self._group,
            self._cuts,
            replica,
            self._endpoint,
            gradient_fn,
            self._after_gradient,
            self._warn,
        )
        # Numbers commands and snapshots. Those of a later leader are larger than all before.
        self._numbers = itertools.count((rank << 32) + 1)
        self._is_leader = rank == 0
        self._saved_without = 0  # How many workers were lost at the last extra checkpoint.
        self._announced_limit = 0.0  # The latest one at which the leader has told all to wait.
        self._following = threading.Lock()
        self._last_step: int | None = None
        self._divergence: str | None = None
        self._measured: dict[str, Any] | None = None

    def train(self) -> dict[str, Any] | None:
        """Runs the worker until the lowest surviving rank ends the run.

        That rank returns the statistics for the run's summary, and the others return None.
        """
        if not self._world.survives_failures:
            self._context.log.note(
                "mpirun was started without --with-ft ulfm, so the run stops if any process dies"
            )
        self._world.barrier()
        self._transport.is_asynchronous = True
        try:
            with self._transport.keep_alive(self._pulse):
                runner.run([self._worker], self._counts, self._watch, self._finish)
        finally:
            self._print_warnings()
            self._transport.is_asynchronous, self._transport.timeout = False, TIMEOUT_SECONDS
            self._transport.flush()
        self._world.members = self._survivors
        if self._divergence is not None:
            raise TrainingDivergedError(self._divergence)
        if self._needs_all and (lost := set(self._group.workers) - set(self._survivors)):
            raise WorkerLostError(sorted(lost), self._last_step, self._context.folder is not None)
        if self._last_step is not None and self._last_step < self._context.run.settings.steps:
            raise TrainingInterruptedError(self._last_step)
        return self._measured

    def _pulse(self) -> None:
        """Does what must not wait for the device, as all other threads may."""
        self._print_warnings()
        self._follow_progress()
        self._endpoint.keep_alive(HANG_WATCHDOGS * self._context.run.settings.watchdog_seconds)

    def _follow_progress(self) -> None:
        """Receives the workers' gradients, and tells them all when they have reached their limit.

        Otherwise, each would learn that only from its neighbours, which by then may be waiting.
        """
        with self._following:
            for _, message in iter(lambda: self._transport.take(_PROGRESS), None):
                match message:
                    case ["gradient", fields]:
                        record = GradientRecord(*fields)
                        record = record._replace(tally=BatchTally(*record.tally))
                        self._reporter.records.append(record)
                        self._counts.merge([(record.worker, record.number + 1)])
                    case ["counts", known]:
                        self._counts.merge(enumerate(known))
            limit = self._reporter.schedule.limit
            if self._is_leader and self._announced_limit < limit <= self._counts.applied:
                self._announced_limit = limit
                self._transport.post_to_peers(_PROGRESS, ["counts", self._counts.known])

    def _share_loss(self, loss: float) -> None:
        """Gives all workers a loss that the leader has logged."""
        self._transport.post_to_peers(_CHANNEL, ["loss", loss])
        self._follow_loss(loss)

    def _print_warnings(self) -> None:
        while not self._warnings.empty() and self._world.rank == self._group.leader:
            print_warning(self._warnings.get())

    def _after_gradient(self, record: GradientRecord) -> None:
        """Reports a gradient to the leader, and pauses training during a network outage.

        Without the pause, the models would use up the run's steps while they drift apart. It also
        applies while a worker is silent whose data the run needs.
        """
        transport, metrics = self._transport, jax.tree.map(float, record.metrics)
        transport.post(
            self._group.leader, _PROGRESS, ["gradient", record._replace(metrics=metrics)]
        )
        while any(self._needs_all or not transport.is_local(x) for x in tuple(transport.silent)):
            if self._worker.disconnected.wait(POLL):
                return

    def _watch(self) -> None:
        """Handles the pending control messages from other MPI processes during training.

        On the lowest surviving rank, this method also writes logs, evaluates the models and saves a
        checkpoint when these tasks are due.
        """
        self._handle_messages()
        if self._needs_all and self._group.lost:  # Only the final checkpoint is left to do.
            self._counts.close()
            return
        if self._context.terminated.is_set():
            self._counts.close()
        if self._is_leader and self._divergence is None:
            with self._sharing_errors():
                self._report_if_due()

    def _report_if_due(self) -> None:
        # After a loss, the trace needs the events that the lost worker kept for its neighbours, and
        # mpirun may soon end the whole job.
        reporter, lost = self._reporter, len(self._group.lost)
        saves, self._saved_without = lost > self._saved_without, lost
        if not (reporter.needs_snapshot(self._counts) or saves):
            return
        reporter.report(self._command("snapshot", next(self._numbers), reporter.logged), saves)
        if reporter.stopped_at is not None:
            self._counts.close()
            self._transport.post_to_peers(_CHANNEL, ["stop"])
        else:
            self._counts.allow(reporter.schedule.limit)
            self._transport.post_to_peers(_CHANNEL, ["reported", reporter.schedule.reported])

    def _finish(self) -> None:
        """Stops all workers, and waits until the final models have been saved and evaluated."""
        self._transport.post_to_peers(_CHANNEL, ["stop"])
        while self._last_step is None and not self._is_leader:
            time.sleep(POLL / 5)
            self._handle_messages()
        if self._last_step is None:
            step = self._context.run.settings.steps
            with self._sharing_errors():
                self._command("settle")
                parts = self._command("snapshot", LAST_CUT, self._reporter.logged)
                self._handle_messages()
                try:
                    if self._divergence is None:
                        self._measured = self._reporter.end(parts, self._counts)
                except TrainingInterruptedError as error:
                    step = error.step
                self._command("wait")
            self._command("end", step, self._divergence)

    def _command(self, name: str, *args: Any) -> Any:
        """Calls the handler `name`, such as "save" or "evaluate", with `args` on all processes.

        If a process dies meanwhile, the call is repeated on the surviving ones.
        """
        while True:
            command = self._group.living, next(self._numbers), name, args
            self._transport.post_to_peers(_CHANNEL, ["command", command, self._counts.known])
            with contextlib.suppress(PeerLostError):
                return self._execute(*command)

    def _execute(self, members: Sequence[int], number: int, name: str, args: Sequence[Any]) -> Any:
        with self._world.among(members, f"command {number}"):
            return self._commands[name](*args)

    def _snapshot(self, number: int, logged: Sequence[int]) -> dict[int, Cut]:
        """Copies this process's model for a checkpoint or evaluation. All processes must call it.

        `number` is the sequence number of that checkpoint or evaluation. The copy is not sent to
        other processes.

        The lowest surviving rank returns a dict keyed by worker, including the lost ones. Each
        entry holds the worker's gradient count, and its events after the first `logged[worker]`.
        The other ranks return an empty dict.
        """
        if self._follows_loss:
            # An average can make a worker copy its model before it gets here. All copies must have
            # seen the same losses, or the learning rates of a resumed run could differ for good.
            self._world.barrier()
        parts, rank = self._cuts.rest(), self._world.rank
        self._cuts.newest = number
        self._wait_for_worker(lambda: rank in parts and parts[rank].number >= number)
        own, lost = parts[rank], sorted(set(self._group.workers) - set(self._world.members))
        self._reporter.model = own.model
        log = self._worker.replica.events.between(logged[rank], own.logged)
        kept = [self._logs.of(worker, logged[worker]) for worker in lost]
        gathered = self._world.gather((rank, own.gradients, list(map(np.array, log.columns)), kept))
        if not gathered:
            return {}
        counts = {worker: count for worker, count, *_ in gathered}
        self._counts.merge(counts.items())
        events = {worker: Events(*columns) for worker, _, columns, _ in gathered}
        for i, worker in enumerate(lost):
            found = neighbour_logs.joined((kept[i] for *_, kept in gathered), logged[worker])
            if found is None:
                self._reporter.untraced.add(worker)
            counts[worker], events[worker] = self._counts.known[worker], found or Events()
        empty = node.NodeModel(None, None, None)
        return {i: Cut(empty, counts[i], x, number, logged[i] + len(x)) for i, x in events.items()}

    def _settle(self) -> None:
        """Waits until this worker has finished its last gradient and its last model exchange.

        It then sends the final gradient counts to the lowest surviving rank, which writes the logs.
        """
        self._wait_for_worker(self._worker.settled.is_set)
        for known in self._world.gather(self._counts.known):
            self._counts.merge(enumerate(known))

    def _end(self, step: int, divergence: str | None) -> None:
        """Ends the run at `step`. `divergence` is the error message if training has diverged."""
        self._last_step, self._divergence, self._survivors = step, divergence, self._world.members

    def _wait_for_worker(self, condition: Callable[[], bool]) -> None:
        """Waits until the worker's communication thread has made `condition()` true.

        Raises `RuntimeError` if that thread fails first. The run then reports the exception that
        ended the thread, rather than this `RuntimeError`.
        """
        self._transport.wait(lambda: condition() or self._worker.disconnected.is_set())
        if not condition():
            raise RuntimeError(f"the communication thread of worker {self._world.rank} has failed")

    @contextlib.contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        """Ends the run on all processes if the `with` block raises on the coordinating process."""
        try:
            yield
        except TrainingDivergedError as error:  # The run winds down, so that another can follow.
            self._divergence = str(error)
            self._counts.close()
        except PeerTimeoutError:  # The other side of the outage may go on.
            raise
        except Exception as error:
            self._transport.post_to_peers(_CHANNEL, ["error", str(error)])
            raise

    def _warn(self, text: str) -> None:
        """Sends a warning to the lowest surviving rank, which prints it."""
        self._transport.post(self._group.leader, _CHANNEL, ["warning", text])

    def _handle_messages(self) -> None:
        """Handles the control messages that other processes have sent.

        If all lower ranks have died, this process also takes over logging and coordinating the run.
        """
        self._wait_for_worker(lambda: not self._worker.disconnected.is_set())
        self._transport.poll()
        self._follow_progress()
        for _, message in iter(lambda: self._transport.take(_CHANNEL), None):
            match message:
                case ["reported", step]:
                    self._reporter.schedule.note_report(step)
                    self._counts.allow(self._reporter.schedule.limit)
                case ["loss", loss]:
                    self._follow_loss(loss)
                case ["warning", text]:
                    self._warnings.put(text)
                case ["stop"]:
                    self._counts.close()
                case ["command", command, known]:
                    self._counts.merge(enumerate(known))  # In case this process must take over.
                    with contextlib.suppress(PeerLostError):  # The leader repeats the command.
                        self._execute(*command)
                case ["error", text]:
                    raise LeaderFailedError(text)
        if not self._is_leader and self._world.rank == self._group.leader:
            self._is_leader = True
            self._reporter.take_over(self._counts.known, self._worker.replica.events)
