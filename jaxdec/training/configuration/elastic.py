"""Sets a config's node count from the available processes or devices, if `elastic=True`."""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from ml_collections import ConfigDict

from jaxdec.distributed import engine_table, job_file
from jaxdec.errors import ConfigError, warn
from jaxdec.training.configuration.settings import resolve_mesh
from jaxdec.training.processes import Processes


def fit_to_job(config: ConfigDict, processes: Processes) -> ConfigDict:
    """Like `resized`, but the first process warns if the batch size has to change."""
    fitted = resized(config, processes)
    _warn_of_batch(config, fitted, processes)
    return fitted


def resized(config: ConfigDict, processes: Processes) -> ConfigDict:
    """Returns the config with `nodes` set to fit the job's processes or devices.

    The config is unchanged if `config.elastic` is false, or if all nodes are simulated on one
    device.
    """
    if not config.get("elastic"):  # A config from an earlier version may not be completed yet.
        return config
    return with_nodes(config, processes.nodes or _nodes_for_devices(config))


def build_for_job(config: ConfigDict, processes: Processes, build: Callable[..., Any]) -> Any:
    """Returns the run that `build` makes of the config, once that is resized to fit the job.

    Fewer nodes take more microbatches, so that each still fits on its device. A model with batch
    statistics keeps its `accumulate`, because it would learn something else.
    """
    job_file.check_hosts(elastic=bool(config.get("elastic")))
    plain = resized(config, processes)
    if not 0 < plain.nodes < config.nodes:
        _warn_of_batch(config, plain, processes)
        return build(plain)
    try:
        run = build(with_more_microbatches(config, plain.nodes))
    except ConfigError as error:  # Some batches cannot be split, such as those of graphs.
        run = build(plain)
        warn(f"elastic: the run keeps accumulate={plain.accumulate}, because {error}")
    else:
        if any(jnp.issubdtype(x.dtype, jnp.inexact) for x in jax.tree.leaves(run.model.statistics)):
            # An iterator cannot be opened again, because its first batch has been read.
            run = build(plain) if run.has_random_access else build(plain, user_data=run.dataset)
    _warn_of_batch(config, run.config, processes)
    return run


def with_more_microbatches(config: ConfigDict, nodes: int) -> ConfigDict:
    """Returns a config for fewer nodes, whose microbatches are no larger than those of `config`.

    The global batch size is rounded only if it does not divide over the nodes.

    >>> import jaxdec
    >>> config = jaxdec.default_config()  # Eight nodes, and a batch of 128.
    >>> fewer = [with_more_microbatches(config, nodes) for nodes in (4, 3)]
    >>> [(each.batch_size, each.accumulate) for each in fewer]
    [(128, 2), (126, 3)]
    """
    accumulate = math.ceil(max(1, config.accumulate) * config.nodes / nodes)
    rows, rest = divmod(config.batch_size, nodes * resolve_mesh(config).batch_shards)
    if not rest:
        accumulate = next((n for n in range(accumulate, rows) if rows % n == 0), rows)
    split = config.copy_and_resolve_references()
    split.accumulate = accumulate
    return with_nodes(split, nodes)


def _warn_of_batch(config: ConfigDict, fitted: ConfigDict, processes: Processes) -> None:
    if fitted.batch_size != config.batch_size and processes.is_first:
        warn(
            f"elastic: batch_size={config.batch_size} does not divide over {fitted.nodes} nodes "
            f"and becomes {fitted.batch_size}, so the steps train on "
            f"{fitted.batch_size / config.batch_size:.3g} times as much data; to avoid that, "
            "start runs with a batch_size that divides over every size of the job"
        )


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
    fitted = config.copy_and_resolve_references()
    fitted.nodes, fitted.mesh.node = nodes, None
    fitted.batch_size = max(1, round(config.batch_size / shares)) * shares
    return fitted
