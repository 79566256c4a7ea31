"""Formats the step times that `jaxdec plan` predicts as tables, advice, JSON, or a plot."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from ml_collections import ConfigDict
from rich.table import Table

from jaxdec.contrib.peers.protocol import pacing
from jaxdec.distributed import engine_table
from jaxdec.planning import token_cost, verdict
from jaxdec.planning.runtime import local_steps, pairs
from jaxdec.planning.runtime.options import MethodTraffic, Option
from jaxdec.planning.runtime.profile import ENGINES, Profile
from jaxdec.planning.tables import titled_table
from jaxdec.runtime_model.model import step_seconds
from jaxdec.runtime_model.network import Everyone
from jaxdec.topology import Topology

FAR = 2.0  # warn about extrapolating beyond the calibrated range by more than this factor
WITHOUT_HOST = (
    "Predictions leave out the host and the launching of kernels, which can set the pace of "
    "short steps."
)


def header(profile: Profile, config: ConfigDict, is_changed: bool) -> str:
    """Says what a plan is for. The description of a profile that `is_changed` may be outdated."""
    rate = f"{profile.between.bandwidth * profile.nics * 8 / 1e9:.4g} Gbit/s"
    if profile.downlink is not None:
        rate += f" up and {profile.downlink * 8 / 1e9:.4g} down"
    sharing = "device" if profile.devices == 1 else f"{profile.devices} devices"
    engine = profile.engine if config.engine == engine_table.DEFAULT else config.engine
    text = f"{profile.model.name}, engine {engine}, {rate} per {sharing}"
    return text if is_changed else f"{profile.machine}: {text}"


def table(nodes: int, devices: int, found: Sequence[Option]) -> Table:
    """Returns a table of the ranked training methods in `found`, with their predicted step times.

    The predictions are for `nodes` nodes, of which each host holds `devices`.
    """
    title = f"{nodes} nodes"
    caption = (
        "speed-up: of a step, relative to all-reduce in bfloat16; MB/NIC: sent per step; mixing: "
        "the share of the consensus distance that a round leaves, as a geometric mean over the "
        "graph's period"
    )
    if nodes > devices > 1:
        title += f" on {nodes // devices} hosts"
        caption += "; graphs use hierarchical gossip, unless they are marked node to node"
    shown = titled_table(title, caption)
    shown.add_column("", justify="right")
    shown.add_column("method", overflow="fold")
    for name in ("ms/step", "speed-up", "MB/NIC", "mixing"):
        shown.add_column(name, justify="right", no_wrap=True)
    for place, each in enumerate(found, start=1):
        middle, low, high = each.speedup
        shown.add_row(
            str(place) if each.problem is None else "–",
            each.name if each.problem is None else f"{each.name}: unstable",
            f"{1e3 * each.seconds:.4g}",
            f"{middle:.2f} ({low:.2f} … {high:.2f})",
            f"{each.nic_bytes / 1e6:.4g}",
            f"{each.left:.2f}",
            style=None if each.problem is None else "dim",
        )
    return shown


def reasons(profile: Profile, nodes: int, found: Sequence[Option]) -> str:
    """Returns a few sentences that recommend a training method and explain the choice.

    `found` lists the candidate methods with their predicted step times.
    """
    compute = 1e3 * (profile.compute.mean + profile.update)
    return (
        f"{nodes} nodes: this assumes {compute:.4g} ms of computation per step "
        f"({profile.compute.source}).{_config_topology_note(found)}\n{_verdict(nodes, found)}"
    )


def _verdict(nodes: int, found: Sequence[Option]) -> str:
    if found[0].tokens is not None:
        return verdict.text([each.method for each in found if each.problem is None], nodes)
    return (
        "No verdict, because the cost of local steps in tokens is unknown. The shortest step is "
        f"that of {found[0].name}, {found[0].speedup[0]:.2f} times as fast as all-reduce."
    )


def _config_topology_note(found: Sequence[Option]) -> str:
    """Says if the config's method is unstable, slower than all-reduce, or has no verdict."""
    own = next(each for each in found if each.is_own)
    if own.problem is not None:
        return f" The config's topology is unstable: {own.problem}."
    if own.tokens is None and found[0].tokens is not None:
        return (
            f" The config's method, {own.name}, takes {1e3 * own.seconds:.4g} ms per step, a "
            f"speed-up of {own.speedup[0]:.2f}. It cannot win, because its cost in tokens is "
            f"unknown. {own.caveat or ''}"
        ).rstrip()
    if own.speedup[0] < 0.995:
        longer = 100 * (1 / own.speedup[0] - 1)
        return f" The config's topology, {own.name}, takes {longer:.0f} % longer than all-reduce."
    return ""


def warnings(profile: Profile, nodes: Sequence[int]) -> list[str]:
    """Returns warnings if predictions extrapolate far beyond what `jaxdec calibrate` measured.

    The node count, the model size and the bandwidth are checked.
    """
    calibration = profile.calibration
    if calibration is None:
        return ["these predictions are not calibrated; jaxdec calibrate measures your cluster"]
    found = []
    for name, asked, (least, most) in (
        ("nodes", max(nodes), calibration.nodes),
        ("nodes", min(nodes), calibration.nodes),
        ("model.bytes", profile.model.bytes / profile.model.buckets, calibration.bytes),
        ("between.bandwidth", profile.between.bandwidth, (calibration.bandwidth,) * 2),
    ):
        if not least / FAR <= asked <= FAR * most:
            told = f"{least:.4g}" if least == most else f"{least:.4g} … {most:.4g}"
            found.append(f"{name}={asked:.4g} is far outside the calibrated range, {told}")
    return list(dict.fromkeys(found))


def hierarchy_note(config: ConfigDict, traffic: MethodTraffic, per_host: int) -> str | None:
    """Returns a note if hosts with `per_host` nodes could send less than the config lets them."""
    local, obstacle = config.mesh.local, traffic.obstacle(config.wire_dtype)
    if per_host % local:
        return (
            f"the groups of config.mesh.local={local} would span hosts; this plan is for "
            "config.mesh.local=1, with which the run groups the nodes of each host"
        )
    if per_host == 1 or obstacle is None:
        return None
    note = f"each of a host's {per_host} nodes sends its own model, because of {obstacle}"
    if traffic.obstacle(None) is None:  # The format is the only obstacle.
        note += f"; on a hierarchical graph, config.mesh.local={per_host} rounds their mean instead"
    return note


def to_json(profile: Profile, plans: dict[int, list[Option]]) -> dict[str, Any]:
    """Returns the predictions of `jaxdec plan` as JSON-compatible data, in seconds and bytes.

    `plans` maps each number of nodes to its ranked training methods.
    """
    return {
        "profile": dataclasses.asdict(profile),
        "warnings": warnings(profile, list(plans)),
        "plans": [plan_json(profile, nodes, found) for nodes, found in plans.items()],
    }


def plan_json(profile: Profile, nodes: int, found: Sequence[Option]) -> dict[str, Any]:
    """Returns the part of `to_json` for one number of nodes."""
    return {
        "nodes": nodes,
        "recommended": None if pacing.too_many(found[0].local_steps) else found[0].name,
        "token_cost": token_cost.interpolated_cost(nodes),
        "compute_s": profile.compute.mean + profile.update,
        "verdict": _verdict(nodes, found),
        "reasons": reasons(profile, nodes, found),
        "options": [dataclasses.asdict(each) for each in found],
    }


def picture(
    profile: Profile,
    graph: Topology,
    overlap: str,
    traffic: MethodTraffic,
    asynchronous: str | None = None,
) -> Figure:
    """Plots a topology's predicted speed-up over all-reduce as a contour map.

    The axes are the network bandwidth and the relative standard deviation of the gradient time.
    `profile` holds the cluster's compute times and link speeds. `overlap` says when transfers
    start: during the previous update ("previous"), during the gradient computation ("step"), during
    the backward pass ("backward"), or after that pass ("none"). `traffic` describes the size and
    timing of the algorithm's messages. `asynchronous` is the mode of AD-PSGD, to draw that method.
    """
    work = dataclasses.replace(traffic.work(profile), wire=traffic.wire)
    network, baseline = traffic.network(profile), traffic.baseline(profile, graph.n)
    nics = network.between.bandwidth / profile.between.bandwidth  # Those that a node combines.
    here, std = profile.between.bandwidth, work.compute.std
    rates = here * np.geomspace(1 / 16, 16, 13)
    spreads = np.linspace(0.0, max(0.5, 1.25 * std), 6)
    everyone, summing = Everyone(graph.n), ENGINES[profile.engine][2]
    ratio = np.zeros((len(spreads), len(rates)))
    for row, spread in enumerate(spreads):
        drawn = dataclasses.replace(work, compute=dataclasses.replace(work.compute, std=spread))
        for column, rate in enumerate(rates):
            link = dataclasses.replace(network.between, bandwidth=nics * rate)
            linked = dataclasses.replace(network, between=link)
            summed = dataclasses.replace(baseline, compute=drawn.compute)
            slow = step_seconds(summed, linked, everyone, summing, steps=60, draws=16)
            if asynchronous is not None:
                fast = np.array(
                    pairs.pace(drawn, linked, graph, mode=asynchronous, steps=30).seconds
                )
            elif traffic.sync is None:
                fast = traffic.step_seconds(drawn, linked, graph, overlap, steps=60, draws=16)
            else:
                fast = local_steps.step_seconds(
                    drawn, linked, graph, overlap, traffic.sync, draws=16
                )
            ratio[row, column] = slow.mean() / fast.mean()
    figure = Figure(figsize=(6.8, 4.2), layout="constrained")
    axes = figure.add_subplot()
    gigabits = rates * 8 / 1e9
    most = max(1.1, float(np.abs(np.log2(ratio)).max()))
    levels = np.linspace(-most, most, 25)
    shades = axes.contourf(gigabits, spreads, np.log2(ratio), levels, cmap="RdBu")
    doublings = range(-int(most), int(most) + 1)
    figure.colorbar(shades, label="speed-up").set_ticks(
        doublings, labels=[f"{2.0**each:g}×" for each in doublings]
    )
    lines = axes.contour(
        gigabits, spreads, ratio, [0.8, 1.03, 1.25, 1.5, 2, 3, 4], colors="black", linewidths=0.7
    )
    axes.clabel(lines, fmt=lambda level: f"{level:g}×", fontsize=8)
    axes.plot([here * 8 / 1e9], [std], "o", color="black", label="the profile", clip_on=False)
    axes.set_xscale("log")
    axes.set_xlabel("bandwidth per NIC (Gbit/s)")
    axes.set_ylabel("standard deviation / mean of a gradient's time")
    title = f"{graph.name}: speed-up of a step over all-reduce"
    axes.set_title(title, fontsize=11, parse_math=False, usetex=False)
    axes.legend(frameon=False, fontsize=9, loc="upper right")
    return figure
