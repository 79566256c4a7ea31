"""Keeps processes with unequal GPUs from dividing XLA's autotuning among them.

XLA stores each result under the properties of the GPU that measured it. A process with another GPU
does not find it, and fails to compile. Even cards of one name can differ, in their clocks.
"""

import ctypes
from collections.abc import Callable
from typing import Any

import jax

from jaxdec.distributed import gpus
from jaxdec.errors import setting
from jaxdec.xla import flags
from jaxdec.xla.calls import cache

# Those properties as CUdevice_attribute: the clock, the cores, the memory's clock and bus width,
# the L2 cache, and both parts of the compute capability.
_ATTRIBUTES = (13, 16, 36, 37, 38, 75, 76)
# The architecture, the cores and the clock of an AMD GPU, as Linux's kfd_topology.c names them.
_AMD_PROPERTIES = "gfx_target_version", "simd_count", "max_engine_clk_fcompute"


def cards() -> list[list[int]]:
    """Returns the properties of each NVIDIA GPU, or else AMD GPU, without starting the backend."""
    amd = [[int(card.get(x, 0)) for x in _AMD_PROPERTIES] for card in gpus.amd_cards()]
    return _nvidia_cards() or amd


def _nvidia_cards() -> list[list[int]]:
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return []

    def query(function: str, *args: int) -> int:
        result = ctypes.c_int()  # It stays 0 if the driver finds no GPU.
        getattr(driver, function)(ctypes.pointer(result), *args)
        return result.value

    driver.cuInit(0)
    devices = [query("cuDeviceGet", i) for i in range(query("cuDeviceGetCount"))]
    return [[query("cuDeviceGetAttribute", x, each) for x in _ATTRIBUTES] for each in devices]


def choose(exchange: Callable[[Any], list[Any]]) -> None:
    """Stops dividing if the GPUs differ, or if the processes can share a cache instead.

    All must call this before JAX's backend starts. `exchange` returns each one's argument.
    """
    kinds = {tuple(card) for own in exchange(cards()) for card in own}
    if len(kinds) > 1:
        flags.set_defaults(xla_gpu_shard_autotuning=False)
    elif kinds:
        cache.share(exchange)


def kinds_warning() -> str | None:
    """Returns a warning if the job has several kinds of device."""
    kinds = dict.fromkeys(device.device_kind for device in jax.devices())
    if len(kinds) == 1:
        return None
    return (
        f"this job mixes {' and '.join(kinds)}, so every step must fit the smallest, and equal "
        f"shares wait for the slowest; {setting('node_microbatches')}='measured' gives each its "
        "own share"
    )
