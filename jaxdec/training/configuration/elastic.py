"""Sets a config's node count from the available processes or devices, if `elastic=True`."""

import jax
from ml_collections import ConfigDict

from jaxdec.distributed import engine_table
from jaxdec.errors import warn
from jaxdec.training.configuration.settings import resolve_mesh
from jaxdec.training.processes import Processes


def fit_to_job(config: ConfigDict, processes: Processes) -> ConfigDict:
    """Returns the config with `nodes` set to fit the job's processes or devices.

    The config is unchanged if `config.elastic` is false, or if all nodes are simulated on one
    device. The first process warns if the batch size has to change.
    """
    if not config.get("elastic"):  # A config from an earlier version may not be completed yet.
        return config
    resized = with_nodes(config, processes.nodes or _nodes_for_devices(config))
    if resized.batch_size != config.batch_size and processes.is_first:
        warn(
            f"elastic: batch_size={config.batch_size} does not divide over {resized.nodes} nodes "
            f"and becomes {resized.batch_size}, so the steps train on "
            f"{resized.batch_size / config.batch_size:.3g} times as much data; to avoid that, "
            "start runs with a batch_size that divides over every size of the job"
        )
    return resized


def _nodes_for_devices(config: ConfigDict) -> int:
    is_mesh = engine_table.row(config.engine).is_one_program and config.lift != "simulate"
    if not is_mesh or jax.device_count() == 1:
        return config.nodes
    return jax.device_count() // resolve_mesh(config).devices_per_node or config.nodes


def with_nodes(config: ConfigDict, nodes: int) -> ConfigDict:
    """Returns a config for `nodes` nodes, with the global batch size rounded to divide evenly.

    >>> import jaxdec
    >>> [with_nodes(jaxdec.default_config(), nodes).batch_size for nodes in (4, 6)]
    [128, 126]
    """
    if nodes == config.nodes:
        return config
    shares = nodes * max(1, config.accumulate) * resolve_mesh(config).batch_shards
    resized = config.copy_and_resolve_references()
    resized.nodes, resized.mesh.node = nodes, None
    resized.batch_size = max(1, round(config.batch_size / shares)) * shares
    return resized
