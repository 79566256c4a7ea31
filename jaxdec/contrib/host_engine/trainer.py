"""The training loop of the host engine, which runs one node per MPI process."""

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

import jax

from jaxdec import storage
from jaxdec.contrib.host_engine.exchange import BackgroundExchange
from jaxdec.contrib.host_engine.nodes import BucketedNode, Node, StagedNode
from jaxdec.contrib.host_engine.reports import Reports
from jaxdec.distributed.world import World
from jaxdec.engines.mpi import trainer as mpi
from jaxdec.engines.mpi.checkpoints import NodeCheckpoints
from jaxdec.engines.mpi.recovery import Snapshots
from jaxdec.engines.node import host_state, take_model
from jaxdec.errors import ConfigError, PeerTimeoutError, setting
from jaxdec.loop.data_order import DataOrder
from jaxdec.loop.reporter import Reporter
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.store import Store
from jaxdec.run.run import Run
from jaxdec.run.run_traffic import Traffic


def train_run(run: Run, folder: storage.Path | None) -> Store:
    """Trains this process's node unless the run has finished, and returns its store."""
    if (world := getattr(run.processes, "world", None)) is not None:
        return mpi.train(run, folder, train, world)
    if (nodes := run.settings.nodes) == 1:
        raise ConfigError(
            f"{setting('engine')}='host' needs at least two nodes, but {setting('nodes')}=1; "
            f"set {setting('engine')}='spmd'"
        )
    raise ConfigError(
        f"{setting('engine')}='host' needs one process per node; start it with mpirun -n {nodes} "
        f"--bind-to none jaxdec train ... or jaxdec launch --processes={nodes} ... (a script must "
        f"also call jaxdec.initialize(engine='host')), or set {setting('engine')}='spmd'"
    )


def train(context: RunContext, world: World) -> dict[str, Any]:
    """Trains this process's node, and returns throughput and traffic figures for the summary."""
    run, steps, snapshots = context.run, context.run.settings.steps, context.snapshots
    if snapshots is None and run.settings.elastic and context.folder is not None:
        context = dataclasses.replace(context, snapshots=Snapshots())  # To save after an outage.
    reporter = Reporter(context)
    start, (gossip_bytes, other_bytes) = reporter.step, _bytes_sent(run.traffic)
    if snapshots is not None and snapshots.lost and start > 0:
        # The dead processes may have taken parts of the earlier checkpoints with them.
        reporter.save(start, snapshots.states.get(start, context.state), context.window)
        context.checkpoints.wait()
    sent = gossip_bytes + other_bytes
    reporter.catch_up(sent * start * run.traffic.relative_traffic(start))
    if start < steps and not reporter.is_stopped:
        node = _make_node(context, start)
        batches = DataOrder(run.data, start, context.position).batches()
        with (
            _saving_after_outage(context, reporter),
            BackgroundExchange(world, node.rounds, node.like, steps) as exchange,
            Reports(context, reporter, exchange) as reports,
        ):
            node.begin(exchange, start)
            metrics = None
            for step in range(start, steps):
                phase = run.program.phases[step % len(run.program.phases)]
                batch = reporter.clock.fetch(lambda: next(batches), metrics, phase)
                metrics = node.step(step, jax.tree.map(lambda x: x[0], batch))
                sent = gossip_bytes * node.wire_share + other_bytes
                reports.after_step(node, metrics, sent)
    return {
        **context.throughput.summary(reporter.clock.steps_per_second),
        "bytes_sent_per_node_per_step": sent * run.traffic.relative_traffic(steps),
        **({} if snapshots is None else {"workers_lost": snapshots.lost}),
    }


@contextlib.contextmanager
def _saving_after_outage(context: RunContext, reporter: Reporter) -> Iterator[None]:
    """Saves an elastic run's copies of the state if a network outage ends the `with` block.

    The processes can no longer agree on a step. Their oldest copies are at most one copy apart, so
    each saves its oldest two, and one of these steps is then complete.
    """
    try:
        yield
    except PeerTimeoutError:
        if context.snapshots is not None and isinstance(context.checkpoints, NodeCheckpoints):
            context.log.flush()
            oldest = sorted(context.snapshots.states.items())[:2]
            sound = {step: x for step, x in oldest if not reporter.failures.damage(x)}
            context.checkpoints.save_alone(sound, context.run.program.model.dtypes)
        raise


def _make_node(context: RunContext, step: int) -> Node:
    """Creates the object that trains this process's node, starting from `context.state`.

    The device arrays of `context.state` are deleted, so that the model is not held twice.
    """
    run, model = context.run, take_model(context.state)
    if context.snapshots is not None:
        context.snapshots.states[step] = host_state(model, step, copy=True)
    is_bucketed = run.settings.is_bucketed and not run.program.gossip.slices_means
    kind = BucketedNode if is_bucketed else StagedNode
    return kind(run.program, run.program.own_nodes[0], model)


def _bytes_sent(traffic: Traffic) -> tuple[float, float]:
    """Returns the mean bytes that a node sends per step, as (gossip bytes, all-reduce bytes).

    They are counted separately because `config.wire_compression` compresses only the gossip
    messages.
    """
    sent, period = [0.0, 0.0], len(traffic.bytes_by_step)
    for phase, size in traffic.bytes_by_step:
        sent[traffic.program.topology.is_mean(phase)] += size
    return sent[0] / period, sent[1] / period
