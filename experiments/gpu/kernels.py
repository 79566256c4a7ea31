"""Reads the GPU's kernels from a profile of JAX."""

import pathlib
from typing import NamedTuple

import jax


class Kernel(NamedTuple):
    """One execution of a kernel or a copy on a GPU."""

    name: str
    start_ns: float
    end_ns: float


def read(folder: str | pathlib.Path) -> list[Kernel]:
    """Returns the kernels of all profiles below `folder`. A profile of a CPU has none."""
    return [
        Kernel(event.name, event.start_ns, event.end_ns)
        for path in sorted(pathlib.Path(folder).rglob("*.xplane.pb"))
        for plane in jax.profiler.ProfileData.from_file(str(path)).planes
        if plane.name.startswith("/device:GPU")
        for line in plane.lines
        if line.name.startswith("Stream")  # The other lines summarize these.
        for event in line.events
    ]
