"""Asynchronous training with one worker per process, the first of which writes the outputs."""

import queue
import threading
import time
from collections.abc import Callable
from typing import Any

import jax

from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous import build, engine, shardings
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.messages import Messages
from jaxdec.engines.asynchronous.mpi import Counts, Endpoint
from jaxdec.engines.asynchronous.replica import Cut
from jaxdec.engines.asynchronous.reporter import AsyncReporter
from jaxdec.engines.asynchronous.trainer import compile_ahead, make_worker
from jaxdec.engines.asynchronous.worker import LAST_CUT, POLL, Cuts, GradientRecord
from jaxdec.errors import LeaderFailedError, TrainingInterruptedError
from jaxdec.topology import pairs as graph
from jaxdec.training.run_context import RunContext


def train(session: RunContext, world: World) -> dict[str, Any] | None:
    """Train this process's worker; returns the summary's measurements on the leader.

    The first of the living processes, the leader, writes for all; where it is lost, the next one
    goes on with that.
    """
    process = _Process(session, world)
    process.compile()
    try:
        engine.run([process.worker], process.counts, process.watch, process.finish)
    finally:
        process.messages.flush()
    return process.measured


class _SharedCuts(Cuts):
    """Consistent cuts through all processes, whose parts are sent to the leader."""

    def __init__(self, group: Group, messages: Messages):
        super().__init__(group)
        self._messages = messages

    def ask(self) -> bool:
        is_new = super().ask()
        if is_new:
            self._messages.broadcast(("cut", self.newest))
        return is_new

    def give(self, worker: int, part: Cut) -> None:
        self._messages.post(self._group.leader, ("part", worker, jax.device_get(part)))

    def put(self, worker: int, part: Cut) -> None:
        """Store a part on the leader, unless a former leader asked for it."""
        if part.events[-1].number == self.newest:
            super().give(worker, part)


class _Process:
    """One worker, and the notes between its process and the others."""

    def __init__(self, session: RunContext, world: World):
        run, config = session.run, session.run.config
        self._session, self._world, self._me = session, world, world.rank
        self._group = Group(graph.pairs(run.topology))
        self._said: queue.SimpleQueue[str] = queue.SimpleQueue()  # for the leader to repeat
        self.messages = Messages(world, self._group, self._said.put)
        self.messages.handle = self._handle
        self._cuts = _SharedCuts(self._group, self.messages)
        self._reporter = AsyncReporter(session, self._group, self._cuts)
        first = self._reporter.progress.gradients
        self.counts = Counts(self._me, config.steps * config.nodes, first)
        self._gradient_fn = build.make_gradient_fn(run)
        self._replica = build.replica(
            run,
            build.make_update_fn(run),
            session.state,
            self._me,
            first[self._me],
            shardings.worker_shardings(jax.local_devices(), config.mesh.data)[0],
        )
        self.worker = make_worker(
            session,
            self._me,
            self._group,
            self._cuts,
            self._replica,
            Endpoint(self.messages, self.counts, self._replica.like_sent()),
            self._gradient_fn,
            self._record,
            lambda message: self.messages.post(self._group.leader, ("warn", message)),
        )
        self._leads = self._me == self._group.leader
        self._done: set[int] = set()
        self._finals: dict[int, Cut] = {}
        self._failure: str | None = None
        self._is_stopped = False
        self._over = threading.Event()
        self._ended_at: int | None = None
        self.measured: dict[str, Any] | None = None

    def compile(self) -> None:
        """Compile, all processes at once, so that nobody waits for another one later."""
        compile_ahead(self._session, self._replica, self._gradient_fn)
        if self._leads and not self._world.survives_failures:
            self._session.log.note(
                "the death of one process will end all: mpirun runs without --with-ft ulfm"
            )
        self._world.meet()

    def watch(self) -> None:
        """Check for failures and write what is due; called repeatedly while the worker computes."""
        self._check()
        if self._session.terminated.is_set() and not self._is_stopped:
            self._is_stopped = True
            self.messages.broadcast(("stop",))
            self.counts.close()
        if self._is_leader_now():
            self._as_leader(self._reporter.watch)

    def finish(self) -> None:
        """Wait until all workers have ended, and send the model to the leader, or write it."""
        note = ("done", self._me, self.counts.known)
        self.messages.broadcast(note)
        self._done.add(self._me)
        self._wait(lambda: self._done >= set(self._group.living))
        part = jax.device_get(self._replica.cut(LAST_CUT))
        told: int | None = None
        while not self._over.is_set():
            if self._is_leader_now():
                self._finals[self._me] = part
                self._wait(lambda: set(self._finals) >= set(self._group.living))
                self._as_leader(self._write)
                return
            if told != self._group.leader:
                told = self._group.leader
                self.messages.post(told, ("final", self._me, part))
            self._check()
            self._over.wait(POLL)
        if self._ended_at is not None:
            raise TrainingInterruptedError(self._ended_at)

    def _write(self) -> None:
        finals = {worker: self._finals[worker] for worker in self._group.living}
        try:
            self.measured = self._reporter.end(finals, self.counts)
        except TrainingInterruptedError as error:
            self.messages.broadcast(("over", error.step))
            raise
        self.messages.broadcast(("over", None))

    def _is_leader_now(self) -> bool:
        if not self._leads and self._me == self._group.leader:
            self._leads = True
            self._reporter.take_over(self.counts.known)
        while self._leads and not self._said.empty():
            self._session.log.note(self._said.get())
        return self._leads

    def _as_leader(self, do: Callable[[], None]) -> None:
        """Call a function of the leader; where it fails, all processes end with its error."""
        try:
            do()
        except TrainingInterruptedError:
            raise
        except Exception as error:
            self.messages.broadcast(("failed", str(error)))
            raise

    def _wait(self, done: Callable[[], bool]) -> None:
        while not done():
            self._check()
            time.sleep(POLL / 5)

    def _check(self) -> None:
        if self._failure is not None:
            raise LeaderFailedError(self._failure)

    def _record(self, record: GradientRecord) -> None:
        record = record._replace(metrics=jax.tree.map(float, record.metrics))
        self.messages.post(self._group.leader, ("gradient", record))

    def _handle(self, source: int, note: Any) -> None:
        """Handle a note; called by the communicating thread."""
        match note:
            case ("gradient", record):
                self._reporter.records.put(record)
            case ("cut", number):
                self._cuts.newest = max(self._cuts.newest, number)
            case ("part", worker, part):
                self._cuts.put(worker, part)
            case ("stop",):
                self._is_stopped = True
                self.counts.close()
            case ("done", worker, known):
                self.counts.merge(known)
                self._done.add(worker)
            case ("final", worker, part):
                self._finals[worker] = part
            case ("over", step):
                self._ended_at = step
                self._over.set()
            case ("failed", message):
                self._failure = message
                self.counts.close()
            case ("warn", message):
                self._said.put(message)
            case ("lost", workers, why):
                self.messages.lose(workers, why)
            case _:
                raise ValueError(f"process {source} sent {note!r}")
