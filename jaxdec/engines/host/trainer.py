"""Lock-step training with one node per process; a thread of each exchanges models."""

from typing import Any

import jax

from jaxdec.data import sources
from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous import build
from jaxdec.engines.asynchronous.replica import Model
from jaxdec.engines.host import steps
from jaxdec.engines.host.exchange import Exchange, messages_of
from jaxdec.errors import TrainingInterruptedError
from jaxdec.training.build import Run
from jaxdec.training.reporting.reporter import Reporter
from jaxdec.training.run_context import RunContext
from jaxdec.training.tasks.objective import WEIGHT


def train(session: RunContext, world: World) -> dict[str, Any] | None:
    """Train this process's node; returns the summary's measurements on the first process."""
    run, config = session.run, session.run.config
    start, me = int(session.state.step), world.rank
    state = session.state
    every_node = Model(state.params, state.opt_state, state.statistics)
    own = jax.tree.map(lambda x: x[me], every_node)
    stepper, rounds = steps.stepper(run, me, own.params, own.opt_state)
    gradient = build.make_gradient_fn(run)
    drawn = sources.drawn(run.node_batches([me]), start)
    batches = (jax.tree.map(lambda x: x[0], each) for each in drawn)
    reporter = Reporter(session)
    of_models, of_sums = _bytes_sent(run)

    def sent() -> float:
        return of_models * stepper.wire_share + of_sums

    def record(values: list[tuple[list[dict[str, float]], bool]]) -> bool:
        """Log the metrics of all nodes, as is due; returns whether the run is to stop here."""
        steps_of_nodes = zip(*(metrics for metrics, _ in values), strict=True)
        reporter.window.extend(
            {f"train/{name}_nodes": [each[name] for each in nodes] for name in nodes[0]}
            for nodes in steps_of_nodes
        )
        reporter.record()
        return any(asked for _, asked in values)

    def keep(models: list[Model]) -> None:
        reporter.keep(build.stacked(models, reporter.step), sent(), stops)

    statistics, metrics_since = own.statistics, []
    with Exchange(messages_of(world), rounds, stepper.like, config.steps) as exchange:
        if start > 0:
            exchange.meet(None, lambda _: reporter.catch_up(sent() * start))
        if start < config.steps:
            stepper.begin(exchange, start)
        for step in range(start, config.steps):
            model = Model(stepper.params, None, statistics)
            metrics, grads, statistics = gradient(me, model, next(batches), step)
            stepper.take(step, grads, metrics.get(WEIGHT, 1.0))
            metrics_since.append(metrics)
            reporter.advance()
            if not any(reporter.due):
                continue
            reporter.clock.pause()
            asked = session.terminated.is_set()
            stops = exchange.meet((jax.tree.map(float, metrics_since), asked), record)
            metrics_since = []
            saves = stops or reporter.due.saves
            if saves or reporter.due.evaluates:
                opt_state = stepper.opt_state if saves else None
                models = Model(stepper.params, opt_state, statistics)
                exchange.meet(jax.device_get(models), keep)
            if stops:
                raise TrainingInterruptedError(reporter.step)
    if me > 0:
        return None
    return {
        "steps_per_second": reporter.clock.steps_per_second,
        "bytes_sent_per_node_per_step": sent(),
    }


def _bytes_sent(run: Run) -> tuple[float, float]:
    """The bytes that a node sends per step, before compression: for gossip, and for exact means."""
    sent = [0.0, 0.0]
    for phase in range(run.topology.period):
        sent[run.topology.is_mean(phase)] += run.bytes_sent(phase)
    return sent[0] / run.topology.period, sent[1] / run.topology.period
