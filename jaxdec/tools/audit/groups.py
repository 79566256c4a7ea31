"""Parses the `replica_groups` attribute of HLO collectives."""

import math
import re
from typing import Any

import numpy as np

_MESH = re.compile(r"mesh\[((?:'[^']+'=\d+,?)+)\] \{((?:'[^']+',?)+)\}")


def replica_groups(text: str, devices: int) -> list[list[int]]:
    """Returns the device ids of each replica group. Empty text means one group of all devices.

    >>> replica_groups("{{0,1},{2,3}}", 4), replica_groups("[2,2]<=[2,2]T(1,0)", 4)
    ([[0, 1], [2, 3]], [[0, 2], [1, 3]])
    >>> replica_groups("mesh['node'=2,'local'=2] {'node'}", 4)
    [[0, 2], [1, 3]]

    Raises:
      ValueError: the notation is not recognized.
    """
    if text.startswith("mesh"):
        return _along_axes(text)
    if "<=" in text:
        shape, _, order = text.partition("<=")
        sizes, _, transposed = order.partition("T")
        ids: Any = np.arange(math.prod(integers(sizes))).reshape(integers(sizes))
        if transposed:
            ids = ids.transpose(integers(transposed))
        return ids.reshape(integers(shape)).tolist()
    found = [list(integers(group)) for group in re.findall(r"\{([\d,]+)\}", text)]
    return found or [list(range(devices))]


def _along_axes(text: str) -> list[list[int]]:
    """Returns the device ids of replica groups written as `mesh['a'=2,'b'=2] {'a'}` in HLO.

    The devices of a group differ only along the mesh axes in braces.
    """
    found = _MESH.fullmatch(text)
    if found is None:
        raise ValueError(f"cannot parse the HLO replica groups {text[:80]!r}: unknown notation")
    sizes = {name: int(size) for name, size in re.findall(r"'([^']+)'=(\d+)", found[1])}
    names, along = list(sizes), re.findall(r"'([^']+)'", found[2])
    apart = [name for name in names if name not in along]
    ids = np.arange(math.prod(sizes.values())).reshape(list(sizes.values()))
    ids = ids.transpose([names.index(name) for name in (*apart, *along)])
    return ids.reshape(-1, math.prod(sizes[name] for name in along)).tolist()


def integers(text: str) -> tuple[int, ...]:
    """Returns all non-negative integers in a string, in order."""
    return tuple(map(int, re.findall(r"\d+", text)))
