"""Asynchronous training: builds the workers of a run, and trains them."""

import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous import build, engine, shardings, threads
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.replica import Cut, Replica
from jaxdec.engines.asynchronous.reporter import AsyncReporter
from jaxdec.engines.asynchronous.worker import (
    LAST_CUT,
    Cuts,
    Endpoint,
    GradientRecord,
    Tickets,
    Worker,
)
from jaxdec.topology import pairs as graph
from jaxdec.training.run_context import RunContext

# Seconds that a neighbour may take to answer.
DEADLINE = 60.0


def train(session: RunContext, world: World | None = None) -> dict[str, Any] | None:
    """Train with workers that average in pairs; returns the measurements for the summary.

    `config.steps` times `config.nodes` gradients are taken in all, by whichever worker is ready.
    Workers are the processes of a world, or else threads of this one.
    """
    if world is not None:
        from jaxdec.engines.asynchronous import processes  # made of what is below

        return processes.train(session, world)
    run, config = session.run, session.run.config
    group = Group(graph.pairs(run.topology))
    cuts = Cuts(group)
    reporter = AsyncReporter(session, group, cuts)
    every = shardings.worker_shardings(jax.local_devices(), config.mesh.data)
    update, gradient_fn = build.make_update_fn(run), build.make_gradient_fn(run)
    first = reporter.progress.gradients
    replicas = [
        build.replica(run, update, session.state, i, first[i], every[i % len(every)])
        for i in group.workers
    ]
    endpoints = threads.connect(config.nodes, every, DEADLINE)
    for replica in replicas[: len(every)]:
        compile_ahead(session, replica, gradient_fn)
    record, warn = reporter.records.put, session.log.note
    workers = [
        make_worker(session, i, group, cuts, replicas[i], endpoints[i], gradient_fn, record, warn)
        for i in group.workers
    ]
    for worker in workers:
        worker.rejoin = Rejoining(worker.number, group, replicas, warn)
    tickets = Tickets(config.steps * config.nodes, first=sum(first))

    def watch() -> None:
        reporter.watch()
        if session.terminated.is_set():
            tickets.close()

    try:
        engine.run(workers, tickets, watch)
    except BaseException:
        reporter.keep_trace(_last_parts(replicas), tickets)
        raise
    return reporter.end(_last_parts(replicas), tickets)


class Rejoining:
    """Restarts a worker whose gradient failed from a neighbour's model; a `Worker.rejoin`.

    Args:
      worker: its number.
      group: which it is of.
      replicas: of all of them.
      warn: is told.
    """

    def __init__(
        self, worker: int, group: Group, replicas: Sequence[Replica], warn: Callable[[str], None]
    ):
        self._worker, self._replicas, self._warn = worker, replicas, warn
        self._neighbour = group.neighbours(worker)[0]
        self._joining = worker  # a number of its own for each time

    def __call__(self, error: Exception) -> None:
        self._warn(
            f"worker {self._worker} failed, and begins again from the model of worker "
            f"{self._neighbour}: {error!r}"
        )
        lent = self._replicas[self._neighbour].lend(self._joining)
        self._replicas[self._worker].join(self._joining, lent)
        self._joining += len(self._replicas)


def _last_parts(replicas: Sequence[Replica]) -> dict[int, Cut]:
    return {i: replica.cut(LAST_CUT) for i, replica in enumerate(replicas)}


def compile_ahead(session: RunContext, replica: Replica, gradient_fn: build.GradientFn) -> None:
    """Compile a worker's functions before the run, so that no neighbour waits for them."""
    _, grads, _ = gradient_fn(0, replica.model, build.first_batch(session.run), 0)
    replica.compile(grads)


def make_worker(
    session: RunContext,
    number: int,
    group: Group,
    cuts: Cuts,
    replica: Replica,
    endpoint: Endpoint,
    gradient_fn: build.GradientFn,
    record: Callable[[GradientRecord], None],
    warn: Callable[[str], None],
) -> Worker:
    """A worker of a run, as its config says."""
    config = session.run.config
    first = replica.gradients
    return Worker(
        number=number,
        group=group,
        replica=replica,
        endpoint=endpoint,
        gradient=functools.partial(gradient_fn, number),
        batches=functools.partial(build.batches, session.run, number),
        record=record,
        cuts=cuts,
        first=first,
        hold=_slow(config.asynchronous.slow_factor if number == 0 else 1.0),
        warn=warn,
        seed=config.seed,
    )


def _slow(factor: float) -> Callable[[float], None]:
    """Sleep until a gradient took `factor` times as long."""
    return lambda seconds: time.sleep((factor - 1) * seconds)
