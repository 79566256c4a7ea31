"""XLA options that overlap gossip with computation on accelerators and avoid copies on CPUs.

`jaxdec audit` shows their effect on the compiled training step.
"""

import json
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from jaxdec.xla.calls import cache

Options = dict[str, Any]

# The options for a function of which nothing is known but that it runs on several devices.
SCHEDULER: dict[str, Options] = {
    "gpu": {
        # Without it, a transfer may block computation. XLA turns it on by itself only for H100s and
        # newer GPUs, and only if its cost model knows every collective in the program.
        "xla_gpu_enable_latency_hiding_scheduler": True,
        # By default, a transfer starts as late as that cost model allows.
        "xla_gpu_experimental_collective_start_as_early_as_possible": True,
        # By default, it also waits until the one before has finished.
        "xla_gpu_experimental_parallel_collective_overlap_limit": 32,
    },
}

# The default options for each platform.
OPTIONS: dict[str, Options] = {
    # Combines leaves into one transfer per neighbour.
    "gpu": {
        **SCHEDULER["gpu"],
        "xla_gpu_collective_permute_combine_threshold_bytes": 2**40,
        "xla_gpu_experimental_parallel_collective_overlap_limit": 2,
    },
}

ALL_REDUCE_BUCKET = 25_000_000  # The bytes of gradients per transfer, as in PyTorch's DDP.

# Overrides for algorithms whose messages depend on the gradient, as with all-reduce. Leaves are
# sent in groups, each as soon as its gradients are ready.
IF_WAITS_FOR_GRADIENT: dict[str, Options] = {
    "gpu": {
        "xla_gpu_collective_permute_combine_threshold_bytes": 30_000_000,
        "xla_gpu_all_reduce_combine_threshold_bytes": ALL_REDUCE_BUCKET,
        "xla_gpu_experimental_parallel_collective_overlap_limit": 32,
    },
}

# Overrides that allow more than two concurrent transfers, for nodes with more than two neighbours
# or with several devices.
IF_MANY_TRANSFERS: dict[str, Options] = {
    "gpu": {"xla_gpu_experimental_parallel_collective_overlap_limit": 32},
}

# Overrides for hierarchical gossip on unsharded models. They combine all leaves into one
# reduce-scatter and one all-gather.
IF_HIERARCHICAL: dict[str, Options] = {
    "gpu": {
        "xla_gpu_reduce_scatter_combine_threshold_bytes": 2**40,
        "xla_gpu_all_gather_combine_threshold_bytes": 2**40,
    },
}

# Overrides that apply if `in_groups` holds. NCCL is many times faster with one communicator per
# group of exchanging GPUs than with one for all GPUs (openxla/xla#40505).
IF_IN_GROUPS: dict[str, Options] = {
    "gpu": {"xla_gpu_collective_permute_connected_components": True},
}

# The CPU compiler of jaxlib 0.10 removes optimization barriers before it fuses and schedules.
KEEP_CPU_BARRIERS: Options = {"xla_disable_hlo_passes": "cse_barrier_expander"}

# Makes a CPU finish each leaf while it is in the cache. By default, XLA takes all leaves through
# each stage of an optimizer or a quantizer, in buffers so large that every call maps them anew.
LEAF_BY_LEAF: Options = {"xla_cpu_scheduler_type": "CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED"}

# Overrides for sharded models. FSDP relies on barriers to gather only a few weights at a time.
IF_SHARDED: dict[str, Options] = {"cpu": KEEP_CPU_BARRIERS}

# Overrides for a program whose operations are so short that handing parts of them to other cores
# takes longer than computing them. YNNPACK would divide every matrix product among the cores.
IF_TINY: dict[str, Options] = {
    "cpu": {
        "xla_disable_hlo_passes": "cpu-parallel-task-assigner",
        "xla_cpu_experimental_ynn_fusion_type": "LIBRARY_FUSION_TYPE_REDUCE",
    },
}

# Overrides for `config.deterministic`. CPUs and TPUs are always deterministic.
IF_DETERMINISTIC: dict[str, Options] = {"gpu": {"xla_gpu_deterministic_ops": True}}

# The number of packed transfers per round. The TPU compiler overlaps a few large transfers with the
# backward pass, but runs many small ones after it. The GPU compiler combines them itself.
TRANSFERS = {"tpu": 4}

# Platforms on which reduce-scatter and all-gather block computation, while permutes do not.
ONLY_PERMUTES_OVERLAP = frozenset(("tpu",))

# The number of consecutive transfers per neighbour into which a model is split. More transfers need
# smaller receive buffers, but wait for a slow neighbour more often.
PARTS = {"gpu": 3}
MOST_PARTS = 12
SMALLEST = 16e6  # The minimum bytes per transfer. Many smaller ones overlap poorly on slow links.

# Arguments of `overlap.interleave_collectives` for hierarchical gossip. GPU links are much faster
# within hosts than between them. On TPUs, keeping the packed model is cheaper than repacking it.
INTERLEAVE_ARGS: dict[str, dict[str, Any]] = {
    "gpu": {"edge": 0.03},
    "tpu": {"prepares_again": False},
}


def buckets(platform: str, exchanges: int) -> int:
    """Returns the number of flat arrays (buckets) into which a model is packed for sending.

    A result of 0 means that each parameter array is sent separately.

    Args:
      platform: "cpu", "gpu" or "tpu".
      exchanges: The number of `ppermute` calls needed to send one array to a node's neighbours. If
        it varies between gossip steps, pass the maximum.

    Examples:
      >>> from jaxdec.xla.compiler import buckets
      >>> buckets("tpu", exchanges=2)
      2
    """
    transfers = TRANSFERS.get(platform, 0)
    return transfers and max(1, transfers // max(1, exchanges))


def parts(platform: str, exchanges: int, size: float) -> int:
    """Returns the number of consecutive transfers in which gossip should send a model.

    Each transfer carries a part of the model. Use this number only if gossip overlaps with the
    gradient computation.

    Args:
      platform: "cpu", "gpu" or "tpu".
      exchanges: The number of `ppermute` calls needed to send one array to a node's neighbours. If
        it varies between gossip steps, pass the maximum.
      size: The bytes of parameters per device.

    Examples:
      >>> from jaxdec.xla.compiler import parts
      >>> parts("gpu", exchanges=1, size=5e8), parts("gpu", exchanges=7, size=5e8)
      (3, 12)
      >>> parts("gpu", exchanges=7, size=1e6), parts("cpu", exchanges=7, size=5e8)
      (1, 1)
    """
    return max(1, min(PARTS.get(platform, 0) * exchanges, MOST_PARTS, int(size / SMALLEST)))


def in_groups(rounds: Iterable[Iterable[Sequence[int]]]) -> bool:
    """Returns whether XLA can safely use one communicator per group of exchanging devices.

    The transfers of a `ppermute` form a graph on the devices. A group is a connected component of
    that graph. XLA deadlocks (openxla/xla#44530) unless two conditions hold. First, every device
    takes part in every `ppermute`. Second, if two `ppermute` calls of one gossip step have an
    identical group, then all their groups are identical.

    Args:
      rounds: Device i receives from device `rounds[t][k][i]` in `ppermute` k of gossip step t.

    Examples:
      The first call has the groups {0, 1} and {2, 3}. In the second, devices 2 and 3 are idle.

      >>> from jaxdec.xla.compiler import in_groups
      >>> in_groups([[(1, 0, 3, 2)]]), in_groups([[(1, 0, 2, 3)]])
      (True, False)
    """
    import numpy as np
    from scipy.sparse import csgraph, csr_array  # Slow to import.

    for exchanges in rounds:
        beside: dict[frozenset[int], frozenset[frozenset[int]]] = {}
        for source in exchanges:
            count = len(source)
            edges = csr_array((np.ones(count), (np.arange(count), source)), (count, count))
            labels = csgraph.connected_components(edges, directed=False)[1]
            members = [np.flatnonzero(labels == label) for label in range(labels.max() + 1)]
            sets = frozenset(frozenset(each.tolist()) for each in members)
            if any(len(each) == 1 or beside.setdefault(each, sets) != sets for each in sets):
                return False
    return True


def options(
    platform: str,
    overrides: str | None = None,
    *,
    waits: bool = False,
    many: bool = False,
    chained: bool = False,
    grouped: bool = False,
    sharded: bool = False,
) -> Options:
    """Returns the XLA compiler options for a training step.

    Args:
      platform: "cpu", "gpu" or "tpu".
      overrides: The user's options as "name=value,name=value". Values are JSON or plain text.
      waits: Whether messages depend on the gradient of the same step, as with all-reduce.
      many: Whether more than two transfers can be in progress at once.
      chained: Whether gossip is hierarchical (an average within each host, then gossip between
        hosts) and the parameters are not sharded across devices.
      grouped: Whether XLA can safely use a separate communicator for each set of devices that
        exchange data (see `in_groups`).
      sharded: Whether each node's parameters are sharded across devices.

    Raises:
      ValueError: If an override does not have the form xla_name=value.

    Examples:
      >>> from jaxdec.xla.compiler import options
      >>> options("tpu", "xla_enable_async_all_gather=true")
      {'xla_enable_async_all_gather': True}
    """
    found = dict(OPTIONS.get(platform, {}))
    for applies, more in (
        (waits, IF_WAITS_FOR_GRADIENT),
        (many, IF_MANY_TRANSFERS),
        (chained, IF_HIERARCHICAL),
        (grouped, IF_IN_GROUPS),
        (sharded, IF_SHARDED),
    ):
        if applies:
            found |= more.get(platform, {})
    return found | parse(overrides)


def for_mesh(
    platform: str, axes: Collection[str], overrides: str | None = None, **traffic: bool
) -> Options:
    """Returns `options` for a mesh with these axes, which decide `chained` and `sharded`."""
    sharded = "model" in axes
    chained = "local" in axes and not sharded
    found = options(platform, overrides, chained=chained, sharded=sharded, **traffic)
    return cache.reconcile(found) if platform == "gpu" else found


def platform_of(option: str) -> str | None:
    """Returns the platform that an option's name begins with, if it has one.

    >>> platform_of("xla_gpu_autotune_level"), platform_of("xla_disable_hlo_passes")
    ('gpu', None)
    """
    return next((x for x in ("cpu", "gpu", "tpu") if option.startswith(f"xla_{x}_")), None)


def parse(overrides: str | None) -> Options:
    """Returns the options in the text "name=value,name=value". Values are JSON or plain text.

    Raises:
      ValueError: If an option does not have the form xla_name=value.
    """
    found = {}
    for part in filter(None, (overrides or "").split(",")):
        name, is_pair, value = part.strip().partition("=")
        if not is_pair or not name.startswith("xla_"):
            raise ValueError(
                f"compiler_options={overrides!r}: {part!r} is not a valid option; use the "
                "form xla_name=value,xla_name=value"
            )
        try:
            found[name] = json.loads(value)
        except json.JSONDecodeError:
            found[name] = value
    return found
