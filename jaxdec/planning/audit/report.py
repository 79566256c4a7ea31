"""Formats the results of `jaxdec audit` as tables, as JSON, or as a timeline plot."""

import collections
from typing import Any

from matplotlib.figure import Figure
from rich.table import Table

from jaxdec.planning.audit import Audit, Compiled, spans_hosts
from jaxdec.planning.audit.memory import Memory
from jaxdec.planning.audit.schedule import Collective
from jaxdec.planning.audit.targets import Chip
from jaxdec.planning.runtime import audited
from jaxdec.planning.runtime.report import WITHOUT_HOST
from jaxdec.planning.tables import titled_table
from jaxdec.planning.verdict import ONE_DEVICE
from jaxdec.runtime_model.model import MAX_PARTS
from jaxdec.xla.compiler import IF_IN_GROUPS

COLORS = {"compute": "#1f4e79", "gossip": "#c0392b"}
OTHER = "#7f8c9a"


def to_json(audit: Audit) -> dict[str, Any]:
    """Returns the full results as JSON-compatible data.

    Sizes are in bytes, times are in seconds, and shares are fractions rather than percentages.
    """
    chip = audit.target.chip
    results: dict[str, Any] = {
        "target": audit.target.name,
        "flags": audit.options,
        "phases": [
            {"phase": phase, "least_host_bytes": audit.least_host_bytes[phase]}
            | _phase(compiled, chip)
            for phase, compiled in audit.phases.items()
        ],
        "allreduce": None if audit.allreduce is None else _phase(audit.allreduce, chip),
        "gossips": audit.run is None or audit.run.settings.algorithm.gossips,
        "per_step": audit.per_step,
        "speedup": audit.speedup,
        "verdict": _assumptions(audit),
        "memory": None if audit.memory is None else audit.memory._asdict(),
    }
    if audit.run is None:
        return results
    if len(audit.target.hosts) == 1:
        return results | {"verdict": ONE_DEVICE}
    if spans_hosts(audit.run.config, audit.target):
        sent = max(sum(x["host_bytes"] for x in each["collectives"]) for each in results["phases"])
        results["verdict"] += (
            "\nA node spans hosts, and the runtime model lacks the transfers within it, so other "
            f"methods are not ranked. In all, a host sends {sent / 1e6:.4g} MB per step."
        )
        return results
    plan = audited.plan(audit.run.program, audit.target, results)
    return results | {"plan": plan, "verdict": f"{results['verdict']}\n{plan['verdict']}"}


def _phase(compiled: Compiled, chip: Chip) -> dict[str, Any]:
    schedule, prediction = compiled.schedule, compiled.prediction
    gossip = schedule.gossip
    return {
        "collectives": [
            {
                "kind": transfer.kind,
                "axis": "+".join(transfer.axes),
                "stray": transfer.is_stray,
                "stream": transfer.stream,
                "bytes": transfer.bytes,
                "host_bytes": transfer.host_bytes,
                "flops_in_flight_share": schedule.share_in_flight([transfer]),
            }
            for transfer in schedule.transfers
        ],
        "counts": {
            "gossip": _counts(gossip),
            "other": _counts([each for each in schedule.transfers if not each.is_gossip]),
        },
        "gossip_bytes": schedule.gossip_bytes,
        "stray_bytes": sum(each.bytes for each in schedule.transfers if each.is_stray),
        "exposed_gossip_bytes": schedule.exposed_bytes,
        "flops_in_flight_share": schedule.share_in_flight(gossip),
        "compute_in_flight_share": schedule.share_in_flight(gossip, chip),
        "sent_at": schedule.sent_at(chip, MAX_PARTS),
        "spans_all_products": schedule.spans_all_products(gossip),
        "host_bytes": schedule.host_bytes,
        "predicted": {
            "step_s": prediction.step_s,
            "exposed_s": prediction.exposed_s,
            "compute_s": prediction.compute_s,
            "compute_source": compiled.compute_source,
            "transfer_s": prediction.transfer_s,
            "ideal_s": prediction.ideal_s,
            "link_bytes_per_s": chip.leaving_rate,
        },
        "memory_bytes": compiled.memory,
        "peak_memory_bytes": compiled.peak_memory,
        "compile_s": compiled.seconds,
    }


def _counts(transfers: list[Collective]) -> dict[str, int]:
    return dict(collections.Counter(transfer.kind for transfer in transfers))


def tables(audit: Audit) -> list[Table]:
    """Returns the tables of predictions that `jaxdec audit` prints.

    There is a row for each distinct mixing matrix of the topology, and one for the all-reduce
    baseline.
    """
    sent = titled_table(
        f"{audit.target.name}: collectives, as the compiler scheduled them",
        "overlap: the fraction of matmul FLOPs scheduled while gossip is in flight; exposed: "
        "gossip that overlaps no matmul" + _groups(audit),
    )
    timing = titled_table(
        "Predicted time per step in ms (roofline model), and memory per device", _mean(audit)
    )
    sent.add_column("phase")
    sent.add_column("collectives", ratio=1, overflow="fold")
    for name in ("MB", "overlap", "exposed MB", "MB/host (minimum)"):
        sent.add_column(name, justify="right")
    timing.add_column("phase")
    for name in ("step", "compute", "gossip", "exposed", "ideal", "GB", "compile time"):
        timing.add_column(name, justify="right")
    rows = {str(phase): compiled for phase, compiled in audit.phases.items()}
    least = {str(phase): size for phase, size in audit.least_host_bytes.items()}
    if audit.allreduce is not None:
        rows["allreduce"] = audit.allreduce
    for name, compiled in rows.items():
        schedule, found = compiled.schedule, compiled.prediction
        kinds = collections.Counter((x.kind, x.axes) for x in schedule.transfers if not x.is_stray)
        lowest = f" ({least[name] / 1e6:.1f})" if name in least else ""
        sent.add_row(
            name,
            ", ".join(f"{n} {kind} ({'+'.join(axes)})" for (kind, axes), n in kinds.items()),
            f"{schedule.gossip_bytes / 1e6:.1f}",
            f"{100 * schedule.share_in_flight(schedule.gossip):.1f} %",
            f"{schedule.exposed_bytes / 1e6:.1f}",
            f"{schedule.host_bytes / 1e6:.1f}{lowest}",
        )
        times = (found.step_s, found.compute_s, found.transfer_s, found.exposed_s, found.ideal_s)
        timing.add_row(
            name,
            *(f"{1e3 * seconds:.4g}" for seconds in times),
            f"{compiled.peak_memory / 1e9:.2f}",
            f"{compiled.seconds:.0f} s",
        )
    memory = [] if audit.memory is None else [_memory_table(audit.memory)]
    return [sent, *_stray_tables(audit), timing, *memory]


def _stray_tables(audit: Audit) -> list[Table]:
    table = titled_table(
        "Transfers between nodes that are not gossip",
        "Run the operations that need them in a jax.shard_map over the axes of a node.",
    )
    for name in ("phase", "collectives", "MB/device", "MB/host"):
        table.add_column(name, justify="right" if "MB" in name else "left")
    for phase, compiled in audit.phases.items():
        if stray := [each for each in compiled.schedule.transfers if each.is_stray]:
            table.add_row(
                str(phase),
                ", ".join(f"{n} {kind}" for kind, n in _counts(stray).items()),
                f"{sum(each.bytes for each in stray) / 1e6:.4g}",
                f"{sum(each.host_bytes for each in stray) / 1e6:.4g}",
            )
    return [table] if table.row_count else []


def _assumptions(audit: Audit) -> str:
    step = max(audit.phases.values(), key=lambda step: step.prediction.compute_s)
    text = (
        f"This assumes links of {audit.target.chip.leaving_rate * 8 / 1e9:.4g} Gbit/s, and "
        f"{1e3 * step.prediction.compute_s:.4g} ms of computation per step ({step.compute_source})."
        f" {WITHOUT_HOST}"
    )
    if audit.speedup is None:
        return text
    dtype = "float32" if audit.target.platform == "cpu" else "bfloat16"  # CPUs widen the sum.
    return (
        f"{text} Steps are {audit.speedup:.2f} times as fast as those of an all-reduce in {dtype}."
    )


def _mean(audit: Audit) -> str:
    """Returns a caption with a step's mean duration, time blocked on gossip, and bytes sent."""
    if (mean := audit.per_step) is None:
        return ""
    sending = sum(bool(audit.phases[phase].schedule.gossip) for phase in audit.cycle)
    return (
        f"{sending} of every {len(audit.cycle)} steps communicate. The mean step takes "
        f"{1e3 * mean['step_s']:.4g} ms, waits {1e3 * mean['exposed_s']:.3g} ms for gossip, and "
        f"sends {mean['host_bytes'] / 1e6:.4g} MB per host."
    )


def _memory_table(memory: Memory) -> Table:
    table = titled_table("Peak memory per device in GB", "Each stage includes the training state.")
    sizes = {"state": memory.state, **memory.peaks, "available": memory.available}
    for name in sizes:
        table.add_column(name, justify="right")
    table.add_row(*("–" if size is None else f"{size / 1e9:.3g}" for size in sizes.values()))
    return table


def _groups(audit: Audit) -> str:
    """Returns a caption about the NCCL communicators in use, or "" for non-CUDA targets."""
    if audit.target.platform != "cuda":
        return ""
    is_grouped = audit.options.keys() >= IF_IN_GROUPS["gpu"].keys()
    which = "for each set of GPUs that exchange" if is_grouped else "of all GPUs"
    caption = f"; permutes in an NCCL group {which}"
    if any(each.schedule.holds_up_nodes for each in audit.phases.values()):
        caption += "; a node's own collectives wait for queued gossip, see docs/overlap.md"
    return caption


def timeline(audit: Audit) -> Figure:
    """Plots the predicted computation and communication within a training step over time.

    One step is shown for each distinct mixing matrix of the topology, up to four.
    """
    shown = list(audit.phases.items())[:4]
    figure = Figure(figsize=(9, 1.2 + 1.3 * len(shown)), layout="constrained")
    panels = figure.subplots(len(shown), 1, squeeze=False, sharex=True)[:, 0]
    for axes, (phase, compiled) in zip(panels, shown, strict=True):
        lanes: dict[str, list[tuple[float, float]]] = {"compute": []}
        for span in compiled.prediction.spans:
            lanes.setdefault(span.lane, []).append((1e3 * span.start, 1e3 * span.seconds))
        for row, (lane, spans) in enumerate(lanes.items()):
            color = COLORS.get(lane.partition(",")[0], OTHER)
            axes.broken_barh(spans, (-row - 0.4, 0.8), facecolors=color)
        axes.set_yticks([-row for row in range(len(lanes))], list(lanes), fontsize=8)
        axes.set_title(f"phase {phase}", fontsize=9, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    panels[-1].set_xlabel("predicted time (ms)")
    figure.suptitle(f"One training step on {audit.target.name}", fontsize=11)
    return figure
