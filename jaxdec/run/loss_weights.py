"""Measures each node's mean of the metric "weight", so that gossip minimizes the pooled loss.

An all-reduce weights the nodes' gradients by that metric. Gossip weights its mixing instead, as for
`weight_nodes`, because Adam would cancel a factor on the gradient.
"""

import contextlib
import json
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdec import data, storage
from jaxdec.config import validate
from jaxdec.data import sources
from jaxdec.distributed.engine_table import Feature
from jaxdec.distributed.placement import to_host
from jaxdec.errors import ConfigError
from jaxdec.run.gradient import split_batch, total_weight
from jaxdec.run.optimizer.algorithm import is_all_reducing_method
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.workdir import checkpoint, workdir
from jaxdec.xla.jaxprs import GATHERS

FILE = "loss_weights.json"
BATCHES = 32  # Of each node.
CHANCE = 1e-4  # How often nodes with the same distribution are found to differ.
NEGLIGIBLE = 1e-3  # Relative to the mean weight. No node gets less, or it would be absent.

Weights = tuple[float, ...]  # One for each node, with a mean of 1. It is empty if all are equal.


def for_mixing(
    run: Run, graphs: Callable[[int], Any] | None, folder: storage.Path | None
) -> Weights:
    """Returns the saved or else the measured weights, if the run can mix by them.

    `graphs` is its topology, if that is a function of the step. All processes must call this.
    """
    if not (_may_differ(run) and _can_weigh(run.program)):
        return ()
    saved = run.processes.on_first(lambda: _saved_weights(folder, run.settings.nodes), ConfigError)
    if weights := _measure_weights(run) if saved is None else tuple(saved):
        try:
            validate.validate(run.config, graphs=graphs, loss_weights=weights)
        except ConfigError:  # The run has a feature that `weight_nodes` excludes too.
            return ()
    return weights


def save(run: Run, folder: storage.Path) -> None:
    """Writes the weights to a workdir, if they have been measured."""
    if _may_differ(run) and _can_weigh(run.program):
        content = {"nodes": run.settings.nodes, "weights": run.settings.loss_weights}
        workdir.write_json(folder / FILE, content)


def are_ignored(run: Run) -> bool:
    """Returns whether the weights differ, but the run cannot mix by them."""
    return _may_differ(run) and not run.settings.loss_weights and bool(_measure_weights(run))


def _saved_weights(folder: storage.Path | None, nodes: int) -> list[float] | None:
    if folder is None or (content := workdir.read_or_empty(folder / FILE)).get("nodes") != nodes:
        return None
    return content["weights"] if checkpoint.is_saved(folder) else None


def _can_weigh(program: Program) -> bool:
    """Returns whether the engine and a user's method allow weighted mixing."""
    algorithm, settings = program.algorithm, program.settings
    phases = set(program.phases) if algorithm.has_method else ()
    traits = (algorithm.traits(program.gossip, program.model.params, each) for each in phases)
    if Feature.NODE_MASSES not in settings.traits.features or settings.config.clock.enabled:
        return False
    return not (program.pushes or any(GATHERS & each.collectives for each in traits))


def _measure_weights(run: Run) -> Weights:
    """Returns the nodes' mean weights if they differ beyond sampling noise."""
    count = min(BATCHES, run.settings.steps) if run.data.streams() else BATCHES
    batches, weigh = run.data.node_batches(run.data.own_nodes, count), _weigher(run.program)
    with contextlib.ExitStack() as stack:
        for stream in run.data.streams():
            stack.enter_context(stream.rewinding())
        rows = [weigh(batch).tolist() for batch in sources.drawn(batches)]
    own = dict(zip(run.data.own_nodes, zip(*rows, strict=True), strict=True))
    everyone = run.processes.gather(json.dumps(own))

    def decide() -> Weights:
        by_node = {int(node): x for each in everyone for node, x in json.loads(each).items()}
        return means_if_unequal(np.array([by_node[node] for node in sorted(by_node)]).T)

    return tuple(run.processes.on_first(decide, ConfigError))


def means_if_unequal(weights: np.ndarray) -> Weights:
    """Returns the relative column means of [batches, nodes], if an F-test finds that they differ.

    >>> means_if_unequal(np.array([[1, 3], [1, 3]])), means_if_unequal(np.array([[1, 3], [2, 1]]))
    ((0.5, 1.5), ())
    """
    from scipy import special  # Slow to import.

    (count, nodes), means = weights.shape, weights.mean(0)
    if count < 2 or not means.std() > NEGLIGIBLE * means.mean():
        return ()
    critical = special.fdtri(nodes - 1, nodes * (count - 1), 1 - CHANCE)
    if count * means.var(ddof=1) < critical * weights.var(0, ddof=1).mean():
        return ()
    return tuple(np.maximum(means / means.mean(), NEGLIGIBLE).tolist())


def _may_differ(run: Run) -> bool:
    """Returns whether nodes gossip, hold different data, and have a loss that reports a weight."""
    program, settings = run.program, run.settings
    has_own_data = not (run.data.has_shared_iid_data or run.data.draws_in_order)
    gossips = settings.algorithm.gossips and settings.nodes > 1 and not settings.traits.uses_hub
    if not (has_own_data and gossips and WEIGHT in program.objective.metrics):
        return False
    return not is_all_reducing_method(program.algorithm, program.gossip, program.model.params)


def _weigher(program: Program) -> Callable[[data.Batch], np.ndarray]:
    """Returns a function that gives the weights of the own nodes' batches, at the initial model."""
    if program.settings.model_name:  # The built-in loss counts labels, which needs no model.
        return lambda batch: (batch["labels"] >= 0).reshape(len(batch["labels"]), -1).sum(1)

    def weight(params: Any, statistics: Any, frozen: Any, batch: data.Batch) -> jax.Array:
        parts = split_batch(batch, jax.random.key(0), program.settings.accumulate)
        return total_weight(program.mesh_objective, params, statistics, frozen, parts, None)

    placement = program.placement
    lifted = placement.lift(weight, in_axes=(0, 0, None, 0), donate_argnums=())
    model = (
        *program.initial_model(),
        placement.replicate(program.model.frozen, program.frozen_specs),
    )
    return lambda batch: to_host(lifted(*model, placement.put_batch(batch)))[list(placement.own)]
