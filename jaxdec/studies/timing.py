"""Predicts the step times of compared runs from their traced messages and a network's rate."""

from collections.abc import Mapping

import numpy as np

from jaxdec.errors import ConfigError
from jaxdec.loop import messages
from jaxdec.planning.audit.targets import rate
from jaxdec.planning.runtime import local_steps, pairs
from jaxdec.planning.runtime.profile import ENGINES
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.model import Work, made
from jaxdec.runtime_model.network import Link, Network, NetworkRound
from jaxdec.studies.outcome import Outcome
from jaxdec.topology import Topology

BUCKETS = 16  # Messages that need the gradient overlap with the backward pass in this many parts.
ROUNDS = 32  # The most rounds of a graph that are timed.


def time_axis(
    runs: Mapping[str, Outcome], link: str | None, compute_seconds: float | None
) -> tuple[dict[str, float], str]:
    """Like `predict`, but leaves out the runs that have recorded their virtual time."""
    others = {name: run for name, run in runs.items() if not run.is_clocked}
    if not others:
        if link is not None or compute_seconds is not None:
            raise ConfigError(
                f"{link=} and {compute_seconds=} cannot apply, because the runs have recorded "
                "their virtual time; remove them, or set clock.bandwidth and clock.seconds"
            )
        return {}, "virtual seconds"
    seconds, label = predict(others, link, compute_seconds)
    return seconds, label if len(others) == len(runs) else f"virtual or {label}"


def predict(
    runs: Mapping[str, Outcome], link: str | None, compute_seconds: float | None
) -> tuple[dict[str, float], str]:
    """Returns each run's predicted seconds per step, and a plot label that states the assumptions.

    `link` is the network bandwidth, such as "1Gbit/s". `compute_seconds` is the first run's step
    time without communication. The compute time of the other runs is extrapolated from this value,
    in proportion to the batch size per node.
    """
    if link is None:
        raise ConfigError(
            "x='seconds' needs a network rate, but link=None; pass one, such as link='1Gbit/s'"
        )
    if unknown := [name for name, run in runs.items() if "batch_size" not in run.config]:
        raise ConfigError(
            f"x='seconds' needs the workdir of {unknown[0]!r}, but its sweep has only a row; "
            "use x='steps', or repeat the sweep in another folder"
        )
    if (factor := max(run.config.asynchronous.slow_factor for run in runs.values())) > 1:
        raise ConfigError(
            f"x='seconds' cannot predict the effect of asynchronous.slow_factor={factor}; pass "
            "clock={...} to compare, or use jaxdec simulate"
        )
    network = Network(Link(rate("link", str(link))))
    sizes = {name: run.config.batch_size / run.config.nodes for name, run in runs.items()}
    scales = {name: size / next(iter(sizes.values())) for name, size in sizes.items()}
    if compute_seconds is None:
        measured = (
            _measured_seconds(run) / scales[name] for name, run in runs.items() if run.summary
        )
        compute_seconds = min(measured, default=None)
    if compute_seconds is None or not 0 < compute_seconds < np.inf:
        raise ConfigError(
            f"x='seconds' needs the compute time of a step, but compute_seconds={compute_seconds}; "
            "pass a positive number"
        )
    seconds = {
        name: _step_seconds(run, network, Compute(compute_seconds * scales[name]))
        for name, run in runs.items()
    }
    return (
        seconds,
        f"predicted seconds at {link}, {1e3 * compute_seconds:.3g} ms of compute per step",
    )


def _measured_seconds(run: Outcome) -> float:
    """Returns the measured seconds that one node needs for a training step.

    If all nodes were simulated on one device, this is the step time divided by the node count.
    """
    sharing = run.config.nodes if run.summary["lift"] in ("simulate", "threads") else 1
    speed = run.summary["steps_per_second"] * sharing
    return 1 / speed if speed else np.inf


def _step_seconds(run: Outcome, network: Network, compute: Compute) -> float:
    if not run.bytes_per_step > 0:
        return compute.mean
    settings = messages.settings_of(run.config, run.messages)
    graph, n = settings.topology, settings.nodes
    if settings.traits.has_workers:
        return pairs.pace(Work(compute, run.bytes_per_step), network, graph).seconds
    overlapped, after_gradient, _ = ENGINES[settings.engine]
    if (sync := settings.sync) is not None:
        # The recorded traffic gives the message size, whatever the algorithm and wire format.
        count = [
            2 * (n - 1) if graph.is_mean(t) else graph.messages(t) for t in range(graph.period)
        ]
        work = Work(compute, n * run.bytes_per_step / float(np.mean(count)) * sync.every)
        return float(local_steps.step_seconds(work, network, graph, overlapped, sync, draws=1)[0])
    steps = messages.steps_of(settings, run.messages)
    scale = run.bytes_per_step / (sum(x.share * (x.early + x.late) for x in steps) or np.inf)
    summed = network.sum_cost(n, n / (2 * (n - 1))).busy  # The seconds for each byte of a node.
    linked = _seconds_per_byte(graph, network) if settings.algorithm.gossips else []
    seconds = 0.0
    for step in steps:
        per_byte = scale * (summed + step.by_links * (np.array(linked or [summed]) - summed))
        buckets = BUCKETS if after_gradient == "backward" and not step.branches else 1
        arrival = step.early * per_byte
        for bucket in range(buckets if step.late else 0):
            ready = made(bucket, buckets) * compute.mean
            arrival = np.maximum(arrival, ready) + step.late * per_byte / buckets
        seconds += step.share * float(np.maximum(arrival, compute.mean).mean())
    return seconds


def _seconds_per_byte(graph: Topology, network: Network) -> list[float]:
    """Returns how long each round of gossip takes for each byte that the average node sends."""
    phases = [t for t in graph.distinct_phases if graph.messages(t) and not graph.is_mean(t)]
    rounds = (NetworkRound(graph, t, network, graph.n / graph.messages(t)) for t in phases[:ROUNDS])
    return [
        float(each.transfer(np.zeros((graph.n, 1)), {}, rendezvous=True).max()) for each in rounds
    ]
