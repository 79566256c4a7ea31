"""The platforms that a command leaves to JAX: no TPU where none is, which libtpu looks for long.

libtpu, installed to compile for TPUs, asks a metadata server for one, and waits for its answer.
"""

import importlib.metadata
import importlib.util
import os
import pathlib
import pkgutil
import sys
from collections.abc import Collection, Mapping

from jaxdec.xla import memory

VARIABLE = "JAX_PLATFORMS"
# TPU_* that JAX sets itself, whatever is there.
OF_JAX = ("TPU_SKIP_MDS_QUERY", "TPU_ML_PLATFORM", "TPU_ML_PLATFORM_VERSION")
TPUS, GPUS = ("accel*", "vfio/*"), ("nvidia*", "nvhost*", "dxg")


def choose() -> None:
    """Set the platforms of this process and its children, where JAX would look in vain.

    Where it is to use CPUs alone, this process keeps the memory that programs free.
    """
    found = choice(os.environ, pathlib.Path("/dev"), _installed())
    if (found or os.environ.get(VARIABLE)) == "cpu":
        memory.keep_freed()
    if found is None:
        return
    if "jax" in sys.modules:  # which has read the variable
        import jax

        if getattr(jax.config, "jax_platforms", None):
            return
        jax.config.update("jax_platforms", found)
    os.environ[VARIABLE] = found


def choice(
    environment: Mapping[str, str], devices: pathlib.Path, installed: Collection[str]
) -> str | None:
    """The platforms to set; None: JAX chooses.

    Args:
      environment: of the process.
      devices: the folder of device files.
      installed: names of JAX's plugins, "libtpu" among them.
    """
    others = [name for name in installed if name != "libtpu"]
    if VARIABLE in environment or "libtpu" not in installed or _has_tpu(environment, devices):
        return None
    if not all("cuda" in name for name in others):
        return None
    return "cuda,cpu" if others and _has(devices, GPUS) else "cpu"


def may_use_tpu() -> bool:
    """Returns whether this machine seems to have a TPU that JAX may use. Makes no request."""
    import jax

    allowed = getattr(jax.config, "jax_platforms", None) or "tpu"
    return (
        "tpu" in allowed and "libtpu" in _installed() and _has_tpu(os.environ, pathlib.Path("/dev"))
    )


def _has_tpu(environment: Mapping[str, str], devices: pathlib.Path) -> bool:
    return _has(devices, TPUS) or any("TPU_" in name and name not in OF_JAX for name in environment)


def _has(devices: pathlib.Path, patterns: Collection[str]) -> bool:
    return any(any(devices.glob(pattern)) for pattern in patterns)


def _installed() -> set[str]:
    found = {each.name for each in importlib.metadata.entry_points(group="jax_plugins")}
    plugins = importlib.util.find_spec("jax_plugins")
    if plugins is not None:
        paths = plugins.submodule_search_locations
        found |= {each.name for each in pkgutil.iter_modules(paths)}
    return found | ({"libtpu"} if importlib.util.find_spec("libtpu") else set())
