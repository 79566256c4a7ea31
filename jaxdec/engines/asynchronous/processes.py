"""Asynchronous training with one worker per MPI process.

The lowest surviving rank is the leader. It counts gradients, writes the logs, and decides when to
take a global snapshot. For work that involves all processes, it sends a command that each of them
executes on its main thread, while the worker's two threads keep training.
"""

import contextlib
import itertools
import queue
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from jaxdec.distributed.world import World
from jaxdec.engines import node
from jaxdec.engines.asynchronous import build, runner, shardings
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.mpi_endpoint import Counts, MpiEndpoint
from jaxdec.engines.asynchronous.replica import Cut, Events
from jaxdec.engines.asynchronous.reporter import AsyncReporter
from jaxdec.engines.asynchronous.worker import LAST_CUT, POLL, Cuts, GradientRecord
from jaxdec.errors import LeaderFailedError, PeerLostError, TrainingInterruptedError
from jaxdec.topology import pairs as graph
from jaxdec.training.run_context import RunContext

_CHANNEL = "async"


def train(session: RunContext, world: World) -> dict[str, Any] | None:
    """Trains this process's worker. Returns the summary's measurements on the leader, else None."""
    return _Process(session, world).train()


class _Process:
    """One worker, and the control messages between its process and the others."""

    def __init__(self, session: RunContext, world: World):
        run, settings, rank = session.run, session.run.settings, world.rank
        self._session, self._world, self._transport = session, world, world.transport
        self._group = Group(graph.pairs(run.topology))
        self._cuts = Cuts(self._group)
        self._reporter = AsyncReporter(session, self._group, Cuts(self._group))
        self._warnings: queue.SimpleQueue[str] = queue.SimpleQueue()  # Printed by the leader.
        first = self._reporter.progress.gradients
        self._counts = Counts(rank, settings.steps * settings.nodes, first)
        update, gradient_fn = build.make_update_fn(run), node.make_gradient_fn(run)
        sharding = shardings.worker_shardings(jax.local_devices(), settings.mesh.data)[0]
        replica = build.replica(run, update, session.state, rank, first[rank], sharding)
        build.compile_ahead(session, replica, gradient_fn)
        self._worker = build.make_worker(
            session,
            rank,
            self._group,
            self._cuts,
            replica,
            MpiEndpoint(world, self._group, self._counts, replica.like_sent(), self._warnings.put),
            gradient_fn,
            lambda r: self._report("gradient", r._replace(metrics=jax.tree.map(float, r.metrics))),
            lambda message: self._report("warning", message),
        )
        # Numbers commands and snapshots. Those of a later leader are larger than all before.
        self._numbers = itertools.count((rank << 32) + 1)
        self._is_leader = rank == 0
        self._last_step: int | None = None
        self._measured: dict[str, Any] | None = None

    def train(self) -> dict[str, Any] | None:
        """Runs the worker until the leader ends the run. See the module's `train`."""
        if not self._world.survives_failures:
            self._warnings.put(
                "mpirun was started without --with-ft ulfm, so the run stops if any process dies"
            )
        self._world.meet()
        try:
            runner.run([self._worker], self._counts, self._watch, self._finish)
        finally:
            self._transport.flush()
        if self._last_step is not None and self._last_step < self._session.run.settings.steps:
            raise TrainingInterruptedError(self._last_step)
        return self._measured

    def _watch(self) -> None:
        """Handles messages, and on the leader does the reporting that is due."""
        self._handle_messages()
        if self._session.terminated.is_set():
            self._counts.close()
        if self._is_leader:
            with self._sharing_errors():
                if self._reporter.needs_snapshot():
                    self._reporter.report(self._command(self._snapshot, next(self._numbers)))

    def _finish(self) -> None:
        """Stops all workers, and waits for the leader to save and evaluate the final models."""
        self._transport.post_to_peers(_CHANNEL, ["stop"])
        while self._last_step is None and not self._is_leader:
            time.sleep(POLL / 5)
            self._handle_messages()
        if self._last_step is None:
            step = self._session.run.settings.steps
            with self._sharing_errors():
                self._command(self._settle)
                parts = self._command(self._snapshot, LAST_CUT)
                self._handle_messages()
                try:
                    self._measured = self._reporter.end(parts, self._counts)
                except TrainingInterruptedError as error:
                    step = error.step
            self._command(self._end, step)

    def _command(self, method: Callable[..., Any], *args: Any) -> Any:
        """Runs a method on all processes, and repeats it with the survivors if one is lost."""
        while True:
            team = self._group.living, f"command {next(self._numbers)}"
            self._transport.post_to_peers(_CHANNEL, ["command", team, method.__name__, args])
            with contextlib.suppress(PeerLostError):
                return method(self._world.subgroup(*team), *args)

    def _snapshot(self, team: World, number: int) -> dict[int, Cut]:
        """Takes a global snapshot, and returns its parts on the leader."""
        self._cuts.newest, parts, rank = number, self._cuts.rest(), team.rank
        self._wait_for_worker(lambda: rank in parts and parts[rank].events[-1].number >= number)
        model, gradients, events = parts[rank]
        leaves, structure = jax.tree.flatten(model)
        gathered = team.gather((rank, leaves, gradients, list(map(np.array, events.columns))))
        return {
            worker: Cut(jax.tree.unflatten(structure, leaves), gradients, Events(*columns))
            for worker, leaves, gradients, columns in gathered
        }

    def _settle(self, team: World) -> None:
        """Waits for the last gradients and exchanges, and sends the final counts to the leader."""
        self._wait_for_worker(self._worker.settled.is_set)
        for known in team.gather(self._counts.known):
            self._counts.merge(known)

    def _end(self, team: World, step: int) -> None:
        """Ends the run at `step`. Later collectives involve only the survivors."""
        self._last_step, self._world.members = step, team.members

    def _wait_for_worker(self, condition: Callable[[], bool]) -> None:
        """Waits for the communication thread. If that fails, its own error is the one reported."""
        self._transport.wait(lambda: condition() or self._worker.disconnected.is_set())
        if not condition():
            raise RuntimeError(f"the communication thread of worker {self._world.rank} has failed")

    @contextlib.contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        """Makes an error of the leader inside the block end all processes."""
        try:
            yield
        except Exception as error:
            self._transport.post_to_peers(_CHANNEL, ["error", str(error)])
            raise

    def _report(self, *message: Any) -> None:
        """Sends a control message to the leader."""
        self._transport.post(self._group.leader, _CHANNEL, message)

    def _handle_messages(self) -> None:
        """Handles the control messages that have arrived, and takes over from a lost leader."""
        self._wait_for_worker(lambda: not self._worker.disconnected.is_set())
        self._transport.poll()
        for _, message in iter(lambda: self._transport.take(_CHANNEL), None):
            match message:
                case ["gradient", record]:
                    self._reporter.records.put(GradientRecord(*record))
                case ["warning", text]:
                    self._warnings.put(text)
                case ["stop"]:
                    self._counts.close()
                case ["command", team, name, args]:
                    with contextlib.suppress(PeerLostError):  # The leader repeats the command.
                        getattr(self, name)(self._world.subgroup(*team), *args)
                case ["error", text]:
                    raise LeaderFailedError(text)
        if not self._is_leader and self._world.rank == self._group.leader:
            self._is_leader = True
            self._reporter.take_over(self._counts.known)
        while self._is_leader and not self._warnings.empty():
            self._session.log.note(self._warnings.get())
