"""Live workers that compute next to nothing, and what became of their models; see run.py.

Run: python -m experiments.async_engine.node [--workers=4 ...], all in threads; under mpirun, one a
     process. Prints what it measured as lines of JSON.
"""

import argparse
import itertools
import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from configs import default
from jaxdec import topology
from jaxdec._typing import PyTree
from jaxdec.distributed import world
from jaxdec.engines.asynchronous import engine, threads
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.messages import Messages
from jaxdec.engines.asynchronous.mpi import Counts
from jaxdec.engines.asynchronous.mpi import Endpoint as MpiEndpoint
from jaxdec.engines.asynchronous.replica import KINDS, Event, Model, Replica
from jaxdec.engines.asynchronous.shardings import worker_shardings
from jaxdec.engines.asynchronous.worker import (
    Counter,
    Cuts,
    Endpoint,
    GradientRecord,
    Tickets,
    Worker,
)
from jaxdec.engines.host import steps
from jaxdec.engines.host.exchange import Exchange, messages_of
from jaxdec.topology import pairs as graph
from jaxdec.training.build import build

WIDTH = 1000  # of a model whose rows are alike: one that is not was torn
WARM = 2  # steps of the all-reduce that compile, and are not timed
FEWEST = 4  # of it that are, however long they take
START = 4.0  # seconds that rates leave out: the first exchanges open connections and map memory


class Report(NamedTuple):
    """What a worker left."""

    worker: int
    seconds: list[float]  # of the host's monotonic clock, when its gradients were applied
    exchanges: list[float]  # seconds of those that it asked for
    idle: dict[int, int]  # exchanges without a gradient amid them, and the bits that they left
    torn: int  # models with rows that differ
    row: np.ndarray  # of its model


class Watched(Replica):
    """A replica that keeps the bits of its model after exchanges that no gradient disturbed."""

    def __init__(self, *args: Any):
        super().__init__(*args)
        self.idle: dict[int, int] = {}

    def average(self, exchange: int, own: Any, other: PyTree) -> None:
        super().average(exchange, own, other)
        params = self.model.params
        began = Event("snapshot", exchange)
        amid = itertools.takewhile(lambda event: event != began, reversed(self.events))
        if all(event.kind != "apply" for event in amid):
            self.idle[exchange] = int(bits(params["w"]))


@jax.jit
def bits(x: jax.Array) -> jax.Array:
    """A number that another order of entries, or another bit of one, changes."""
    weights = 2 * jnp.arange(x.size, dtype=np.uint32) + 1
    return jnp.sum(jax.lax.bitcast_convert_type(x, np.uint32).reshape(-1) * weights)


@jax.jit
def is_torn(x: jax.Array) -> jax.Array:
    """Whether rows differ."""
    return jnp.any(x != x[:1])


@jax.jit
def kicked(kick: PyTree, opt_state: PyTree, params: PyTree, step: int) -> tuple[PyTree, PyTree]:
    """The update: the same row is added to all rows."""
    del step
    return jax.tree.map(jnp.add, params, kick), opt_state


def idled(kick: PyTree, opt_state: PyTree, params: PyTree, step: int) -> tuple[PyTree, PyTree]:
    """The update of pure gossip: none."""
    del kick, step
    return params, opt_state


def row(worker: int, number: int) -> np.ndarray:
    """What a worker's gradient adds to every row; −1: the rows that it begins with."""
    rng = np.random.default_rng([worker, number + 1])
    return rng.normal(size=(1, WIDTH)).astype(np.float32)


class Late:
    """An endpoint whose worker is late, by random times."""

    def __init__(self, endpoint: Any, delays: Iterator[float]):
        self._endpoint, self._delays = endpoint, delays

    def ask(self, *args: Any) -> Any:
        time.sleep(next(self._delays))
        answer = self._endpoint.ask(*args)
        time.sleep(next(self._delays))
        return answer

    def next_request(self) -> Any:
        request = self._endpoint.next_request()
        if request is not None:
            time.sleep(next(self._delays))
        return request

    def __getattr__(self, name: str) -> Any:
        return getattr(self._endpoint, name)


class Part:
    """A worker of the measurement, and its report."""

    def __init__(self, args: argparse.Namespace, number: int, group: Group):
        self._args, self._number, self._group, self._torn = args, number, group, 0
        (place, *_) = worker_shardings(jax.devices())
        params = {"w": jax.device_put(np.repeat(row(number, -1), args.rows, axis=0), place)}
        update = kicked if args.kicks else idled
        self.replica = Watched(Model(params, (), ()), update)
        self.replica.compile({"w": row(number, 0)})
        jax.block_until_ready((bits(params["w"]), is_torn(params["w"])))
        self._taken: list[GradientRecord] = []
        self._rng = np.random.default_rng(number)

    def worker(self, endpoint: Endpoint) -> Worker:
        args = self._args
        if args.late:
            delays = map(self._rng.exponential, itertools.repeat(args.late))
            endpoint = Late(endpoint, delays)
        return Worker(
            number=self._number,
            group=self._group,
            replica=self.replica,
            endpoint=endpoint,
            gradient=self._gradient,
            batches=lambda first: itertools.repeat(None),
            record=self._taken.append,
            cuts=Cuts(self._group),
            warn=print,
        )

    def _gradient(self, model: Model, batch: None, number: int) -> tuple[PyTree, PyTree, PyTree]:
        """Emulated: it sleeps, as long as an accelerator would leave the host free."""
        del batch
        args, seconds = self._args, self._args.seconds
        if args.checks:
            self._torn += int(is_torn(model.params["w"]))
        seconds *= args.factor if self._number == args.slow else 1.0
        time.sleep(self._rng.exponential(seconds) if args.random else seconds)
        return {}, {"w": row(self._number, number)}, ()

    def report(self) -> Report:
        events, began, exchanges = self.replica.events, {}, []
        for event, when in zip(events, events.times, strict=True):
            if event.kind == "snapshot":
                began[event.number] = when
            elif event.kind == "average" and event.number % len(self._group.workers) == (
                self._number
            ):
                exchanges.append(when - began[event.number])
        params = self.replica.model.params["w"]
        seconds = [taken.seconds for taken in self._taken]
        torn = self._torn + int(is_torn(params))
        last = np.asarray(params[0])
        return Report(self._number, seconds, exchanges, self.replica.idle, torn, last)


def closing(args: argparse.Namespace, counter: Counter, replica: Replica) -> Callable[[], None]:
    """What ends the taking of gradients, after so many exchanges of a replica or so long."""
    end, average = time.monotonic() + args.run_seconds, KINDS.index("average")

    def watch() -> None:
        if time.monotonic() > end or replica.events.kinds.count(average) >= args.exchanges:
            counter.close()

    return watch


def in_threads(args: argparse.Namespace) -> list[Report]:
    """All workers in this process."""
    group = Group(graph.pairs(topology.complete_bipartite(args.workers)))
    parts = [Part(args, i, group) for i in group.workers]
    ends = threads.connect(args.workers, worker_shardings(jax.devices()[:1]), deadline=60.0)
    tickets = Tickets(10**9)
    workers = [part.worker(end) for part, end in zip(parts, ends, strict=True)]
    engine.run(workers, tickets, closing(args, tickets, parts[0].replica))
    return [part.report() for part in parts]


def in_processes(args: argparse.Namespace, found: world.World) -> list[Report]:
    """This process's worker; the reports of all."""
    group = Group(graph.pairs(topology.complete_bipartite(found.size)))
    part = Part(args, found.rank, group)
    messages = Messages(found, group, print)
    ended: set[int] = {found.rank}
    counts = Counts(found.rank, 10**9, [0] * found.size)

    def handle(source: int, note: str) -> None:
        """The first that takes no more gradients ends all."""
        ended.add(source)
        counts.close()

    messages.handle = handle
    end = MpiEndpoint(messages, counts, part.replica.like_sent())

    def finish() -> None:
        messages.broadcast("ended")
        while ended != set(group.living):
            time.sleep(1e-3)

    found.comm.Barrier()
    engine.run([part.worker(end)], counts, closing(args, counts, part.replica), finish)
    messages.flush()
    return found.comm.allgather(part.report())


def in_lock_step(args: argparse.Namespace, found: world.World) -> list[Report]:
    """All-reduce of as large a model by engine="host", each step as long as the slowest worker."""
    config = default.get_config()
    config.nodes, config.batch_size, config.engine = found.size, found.size, "host"
    config.algorithm.name, config.algorithm.optimizer = "allreduce", "momentum"
    config.model.hidden = (800,) * (args.rows // 640 + 1)
    run = build(config)
    params = run.model.params
    stepper, rounds = steps.stepper(run, found.rank, params, run.tx.init(params))
    factor = args.factor if found.rank == args.slow else 1.0
    grads = jax.tree.map(jnp.zeros_like, params)
    ends: list[float] = []
    with Exchange(messages_of(found), rounds, stepper.like, config.steps) as exchange:
        stepper.begin(exchange, 0)
        for step in itertools.count():
            time.sleep(args.seconds * factor * (step >= WARM))
            stepper.take(step, grads)
            jax.block_until_ready(stepper.params)
            ends.append(time.monotonic())
            seconds = exchange.meet(ends[-1] - ends[:WARM][-1], max)
            if seconds > args.run_seconds and step + 1 >= WARM + FEWEST:
                break
    mine = Report(found.rank, ends[WARM:], [], {}, 0, np.zeros(0))
    return found.comm.allgather(mine)


def rate(seconds: Sequence[float], first: float) -> float:
    """Steps a second, of their ends from a time on."""
    later = [each for each in seconds if each > first]
    return (len(later) - 1) / (later[-1] - later[0]) if len(later) > 1 else 0.0


def summary(args: argparse.Namespace, reports: Sequence[Report]) -> dict[str, Any]:
    """What all reports come to."""
    began = min(each.seconds[0] for each in reports)
    found: dict[str, Any] = {
        "slow": args.slow,
        "factor": args.factor,
        "steps_per_second": [rate(each.seconds, began + START) for each in reports],
    }
    if args.method == "allreduce":
        return found
    before = np.sum([row(each.worker, -1) for each in reports], axis=0, dtype=np.float64)
    if args.kicks:
        for each in reports:
            for number in range(len(each.seconds)):
                before += row(each.worker, number)
    rows = np.array([each.row for each in reports], np.float64)
    largest = max(np.abs(rows).max(), np.abs(before).max() / len(rows))
    both: dict[int, list[int]] = {}
    for each in reports:
        for exchange, left in each.idle.items():
            both.setdefault(exchange, []).append(left)
    idle = [ends for ends in both.values() if len(ends) == 2]
    seconds = np.concatenate([each.exchanges for each in reports])
    return found | {
        "gradients": sum(len(each.seconds) for each in reports),
        "exchanges": len(seconds),
        "exchange_seconds": np.percentile(seconds, [5, 50, 95]).tolist(),
        "seconds": max(each.seconds[-1] for each in reports)
        - min(each.seconds[0] for each in reports),
        "drift": float(np.abs(rows.sum(axis=0) - before).max() / (len(rows) * largest)),
        "torn": sum(each.torn for each in reports),
        "idle": len(idle),
        "idle_unequal": sum(one != other for one, other in idle),
    }


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--method", choices=("async", "allreduce"), default="async")
    parser.add_argument("--workers", type=int, default=4, help="of threads")
    parser.add_argument("--rows", type=int, default=25_000, help=f"of {WIDTH} float32")
    parser.add_argument("--exchanges", type=int, default=10**9, help="of one worker, until the end")
    parser.add_argument("--run-seconds", type=float, default=float("inf"))
    parser.add_argument("--seconds", type=float, default=0.1, help="that a gradient takes")
    parser.add_argument("--random", action="store_true", help="exponentially distributed ones")
    parser.add_argument("--late", type=float, default=0.0, help="mean seconds, around exchanges")
    parser.add_argument("--kicks", action="store_true", help="gradients change models")
    parser.add_argument("--checks", action="store_true", help="look for torn models")
    parser.add_argument("--slow", nargs="+", default=["0:1"], help="WORKER:FACTOR, one by one")
    return parser.parse_args()


def main() -> None:
    args = arguments()
    with world.connect(os.environ) as found:
        for slow in args.slow:
            args.slow, args.factor = map(int, slow.split(":"))
            if found is None:
                reports = in_threads(args)
            elif args.method == "async":
                reports = in_processes(args, found)
            else:
                reports = in_lock_step(args, found)
            if found is None or found.rank == 0:
                print(json.dumps(summary(args, reports)), flush=True)


if __name__ == "__main__":
    main()
