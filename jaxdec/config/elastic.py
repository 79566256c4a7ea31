"""Sets a config's node count from the available processes or devices, if `elastic=True`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp
from ml_collections import ConfigDict

from jaxdec.config.settings import resolve_mesh
from jaxdec.distributed import engine_table, job_file
from jaxdec.errors import ConfigError, warn

if TYPE_CHECKING:
    from jaxdec.run.processes import Processes


def fit_to_job(config: ConfigDict, processes: Processes) -> ConfigDict:
    """Like `resize_to_job`, but the first process warns if the batch size has to change."""
    fitted = resize_to_job(config, processes)
    _warn_of_batch(config, fitted, processes)
    return fitted


def resize_to_job(config: ConfigDict, processes: Processes) -> ConfigDict:
    """Returns the config with `nodes` set to fit the job's processes or devices.

    The config is unchanged if `config.elastic` is false, or if all nodes are simulated on one
    device.
    """
    if not config.elastic:
        return config
    return with_nodes(config, processes.nodes or _nodes_for_devices(config))


def build_for_job(config: ConfigDict, processes: Processes, build: Callable[..., Any]) -> Any:
    """Returns the run that `build` makes of the config, once that is resized to fit the job.

    Fewer nodes take more microbatches, so that each still fits on its device. A user's own loss and
    a model with batch statistics keep their `accumulate`, because they would learn something else.
    """
    job_file.check_hosts(elastic=config.elastic)
    plain = resize_to_job(config, processes)
    if not splits_batches(config, plain.nodes):
        _warn_of_batch(config, plain, processes)
        _warn_of_larger_microbatches(config, plain, processes)
        return build(plain)
    try:
        run = build(with_more_microbatches(config, plain.nodes))
    except ConfigError as error:  # A microbatch may be too small for the longest sentence.
        run = build(plain)
        warn(f"elastic: the run keeps accumulate={plain.accumulate}, because {error}")
    else:
        statistics = jax.tree.leaves(run.program.model.statistics)
        if any(jnp.issubdtype(x.dtype, jnp.inexact) for x in statistics):
            run = build(plain)
    _warn_of_batch(config, run.config, processes)
    return run


def splits_batches(config: ConfigDict, nodes: int) -> bool:
    """Returns whether an elastic run on `nodes` nodes raises `accumulate`.

    Only the built-in losses are known to be means over examples. A contrastive loss, for example,
    would lose most of its negatives.
    """
    return 0 < nodes < config.nodes and config.task.file is None


def shares_per_node(config: ConfigDict) -> int:
    """Returns the number of equal parts of a node's batch, one per microbatch and device."""
    return max(1, config.accumulate) * resolve_mesh(config).batch_shards


def microbatch_size(config: ConfigDict | Mapping[str, Any]) -> int:
    """Returns the number of examples in one call of the loss."""
    return config["batch_size"] // (config["nodes"] * max(1, config["accumulate"]))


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


def _warn_of_larger_microbatches(
    config: ConfigDict, fitted: ConfigDict, processes: Processes
) -> None:
    if 0 < fitted.nodes < config.nodes and processes.is_first:
        warn(
            f"elastic: on {fitted.nodes} nodes instead of nodes={config.nodes}, your loss gets "
            f"{microbatch_size(fitted)} examples at a time instead of {microbatch_size(config)}; "
            f"set nodes={fitted.nodes} if you intend that, or raise accumulate={config.accumulate} "
            "if they do not fit into memory"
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
    shares = nodes * shares_per_node(config)
    fitted = config.copy_and_resolve_references()
    fitted.nodes, fitted.mesh.node = nodes, None
    fitted.batch_size = max(1, round(config.batch_size / shares)) * shares
    return fitted
