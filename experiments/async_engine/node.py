"""Runs asynchronous workers with emulated gradients and checks their models. See run.py.

Run: python -m experiments.async_engine.node [--workers=4 ...]

Workers are threads, or processes under mpirun. The measurements are printed as JSON lines.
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
from jaxdec.contrib.host_engine import steps
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.distributed import world
from jaxdec.engines.asynchronous import runner, thread_endpoint
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.mpi_endpoint import Counts, MpiEndpoint
from jaxdec.engines.asynchronous.replica import KINDS, Event, NodeModel, Replica
from jaxdec.engines.asynchronous.shardings import worker_shardings
from jaxdec.engines.asynchronous.worker import (
    Counter,
    Cuts,
    Endpoint,
    GradientRecord,
    Tickets,
    Worker,
)
from jaxdec.run.build import build
from jaxdec.topology import pairs as graph

WIDTH = 1000  # The row length. All rows of a model are equal unless an update was torn.
WARM = 2  # Untimed all-reduce steps, for compilation.
FEWEST = 4  # The minimum number of timed all-reduce steps.
START = 4.0  # Warm-up seconds, in which the first exchanges open connections and map memory.


class Report(NamedTuple):
    """The measurements of one worker."""

    worker: int
    seconds: list[float]  # The monotonic time at which each gradient was applied.
    exchanges: list[float]  # The duration of each exchange that it initiated.
    idle: dict[int, int]  # The model's checksum after each exchange without a concurrent update.
    torn: int  # The number of times that the model's rows differed.
    row: np.ndarray  # The first row of the final model.


class Watched(Replica):
    """A replica that records a checksum after every exchange without a concurrent update."""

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
    """Returns a checksum that depends on the bits and the order of the entries."""
    weights = 2 * jnp.arange(x.size, dtype=np.uint32) + 1
    return jnp.sum(jax.lax.bitcast_convert_type(x, np.uint32).reshape(-1) * weights)


@jax.jit
def is_torn(x: jax.Array) -> jax.Array:
    """Returns whether the rows of `x` differ."""
    return jnp.any(x != x[:1])


@jax.jit
def kicked(kick: PyTree, opt_state: PyTree, params: PyTree, step: int) -> tuple[PyTree, PyTree]:
    """Adds the same row to every row of the parameters."""
    del step
    return jax.tree.map(jnp.add, params, kick), opt_state


def idled(kick: PyTree, opt_state: PyTree, params: PyTree, step: int) -> tuple[PyTree, PyTree]:
    """Leaves the parameters unchanged, for runs with gossip only."""
    del kick, step
    return params, opt_state


def row(worker: int, number: int) -> np.ndarray:
    """Returns the row that a worker's update adds, or its initial row if `number` is −1."""
    rng = np.random.default_rng([worker, number + 1])
    return rng.normal(size=(1, WIDTH)).astype(np.float32)


class Late:
    """Wraps an endpoint and adds random delays to its exchanges."""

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
    """Builds one instrumented worker and collects its report."""

    def __init__(self, args: argparse.Namespace, number: int, group: Group):
        self._args, self._number, self._group, self._torn = args, number, group, 0
        (place, *_) = worker_shardings(jax.devices())
        params = {"w": jax.device_put(np.repeat(row(number, -1), args.rows, axis=0), place)}
        update = kicked if args.kicks else idled
        self.replica = Watched(NodeModel(params, (), ()), update)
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

    def _gradient(
        self, model: NodeModel, batch: None, number: int
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Emulates an accelerator by sleeping for the duration of a gradient."""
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
    """Returns a callback that stops training at the limit on time or on exchanges."""
    end, average = time.monotonic() + args.run_seconds, KINDS.index("average")

    def watch() -> None:
        if time.monotonic() > end or replica.events.kinds.count(average) >= args.exchanges:
            counter.close()

    return watch


def in_threads(args: argparse.Namespace) -> list[Report]:
    """Runs all workers as threads and returns their reports."""
    group = Group(graph.pairs(topology.complete_bipartite(args.workers)))
    parts = [Part(args, i, group) for i in group.workers]
    ends = thread_endpoint.connect(args.workers, worker_shardings(jax.devices()[:1]), deadline=60.0)
    tickets = Tickets(10**9)
    workers = [part.worker(end) for part, end in zip(parts, ends, strict=True)]
    runner.run(workers, tickets, closing(args, tickets, parts[0].replica))
    return [part.report() for part in parts]


def in_processes(args: argparse.Namespace, found: world.World) -> list[Report]:
    """Runs this process's worker and returns the reports of all workers."""
    group = Group(graph.pairs(topology.complete_bipartite(found.size)))
    part = Part(args, found.rank, group)
    transport, ended = found.transport, {found.rank}
    counts = Counts(found.rank, 10**9, [0] * found.size)
    end = MpiEndpoint(found, group, counts, part.replica.like_sent(), print)

    def watch() -> None:
        """Stops this worker once any worker has stopped."""
        close_if_done()
        for source, _ in iter(lambda: transport.take("ended"), None):
            ended.add(source)
            counts.close()

    def finish() -> None:
        transport.post_to_peers("ended", None)
        while not ended.issuperset(group.living):
            time.sleep(1e-3)
            watch()

    found.barrier()
    close_if_done = closing(args, counts, part.replica)
    runner.run([part.worker(end)], counts, watch, finish)
    transport.flush()
    return transport.comm.allgather(part.report())


def in_lock_step(args: argparse.Namespace, found: world.World) -> list[Report]:
    """Runs synchronous all-reduce with engine="host" on a model of the same size."""
    config = default.get_config()
    config.nodes, config.batch_size, config.engine = found.size, found.size, "host"
    config.algorithm.name, config.algorithm.optimizer = "allreduce", "momentum"
    config.model.hidden = (800,) * (args.rows // 640 + 1)
    run = build(config)
    params = run.program.model.params
    stepper, rounds = steps.stepper(run.program, found.rank, params, run.program.tx.init(params))
    factor = args.factor if found.rank == args.slow else 1.0
    grads = jax.tree.map(jnp.zeros_like, params)
    ends: list[float] = []
    with BackgroundExchange(found, rounds, stepper.like, config.steps) as exchange:
        stepper.begin(exchange, 0)
        for step in itertools.count():
            time.sleep(args.seconds * factor * (step >= WARM))
            stepper.take(step, grads)
            jax.block_until_ready(stepper.params)
            ends.append(time.monotonic())
            seconds = found.reduce(ends[-1] - ends[:WARM][-1], max)
            if seconds > args.run_seconds and step + 1 >= WARM + FEWEST:
                break
    mine = Report(found.rank, ends[WARM:], [], {}, 0, np.zeros(0))
    return found.transport.comm.allgather(mine)


def rate(seconds: Sequence[float], first: float) -> float:
    """Returns the steps per second among the steps that ended after the time `first`."""
    later = [each for each in seconds if each > first]
    return (len(later) - 1) / (later[-1] - later[0]) if len(later) > 1 else 0.0


def summary(args: argparse.Namespace, reports: Sequence[Report]) -> dict[str, Any]:
    """Combines the workers' reports into one result."""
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
    parser.add_argument("--workers", type=int, default=4, help="number of worker threads")
    parser.add_argument("--rows", type=int, default=25_000, help=f"rows of {WIDTH} float32 values")
    parser.add_argument("--exchanges", type=int, default=10**9, help="limit for one worker")
    parser.add_argument("--run-seconds", type=float, default=float("inf"))
    parser.add_argument("--seconds", type=float, default=0.1, help="duration of a gradient")
    parser.add_argument("--random", action="store_true", help="sample exponential durations")
    parser.add_argument("--late", type=float, default=0.0, help="mean delay of exchanges, seconds")
    parser.add_argument("--kicks", action="store_true", help="gradients change models")
    parser.add_argument("--checks", action="store_true", help="look for torn models")
    parser.add_argument(
        "--slow", nargs="+", default=["0:1"], help="WORKER:FACTOR, one run for each"
    )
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
