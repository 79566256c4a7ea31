"""Chooses between DiLoCo and sparse updates for a link and a number of nodes.

The rule follows from experiments/worth. With few local steps, DiLoCo's exact average was worth the
most machines. If the link demands more, the method that needs the fewest steps is preferred.
Gossip is only listed, because a model in int8 takes longer than an exact average in int2.
"""

import dataclasses
import math

from rich.filesize import decimal

from jaxdec.contrib.peers.protocol import pacing
from jaxdec.contrib.peers.protocol.plan import Kind
from jaxdec.planning.runtime.options import MethodTraffic
from jaxdec.planning.runtime.profile import Profile

SHORT = 32  # Fewer local steps than this count as equal.
SETTINGS = {
    "DiLoCo": "outer.name=diloco, topology.name=complete, wire_dtype=int2",
    "sparse updates": "outer.name=sparseloco, topology.name=complete",
}


def transfer_steps(profile: Profile, traffic: MethodTraffic, nodes: int) -> dict[str, int]:
    """Returns the steps that one exchange of each method takes, in the order of preference."""
    int8, sparse = traffic.packed

    def steps(kind: Kind, wire: float, messages: float) -> int:
        """Without a hub, a node sends and receives so many messages."""
        if traffic.peers is not None:
            peers = dataclasses.replace(traffic.peers, kind=kind)
            return peers.pace(profile, peers.work(profile, nodes, wire)).needed
        seconds = profile.between.seconds(messages * wire * profile.model.bytes)
        return math.ceil(seconds / (profile.compute.mean + profile.update))

    return {
        "DiLoCo": steps("exact", traffic.int2, messages=2 - 2 / nodes),
        "sparse updates": steps("sparse", sparse, messages=nodes - 1),
        "gossip": steps("gossip", int8, messages=1),
    }


def method(profile: Profile, traffic: MethodTraffic, nodes: int) -> str:
    """Returns a few sentences that recommend a method with local steps."""
    steps = transfer_steps(profile, traffic, nodes)
    best = min(SETTINGS, key=lambda name: max(steps[name], SHORT))
    listed = ", ".join(f"{count} with {name}" for name, count in steps.items())
    text = (
        f"{nodes} nodes: for the lowest loss, try {best} ({SETTINGS[best]}). The steps that an "
        f"exchange takes are {listed}."
    )
    if traffic.peers is None:
        warning = pacing.too_many(steps[best])
    else:
        work = traffic.peers.work(profile, nodes, traffic.wire)
        pace = traffic.peers.pace(profile, work)
        warning = pacing.warning(work, pace)
        text += (
            f" With this config, local_steps='auto' takes {pace.local_steps} local steps, "
            f"delay={pace.delay} and fragments={pace.fragments}, and the hub sends about "
            f"{decimal(int(pace.hub_bytes_per_hour))} per hour."
        )
    return text if warning is None else f"{text}\nwarning: {warning}"
