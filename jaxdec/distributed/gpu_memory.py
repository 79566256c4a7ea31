"""Finds how much of a GPU's memory JAX may use, and the setting that would give it more.

XLA's limit is a share of the whole card. If less is free, XLA shrinks its pool in steps of a tenth
until that fits, but goes on reporting the limit. From JAX 0.12.2 on, the default pool may also grow
over the rest of the card. It grows at the end at which the first arrays lie, so no block can span
both parts. See `BFCAllocator::Extend` and `CreateBFCAllocator` in XLA.
"""

import ctypes
import dataclasses
import math
import os
import re

import jax

from jaxdec.distributed import gpus
from jaxdec.xla import internals

FRACTION = "XLA_CLIENT_MEM_FRACTION"  # The share of a GPU's memory that JAX takes.
_DEPRECATED_FRACTION = gpus.FRACTION
# It takes precedence over both. "0.8" is a fixed pool, and "0.8+" and "0.8-0.9" may grow.
_POLICY = "--xla_gpu_memory_fraction_policy"
MAX_FRACTION = 0.9  # It leaves room for NCCL.
_JOBS = "JAXDEC_JOBS_PER_GPU"  # The number of processes that `divide` the user's fraction.
_BACKOFF = 0.9  # The factor by which XLA shrinks a pool that does not fit.


@dataclasses.dataclass(frozen=True)
class Room:
    """The memory of a device, in bytes.

    Attributes:
      device: The device.
      share: JAX's pool on a device that nothing else uses, or None if there is no limit.
      pool: What JAX has taken so far.
      left: What other processes leave, including `pool`, as far as that is known.
      grown: The size that the pool may grow to, or 0 if it does not grow beyond `share`.
    """

    device: jax.Device
    share: int | None
    pool: int = 0
    left: float = math.inf
    grown: int = 0

    @property
    def usable(self) -> int | None:
        """What a step can rely on."""
        if self.share is None or self.share <= self.left:
            return self.share
        return max(self.pool, int(_BACKOFF * self.left))

    @property
    def is_crowded(self) -> bool:
        """Whether other processes keep JAX from its share, or from the largest one."""
        return self._possible_fraction < max(fraction(), _largest_fraction())

    @property
    def gain(self) -> float:
        """The factor by which `setting` enlarges `share`, or 1 if no setting would."""
        return max(1, self._larger_fraction / fraction())

    @property
    def setting(self) -> str:
        """What the user should set to get the `gain`."""
        value = f"{self._larger_fraction * int(os.getenv(_JOBS, 1)):.4g}"
        if self.grown or _policy():  # The variable would end the growth, or be ignored.
            return f"XLA_FLAGS={_POLICY}={value}{'+' * bool(self.grown)} in the environment"
        # JAX refuses to start with both variables.
        instead = f", instead of {_DEPRECATED_FRACTION}" * bool(os.getenv(_DEPRECATED_FRACTION))
        return f"{FRACTION}={value} in the environment{instead}"

    @property
    def _possible_fraction(self) -> float:
        """The fraction that fits if the processes that are known to share the GPU take as much."""
        if not self.share:
            return math.inf
        return fraction() * (1 + (self.left / self.share - 1) / _sharers())

    @property
    def _larger_fraction(self) -> float:
        if not self.is_crowded:
            return _largest_fraction()
        return math.floor(100 * MAX_FRACTION * self._possible_fraction) / 100


def room(device: jax.Device) -> Room:
    """Returns the memory of a device at this moment. This allocates nothing."""
    stats = device.memory_stats() or {}
    if "pool_bytes" not in stats or jax.default_backend() != "gpu":
        return Room(device, stats.get("bytes_limit"))
    limit, pool, cap = stats["bytes_limit"], stats["pool_bytes"], _growth_cap()
    share = int(limit * fraction() / cap) if cap else limit
    # A pool that XLA had to shrink stays small after the other processes have ended.
    is_shrunk = internals.gpu_preallocates() and 0 < pool < (1 + _BACKOFF) / 2 * share
    left = pool if is_shrunk else pool + _unused(device)
    is_unified = fraction() > 1  # The host's memory then extends the card's.
    return Room(device, share, pool, math.inf if is_unified else left, limit if cap else 0)


def fraction() -> float:
    """Returns the share of each GPU that JAX takes at first."""
    given = _policy()[:1] or [os.getenv(FRACTION) or os.getenv(_DEPRECATED_FRACTION)]
    return float(given[0] or gpus.DEFAULT_FRACTION)


def divide(processes: int) -> None:
    """Makes this process take its part of JAX's share of each GPU. Call it before JAX uses one."""
    part, os.environ[_JOBS] = f"{fraction() / processes:.4g}", str(processes)
    if _policy():
        os.environ["XLA_FLAGS"] += f" {_POLICY}={part}"
    else:
        os.environ[_DEPRECATED_FRACTION if os.getenv(_DEPRECATED_FRACTION) else FRACTION] = part


def _policy() -> tuple[str, ...]:
    """Returns the first fraction in XLA's flag and its suffix, or () without that flag."""
    found = re.findall(rf"{_POLICY}=([\d.]+)(\+|-[\d.]+)?", os.getenv("XLA_FLAGS", ""))
    return found[-1] if found else ()


def _growth_cap() -> float:
    """Returns the share of a GPU up to which JAX's preallocated pool may grow, or 0."""
    suffix = _policy()[1] if _policy() else "+" * internals.gpu_pool_grows()
    if not (suffix and internals.gpu_preallocates()):
        return 0
    return float(suffix[1:] or 1)


def _sharers() -> int:
    return gpus.processes_per_gpu() * int(os.getenv(_JOBS, 1))


def _largest_fraction() -> float:
    return MAX_FRACTION / _sharers()


def _unused(device: jax.Device) -> float:
    """Returns the bytes of an NVIDIA GPU that no process holds, or infinity if that is unknown."""
    if "cuda" not in device.client.platform_version:
        return math.inf
    driver = ctypes.CDLL("libcuda.so.1")
    card, context, unused = ctypes.c_int(), ctypes.c_void_p(), ctypes.c_size_t()
    # Each call returns 0 on success. The primary context is the one that XLA has created.
    failed = driver.cuDeviceGet(ctypes.byref(card), device.local_hardware_id)
    if failed or driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), card):
        return math.inf
    if not (failed := driver.cuCtxPushCurrent_v2(context)):
        failed = driver.cuMemGetInfo_v2(ctypes.byref(unused), ctypes.byref(ctypes.c_size_t()))
        driver.cuCtxPopCurrent_v2(ctypes.byref(context))
    driver.cuDevicePrimaryCtxRelease_v2(card)
    return math.inf if failed else unused.value
