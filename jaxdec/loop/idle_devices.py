"""Tells the user about devices that a simulated run does not use."""

import jax

from jaxdec.config import sharing
from jaxdec.config.settings import Settings


def note(settings: Settings) -> str | None:
    """Returns a sentence with the settings that would use all devices, or None if none is idle."""
    devices = jax.device_count()
    if settings.lift != "simulate" or not settings.traits.is_one_program or devices == 1:
        return None
    nodes, rest = divmod(devices, settings.mesh.devices_per_node)
    if settings.mesh.devices_per_node == 1:  # Any multiple of the devices will do.
        nodes *= max(1, round(settings.nodes / devices))
    remedies = [f"nodes={nodes}"] * (nodes != settings.nodes)
    if rest:
        remedies = [f"nodes={devices}", "mesh.data=1", "mesh.model=1"]
    if settings.config.lift == "simulate" or nodes > devices or not remedies:
        remedies.append("lift='mesh'")
    if not sharing.has_few_graphs(settings):
        remedies.append("max_executables to the number of distinct graphs")
    return (
        f"the nodes are simulated on one of {devices} devices, and the others are idle; to use "
        f"them all, set {' and '.join(remedies)}"
    )
