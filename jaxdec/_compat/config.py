"""The version 0.1 functions of a config, whose results now come from its resolved `Settings`."""

from collections.abc import Sequence
from typing import Any

from flax import nnx
from ml_collections import ConfigDict

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.gossip import Gossip
from jaxdec.topology import Topology, isolated
from jaxdec.training import build, communication
from jaxdec.training.configuration import validate
from jaxdec.training.configuration.settings import Settings, resolve, resolve_data, resolve_mesh
from jaxdec.xla import compiler


def make_gossip(
    config: ConfigDict,
    topology: Topology,
    platform: str = "cpu",
    specs: PyTree = None,
    size: float = 0,
) -> Gossip:
    """See `communication.make_gossip`."""
    return communication.make_gossip(resolve(config, topology), platform, specs, size)


def overlaps_gradient(config: ConfigDict, topology: Topology, platform: str) -> bool:
    """See `communication.overlaps_gradient`."""
    return communication.overlaps_gradient(resolve(config, topology), platform)


def compiler_options(
    config: ConfigDict, topology: Topology, platform: str = ""
) -> compiler.Options:
    """See `communication.compiler_options`."""
    return communication.compiler_options(resolve(config, topology), platform)


def make_specs(config: ConfigDict, model: nnx.Module, params: PyTree) -> PyTree:
    """See `build.parameter_specs`."""
    return build.parameter_specs(_resolve(config), model, params)


def make_batches(
    config: ConfigDict,
    dataset: data.Dataset,
    parts: Any,
    nodes: Sequence[int] | None = None,
    steps: int | None = None,
) -> data.Batches:
    """See `Settings.batches`."""
    return _resolve(config).batches(dataset, parts, nodes, steps)


def batch_shapes(config: ConfigDict, *, abstract: bool = False) -> int:
    """See `BuiltinData.batch_shapes`."""
    return resolve_data(config, _resolve(config), abstract=abstract).batch_shapes


def lift_of(config: ConfigDict) -> str:
    """See `Settings.lift`."""
    return _resolve(config).lift


def batch_axes(config: ConfigDict) -> tuple[str, ...]:
    """See `MeshSettings.batch_axes`."""
    return resolve_mesh(config).batch_axes


def devices_of_batch(config: ConfigDict) -> int:
    """See `MeshSettings.batch_shards`."""
    return resolve_mesh(config).batch_shards


def waits_for_gradient(config: ConfigDict) -> bool:
    """See `AlgorithmSettings.waits_for_gradient`."""
    return _resolve(config).algorithm.waits_for_gradient


def phases(config: ConfigDict, topology: Topology) -> tuple[int, ...]:
    """See `Settings.phases`."""
    return resolve(config, topology).phases


def check_node_axis(config: ConfigDict) -> None:
    """See `validate.check_axis_spans_nodes`."""
    validate.check_axis_spans_nodes(_resolve(config))


def _resolve(config: ConfigDict) -> Settings:
    """Resolves a config for callers that do not need its topology to be valid."""
    return resolve(config, isolated(config.nodes))
