"""Chooses hierarchical gossip for a run whose graph, hosts and algorithm allow it.

On a hierarchical graph, the nodes of a host can average first, so that the host sends one model
to each neighbour. The mixing matrices stay the same. The choice changes a run's settings, but not
its config, so a workdir resumes with either.
"""

import collections
import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jaxdec import algorithms, nodes
from jaxdec._typing import PyTree
from jaxdec.config.settings import Settings
from jaxdec.distributed import hosts
from jaxdec.distributed.engine_table import Feature
from jaxdec.gossip import Gossip, wire
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.tasks.objective import Objective
from jaxdec.topology import Topology, hierarchical
from jaxdec.xla.tracing.jaxprs import axis_names, walk

PASS = "hierarchical_gossip"


def choose_settings(
    algorithm: Algorithm,
    objective: Objective,
    devices: Sequence[jax.Device] | None = None,
    host_of: Mapping[jax.Device, int] | None = None,
) -> Settings:
    """Returns the settings of `algorithm`, with hierarchical gossip if the run can use it.

    Args:
      algorithm: The run's optimizer.
      objective: The run's model and loss.
      devices: The devices for the mesh. Defaults to `jax.devices()`.
      host_of: The host of each device. Defaults to the hosts of the running job.
    """
    settings = algorithm.settings
    topology = settings.topology
    if settings.lift != "mesh" or settings.mesh.local > 1 or topology.outer is None:
        return settings
    if settings.nodes_per_device > 1:
        return settings
    local = _nodes_on_one_host(settings, devices, host_of)
    if local == 1 or obstacle(algorithm, objective) is not None:
        return settings
    mesh = dataclasses.replace(settings.mesh, node=settings.nodes // local, local=local)
    return dataclasses.replace(settings, mesh=mesh, topology=regroup_by_host(topology, local))


def obstacle(algorithm: Algorithm, objective: Objective) -> str | None:
    """Returns what keeps a run from choosing hierarchical gossip on any graph, or None."""
    settings = algorithm.settings
    if Feature.HIERARCHY not in settings.traits.features:
        return f"engine={settings.engine!r}"
    if PASS in settings.disable_passes:
        return "disable_passes"
    if settings.nodes_per_device > 1:
        return "the devices, which hold several nodes each"
    if settings.has_masses:
        return "participation or weight_nodes"
    if objective.spans_nodes:
        return "the model's axis_name='node'"
    if _rounds(settings.wire_dtype, objective.pure.params):
        return f"wire_dtype={settings.wire_dtype!r}"
    if not _only_gossips(algorithm, objective.pure.params):
        return "the algorithm"
    return None


def regroup_by_host(topology: Topology, local: int) -> Topology:
    """Returns the same mixing matrices for hosts of `local` nodes, which divides `topology.local`.

    >>> from jaxdec.topology import alternating_exponential_ring
    >>> regroup_by_host(alternating_exponential_ring(16, local=4), local=2).outer.n
    8
    """
    if local == topology.local:
        return topology
    if local == 1:
        return dataclasses.replace(topology, outer=None, local=1)
    assert topology.outer is not None
    outer = hierarchical(topology.outer, topology.local // local)
    return dataclasses.replace(topology, outer=outer, local=local)


def _nodes_on_one_host(
    settings: Settings,
    devices: Sequence[jax.Device] | None,
    host_of: Mapping[jax.Device, int] | None,
) -> int:
    """Returns the largest divisor of `topology.local` such that each group shares a host."""
    host = hosts.host_of if host_of is None else host_of.__getitem__
    sizes = settings.mesh
    for local in range(settings.topology.local, 1, -1):
        if settings.topology.local % local:
            continue
        groups = settings.nodes // local
        mesh = nodes.make_mesh(groups, local, sizes.data, sizes.model, devices)
        if all(len(set(map(host, group.flat))) == 1 for group in mesh.devices):
            return local
    return 1


def _rounds(wire_dtype: str | None, params: PyTree) -> bool:
    """Returns whether messages are rounded. Rounding a host's mean would give another result."""
    if wire_dtype is None:
        return False
    return any(wire.wire_format(wire_dtype).rounds(x.dtype) for x in jax.tree.leaves(params))


def _only_gossips(algorithm: Algorithm, params: PyTree) -> bool:
    """Returns whether the algorithm gossips, and never addresses nodes by the axis "node" alone.

    In hierarchical gossip, that axis enumerates hosts.
    """
    settings = algorithm.settings
    if not settings.algorithm.gossips:
        return False
    name = (settings.algorithm if settings.sync is None else settings.outer).name
    if name in algorithms.table.BUILTIN or name in algorithms.outer.TABLE:
        row = (algorithms.TABLE | algorithms.outer.TABLE)[name]
        if row.compresses or row.needs_tree:
            return False
        if not algorithm.has_method:
            return True
    silent = _SkippedGossip(settings.topology, axis_name="host", explicit_phase=True)
    try:
        traced = [algorithm.traced(silent, params, each) for each in set(algorithm.pattern.phases)]
    except NameError:  # The update names the axis "node" itself.
        return False
    equations = (each for x in traced for each in (*x.init.eqns, *x.update.jaxpr.eqns))
    uses = collections.Counter(map(axis_names, walk(equations)))
    # `axis_index(gossip.axes)` is allowed. It is traced as one operation for each axis.
    return uses[frozenset(["host"])] == uses[frozenset(["local"])]


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _SkippedGossip(Gossip):
    """Has the axes of hierarchical gossip, and skips the rounds that such gossip can run.

    What then remains in an optimizer's update is all its other communication.
    """

    @property
    def axes(self) -> tuple[str, ...]:
        return self.axis_name, "local"

    def round(self, phase: int, tree: PyTree, key: jax.Array | None) -> PyTree:
        return jax.tree.map(jnp.zeros_like, tree)

    def mixed(self, tree: PyTree, *args: Any, **kwargs: Any) -> PyTree:
        return tree
