"""Divides the GPUs of a host among the processes of a job that run on it."""

import contextlib
import glob
import os
import pathlib
import socket
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax

# jaxlib accepts either name of the fraction, but not both. It calls this one deprecated, yet a
# script that sets its own fraction later is likely to use it, and must then replace ours.
FRACTION = "XLA_PYTHON_CLIENT_MEM_FRACTION"
_FRACTIONS = FRACTION, "XLA_CLIENT_MEM_FRACTION"
MEMORY_VARIABLES = (*_FRACTIONS, "XLA_PYTHON_CLIENT_PREALLOCATE", "XLA_PYTHON_CLIENT_ALLOCATOR")
DEFAULT_FRACTION = 0.75  # The part of a GPU's memory that JAX preallocates.
_SHARERS = "JAXDEC_PROCESSES_PER_GPU"  # Child processes inherit it, as they do the fraction.
# `jax.distributed.initialize` also sets both.
_OPTIONS = "jax_cuda_visible_devices", "jax_rocm_visible_devices"
# By "ROCm environment variables" in AMD's manual, each of these selects GPUs.
_AMD_VARIABLES = "HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
_AMD_NODES = pathlib.Path("/sys/class/kfd/kfd/topology/nodes")
# These leave NCCL only TCP on loopback: no InfiniBand, no cloud's plugin, no NVLink between hosts.
_NCCL_ON_LOOPBACK = {
    "NCCL_NET": "Socket",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_MNNVL_ENABLE": "0",
}


class View(NamedTuple):
    """The GPUs that one process can see."""

    host: str
    visible: list[str]


def view(environment: Mapping[str, str]) -> View:
    """Returns the GPUs that this process can see, without starting CUDA or HIP."""
    nvidia = sorted(glob.glob("/dev/nvidia[0-9]*"))
    variables = ["CUDA_VISIBLE_DEVICES"] if nvidia else _AMD_VARIABLES
    lists = (environment[name].split(",") for name in variables if name in environment)
    visible = next(lists, nvidia or [str(i) for i in range(len(amd_cards()))])
    return View(socket.gethostname(), [name for name in visible if name])


def amd_cards() -> list[dict[str, str]]:
    """Returns the driver's properties of each AMD GPU, found as in JAX's `hardware_utils`."""
    nodes = []
    for path in _AMD_NODES.glob("*/properties"):
        with contextlib.suppress(OSError):  # The job may not be allowed to use this GPU.
            nodes.append(dict(line.partition(" ")[::2] for line in path.read_text().splitlines()))
    return [each for each in nodes if each.get("simd_count", "0") != "0"]  # The others are CPUs.


def share(views: Sequence[View], process: int, limit: int | None = None) -> list[int]:
    """Returns the indices of the visible GPUs that a process should use.

    Processes that see the same GPUs split them evenly, or are assigned one each round-robin if
    there are too few. A process with its own `CUDA_VISIBLE_DEVICES` keeps all that it sees.

    Args:
      views: The GPUs that each process of the job can see.
      process: The index of this process.
      limit: The most GPUs that it can use, or None for no limit.

    >>> share([View("a", ["0", "1", "2", "3"])] * 2, process=1)
    [2, 3]
    >>> share([View("a", ["0"]), View("a", ["1"])], process=1)
    [0]
    """
    own = views[process]
    if not own.visible:
        return []
    each = max(1, len(own.visible) // views.count(own))
    each = min(each, limit or each)
    first = views[:process].count(own) * each % len(own.visible)
    return list(range(first, first + each))


def claim(views: Sequence[View], process: int, limit: int | None = None) -> None:
    """Restricts JAX to this process's share of the host's GPUs, which is at most `limit` GPUs.

    `views[i]` holds the GPUs that process i can see, and `process` is the index of this process. If
    the user has selected GPUs through JAX's own settings, that selection takes precedence.
    """
    indices = os.environ.get("JAX_LOCAL_DEVICE_IDS") or ",".join(
        map(str, share(views, process, limit))
    )
    if indices and _selected() == "all":
        for option in _OPTIONS:
            jax.config.update(option, indices)


def _selected() -> str:
    return next((x for name in _OPTIONS if (x := jax.config.values[name]) != "all"), "all")


def claimed_gpus(own: View) -> View:
    """Returns those GPUs of `own`, this process's view, that JAX will use after `claim`."""
    selected = _selected().replace(" ", "").split(",")
    names = [
        name for i, name in enumerate(own.visible) if selected == ["all"] or str(i) in selected
    ]
    return View(own.host, [name.strip().removeprefix("/dev/nvidia") for name in names])


def share_memory(used: Sequence[View], process: int) -> None:
    """Divides the memory that JAX preallocates on a GPU among the processes that use that GPU.

    `used[i]` holds the GPUs that process i has `claimed_gpus`, and `process` is the index of this
    process. If the user has set one of JAX's memory variables, nothing changes.
    """
    _divide_memory(_sharers(used, used[process]), unless=MEMORY_VARIABLES)


def _sharers(used: Sequence[View], own: View) -> int:
    """Returns the largest number of processes on any GPU of `own`."""
    neighbours = [each.visible for each in used if each.host == own.host]
    return max((sum(gpu in each for each in neighbours) for gpu in own.visible), default=1)


def _divide_memory(sharers: int, unless: Sequence[str]) -> None:
    os.environ[_SHARERS] = str(sharers)
    if sharers > 1 and not any(map(os.environ.get, unless)):
        os.environ[FRACTION] = f"{DEFAULT_FRACTION / sharers:.4g}"


def processes_per_gpu() -> int:
    """Returns the number of the job's processes that use this one's GPU, itself included."""
    return int(os.environ.get(_SHARERS, 1))


def rehearse_pod(used: Sequence[View], process: int) -> str | None:
    """Lets the processes of a job on one machine run NCCL's collectives on a GPU that they share.

    NCCL refuses two ranks on one GPU, unless it believes that they are on different hosts. So each
    process gets a host id of its own, and a share of the memory. Without preallocation that share
    is still the limit with which a step's memory is compared, so only a user's fraction replaces
    it. All processes must call this before JAX's backend starts.

    Args:
      used: The `claimed_gpus` of each process.
      process: The index of this process.

    Returns:
      A warning for the user, or None if no GPU is shared, in which case nothing changes.
    """
    if all(_sharers(used, each) == 1 for each in used):
        return None
    _divide_memory(_sharers(used, used[process]), unless=_FRACTIONS)
    os.environ.update(_NCCL_ON_LOOPBACK, NCCL_HOSTID=f"jaxdec-process-{process}")
    count = len({gpu for each in used for gpu in each.visible})
    return (
        f"{len(used)} processes share {'one GPU' if count == 1 else f'{count} GPUs'} and connect "
        "over loopback, so this job's results are valid, but its speeds mean nothing"
    )


def claim_among_equals(process: int, processes: int, limit: int | None) -> None:
    """Claims GPUs and their memory for one of several processes that all see the same GPUs."""
    own = view(os.environ)
    views = [own] * processes
    claim(views, process, limit)
    shares = [share(views, each, limit) for each in range(processes)]
    share_memory([View(own.host, [own.visible[i] for i in each]) for each in shares], process)


def isolation_warning(views: Sequence[View]) -> str | None:
    """Returns a warning if several processes on a host appear to share a GPU, or else None.

    `views` lists the GPUs that each process can see. Slurm's --gpus-per-task also triggers the
    warning. That option gives each process a different GPU under the same device index, so the GPUs
    look identical.
    """
    for each in views:
        if 0 < len(each.visible) < views.count(each):
            return (
                f"{views.count(each)} processes on {each.host} see only CUDA_VISIBLE_DEVICES="
                f"{','.join(each.visible)}, so NCCL may fail; start at most one process per GPU, "
                "and under Slurm use --gpus-per-node instead of --gpus-per-task, or share a GPU "
                "with jaxdec launch"
            )
    return None
