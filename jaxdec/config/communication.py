"""Chooses a run's gossip settings for CPUs, GPUs or TPUs.

The settings cover the splitting of messages into chunks, the overlap of communication with the
gradient computation, and XLA's compiler options.
"""

import math
from collections.abc import Callable
from typing import Any

from jaxdec._typing import PyTree
from jaxdec.config.factories import (
    MAX_UNROLLED_MICROBATCHES,
    OVERLAPPING,
    as_config_error,
)
from jaxdec.config.settings import Settings
from jaxdec.gossip import Gossip
from jaxdec.topology import Topology
from jaxdec.topology.core import most_exchanges
from jaxdec.xla import compiler
from jaxdec.xla.calls import determinism
from jaxdec.xla.cpu import cpu_effort
from jaxdec.xla.scheduling import early_send, streams


def make_gossip(
    settings: Settings,
    platform: str = "cpu",
    specs: PyTree = None,
    size: float = 0,
    *,
    scans_layers: bool = False,
) -> Gossip:
    """Returns a run's gossip, which is hierarchical if the mesh has several nodes per host.

    Args:
      settings: The run's settings.
      platform: The platform of the devices, which determines how messages are chunked.
      specs: The parameters' PartitionSpecs over "model", or None if they are not sharded.
      size: The size of the parameters in bytes.
      scans_layers: Whether the layers run in a loop, as with `lax.scan`. XLA cannot start a
        transfer inside that loop, so such a model is sent in one chunk.
    """
    is_mesh = settings.lift == "mesh"
    hierarchical = is_mesh and settings.mesh.local > 1
    by_permutes = hierarchical and platform in compiler.ONLY_PERMUTES_OVERLAP
    exchanges = max_exchanges(settings)
    if by_permutes:
        exchanges = max(exchanges, settings.topology.local - 1)
    parts = 1
    # A device that receives only a share of the model needs no smaller buffers.
    has_share = hierarchical or settings.mesh.data > 1
    if overlaps_gradient(settings, platform) and not has_share and not scans_layers:
        shard_size = size / settings.mesh.model
        parts = compiler.parts(platform, exchanges, shard_size)
        if settings.accumulate > MAX_UNROLLED_MICROBATCHES:
            per_microbatch = compiler.parts(platform, exchanges, shard_size / settings.accumulate)
            parts = min(per_microbatch, 1 + math.ceil(parts / settings.accumulate))
    if settings.has_references and sends_in_backward_pass(settings, platform):
        parts = compiler.MOST_PARTS if size >= compiler.SMALLEST else 1
    buckets = compiler.buckets(platform, exchanges) if is_mesh else 0
    if is_mesh and platform == "gpu" and _is_sent_at_once(settings, size):
        buckets = 1
    if not is_mesh and settings.has_references and _rewrites_for_cpu(settings, platform):
        buckets = 1
    with as_config_error():
        return Gossip(
            settings.topology,
            wire_dtype=settings.wire_dtype,
            local_axis="local" if hierarchical else None,
            specs=specs,
            buckets=buckets,
            parts=parts,
            by_permutes=by_permutes,
            explicit_phase=True,
            safeguards=False,
            allow_unstable=settings.config.allow_unstable,
            always_sums=settings.has_masses,  # An absent node could not average its slice.
        )


def _is_sent_at_once(settings: Settings, size: float) -> bool:
    """Returns whether gossip that follows the gradient should send a model as one array.

    XLA would send the arrays in many launches as they become ready, and a small model's launches
    take longer than its transfer.
    """
    algorithm = settings.algorithm
    follows_gradient = algorithm.gossips and algorithm.sends_after_gradient
    is_small = 0 < size < compiler.SMALLEST
    return follows_gradient and is_small and "overlap" not in settings.disable_passes


def overlaps_gradient(settings: Settings, platform: str) -> bool:
    """Returns whether the training step gossips the parameters during the gradient computation.

    Overlap needs GPUs for each node, and an algorithm whose messages do not depend on the current
    gradient. The result of gossip overwrites the parameters.

    Gradient accumulation adds a condition if its loop over microbatches is too long to unroll. Each
    iteration must then send one chunk of every parameter array. Parameters that are sharded or sent
    as "int8" cannot be split in this way, so they rule out overlap with such a loop.

    Messages in 2 or 4 bits need no such saving of memory. Their gossip stays in the optimizer,
    beside its references, and overlaps from there.
    """
    can_chunk = settings.mesh.model == 1 and settings.wire_dtype != "int8"
    return (
        settings.lift == "mesh"
        and settings.nodes_per_device == 1
        and "overlap" not in settings.disable_passes
        and settings.sync is None
        and not settings.has_masses
        and not settings.has_references
        and platform in compiler.PARTS
        and settings.algorithm.name in OVERLAPPING
        and not settings.algorithm.waits_for_gradient
        and (settings.accumulate <= MAX_UNROLLED_MICROBATCHES or can_chunk)
    )


def sends_in_backward_pass(settings: Settings, platform: str) -> bool:
    """Returns whether gossip that needs the gradient may start before all of it is computed."""
    return _can_send_early(settings, platform) and settings.algorithm.waits_for_gradient


def with_early_sends(
    step: Callable[..., Any], settings: Settings, platform: str, gossip: Gossip
) -> Callable[..., Any]:
    """Returns a node's step in which XLA starts each transfer as soon as it can."""
    encodes = gossip.is_quantized and _can_send_early(settings, platform)
    if not (encodes or sends_in_backward_pass(settings, platform)):
        return step
    groups = _chosen_streams(settings, platform).groups
    return early_send.send_early(step, gossip.axis_name, encodes=encodes, groups=groups)


def _can_send_early(settings: Settings, platform: str) -> bool:
    return (
        platform == "gpu"
        and settings.lift == "mesh"
        and settings.algorithm.gossips
        and settings.sync is None
        and "overlap" not in settings.disable_passes
    )


def streams_of(settings: Settings, platform: str) -> streams.Streams:
    """Returns the CUDA streams of a run's transfers."""
    chosen = _chosen_streams(settings, platform)
    # One group would wait for the last gradient.
    return chosen._replace(groups=False) if settings.algorithm.sends_after_gradient else chosen


def _chosen_streams(settings: Settings, platform: str) -> streams.Streams:
    devices = settings.mesh.devices if settings.lift == "mesh" else 1
    exchanges = max_exchanges(settings)
    return streams.choose(platform, settings.nodes, devices, settings.disable_passes, exchanges)


def compiler_options(settings: Settings, platform: str = "") -> compiler.Options:
    """Returns the XLA options for a mesh on `platform`, including those that the user set."""
    mesh, gossips = settings.mesh, settings.algorithm.gossips
    options = _deterministic(settings, platform) | streams_of(settings, platform).options
    with as_config_error():
        return options | compiler.for_mesh(
            platform,
            [axis for axis, size in mesh.sizes.items() if size > 1],
            settings.compiler_options,
            waits=settings.algorithm.sends_after_gradient,
            many=max_exchanges(settings) > 2 or mesh.devices != settings.nodes,
            grouped=platform in compiler.IF_IN_GROUPS
            and gossips
            and mesh.devices == mesh.node == settings.nodes
            and _is_grouped(settings.topology),
        )


def single_device_options(settings: Settings, platform: str) -> compiler.Options:
    """Returns jaxdec's own XLA options for nodes on one device."""
    ours = compiler.options(platform)
    if _rewrites_for_cpu(settings, platform):
        ours |= cpu_effort.options() | (compiler.LEAF_BY_LEAF if settings.has_references else {})
    return _deterministic(settings, platform) | ours


def _rewrites_for_cpu(settings: Settings, platform: str) -> bool:
    return platform == "cpu" and "cpu_rewrites" not in settings.disable_passes


def worker_options(settings: Settings, platform: str) -> compiler.Options | None:
    """Returns the XLA options for a worker that computes its gradients and updates separately.

    The scheduler overlaps the transfers between the worker's own devices.
    """
    if platform not in compiler.SCHEDULER:
        return None
    deterministic = _deterministic(settings, platform)
    return compiler.SCHEDULER[platform] | deterministic | compiler.parse(settings.compiler_options)


def _deterministic(settings: Settings, platform: str) -> compiler.Options:
    """Returns the XLA options that `config.deterministic` needs on `platform`."""
    return determinism.options(platform) if settings.deterministic else {}


def max_exchanges(settings: Settings) -> int:
    """Returns the largest number of `ppermute`s that any gossip step needs for one array.

    For hierarchical gossip, only those between hosts count.
    """
    if not settings.algorithm.gossips:
        return 0
    topology = settings.topology
    if settings.mesh.local > 1 and topology.outer is not None:
        topology = topology.outer
    return most_exchanges(topology)


def _is_grouped(topology: Topology) -> bool:
    """Returns whether XLA can safely use a separate NCCL communicator for each group of nodes.

    A group is a set of nodes that are connected by the transfers of one `ppermute`.
    """
    return compiler.in_groups(
        [source for source, _ in exchanges]
        for phase, exchanges in enumerate(topology.rounds)
        if not topology.is_mean(phase)
    )
