"""Resolves a config into the typed objects that validation, `build` and the engines read."""

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

from jaxdec import algorithms, data
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.data.sources import UserData
from jaxdec.topology import Topology
from jaxdec.training.configuration import factories


@dataclasses.dataclass(frozen=True)
class MeshSettings:
    """The sizes of the mesh axes, and whether the "model" axis is used for "fsdp" or "tensor"."""

    model_parallel: str
    node: int
    local: int
    data: int
    model: int

    @property
    def sizes(self) -> dict[str, int]:
        """The size of each axis, keyed by name."""
        return {axis: getattr(self, axis) for axis in factories.MESH_AXES}

    @property
    def devices(self) -> int:
        """The number of devices in the mesh."""
        return math.prod(self.sizes.values())

    @property
    def devices_per_node(self) -> int:
        """The number of devices that train one replica together."""
        return self.data * self.model

    @property
    def batch_axes(self) -> tuple[str, ...]:
        """The axes over which a node's batch is split."""
        return ("data", "model") if self.model_parallel == "fsdp" else ("data",)

    @property
    def batch_shards(self) -> int:
        """The number of devices over which a node's batch is split."""
        return math.prod(self.sizes[axis] for axis in self.batch_axes)


@dataclasses.dataclass(frozen=True)
class AlgorithmSettings:
    """The fields of `config.algorithm` that affect how a step communicates."""

    name: str
    order: str | None
    clip_norm: float | None

    @property
    def is_custom(self) -> bool:
        """Whether the user supplies the optimizer."""
        return self.name in factories.CUSTOM_ALGORITHMS

    @property
    def gossips(self) -> bool:
        """Whether nodes exchange models with neighbours, rather than all-reduce gradients."""
        return self.name not in ("allreduce", factories.ALLREDUCED)

    @property
    def waits_for_gradient(self) -> bool:
        """Whether there is gossip that cannot start until the gradient is computed."""
        if self.is_custom:
            return self.name == factories.OWN or self.order == "atc"
        return self.gossips and algorithms.waits_for_gradient(self.name, self.order)


@dataclasses.dataclass(frozen=True)
class AsyncSettings:
    """The fields of `config.asynchronous`."""

    mode: str
    schedule: str
    slow_factor: float


@dataclasses.dataclass(frozen=True)
class Settings:
    """A resolved config. Attributes are named after their config fields; `lift` is never "auto"."""

    engine: str
    lift: str
    nodes: int
    steps: int
    seed: int
    batch_size: int
    accumulate: int
    vmapped: bool | None
    wire_dtype: str | None
    wire_compression: bool
    compiler_options: str | None
    watchdog_seconds: float
    mesh: MeshSettings
    topology: Topology
    algorithm: AlgorithmSettings
    schedule: optax.Schedule
    asynchronous: AsyncSettings
    sync: SyncSchedule | None  # When the exchanges happen, if the run has local steps.
    is_one_node: bool = False  # Whether this is an MPI process, which holds only its own node.

    @property
    def is_bucketed(self) -> bool:
        """Whether this is a run of the host engine that can be updated bucket by bucket."""
        name = self.algorithm.name
        overlaps = name in factories.OVERLAPPING and not self.algorithm.waits_for_gradient
        is_plain = self.engine == "host" and self.sync is None and self.mesh.devices_per_node == 1
        return is_plain and (overlaps or name == "allreduce")

    @property
    def phases(self) -> tuple[int, ...]:
        """The static gossip phase of each step in a period. Each distinct one is compiled."""
        rounds = tuple(map(self.topology.phase, range(self.topology.period)))
        if self.sync is not None:
            return self.sync.phases(rounds)
        if not self.algorithm.gossips or self.engine == "async" or self.is_bucketed:
            return (0,)
        return rounds

    def batches(
        self,
        dataset: data.Dataset | UserData,
        parts: Sequence[np.ndarray],
        nodes: Sequence[int] | None = None,
        steps: int | None = None,
    ) -> Any:
        """Returns the training batches for the given nodes and steps. None means all of them."""
        rows, multiple = self.batch_size // self.nodes, self.accumulate * self.mesh.batch_shards
        steps = self.steps if steps is None else steps
        with factories.as_config_error():
            return dataset.batches(parts, rows, self.seed, steps, nodes, multiple)


class BuiltinData(NamedTuple):
    """A built-in dataset, partitioned over nodes."""

    dataset: data.Dataset
    parts: Sequence[np.ndarray]  # The indices of each node's training examples.
    batch_shapes: int  # The number of distinct shapes among the training batches.


def resolve(config: ConfigDict, topology: Topology | None = None) -> Settings:
    """Resolves a config. If `topology` is given, it replaces the one that the config names.

    Raises:
      ConfigError: The topology or the mesh sizes are invalid.
    """
    topology = factories.make_topology(config) if topology is None else topology
    mesh, algorithm, workers = resolve_mesh(config), config.algorithm, config.asynchronous
    with factories.as_config_error():
        schedule = factories.make_schedule(config)
        every, outer = config.local_steps, config.outer
        sync = None if every is None else SyncSchedule(every, outer.delay, outer.fragments)
    return Settings(
        engine=config.engine,
        lift=_execution_mode(config, mesh),
        nodes=config.nodes,
        steps=config.steps,
        seed=config.seed,
        batch_size=config.batch_size,
        accumulate=config.accumulate,
        vmapped=config.vmapped,
        wire_dtype=config.wire_dtype,
        wire_compression=config.wire_compression,
        compiler_options=config.compiler_options,
        watchdog_seconds=config.watchdog_seconds,
        mesh=mesh,
        topology=topology,
        algorithm=AlgorithmSettings(algorithm.name, algorithm.order, algorithm.clip_norm),
        schedule=schedule,
        asynchronous=AsyncSettings(workers.mode, workers.schedule, workers.slow_factor),
        sync=sync,
    )


def resolve_mesh(config: ConfigDict) -> MeshSettings:
    """Resolves only the mesh of a config."""
    return MeshSettings(config.model_parallel, **factories.mesh_sizes(config))


def resolve_data(config: ConfigDict, settings: Settings, *, abstract: bool = False) -> BuiltinData:
    """Opens and partitions a config's built-in dataset, or only its shapes if `abstract`."""
    dataset = factories.make_dataset(config, abstract=abstract)
    parts = factories.make_partition(config, dataset)
    return BuiltinData(dataset, parts, settings.batches(dataset, parts).distinct_shapes)


def _execution_mode(config: ConfigDict, mesh: MeshSettings) -> str:
    """Returns "mesh" or "simulate". Only the "spmd" engine has a mesh that spans nodes."""
    if config.engine != "spmd":
        return "simulate"
    if config.lift != "auto":
        return config.lift
    has_devices = jax.process_count() > 1 or 1 < mesh.devices <= jax.device_count()
    return "mesh" if has_devices else "simulate"
