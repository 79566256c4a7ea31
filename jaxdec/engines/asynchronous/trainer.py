"""The entry point of the async engine, and its training loop for workers that are threads."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jaxdec import limits, storage
from jaxdec.engines import node
from jaxdec.engines.asynchronous import build, processes, runner, shardings, thread_endpoint
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.host_state import HostStore, Threads
from jaxdec.engines.asynchronous.replica import Cut, Replica
from jaxdec.engines.asynchronous.reporter import AsyncReporter
from jaxdec.engines.asynchronous.worker import LAST_CUT, Cuts, Tickets
from jaxdec.engines.mpi import trainer as mpi
from jaxdec.loop.lifecycle import start_run
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.store import Store
from jaxdec.run import logged_loss
from jaxdec.run.run import Run
from jaxdec.topology import pairs as graph

# Seconds that a neighbour may take to answer, unless `watchdog_seconds` is larger.
DEADLINE = 60.0


def train_run(run: Run, folder: storage.Path | None) -> Store:
    """Trains a run with MPI processes or threads unless it has finished, and returns its store."""
    if world := getattr(run.processes, "world", None):
        return mpi.train(run, folder, processes.train, world)
    remedy = "each asynchronous worker is a thread, so simulate them with clock.enabled=True"
    limits.ON_A_HOST.check("nodes", run.settings.nodes, remedy)
    store = Store(run, folder)
    has_gpus = run.program.placement.platform == "gpu"
    if has_gpus and jax.local_device_count() >= 2 * run.settings.mesh.data:
        store = HostStore(run.with_program(processes=Threads()), folder)
    with start_run(store) as context:
        if context is not None:
            store.measured = train(context)
    return store


def train(context: RunContext) -> dict[str, Any]:
    """Trains with asynchronous workers, and returns throughput and staleness statistics.

    The run computes `config.steps` × `config.nodes` gradients in total, each on whichever worker is
    free. The workers are threads of this process.
    """
    run, settings = context.run, context.run.settings
    group = Group(graph.pairs(run.program.topology))
    cuts = Cuts(group)
    reporter = AsyncReporter(context, group, cuts)
    every = shardings.worker_shardings(jax.local_devices(), settings.mesh.data)
    follows_loss = logged_loss.is_followed(run.program)
    update = build.make_update_fn(run.program, follows_loss=follows_loss)
    gradient_fn = node.make_gradient_fn(run.program)
    first = reporter.progress.gradients
    make_replica = functools.partial(build.replica, is_flat=isinstance(run.processes, Threads))
    replicas = [
        make_replica(run.settings, update, context.state, i, first[i], every[i % len(every)])
        for i in group.workers
    ]
    if follows_loss:
        context.log.on_loss = build.loss_listener(run.program, replicas)
    deadline = max(DEADLINE, settings.watchdog_seconds)
    endpoints = thread_endpoint.connect(settings.nodes, every, deadline)
    for replica in replicas[: len(every)]:
        build.compile_ahead(context, replica, gradient_fn)
    record, warn = reporter.records.append, context.log.note
    workers = [
        build.make_worker(
            context, i, group, cuts, replicas[i], endpoints[i], gradient_fn, record, warn
        )
        for i in group.workers
    ]
    for worker in workers:
        worker.rejoin = Rejoining(worker.number, group, replicas, warn)
    tickets = Tickets(settings.steps * settings.nodes, first=sum(first))
    tickets.allow(reporter.schedule.limit)

    def watch() -> None:
        reporter.watch(tickets)
        if context.terminated.is_set() or reporter.stopped_at is not None:
            tickets.close()
        tickets.allow(reporter.schedule.limit)

    try:
        runner.run(workers, tickets, watch)
    except BaseException:
        reporter.keep_trace(_last_parts(replicas), tickets)
        raise
    return reporter.end(_last_parts(replicas), tickets)


class Rejoining:
    """Restarts a failed worker from a neighbour's model.

    The worker holds this object as its `rejoin` callback, and calls it with the error.

    Args:
      worker: The index of the worker.
      group: All workers.
      replicas: Each worker's model and optimizer state.
      warn: Called with a message at each restart.
    """

    def __init__(
        self, worker: int, group: Group, replicas: Sequence[Replica], warn: Callable[[str], None]
    ):
        self._worker, self._replicas, self._warn = worker, replicas, warn
        self._neighbour = group.neighbours(worker)[0]
        self._next_restart_id = worker  # No two workers use the same id.

    def __call__(self, error: Exception) -> None:
        self._warn(
            f"worker {self._worker} failed and restarts from the model of worker "
            f"{self._neighbour}: {error!r}"
        )
        lent = self._replicas[self._neighbour].lend(self._next_restart_id)
        self._replicas[self._worker].join(self._next_restart_id, lent)
        self._next_restart_id += len(self._replicas)


def _last_parts(replicas: Sequence[Replica]) -> dict[int, Cut]:
    return {i: replica.cut(LAST_CUT) for i, replica in enumerate(replicas)}
