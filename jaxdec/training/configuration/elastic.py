"""Sets a config's node count from the available processes or devices, if `elastic=True`."""

import jax
from ml_collections import ConfigDict

from jaxdec.distributed import engine_table
from jaxdec.training.configuration.settings import resolve_mesh
from jaxdec.training.processes import Processes


def fit_to_job(config: ConfigDict, processes: Processes) -> ConfigDict:
    """Returns the config with `nodes` set to fit the job's processes or devices.

    The config is unchanged if `config.elastic` is false, or if all nodes are simulated on one
    device.
    """
    if not config.get("elastic"):  # A config from an earlier version may not be completed yet.
        return config
    if processes.nodes is not None:
        return with_nodes(config, processes.nodes)
    if not engine_table.row(config.engine).is_one_program or config.lift == "simulate":
        return config
    nodes = jax.device_count() // resolve_mesh(config).devices_per_node
    return with_nodes(config, nodes) if nodes and jax.device_count() > 1 else config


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
