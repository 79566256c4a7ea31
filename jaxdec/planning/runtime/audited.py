"""Gives the runtime model the overlap, compute time and links of an audit."""

import dataclasses
import math
from typing import Any

from jaxdec.planning.audit.targets import Target
from jaxdec.planning.runtime import report
from jaxdec.planning.runtime.options import MethodTraffic, options, traffic_of
from jaxdec.planning.runtime.profile import ModelProfile, Profile
from jaxdec.run.program import Program
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Link

Results = dict[str, Any]  # What `jaxdec audit --json` writes.


def _least_hidden(results: Results) -> dict[str, Any]:
    sending = [step for step in results["phases"] if step["gossip_bytes"]]
    return min(sending or results["phases"], key=lambda step: step["flops_in_flight_share"])


def overlap_share(results: Results) -> float:
    """Returns the share of the computation that gossip overlaps, in the worst round."""
    if not results["gossips"]:
        return 1.0
    return min(1.0, _least_hidden(results)["compute_in_flight_share"])


def compute_seconds(results: Results) -> float:
    """Returns the compute time that the audit assumed."""
    return _least_hidden(results)["predicted"]["compute_s"]


def with_send_times(traffic: MethodTraffic, results: Results) -> MethodTraffic:
    """Returns `traffic` with the times at which the compiler sends what depends on the gradient."""
    own = _least_hidden(results)
    summed = results["allreduce"] or own
    return traffic._replace(sent_at=tuple(own["sent_at"]), summed_at=tuple(summed["sent_at"]))


def profile_of(target: Target, nodes: int, model: ModelProfile) -> Profile:
    """Returns the profile of a target that holds `nodes` nodes. Its compute time is unknown."""
    chip = target.chip
    links = len(set(target.hosts)) if chip.network_rate else len(target.hosts)
    hosts = math.gcd(links, nodes)  # Hosts that share a node count as one, with all their links.
    return Profile(
        machine=target.name,
        engine="serial" if target.platform == "cpu" else "spmd",
        model=model,
        compute=Compute(),
        between=Link(chip.leaving_rate * links / hosts, chip.latency),
        inside=Link(chip.link_rate, chip.latency),
        devices=len(target.hosts) // hosts,
        device=chip.name,
    )


def plan(program: Program, target: Target, results: Results) -> dict[str, Any]:
    """Returns what `jaxdec plan --audit` would write for a profile of the target."""
    nodes, shared = program.settings.nodes, program.placement.nodes_per_device
    profile = profile_of(target, nodes, ModelProfile(program.model_name, program.model.bytes))
    profile = dataclasses.replace(
        profile,
        compute=Compute(compute_seconds(results), source="from the audit"),
        hidden=overlap_share(results),
        devices=profile.devices * shared,
    )
    traffic = with_send_times(traffic_of(program.settings.config, profile), results)
    return report.plan_json(
        profile, nodes, options(profile, program.settings.config, traffic, nodes, draws=1)
    )
