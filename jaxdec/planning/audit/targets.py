"""Describes hardware to compile for ahead of time. The hardware need not be present.

"cuda:h100:2x8" is two hosts with eight H100s each, "tpu:v5e:4x4" is a slice of sixteen v5e chips,
and "cpu:8" is eight CPU devices that each count as a host.
"""

import contextlib
import dataclasses
import importlib.util
import math
import os
import re
from collections.abc import Sequence
from typing import Any

import jax
from jax.experimental import topologies

from jaxdec import errors
from jaxdec.errors import ConfigError
from jaxdec.xla.tracing import flops

GPU_DESCRIPTION = """
gpu_device_info {{
  threads_per_block_limit: 1024
  threads_per_warp: 32
  shared_memory_per_block: 49152
  shared_memory_per_core: {shared_memory}
  threads_per_core_limit: {threads}
  core_count: {cores}
  fpus_per_core: {units}
  block_dim_limit_x: 2147483647
  block_dim_limit_y: 65535
  block_dim_limit_z: 65535
  memory_bandwidth: {memory_rate:.0f}
  l2_cache_size: {cache}
  clock_rate_ghz: {clock}
  device_memory_size: {memory}
  shared_memory_per_block_optin: {block_memory}
  cuda_compute_capability {{ major: {capability} minor: {minor} }}
  registers_per_core_limit: 65536
  registers_per_block_limit: 65536
}}
platform_name: "CUDA"
dnn_version_info {{ major: 9 minor: 10 }}
runtime_version {{ major: 12 minor: 8 }}
device_description_str: "{name}"
"""
UNITS = {"k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
PLUGINS = {"cuda": ("jax_cuda12_plugin", "jax_cuda13_plugin"), "tpu": ("libtpu",)}


@dataclasses.dataclass(frozen=True)
class Chip:
    """The roofline parameters of a device, from its manufacturer's data sheet.

    Attributes:
      flops: peak dense FLOP/s for bfloat16 operands, which older GPUs convert to float32.
        See `Target.in_float16`.
      memory_rate: memory bandwidth in bytes/s.
      link_rate: one-way bandwidth between devices of a host (on TPUs, of one link), in bytes/s.
      network_rate: outgoing bandwidth of a host in bytes/s; None if `link_rate` also applies
        between hosts.
      latency: the latency of a message in seconds.
      gpu: further properties that XLA needs to compile for a GPU, such as its core count.
      memory: the device memory in bytes, or None if it is unknown.
      name: the kind of device, as JAX calls it.
    """

    flops: float
    memory_rate: float
    link_rate: float
    network_rate: float | None
    latency: float = 10e-6
    gpu: dict[str, Any] | None = None
    memory: int | None = None
    name: str = "cpu"

    @property
    def leaving_rate(self) -> float:
        """The bandwidth between hosts in bytes/s.

        On TPUs, this is the bandwidth of one chip-to-chip link. On other platforms, it is the total
        outgoing bandwidth of one host.
        """
        return self.network_rate or self.link_rate

    def leaving_at(self, rate: float) -> "Chip":
        """Returns a copy whose bandwidth between hosts is `rate` bytes/s.

        This sets `network_rate`. If that field is None, as on TPUs, `link_rate` is set instead.

        >>> CHIPS["tpu"]["v5e"].leaving_at(1e9).link_rate
        1000000000.0
        """
        if self.network_rate is None:
            return dataclasses.replace(self, link_rate=rate)
        return dataclasses.replace(self, network_rate=rate)


PCIE_4 = 32e9  # Sixteen lanes, in one direction.
ETHERNET = 12.5e9  # An assumption for hosts without a standard design: one NIC of 100 Gbit/s.
OFFICE = 1.25e9  # An assumption for workstations: 10 Gbit/s.

# By compute capability, a core's KiB of shared memory, those of a block, its FPUs and its threads.
_CORES = {
    (6, 0): (64, 48, 64, 2048),
    (7, 0): (96, 96, 64, 2048),
    (7, 5): (64, 64, 64, 1024),
    (8, 0): (164, 163, 64, 2048),
    (8, 6): (100, 99, 128, 1536),
    (8, 9): (100, 99, 128, 1536),
    (9, 0): (228, 227, 128, 2048),
    (10, 0): (228, 227, 128, 2048),
    (12, 0): (100, 99, 128, 1536),
}
# The compute capability, the cores, their GHz, and the MiB of L2 cache.
_GPUS = {
    "NVIDIA H100 80GB HBM3": ((9, 0), 132, 1.98, 50),
    "NVIDIA GH200 120GB": ((9, 0), 132, 1.98, 60),
    "NVIDIA H200": ((9, 0), 132, 1.98, 60),
    "NVIDIA A100-SXM4-80GB": ((8, 0), 108, 1.41, 40),
    "NVIDIA B200": ((10, 0), 148, 1.965, 126),
    "NVIDIA A40": ((8, 6), 84, 1.74, 6),
    "NVIDIA L4": ((8, 9), 58, 2.04, 48),
    "Tesla V100-SXM2-32GB": ((7, 0), 80, 1.53, 6),
    "Tesla V100-SXM2-16GB": ((7, 0), 80, 1.53, 6),
    "Tesla P100-PCIE-16GB": ((6, 0), 56, 1.3, 4),
    "Tesla T4": ((7, 5), 40, 1.59, 4),
    "NVIDIA GeForce RTX 2080 Ti": ((7, 5), 68, 1.545, 5.5),
    "NVIDIA GeForce RTX 3090": ((8, 6), 82, 1.695, 6),
    "NVIDIA GeForce RTX 4090": ((8, 9), 128, 2.52, 72),
    "NVIDIA GeForce RTX 5090": ((12, 0), 170, 2.407, 96),
    "NVIDIA RTX A6000": ((8, 6), 84, 1.8, 6),
}


def _gpu(name: str, memory: float, memory_rate: float, link: float, network: float) -> Chip:
    (major, minor), cores, clock, cache = _GPUS[name]
    shared, block, units, threads = _CORES[major, minor]
    gpu = dict(name=name, capability=major, minor=minor, cores=cores, clock=clock, units=units)
    gpu.update(threads=threads, cache=int(cache * 2**20))
    gpu.update(shared_memory=shared << 10, block_memory=block << 10)
    return dataclasses.replace(
        _chip(name, memory, memory_rate, link), network_rate=network, gpu=gpu
    )


def _chip(name: str, memory: float, memory_rate: float, link: float) -> Chip:
    peak = flops.peak(name, "bfloat16")
    assert peak is not None
    return Chip(peak, memory_rate, link, None, memory=int(memory), name=name)


CHIPS = {
    "cuda": {
        "h100": _gpu("NVIDIA H100 80GB HBM3", 84942979072, 3.352e12, link=450e9, network=8 * 50e9),
        # We assume four to a host, each with a NIC of 200 Gbit/s, and the NVLink of an H100.
        "gh200": _gpu("NVIDIA GH200 120GB", 101468602368, 4.023e12, link=450e9, network=4 * 25e9),
        "h200": _gpu("NVIDIA H200", 143771 << 20, 4.8e12, link=450e9, network=8 * 50e9),
        "a100": _gpu("NVIDIA A100-SXM4-80GB", 85100068864, 2.039e12, link=300e9, network=8 * 25e9),
        "b200": _gpu("NVIDIA B200", 180e9, 8e12, link=900e9, network=8 * 50e9),
        "a40": _gpu("NVIDIA A40", 48e9, 696e9, link=PCIE_4, network=ETHERNET),
        "l4": _gpu("NVIDIA L4", 24e9, 300e9, link=PCIE_4, network=ETHERNET),
        "v100": _gpu("Tesla V100-SXM2-32GB", 32e9, 900e9, link=150e9, network=ETHERNET),
        "v100-16gb": _gpu("Tesla V100-SXM2-16GB", 16e9, 900e9, link=150e9, network=ETHERNET),
        "p100": _gpu("Tesla P100-PCIE-16GB", 16e9, 732e9, link=PCIE_4 / 2, network=ETHERNET),
        "t4": _gpu("Tesla T4", 16e9, 320e9, link=PCIE_4 / 2, network=ETHERNET),
        # A desktop divides its sixteen lanes between two cards. The RTX 5090 has PCIe 5,
        # and the RTX 2080 Ti has PCIe 3.
        "rtx2080ti": _gpu("NVIDIA GeForce RTX 2080 Ti", 11e9, 616e9, PCIE_4 / 4, network=OFFICE),
        "rtx3090": _gpu("NVIDIA GeForce RTX 3090", 24e9, 936e9, link=PCIE_4 / 2, network=OFFICE),
        "rtx4090": _gpu("NVIDIA GeForce RTX 4090", 24e9, 1008e9, link=PCIE_4 / 2, network=OFFICE),
        "rtx5090": _gpu("NVIDIA GeForce RTX 5090", 32e9, 1792e9, link=PCIE_4, network=OFFICE),
        "a6000": _gpu("NVIDIA RTX A6000", 48e9, 768e9, link=PCIE_4 / 2, network=OFFICE),
    },
    "tpu": {
        "v5e": _chip("TPU v5e", 16e9, 819e9, link=50e9),
        "v5p": _chip("TPU v5p", 95e9, 2.765e12, link=100e9),
        "v6e": _chip("TPU v6e", 32e9, 1.64e12, link=100e9),
    },
}
# Nominal values, not measured ones. Only fractions and ratios are meaningful for a CPU target.
CPU = Chip(flops=100e9, memory_rate=20e9, link_rate=1.25e9, network_rate=1.25e9, latency=50e-6)


@dataclasses.dataclass(frozen=True)
class Target:
    """The devices to compile for, and their performance parameters.

    Attributes:
      name: the target string, such as "cuda:h100:2x8".
      platform: "cuda", "tpu" or "cpu".
      chip: the parameters of each device.
      devices: the devices, ordered by host.
      hosts: the host of each device.
      compute_seconds: the measured time for which a step computes there, if it is known.
    """

    name: str
    platform: str
    chip: Chip
    devices: Sequence[jax.Device]
    hosts: tuple[int, ...]
    compute_seconds: float | None = None

    def measured(self, link: str | None, compute_seconds: float | None) -> "Target":
        """Returns a copy with the link rate and the compute time that the user gave, if any."""
        if compute_seconds is not None and not 0 < compute_seconds < float("inf"):
            raise ConfigError(f"{compute_seconds=} is not a time; use a value such as 0.18")
        chip = self.chip if link is None else self.chip.leaving_at(rate("--link", link))
        return dataclasses.replace(self, chip=chip, compute_seconds=compute_seconds)

    def in_float16(self) -> "Target":
        """Returns a copy whose chip has the peak rate for float16."""
        peak = flops.peak(self.chip.name, "float16") or self.chip.flops
        return dataclasses.replace(self, chip=dataclasses.replace(self.chip, flops=peak))


def gpu_named(device: str) -> Chip | None:
    """Returns the GPU with a name such as "RTX 4090" or "a100", if it is known."""
    name = device.lower().replace(" ", "")
    return next((chip for kind, chip in CHIPS["cuda"].items() if name.endswith(kind)), None)


def rate(field: str, text: str) -> float:
    """Parses a bandwidth, such as 25Gbit/s, to bytes per second.

    Args:
      field: the name of the flag or field, for error messages.
      text: a number with its unit.

    Raises:
      ConfigError: the text is not a positive bandwidth.

    >>> rate("--link", "25Gbit/s"), rate("--link", "400 MB/s")
    (3125000000.0, 400000000.0)
    """
    found = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([kMGT]?)(bit|B)/s", text)
    if found is None or not 0 < float(found[1]) < 1e30:
        given = " ".join(text.split())
        raise ConfigError(
            f"{field}={given} is not a bandwidth; use a value such as 25Gbit/s or 400MB/s"
        )
    number, prefix, unit = found.groups()
    return float(number) * UNITS.get(prefix, 1.0) / (8 if unit == "bit" else 1)


def find(name: str) -> Target:
    """Returns the target with the given name. Call it before JAX initializes its backends.

    Raises:
      ConfigError: the target is unknown, or its compiler plugin is not installed.
    """
    target = describe_target(name)
    return {"cpu": _cpu, "cuda": _cuda, "tpu": _tpu}[target.platform](target)


def describe_target(name: str) -> Target:
    """Like `find`, but needs no compiler, and so has no `devices`. Each TPU chip is a host.

    >>> describe_target("cuda:a100:2x2").hosts
    (0, 0, 1, 1)
    """
    platform, *rest = name.split(":")
    if platform == "cpu" and len(rest) == 1 and rest[0].isdigit() and int(rest[0]) > 0:
        return Target(name, platform, CPU, (), tuple(range(int(rest[0]))))
    if platform not in CHIPS or len(rest) != 2:
        raise ConfigError(
            f"--target={name} is unknown; use cuda:h100:HOSTSxDEVICES, cuda:a100:2x8, "
            "tpu:v5e:4x4, tpu:v5p:2x2x2 or cpu:DEVICES"
        )
    kind, shape = rest
    if kind not in CHIPS[platform]:
        choices = errors.suggestion(kind, tuple(CHIPS[platform]))
        raise ConfigError(f"--target={name}: the {platform} chip {kind!r} is unknown; {choices}")
    if not re.fullmatch(r"[1-9]\d*(x[1-9]\d*)+", shape):
        raise ConfigError(f"--target={name}: {shape!r} is not a valid shape; use one such as 2x8")
    sizes = [int(size) for size in shape.split("x")]
    if platform == "cuda" and len(sizes) != 2:
        raise ConfigError(
            f"--target={name} needs two sizes; use cuda:{kind}:HOSTSxDEVICES, such as 2x8"
        )
    each = sizes[1] if platform == "cuda" else 1
    hosts = tuple(i // each for i in range(math.prod(sizes)))
    return Target(name, platform, CHIPS[platform][kind], (), hosts)


def _cpu(target: Target) -> Target:
    count = len(target.hosts)
    jax.config.update("jax_platforms", "cpu")
    with contextlib.suppress(RuntimeError):  # raised if JAX is already initialized
        jax.config.update("jax_num_cpu_devices", count)
    devices = jax.devices("cpu")[:count]
    if len(devices) < count:
        raise ConfigError(
            f"--target={target.name}: JAX was started with {len(devices)} CPU devices; set "
            f"JAX_NUM_CPU_DEVICES={count}"
        )
    return dataclasses.replace(target, devices=devices)


def _cuda(target: Target) -> Target:
    os.environ["JAX_SKIP_CUDA_CONSTRAINTS_CHECK"] = "1"
    chip, hosts, each = target.chip, len(set(target.hosts)), target.hosts.count(0)
    assert chip.gpu is not None
    found = _abstract_devices(
        target.name,
        platform="cuda",
        target_config=GPU_DESCRIPTION.format(
            memory=chip.memory, memory_rate=chip.memory_rate, **chip.gpu
        ),
        topology=f"{hosts}x1x{each}",  # XLA treats each GPU host as a slice
    )
    return dataclasses.replace(target, devices=found)


def _tpu(target: Target) -> Target:
    _, kind, shape = target.name.split(":")
    # These settings stop libtpu from querying a metadata server or warning about its absence.
    os.environ["TPU_SKIP_MDS_QUERY"] = "1"
    os.environ["ALLOW_MULTIPLE_LIBTPU_LOAD"] = "1"  # safe, since no device is opened
    for variable, value in (("ACCELERATOR_TYPE", f"{kind}-1"), ("WORKER_HOSTNAMES", "localhost")):
        os.environ.setdefault(f"TPU_{variable}", value)
    found = _abstract_devices(target.name, platform="tpu", topology_name=f"{kind}:{shape}")
    return dataclasses.replace(target, devices=found, hosts=tuple(x.process_index for x in found))


def _abstract_devices(name: str, *, platform: str, **fields: str) -> Sequence[jax.Device]:
    needed = PLUGINS[platform]
    if not any(map(importlib.util.find_spec, needed)):
        raise ConfigError(
            f"--target={name}: the compiler plugin {needed[0]} is not installed; pip install "
            f"'jaxdec[audit-{platform}]'"
        )
    # Skip JAX's slow search for local accelerators, which are not used.
    jax.config.update("jax_platforms", "cpu")
    try:
        return topologies.get_topology_desc(platform=platform, **fields).devices
    except jax.errors.JaxRuntimeError as error:
        raise ConfigError(f"--target={name}: {str(error).strip().splitlines()[0]}") from error
