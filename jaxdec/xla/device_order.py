"""Orders devices for a mesh that may span several hosts or TPU slices."""

import math
from collections.abc import Callable, Sequence

import jax
import numpy as np
from jax.sharding import AxisType


def arrange(devices: Sequence[jax.Device], shape: Sequence[int]) -> np.ndarray:
    """Arranges devices so that the trailing mesh axes use the fastest links.

    Unlike `jax.make_mesh`, this function accepts devices from several TPU slices, or from several
    GPU or CPU hosts. The first mesh axis runs through one slice or host, then through the next.

    Each row `result[i]` is placed on a single host if it fits. A TPU slice can span several hosts.
    On TPUs, a row that is too large for one host is kept within one slice if possible.

    Args:
      devices: At least as many devices as the mesh needs.
      shape: The size of each mesh axis.

    Returns:
      An array of devices with the given shape.
    """
    needed, group = math.prod(shape), math.prod(shape[1:])
    slices = _grouped(devices, _slice_index)
    # Leave out the last devices of a slice, if they can be spared, rather than split a group.
    trimmed = [each[: len(each) - len(each) % group] for each in slices]
    if sum(map(len, trimmed)) >= needed:
        slices = trimmed
    used = [device for each in slices for device in each][:needed]
    ordered = [_order_slice(each, shape[1:]) for each in _grouped(used, _slice_index)]
    return np.concatenate(ordered).reshape(shape)


def _order_slice(devices: list[jax.Device], inner: Sequence[int]) -> np.ndarray:
    """Orders the devices of one TPU slice or host for a mesh with trailing axis sizes `inner`.

    By default the order comes from `jax.make_mesh`, which follows the TPU's physical links. That
    order may spread trailing mesh axes over several hosts even when one host has enough devices for
    those axes. In that case, the devices are grouped by host instead.
    """
    groups, remainder = divmod(len(devices), math.prod(inner))
    shape = (len(devices),) if remainder else (groups, *inner)
    names = tuple(map(str, range(len(shape))))
    mesh = jax.make_mesh(shape, names, (AxisType.Auto,) * len(shape), devices=devices)
    ordered = mesh.devices.reshape(-1)
    by_host = np.concatenate(_grouped(list(ordered), lambda device: device.process_index))
    for axis in range(1, len(shape)):
        size = math.prod(shape[axis:])
        if _stays_on_hosts(by_host, size):
            return ordered if _stays_on_hosts(ordered, size) else by_host
    return ordered


def _stays_on_hosts(devices: np.ndarray, size: int) -> bool:
    """Returns whether each block of `size` consecutive devices belongs to a single process."""
    processes = np.reshape([device.process_index for device in devices], (-1, size))
    return bool(np.all(processes == processes[:, :1]))


def _slice_index(device: jax.Device) -> int:
    return getattr(device, "slice_index", 0)


def _grouped(
    devices: Sequence[jax.Device], key: Callable[[jax.Device], int]
) -> list[list[jax.Device]]:
    """Groups devices by a key, in the order of first appearance."""
    groups: dict[int, list[jax.Device]] = {}
    for device in devices:
        groups.setdefault(key(device), []).append(device)
    return list(groups.values())
