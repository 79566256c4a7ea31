"""Parses the `replica_groups` attribute of HLO collectives."""

import itertools
import math
import re

import numpy as np

_MESH = re.compile(r"mesh\[(.+?)\](?:,? device_ids=\((.+)\))? \{(.*)\}")
# An axis in braces is 'a', or 'a':(2)4 for the factor 4 that follows a leading factor 2.
_AXIS = re.compile(r"'([^']+)'(?::\((\d+)\)(\d+))?")


def replica_groups(text: str, devices: int) -> list[list[int]]:
    """Returns the device ids of each replica group. Empty text means one group of all devices.

    >>> replica_groups("{{0,1},{2,3}}", 4), replica_groups("[2,2]<=[2,2]T(1,0)", 4)
    ([[0, 1], [2, 3]], [[0, 2], [1, 3]])
    >>> replica_groups("mesh['node'=2,'local'=2] {'node'}", 4)
    [[0, 2], [1, 3]]

    Raises:
      ValueError: the notation is not recognized.
    """
    if text.startswith("maximal_mesh"):
        return [list(integers(text))]
    if (found := _MESH.fullmatch(text)) is not None:
        return _along_axes(*found.groups())
    if "<=" in text:
        shape, _, order = text.partition("<=")
        return _ids(order).reshape(integers(shape)).tolist()
    if not re.fullmatch(r"[{}\d, ]*", text):
        raise ValueError(f"cannot parse the HLO replica groups {text[:80]!r}: unknown notation")
    listed = [list(integers(group)) for group in re.findall(r"\{([\d, ]+)\}", text)]
    return listed or [list(range(devices))]


def _ids(text: str) -> np.ndarray:
    """Returns the device ids in a list, or in a transposed range such as [2,2]T(1,0)."""
    if not text.startswith("["):
        return np.array(integers(text))
    sizes, _, order = map(integers, text.partition("T"))
    ids = np.arange(math.prod(sizes)).reshape(sizes)
    return (ids.transpose(order) if order else ids).ravel()


def _along_axes(mesh: str, device_ids: str | None, axes: str) -> list[list[int]]:
    """Returns the groups of a mesh's devices that differ only along `axes`.

    Each axis, or factor of one, covers a span of the running product of the mesh's sizes.
    """
    spans, count = {}, 1
    for name, size in re.findall(r"'([^']+)'=(\d+)", mesh):
        spans[name] = count, count * int(size)
        count *= int(size)
    chosen = []
    for name, before, size in _AXIS.findall(axes):
        start = spans[name][0] * int(before or 1)
        chosen.append((start, start * int(size)) if size else spans[name])
    factors = list(itertools.pairwise(sorted({1, count}.union(*chosen))))
    along = [factors.index(span) for span in chosen if span[0] < span[1]]
    apart = [i for i in range(len(factors)) if i not in along]
    ids = _ids(device_ids or f"[{count}]").reshape([end // start for start, end in factors])
    members = math.prod(ids.shape[i] for i in along)
    return ids.transpose(apart + along).reshape(-1, members).tolist()


def integers(text: str) -> tuple[int, ...]:
    """Returns all non-negative integers in a string, in order."""
    return tuple(map(int, re.findall(r"\d+", text)))
