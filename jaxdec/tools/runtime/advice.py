"""Chooses between DiLoCo and sparse updates for a link and a number of nodes.

The rule follows from experiments/worth. With few local steps, DiLoCo's exact average was worth the
most machines. If the link demands more, the method that needs the fewest steps is preferred.
Gossip is only listed, because a model in int8 takes longer than an exact average in int2.
"""

import math

from jaxdec.tools.runtime.options import Load
from jaxdec.tools.runtime.profile import Profile

SHORT = 32  # Fewer local steps than this count as equal.
LONG = 40  # With more local steps, four nodes were worth about two machines.
SETTINGS = {
    "DiLoCo": "outer.name=diloco, topology.name=complete, wire_dtype=int2",
    "sparse updates": "outer.name=sparseloco, topology.name=complete",
}


def transfer_steps(profile: Profile, load: Load, nodes: int) -> dict[str, int]:
    """Returns the steps that one exchange of each method takes, in the order of preference."""
    int8, sparse = load.packed
    models = {
        "DiLoCo": (2 - 2 / nodes) * load.int2,
        "sparse updates": (nodes - 1) * sparse,
        "gossip": int8,
    }
    steps = profile.between.seconds(profile.model.bytes) / (profile.compute.mean + profile.update)
    return {name: math.ceil(count * steps) for name, count in models.items()}


def method(profile: Profile, load: Load, nodes: int) -> str:
    """Returns a few sentences that recommend a method with local steps."""
    steps = transfer_steps(profile, load, nodes)
    best = min(SETTINGS, key=lambda name: max(steps[name], SHORT))
    listed = ", ".join(f"{count} with {name}" for name, count in steps.items())
    warning = (
        " With so long an exchange, a group gains little: four nodes were worth about two "
        "machines. Untuned, it may be no faster than one machine with algorithm.name=muon_adamw."
    )
    return (
        f"{nodes} nodes: for the lowest loss, try {best} ({SETTINGS[best]}). The steps that an "
        f"exchange takes are {listed}.{warning if steps[best] >= LONG else ''}"
    )
