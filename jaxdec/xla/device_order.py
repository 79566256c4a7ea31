"""Orders devices for a mesh that may span several hosts or TPU slices."""

import itertools
import math
from collections.abc import Callable, Sequence

import jax
import numpy as np
from jax.experimental import mesh_utils


def arrange(devices: Sequence[jax.Device], shape: Sequence[int]) -> np.ndarray:
    """Arranges devices so that the trailing mesh axes use the fastest links.

    Unlike `jax.make_mesh`, this function accepts devices from several TPU slices, or from several
    GPU or CPU hosts, and any number of a slice's chips. The first mesh axis runs through one slice
    or host, then through the next.

    Each row `result[i]` is placed on a single host if it fits. A TPU slice can span several hosts.
    On TPUs, a row that is too large for one host is kept within one slice if possible.

    Args:
      devices: At least as many devices as the mesh needs.
      shape: The size of each mesh axis.

    Returns:
      An array of devices with the given shape.
    """
    used = _select(devices, shape)
    ordered = [_order_slice(each, shape[1:]) for each in _group_devices(used, _slice_index)]
    return np.concatenate(ordered).reshape(shape)


def _select(devices: Sequence[jax.Device], shape: Sequence[int]) -> list[jax.Device]:
    """Returns the devices that a mesh uses.

    The last devices of a host or slice are left out, if they can be spared, rather than splitting
    the trailing mesh axes between two hosts or slices.
    """
    needed, blocks = math.prod(shape), [*_block_sizes(shape[1:]), 1]
    for per_slice, per_host in itertools.product((blocks[0], 1), blocks):
        used: list[jax.Device] = []
        for each in _group_devices(devices, _slice_index):
            hosts = _group_devices(each, _process_index) if per_host > 1 else [each]
            used += _trimmed([d for host in hosts for d in _trimmed(host, per_host)], per_slice)
        if len(used) >= needed:
            break
    return used[:needed]


def _block_sizes(inner: Sequence[int]) -> list[int]:
    """Returns the number of devices in each suffix of the mesh axes `inner`, largest first."""
    return [math.prod(inner[axis:]) for axis in range(len(inner))]


def _trimmed(devices: list[jax.Device], multiple: int) -> list[jax.Device]:
    return devices[: len(devices) - len(devices) % multiple]


def _order_slice(devices: list[jax.Device], inner: Sequence[int]) -> np.ndarray:
    """Orders the devices of one TPU slice or host for a mesh with trailing axis sizes `inner`.

    By default the order follows the TPU's physical links. That order may spread trailing mesh axes
    over several hosts even when one host has enough devices for those axes. In that case, the
    devices are grouped by host instead.
    """
    groups, remainder = divmod(len(devices), math.prod(inner))
    ordered = _along_links(devices, (len(devices),) if remainder else (groups, *inner))
    by_host = np.concatenate(_group_devices(list(ordered), _process_index))
    for size in _block_sizes(inner):
        if len(devices) % size == 0 and _stays_on_hosts(by_host, size):
            return ordered if _stays_on_hosts(ordered, size) else by_host
    return ordered


def _along_links(devices: list[jax.Device], shape: Sequence[int]) -> np.ndarray:
    """Returns the devices in JAX's order for a mesh, or along a winding path if JAX has none."""
    try:
        return mesh_utils.create_device_mesh(shape, devices, allow_split_physical_axes=True).ravel()
    except (AssertionError, NotImplementedError):  # JAX asserts that the chips form a cuboid.
        return np.array(sorted(devices, key=_winding_position))


def _winding_position(device: jax.Device) -> list[int]:
    """Returns a sort key that visits TPU chips row by row, and reverses every other row."""
    position: list[int] = []
    for coordinate in reversed(device.coords):
        position.append(-coordinate if sum(position) % 2 else coordinate)
    return position


def _stays_on_hosts(devices: np.ndarray, size: int) -> bool:
    """Returns whether each block of `size` consecutive devices belongs to a single process."""
    processes = np.reshape([device.process_index for device in devices], (-1, size))
    return bool(np.all(processes == processes[:, :1]))


def _process_index(device: jax.Device) -> int:
    return device.process_index


def _slice_index(device: jax.Device) -> int:
    return getattr(device, "slice_index", 0)


def _group_devices(
    devices: Sequence[jax.Device], key: Callable[[jax.Device], int]
) -> list[list[jax.Device]]:
    """Groups devices by a key, in the order of first appearance."""
    groups: dict[int, list[jax.Device]] = {}
    for device in devices:
        groups.setdefault(key(device), []).append(device)
    return list(groups.values())
