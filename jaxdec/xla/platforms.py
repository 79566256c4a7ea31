"""Decides which of JAX's platforms a process uses.

libtpu may be installed only to compile for TPUs. On a machine without one, it would query a cloud
metadata server at startup, and wait a long time for an answer.
"""

import contextlib
import importlib.metadata
import importlib.util
import os
import pathlib
import pkgutil
import sys
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from jaxdec.xla.cpu import memory

if TYPE_CHECKING:
    import jax

VARIABLE = "JAX_PLATFORMS"
# JAX sets these variables on any machine, so they do not indicate a TPU.
OF_JAX = ("TPU_SKIP_MDS_QUERY", "TPU_ML_PLATFORM", "TPU_ML_PLATFORM_VERSION")
TPUS, GPUS = ("accel*", "vfio/*"), ("nvidia*", "nvhost*", "dxg")


def choose() -> None:
    """Keeps JAX from searching for a TPU if libtpu is installed but the machine has no TPU.

    In that case, JAX_PLATFORMS defaults to "cpu" or "cuda,cpu" in this process and its children.
    If JAX will use only CPUs, this function also tunes the memory allocator (see
    `memory.keep_freed`).
    """
    machine = os.environ, pathlib.Path("/dev"), _installed_platforms()
    found = choice(*machine)
    if has_only_cpus(*machine):
        memory.keep_freed()
    if found is None:
        return
    if "jax" in sys.modules:  # JAX has already read the environment variable.
        import jax

        if getattr(jax.config, "jax_platforms", None):
            return
        jax.config.update("jax_platforms", found)
    os.environ[VARIABLE] = found


def choice(
    environment: Mapping[str, str], devices: pathlib.Path, installed: Collection[str]
) -> str | None:
    """Returns the value for JAX_PLATFORMS, or None to let JAX choose.

    Args:
      environment: The environment variables.
      devices: The directory of device files, normally /dev.
      installed: The names of the installed JAX plugins, including "libtpu".
    """
    others = [name for name in installed if name != "libtpu"]
    if VARIABLE in environment or "libtpu" not in installed or _has_tpu(environment, devices):
        return None
    if not all("cuda" in name for name in others):
        return None
    return "cuda,cpu" if others and _has(devices, GPUS) else "cpu"


def has_only_cpus(
    environment: Mapping[str, str], devices: pathlib.Path, installed: Collection[str]
) -> bool:
    """Returns whether JAX will use no accelerator. The arguments are those of `choice`."""
    if chosen := choice(environment, devices, installed) or environment.get(VARIABLE):
        return chosen == "cpu"
    return not installed or (all("cuda" in x for x in installed) and not _has(devices, GPUS))


def host_device() -> "jax.Device":
    """Returns the device for work in host memory: the CPU, unless JAX_PLATFORMS leaves it out."""
    import jax

    allowed = getattr(jax.config, "jax_platforms", None) or "cpu"
    return jax.local_devices(backend="cpu" if "cpu" in allowed else None)[0]


def may_use_tpu() -> bool:
    """Returns whether this machine seems to have a TPU that JAX may use.

    The check does not access the network.
    """
    import jax

    allowed = getattr(jax.config, "jax_platforms", None) or "tpu"
    return (
        "tpu" in allowed
        and "libtpu" in _installed_platforms()
        and _has_tpu(os.environ, pathlib.Path("/dev"))
    )


def may_be_tpu_pod() -> bool:
    """Returns whether this machine has a TPU that may be connected to those of other hosts."""
    return may_use_tpu() and not is_single_tpu_host(os.environ)


def is_single_tpu_host(environment: Mapping[str, str]) -> bool:
    """Returns whether the environment variables describe a TPU with only one host.

    Kaggle, Colab and GKE describe their TPUs in this way. A Cloud TPU VM does not, so the result is
    False there, and JAX asks the metadata server.

    >>> is_single_tpu_host({"TPU_PROCESS_ADDRESSES": "local"})
    True
    >>> is_single_tpu_host({"TPU_WORKER_HOSTNAMES": "a", "MEGASCALE_NUM_SLICES": "2"})
    False
    """
    slices = environment.get("MEGASCALE_NUM_SLICES")
    if slices != "1" and (slices or environment.get("MEGASCALE_COORDINATOR_ADDRESS")):
        return False
    # The sources are in JAX's order of precedence.
    hosts = environment.get("TPU_PROCESS_ADDRESSES") or environment.get("TPU_WORKER_HOSTNAMES")
    if path := environment.get("TPU_PROCESS_ADDRESSES_PATH"):
        with contextlib.suppress(OSError):
            hosts = pathlib.Path(path).read_text().strip() or hosts
    if hosts:
        return len(hosts.replace(",", " ").split()) <= 1
    if bounds := environment.get("TPU_PROCESS_BOUNDS") or environment.get("TPU_HOST_BOUNDS"):
        return set(bounds.split(",")) == {"1"}
    return environment.get("TPU_ACCELERATOR_TYPE", "").endswith(("-1", "-4"))


def _has_tpu(environment: Mapping[str, str], devices: pathlib.Path) -> bool:
    return _has(devices, TPUS) or any("TPU_" in name and name not in OF_JAX for name in environment)


def _has(devices: pathlib.Path, patterns: Collection[str]) -> bool:
    return any(any(devices.glob(pattern)) for pattern in patterns)


def _installed_platforms() -> set[str]:
    found = {each.name for each in importlib.metadata.entry_points(group="jax_plugins")}
    plugins = importlib.util.find_spec("jax_plugins")
    if plugins is not None:
        paths = plugins.submodule_search_locations
        found |= {each.name for each in pkgutil.iter_modules(paths)}
    return found | ({"libtpu"} if importlib.util.find_spec("libtpu") else set())
