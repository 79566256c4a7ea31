"""The training loop of the host engine, which runs one node per MPI process."""

from typing import Any

import jax

from jaxdec.data import sources
from jaxdec.distributed.world import World
from jaxdec.engines import node
from jaxdec.engines.host import steps
from jaxdec.engines.host.exchange import Exchange
from jaxdec.engines.node import Model
from jaxdec.errors import TrainingInterruptedError
from jaxdec.training.build import Run
from jaxdec.training.reporting.reporter import Reporter
from jaxdec.training.run_context import RunContext
from jaxdec.training.tasks.objective import WEIGHT


def train(session: RunContext, world: World) -> dict[str, Any] | None:
    """Trains this process's node. Returns the summary's measurements on rank 0, else None."""
    run, settings = session.run, session.run.settings
    start, me = int(session.state.step), world.rank
    state = session.state
    every_node = Model(state.params, state.opt_state, state.statistics)
    own = jax.tree.map(lambda x: x[me], every_node)
    stepper, rounds = steps.stepper(run, me, own.params, own.opt_state)
    gradient = node.make_gradient_fn(run)
    drawn = sources.drawn(run.node_batches([me]), start)
    batches = (jax.tree.map(lambda x: x[0], each) for each in drawn)
    reporter = Reporter(session)
    gossip_bytes, average_bytes = _bytes_sent(run)

    def sent() -> float:
        return gossip_bytes * stepper.wire_share + average_bytes

    def record(values: list[tuple[list[dict[str, float]], bool]]) -> bool:
        """Logs the metrics of all nodes if due, and returns whether any node asks to stop."""
        steps_of_nodes = zip(*(metrics for metrics, _ in values), strict=True)
        reporter.window.extend(
            {f"train/{name}_nodes": [each[name] for each in nodes] for name in nodes[0]}
            for nodes in steps_of_nodes
        )
        reporter.record()
        return any(asked for _, asked in values)

    def keep(gathered: list[list[Any]]) -> None:
        models = [jax.tree.unflatten(structure, leaves) for leaves in gathered]
        reporter.keep(node.stacked(models, reporter.step), sent(), stops)

    statistics, metrics_since = own.statistics, []
    with Exchange(world, rounds, stepper.like, settings.steps) as exchange:
        if start > 0:
            world.reduce(None, lambda _: reporter.catch_up(sent() * start))
        if start < settings.steps:
            stepper.begin(exchange, start)
        for step in range(start, settings.steps):
            model = Model(stepper.params, None, statistics)
            metrics, grads, statistics = gradient(me, model, next(batches), step)
            stepper.take(step, grads, metrics.get(WEIGHT, 1.0))
            metrics_since.append(metrics)
            reporter.advance()
            if not any(reporter.due):
                continue
            reporter.clock.pause()
            asked = session.terminated.is_set()
            stops = world.reduce((jax.tree.map(float, metrics_since), asked), record)
            metrics_since = []
            saves = stops or reporter.due.saves
            if saves or reporter.due.evaluates:
                opt_state = stepper.opt_state if saves else None
                leaves, structure = jax.tree.flatten(Model(stepper.params, opt_state, statistics))
                world.reduce(leaves, keep)
            if stops:
                raise TrainingInterruptedError(reporter.step)
    if me > 0:
        return None
    return {
        "steps_per_second": reporter.clock.steps_per_second,
        "bytes_sent_per_node_per_step": sent(),
    }


def _bytes_sent(run: Run) -> tuple[float, float]:
    """Returns the uncompressed bytes that a node sends per step: (gossip, global averages)."""
    sent = [0.0, 0.0]
    for phase in range(run.topology.period):
        sent[run.topology.is_mean(phase)] += run.bytes_sent(phase)
    return sent[0] / run.topology.period, sent[1] / run.topology.period
