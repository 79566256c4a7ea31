"""Builds the simulation for `config.clock.method`, with or without real training."""

import dataclasses
import functools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.config import factories
from jaxdec.config.settings import AlgorithmSettings
from jaxdec.engines.asynchronous import build, shardings, shared_data
from jaxdec.engines.asynchronous.replica import Replica
from jaxdec.engines.node import NodeModel, make_gradient_fn, stack_models
from jaxdec.engines.simulator import event_buffer, wait_free_workers
from jaxdec.engines.simulator.ad_psgd import (
    AdPsgd,
    Applied,
    Asynchronous,
    Cluster,
    Gradient,
    TimingOnlyReplica,
    no_gradient,
)
from jaxdec.engines.simulator.baselines import ParameterServer, allreduce_ends, dpsgd_ends
from jaxdec.engines.simulator.clock import GradientTimes, NicQueues, read_gradient_times
from jaxdec.engines.simulator.event_buffer import EventBuffer
from jaxdec.engines.simulator.mailboxes import refuse
from jaxdec.engines.simulator.statistics import gap, mean_mixing_matrix, odds
from jaxdec.engines.simulator.wait_free import WaitFree
from jaxdec.errors import setting
from jaxdec.run.build import build as build_run
from jaxdec.run.logged_loss import Follow, is_followed
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Link, Network
from jaxdec.topology import pairs as graph
from jaxdec.workdir.state import TrainState


@dataclasses.dataclass(frozen=True)
class ReadySimulation:
    """A simulation that is ready to run.

    Attributes:
      cluster: the simulated cluster.
      events: the gradients in the order in which they are applied. Iterating runs the simulation.
      replicas: the models of AD-PSGD's workers, or of the parameter server.
      asks: the neighbours that each AD-PSGD worker can ask to average models. Only workers that
        initiate averages have such neighbours. For other training methods, `asks` is empty.
      buffer: holds the models, if the events are computed many at a time.
    """

    cluster: Cluster
    events: Iterable[Applied]
    replicas: Sequence[Replica] = ()
    asks: dict[int, tuple[int, ...]] = dataclasses.field(default_factory=dict)
    buffer: EventBuffer | None = None

    def state(self) -> TrainState:
        """Returns the current state of all workers, or of the parameter server."""
        if self.buffer is not None:
            return self.buffer.state()
        if isinstance(self.events, WaitFree):
            return self.events.workers.state()
        return stack_models([replica.model for replica in self.replicas], 0)

    def follow(self, follow: Follow, loss: float) -> None:
        """Gives all workers' schedules a logged loss. See `run.logged_loss`."""
        if self.buffer is not None:
            self.buffer.follow(follow, loss)
        elif isinstance(self.events, WaitFree):
            self.events.workers.follow(follow, loss)
        else:
            for replica in self.replicas:
                replica.follow(follow, loss)

    def save_mixing(self, folder: storage.Path) -> None:
        """For AD-PSGD, writes mixing.npy: the mean of the matrices of all pairwise averages."""
        if isinstance(self.events, AdPsgd):
            with storage.Mirror(folder) as mirror:
                np.save(
                    mirror.folder / "mixing.npy",
                    mean_mixing_matrix(self.events.pair_counts, self.cluster.workers).toarray(),
                )

    def summary(self) -> dict[str, Any]:
        """Returns the communication statistics of the simulation, such as the bytes sent.

        For AD-PSGD, they include the number of pairwise averages and the spectral gap of the mean
        mixing matrix. The gap is given twice: as observed in the simulation, and as expected if all
        workers were equally fast.
        """
        found: dict[str, Any] = {"bytes_sent": self.cluster.network.sent}
        if isinstance(self.events, AdPsgd):
            n, found["exchanges"] = self.cluster.workers, self.events.exchanges
            found["mixing_gap"] = gap(mean_mixing_matrix(self.events.pair_counts, n))
            found["mixing_gap_uniform"] = gap(mean_mixing_matrix(odds(self.asks), n))
        return found


def make(config: ConfigDict, run: Run | None, start: TrainState | None = None) -> ReadySimulation:
    """Builds the simulation for a config.

    Args:
      config: a validated config.
      run: what an asynchronous method trains; None simulates timing only.
      start: the state from which an asynchronous method starts, if not the initial one.
    """
    n, total = config.nodes, config.steps * config.nodes
    cluster = _cluster(config, run.program if run else None)
    name = config.clock.method
    if name in ("allreduce", "dpsgd"):
        return ReadySimulation(cluster, _steps(config, cluster))
    first = 0 if start is None else int(start.step)
    if name == "wait_free":
        run = run or refuse("timing without training", f"set {setting('clock.timing_only')}=False")
        return _wait_free(cluster, run, start or run.program.initial_state(), first)
    count = 1 if name == "parameter_server" else n
    replicas: list[Replica] = [TimingOnlyReplica() for _ in range(count)]
    gradient: Gradient = no_gradient
    buffer = None
    if run is not None:
        start = start or run.program.initial_state()
        buffer = event_buffer.make(run, start, count)
        if buffer is None:
            replicas, gradient = _replicas(run, start, count), _gradient(run, first)
        else:
            replicas, gradient = list(buffer.replicas), buffer.gradient

    events: Asynchronous
    asks: dict[int, tuple[int, ...]] = {}
    if name == "parameter_server":
        del replicas[1:]
        events = ParameterServer(cluster, replicas[0], gradient, total)
    else:
        asks, mode = graph.pairs(factories.make_topology(config)).asks, config.asynchronous.mode
        events = AdPsgd(cluster, replicas, gradient, total, asks, mode, config.seed)
    events.start_at(first)
    return ReadySimulation(cluster, events, replicas, asks, buffer)


def _wait_free(cluster: Cluster, run: Run, start: TrainState, first: int) -> ReadySimulation:
    workers = wait_free_workers.make(run, start, functools.partial(_gradient, run, first))
    events = WaitFree(cluster, workers, run.program)
    events.start_at(first)
    return ReadySimulation(
        cluster, events, buffer=workers if isinstance(workers, EventBuffer) else None
    )


def _cluster(config: ConfigDict, program: Program | None) -> Cluster:
    fields, n = config.clock, config.nodes
    size = fields.model_bytes
    if size is None:
        size = build.model_bytes(program or build_run(config, abstract=True).program)
    compute = Compute(fields.seconds, fields.spread)
    times = GradientTimes(
        n,
        compute if fields.measured is None else read_gradient_times(fields.measured),
        config.asynchronous.slow_factor,
        fields.pause_probability,
        fields.pause_seconds,
        config.seed,
    )
    latency = 0.0 if fields.method == "wait_free" else fields.latency  # `WaitFree` adds it itself.
    between, inside = (Link(rate, latency) for rate in (fields.bandwidth, float("inf")))
    nics = NicQueues(
        n,
        Network(between, inside, fields.workers_per_host),
        fields.slow_link,
        fields.traffic_share,
        fields.traffic_seconds,
        config.seed,
    )
    return Cluster(n, times, nics, size)


def _replicas(run: Run, start: TrainState, count: int) -> list[Replica]:
    update = build.make_update_fn(run.program, follows_loss=is_followed(run.program))
    first = int(start.step)
    sharding = shardings.worker_shardings(jax.local_devices(), run.config.mesh.data)[0]
    return [build.replica(run.settings, update, start, i, first, sharding) for i in range(count)]


def _gradient(run: Run, first: int) -> Gradient:
    """Returns a function that computes a worker's gradient on its next batch."""
    gradient_fn = make_gradient_fn(run.program)
    rotates = shared_data.rotates(run.data)
    batches = [build.batches(run.data, i, first, rotates=rotates) for i in range(run.config.nodes)]
    # Threads that read ahead would cost more than taking a few rows of arrays.
    read = shared_data.table_reader(run.data) if run.data.reads_table else None

    def gradient(worker: int, model: NodeModel, number: int) -> tuple[PyTree, PyTree, PyTree]:
        if read is None:
            return gradient_fn(worker, model, next(batches[worker]), number)
        batch = jax.tree.map(lambda x: x[0], read(np.array([worker]), np.array([number])))
        return gradient_fn(worker, model, batch, number)

    return gradient


def _steps(config: ConfigDict, cluster: Cluster) -> Iterator[Applied]:
    """Yields the times at which the workers end their synchronous steps."""
    steps: Iterable[Any]
    if config.clock.method == "allreduce":
        steps = allreduce_ends(cluster, config.steps, config.clock.bucket_bytes)
    else:
        algorithm = AlgorithmSettings(config.algorithm.name, {"order": config.algorithm.order})
        topology = factories.make_topology(config)
        steps = dpsgd_ends(cluster, topology, config.steps, algorithm.waits_for_gradient)
    for ends in steps:
        for worker, seconds in enumerate(np.broadcast_to(ends, cluster.workers).tolist()):
            yield Applied(worker, seconds, 0, 0, {})
