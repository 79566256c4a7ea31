"""Measures each node's mean of the metric "weight", so that gossip minimizes the pooled loss.

An all-reduce weights the nodes' gradients by that metric. Gossip weights its mixing instead, as for
`weight_nodes`, because Adam would cancel a factor on the gradient.
"""

import contextlib
import dataclasses
import functools
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import algorithms, data, storage
from jaxdec.config import validate
from jaxdec.data import sources
from jaxdec.data.indexed import known_length
from jaxdec.distributed.engine_table import Feature
from jaxdec.distributed.placement import to_host
from jaxdec.errors import ConfigError
from jaxdec.run.gradient import split_batch, total_weight
from jaxdec.run.optimizer.algorithm import is_all_reducing_method
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.workdir import checkpoint, stored, workdir
from jaxdec.xla.tracing.jaxprs import GATHERS

FILE = "loss_weights.json"  # The weights with which a run begins.
REVISION = "loss_weights"  # The entry of a checkpoint's log with the state of their revision.
BATCHES, MOST_BATCHES = 32, 1024  # How many batches of each node are measured before training.
EVIDENT = 0.1  # Exact means with this relative spread differ, whatever the noise of the batches.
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
    saved = run.processes.on_first(lambda: _saved_weights(run, folder), ConfigError)
    weights = _measure_weights(run) if saved is None else tuple(saved)
    return weights if weights and _accepts(run, graphs, weights) else ()


def save(run: Run, folder: storage.Path) -> None:
    """Writes the weights to a workdir, if they have been measured."""
    if _may_differ(run) and _can_weigh(run.program):
        content = {"nodes": run.settings.nodes, "weights": run.settings.loss_weights}
        workdir.write_json(folder / FILE, content)


def are_ignored(run: Run) -> bool:
    """Returns whether the weights differ, but the run cannot mix by them."""
    return _may_differ(run) and not run.settings.loss_weights and bool(_measure_weights(run))


def _saved_weights(run: Run, folder: storage.Path | None) -> list[float] | None:
    nodes = run.settings.nodes
    if folder is None or (content := workdir.read_or_empty(folder / FILE)).get("nodes") != nodes:
        return None
    if not checkpoint.is_saved(folder):
        return None
    is_scored = run.config.mode == "evaluate"  # A run that trains takes up its revision later.
    revision = stored.latest(folder).log().get(REVISION, {}) if is_scored else {}
    return revision.get("weights") or content["weights"]


def _can_weigh(program: Program) -> bool:
    """Returns whether the engine and a user's method allow weighted mixing."""
    algorithm, settings = program.algorithm, program.settings
    phases = set(program.phases) if algorithm.has_method else ()
    traits = (algorithm.traits(program.gossip, program.model.params, each) for each in phases)
    if Feature.NODE_MASSES not in settings.traits.features or settings.config.clock.enabled:
        return False
    return not (program.pushes or any(GATHERS & each.collectives for each in traits))


def are_revised(run: Run) -> bool:
    """Returns whether the weights follow the batches during training. All processes must call this.

    Other data has been measured. A method that conserves a sum over the nodes would keep the bias
    of a change.
    """
    settings = run.settings
    if not (_may_differ(run) and _can_weigh(run.program)) or settings.mesh.local > 1:
        return False
    name = (settings.outer if settings.sync else settings.algorithm).name
    row = (algorithms.TABLE | algorithms.outer.TABLE).get(name)
    if (row and row.member_state) or None not in _epochs(run):
        return False
    graphs = None if settings.graphs is None else settings.graphs.function
    return _accepts(run, graphs, (1.0,) * settings.nodes)


def _accepts(run: Run, graphs: Callable[[int], Any] | None, weights: Weights) -> bool:
    try:
        validate.validate(run.config, graphs=graphs, loss_weights=weights)
    except ConfigError:  # The run has a feature that `weight_nodes` excludes too.
        return False
    return True


def _epochs(run: Run) -> list[int | None]:
    """Returns the batches of each node's data, or None for an iterator that is not read ahead."""
    size = run.settings.node_batch_size

    def epoch(node: int) -> int | None:
        if run.data.dataset.train is not None:
            return -(-len(run.data.parts[node]) // size)
        source, *_ = run.data.dataset.named_sources([node], size).values()
        if not isinstance(source, sources.Stream):
            return -(-len(source) // size)
        length = None if isinstance(source.source, Iterator) else known_length(source.source)
        return length if length and length <= MOST_BATCHES else None

    return _of_all_nodes(run, list(map(epoch, run.data.own_nodes)))


def _of_all_nodes(run: Run, own: Sequence[Any]) -> list[Any]:
    everyone = run.processes.gather(json.dumps(dict(zip(run.data.own_nodes, own, strict=True))))

    def join() -> list[Any]:
        by_node = {int(node): x for each in everyone for node, x in json.loads(each).items()}
        return [by_node[node] for node in sorted(by_node)]

    return run.processes.on_first(join, ConfigError)


def _measure_weights(run: Run) -> Weights:
    """Returns the nodes' mean weights if they differ beyond sampling noise.

    Examples are drawn at random from the whole length of their source.
    """
    settings, epochs = run.settings, _epochs(run)
    every = settings.sync.every if settings.sync else 1
    lengths = [each for each in epochs if each]
    is_ahead = len(lengths) == len(epochs)  # Otherwise, what is read must be kept for training.
    if not is_ahead:
        count = min(BATCHES + -BATCHES % every * (every <= BATCHES), settings.steps)
    else:  # A built-in dataset may take long to decode, and its labels count alike.
        count = BATCHES if settings.model_name else max(BATCHES, min(max(lengths), MOST_BATCHES))
    batches, weigh = run.data.node_batches(run.data.own_nodes, count), _weigher(run.program)
    with contextlib.ExitStack() as stack:
        for stream in () if is_ahead else run.data.streams():
            stack.enter_context(stream.rewinding())
        rows = [weigh(batch).tolist() for batch in sources.drawn(batches)]
    weights = np.array(_of_all_nodes(run, list(zip(*rows, strict=True)))).T
    tally = functools.reduce(Tally.plus, weights, Tally.empty(settings.nodes))
    if not (is_ahead and max(lengths) <= count):
        return tally.weights(has_rounds=every > 1)
    # The means of whole epochs are known exactly, even if a few heavy batches make them.
    means = np.array([x[: count // n * n].mean() for x, n in zip(weights.T, lengths, strict=True)])
    differ = tally.weights(has_rounds=every > 1) or means.std() > EVIDENT * means.mean()
    return _relative(means) if differ else ()


@dataclasses.dataclass(frozen=True)
class Tally:
    """Sums over the weights of each node's batches.

    >>> first = Tally.empty(2).plus([1, 3])
    >>> first.plus([1, 3]).weights(), first.plus([2, 1]).weights()
    ((0.5, 1.5), ())
    """

    count: int
    sums: np.ndarray
    squares: np.ndarray
    changes: np.ndarray  # Of the squared differences between consecutive batches.
    latest: np.ndarray

    @classmethod
    def empty(cls, nodes: int) -> "Tally":
        return cls(0, *np.zeros((4, nodes)))

    def plus(self, weights: Any) -> "Tally":
        """Adds one batch of each node. A weight that is not finite counts as 0."""
        x = np.nan_to_num(np.asarray(weights, float), nan=0, posinf=0, neginf=0)
        changes = self.changes + (x - self.latest) ** 2 * (self.count > 0)
        return Tally(self.count + 1, self.sums + x, self.squares + x**2, changes, x)

    def weights(self, *, has_rounds: bool = False) -> Weights:
        """Returns the nodes' relative means, if an F-test finds that they differ.

        In rounds of local steps, the batches may follow a pattern, as padded epochs do. Only the
        change from one batch to the next then counts as noise.
        """
        from scipy import special  # Slow to import.

        if (count := self.count) < 2:
            return ()
        nodes, means = len(self.sums), self.sums / count
        noise = self.changes / 2 if has_rounds else self.squares - count * means**2
        critical = special.fdtri(nodes - 1, nodes * (count - 1), 1 - CHANCE)
        differ = count * means.var(ddof=1) >= critical * noise.mean() / (count - 1)
        return _relative(means) if differ else ()


def _relative(means: np.ndarray) -> Weights:
    if not means.std() > NEGLIGIBLE * means.mean():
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
