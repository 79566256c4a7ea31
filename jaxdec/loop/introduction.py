"""Says what a run trains."""

import functools
import json
from collections.abc import Iterator

from ml_collections import ConfigDict
from rich.filesize import decimal

from jaxdec import algorithms
from jaxdec import topology as topologies
from jaxdec.config import serialization, task
from jaxdec.config.factories import ALL_REDUCING, graph_name
from jaxdec.config.settings import Settings
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.gossip import Gossip, all_reduce_bytes
from jaxdec.loop.reporting import learning_rate
from jaxdec.loop.reporting.metrics import RunLog
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData


def subject(config: ConfigDict) -> str:
    """Names a config's model and data."""
    if config.task.file == task.OBJECTS:
        return "your own model, loss and data"
    if config.task.file:
        return f"the task in {config.task.file}"
    model = config.model.pretrained or config.model.name
    return f"{model} on {'synthetic ' * config.data.synthetic}{config.data.name}"


def topology(config: ConfigDict) -> str:
    """Names the graph that a config uses."""
    return "none" if config.algorithm.name in ALL_REDUCING else graph_name(config)


def traffic(run: Run) -> str:
    """Says what a node sends, beside all-reduce, and whether the graph is complete."""
    settings, gossip, params = run.settings, run.program.gossip, run.program.model.params
    if settings.traits.has_workers:
        size = Gossip(topologies.ring(2), wire_dtype=settings.wire_dtype).bytes_sent(params, 0)
        sent = f"{decimal(round(size))} per averaging"
    else:
        sent = f"{decimal(round(run.traffic.mean_bytes_sent()))} per step"
    if not settings.algorithm.gossips:
        return f"traffic: a node sends {sent}"
    graph = gossip.between
    summed = all_reduce_bytes(params, graph.n) * graph.n / settings.nodes
    links = (graph.messages(phase) for phase in graph.distinct_phases)
    is_complete = settings.graphs is None and all(x == graph.n * (graph.n - 1) for x in links)
    return (
        f"traffic: a node sends {sent}{' to other hosts' * (gossip.local_axis is not None)}, and "
        f"all-reduce would send {decimal(round(summed))} per step; the graph is "
        + ("complete" if is_complete else "not complete")
    )


def tell(log: RunLog, settings: Settings, step: int) -> None:
    """Gives a log the config of a run that starts at `step`, and its learning rate."""
    log.text(
        step, "config", lambda: json.dumps(serialization.without_source(settings.config), indent=2)
    )
    log.learning_rate = functools.partial(learning_rate.rate_at_step, settings)


def lines(run_data: RunData) -> Iterator[str]:
    """Yields a line each on the task, the optimizer, the length, and any wire format."""
    settings = run_data.settings
    examples = 0 if run_data.dataset.train is None else len(run_data.dataset.train)
    size = f", {examples:,} training examples" * bool(examples)
    scored = ", evaluated on validation data" * bool(settings.config.data.validation_split)
    yield f"task: {subject(settings.config)}{size}{scored}"
    yield f"optimizer: {_optimizer(settings)}"
    batch = f"{settings.batch_size:,} examples ({settings.node_batch_size:,} per node)"
    per_epoch = run_data.steps_per_epoch() if examples else None
    if isinstance(run_data.dataset, PairsDataset):
        batches = run_data.node_batches(run_data.own_nodes[:1])
        padded, real = settings.nodes * batches.padded_tokens, settings.nodes * batches.real_tokens
        batch = f"{padded:,.0f} tokens per language ({real:,.0f} without padding)"
    epochs = f", {float(f'{settings.steps / per_epoch:.3g}'):g} epochs" if per_epoch else ""
    yield f"length: {settings.steps:,} steps of {batch}{epochs}"
    if settings.wire_dtype:
        yield f"wire format: {settings.wire_dtype}"


def _optimizer(settings: Settings) -> str:
    name, options = settings.algorithm.name, dict(settings.algorithm.options)
    if settings.algorithm.is_custom:
        return "your own, with its learning rate"
    if name == "allreduce":
        name = options.pop("optimizer", algorithms.default_of(name, "optimizer"))
        name = "momentum SGD" if name == "momentum" else name
    given = "".join(f", {field}={value}" for field, value in options.items())
    rate, schedule = settings.config.algorithm.learning_rate, settings.config.schedule
    warmup = f" after {schedule.warmup_steps:,} warm-up steps" * bool(schedule.warmup_steps)
    return f"{name}, learning_rate={rate:.4g} ({schedule.name}{warmup}){given}"
