"""Decides whether each device of a mesh holds several nodes."""

import dataclasses

import jax

from jaxdec.config.settings import Settings

# Above this size of all nodes' parameters, dispatch overhead is negligible.
SMALL_BYTES = 2**23


def is_possible(settings: Settings, devices: int) -> bool:
    """Returns whether the run has an equal number of nodes, above one, for each of `devices`."""
    is_multiple = settings.nodes > devices and settings.nodes % devices == 0
    return is_multiple and settings.traits.is_one_program and settings.mesh.devices_per_node == 1


def divide_among_devices(settings: Settings, devices: int) -> Settings:
    """Returns the settings with the nodes divided among `devices`.

    As in a simulation, a hierarchical graph keeps its mixing matrices but gets no axis "local".
    """
    mesh = dataclasses.replace(settings.mesh, node=devices, local=1)
    each = settings.nodes // devices
    return dataclasses.replace(settings, lift="mesh", mesh=mesh, nodes_per_device=each)


def has_few_graphs(settings: Settings, batch_shapes: int = 1) -> bool:
    """Returns whether a mesh is known to need no more compiled steps than the run allows."""
    if settings.graphs is not None:
        return False
    try:
        phases = dataclasses.replace(settings, lift="mesh").phases
    except ValueError:  # With local steps, the period is too long to compile.
        return False
    return len(set(phases)) * batch_shapes <= settings.max_executables


def pays(settings: Settings, size: int, batch_shapes: int) -> bool:
    """Returns whether `lift="auto"` divides nodes whose weights have `size` bytes in all."""
    devices = jax.device_count()
    return (
        (settings.config.lift, settings.lift) == ("auto", "simulate")
        and jax.default_backend() != "cpu"
        and jax.config.values["jax_default_device"] is None
        and devices > 1
        and size > SMALL_BYTES
        and is_possible(settings, devices)
        and has_few_graphs(settings, batch_shapes)
    )
