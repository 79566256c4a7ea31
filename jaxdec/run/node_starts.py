"""Starts each node from weights of its own, for `fit(jaxdec.each_node(make), ...)`."""

import re
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.algorithms import outer
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.models.adapters.base import by_name
from jaxdec.run.optimizer.algorithm import Algorithm, averages_gradients
from jaxdec.run.tasks.objective import Objective

_MODEL = "model=each_node(...)"


def check_supported(algorithm: Algorithm, gossip: Gossip, params: PyTree) -> None:
    """Raises a `ConfigError` if the run's engine or method needs all nodes to start alike."""
    settings = algorithm.settings
    engine_table.require(settings.engine, engine_table.Feature.OWN_STARTS, _MODEL, "pass one model")
    if settings.has_references and settings.is_one_node:
        raise ConfigError(
            f"{_MODEL} with wire_dtype={settings.wire_dtype!r} needs the mean of all nodes' models "
            f"at the start, which engine={settings.engine!r} lacks; use 'spmd', or pass one model"
        )
    if settings.sync is None:
        name = f"algorithm={settings.algorithm.name!r}"
        shares_updates = averages_gradients(algorithm, gossip, params)
    else:
        name = f"outer={settings.outer.name!r} with compressed updates"
        row = outer.TABLE.get(settings.outer.name)
        is_rounded = settings.outer.name == "diloco" and gossip.slices_means
        shares_updates = is_rounded or (row is not None and row.compresses)
    if shares_updates:
        raise ConfigError(
            f"{_MODEL} gives the nodes different weights, but {name} averages only their updates, "
            "so they would never agree; pass one model, or use gossip"
        )


def read(
    objective_of: Callable[[int], Objective], nodes: Sequence[int], batch: data.Batch
) -> tuple[PyTree, PyTree]:
    """Returns the initial parameters and statistics of `nodes`, stacked in host memory.

    Args:
      objective_of: Returns the model and loss of a node.
      nodes: The nodes of this process.
      batch: The shapes of one node's batch.

    Raises:
      ConfigError: A node's model differs from that of node 0 in more than its weights.
    """
    first = objective_of(0)  # All nodes use its code and its frozen parameters.
    expected = _computation(first, batch)
    frozen = jax.tree.leaves(first.pure.frozen)
    rows = []
    for node in nodes:
        own = objective_of(node) if node else first
        pure = own.pure
        if _shapes(pure.params) != _shapes(first.pure.params):
            raise _mismatch(node, "the names, shapes or dtypes of its parameters")
        if not all(map(np.array_equal, jax.tree.leaves(pure.frozen), frozen)):
            raise _mismatch(node, "its frozen parameters, which all nodes share")
        if _computation(own, batch) != expected:
            raise _mismatch(node, "what it computes")
        if own.has_infinite != first.has_infinite:
            raise _mismatch(node, "having infinite entries")
        rows.append(jax.device_get(jax.tree.leaves((pure.params, pure.statistics))))
    structure = jax.tree.structure((first.pure.params, first.pure.statistics))
    return jax.tree.unflatten(structure, map(np.stack, zip(*rows, strict=True)))


def _mismatch(node: int, what: str) -> ConfigError:
    return ConfigError(
        f"{_MODEL} gave node {node} a model that differs from that of node 0 in {what}; vary only "
        "the values of the trained parameters and of the statistics"
    )


def _shapes(tree: PyTree) -> dict[str, Any]:
    return {name: (x.shape, x.dtype) for name, x in by_name(tree).items()}


def _computation(objective: Objective, batch: data.Batch) -> str:
    """Describes the traced loss, without the values of its arrays."""
    pure = objective.pure
    arguments = pure.params, pure.statistics, pure.frozen, batch, jax.random.key(0)
    traced = jax.make_jaxpr(lambda *given: objective(*given, train=True))(*arguments)
    return re.sub(r"0x[0-9a-f]+", "", str(traced))  # Functions print their addresses.
