"""Evaluates small simulated models with one program, because its calls and compilation dominate."""

import collections
import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from jaxdec._typing import PyTree
from jaxdec.run.evaluation import evaluate
from jaxdec.run.evaluation.eval_batches import row_count
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla.simulation import per_node
from jaxdec.xla.simulation.small_programs import SmallProgram
from jaxdec.xla.tracing.jaxprs import bytes_written, has_convolution

Scores = dict[str, np.ndarray]


class SmallEvaluation(evaluate.Evaluation):
    """An `Evaluation` that makes one call per test batch, where the model and the data allow it.

    Each call computes the mean model and the consensus distance again, which costs little. The mean
    model is evaluated as one more node, so that the model is compiled once.
    """

    def __init__(self, objective: Objective, *args: Any, **kwargs: Any):
        super().__init__(objective, *args, **kwargs)

        def evaluate_batch(
            params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree, others: Any
        ) -> Any:
            number, step, weights = others
            mean = evaluate.mean_of_nodes(params, statistics, weights, self._weights_state)
            models = jax.tree.map(_appended, (params, statistics), mean)
            shared = objective.at_step(frozen, step), batch, number
            mapping = self._mapping(batch) or _vmap  # The first batch may have been smaller.
            scores = mapping(lambda model: self._model_scores(model[0], model[1], *shared), models)
            flat = jax.vmap(lambda own: ravel_pytree(own)[0])(params)  # One array compiles faster.
            return scores, evaluate.consensus_distance(flat[self._scored])

        placement = self._placement
        self._program = SmallProgram(evaluate_batch, placement.platform, placement.compiler_options)
        self._can_merge: bool | None = None  # The first batch will decide.

    def __call__(
        self, params: PyTree, statistics: PyTree, step: int = 0, weights: jax.Array | None = None
    ) -> Scores:
        return self.start(params, statistics, step, weights)()

    def prepare(self, params: PyTree, statistics: PyTree, weights: jax.Array | None) -> None:
        if any(getattr(each, "is_on_demand", False) for each in self.test_sets.values()):
            return
        with contextlib.suppress(Exception):  # The evaluation raises it, once the steps are saved.
            if self._merges():
                others = np.uint32(0), np.int32(0), weights
                self._program.prepare(params, statistics, self._frozen, self._first_batch(), others)

    def programs(
        self, params: PyTree, statistics: PyTree, weights: jax.Array | None
    ) -> Iterator[jax.stages.Lowered]:
        batches, others = list(self._example_batches()), (np.uint32(0), np.int32(0), weights)
        if batches and self._merges():
            for batch in batches:
                yield self._program.lower(params, statistics, self._frozen, batch, others)
        else:
            yield from super().programs(params, statistics, weights)

    def start(
        self, params: PyTree, statistics: PyTree, step: int, weights: jax.Array | None
    ) -> Callable[[], Scores]:
        if not self._merges():
            return functools.partial(super().__call__, params, statistics, step, weights)
        models = params, statistics, self._frozen
        rows = collections.defaultdict(list)  # The size of each batch, by test set.
        calls = collections.defaultdict(list)
        latest: Callable[[], Any] = tuple
        for name, batches in self.test_sets.items():
            for number, batch in enumerate(batches):
                jax.block_until_ready(latest())  # Two batches would need twice the memory.
                others = np.uint32(number), np.int32(step), weights
                latest = self._program.start_on_next_core(*models, batch, others)
                rows[name].append(row_count(batch))
                calls[name].append(latest)

        def finish() -> Scores:
            found: Scores = {}
            for name, started in calls.items():
                scores = [jax.device_get(results()[0]) for results in started]
                of_mean = [{metric: x[-1, ...] for metric, x in each.items()} for each in scores]
                of_nodes = [{metric: x[:-1] for metric, x in each.items()} for each in scores]
                found |= evaluate.with_logged_names(
                    name, self._averages(of_mean, of_nodes, rows[name])
                )
            return found | {"consensus_distance": np.asarray(latest()[1])}

        return finish

    def _merges(self) -> bool:
        """Returns whether there are test batches, and one program can evaluate each."""
        if self.recalibration or any(isinstance(x, OwnTests) for x in self.test_sets.values()):
            return False
        if self._can_merge is None:
            batch = self._first_batch()
            self._can_merge = batch is not None and self._mapping(batch) is not None
        return self._can_merge

    def _mapping(self, batch: PyTree) -> Callable[..., PyTree] | None:
        """Returns `vmap` to score all models at once, or `lax.map` if they would miss the cache.

        It returns None for large convolutions on a CPU, which are slow both ways.
        """
        placement, model = self._placement, self._model
        if placement.vmapped or "node_by_node" in placement.disable_passes:
            return _vmap
        if placement.platform != "cpu":
            return _vmap if placement.vmapped is None else jax.lax.map
        others = self._at_step(model.frozen, np.int32(0)), batch, np.uint32(0)
        equations = jax.make_jaxpr(self._model_scores)(model.params, model.statistics, *others).eqns
        convolves = has_convolution(equations)
        if placement.vmapped is None and bytes_written(equations) < per_node.LEAST[convolves]:
            return _vmap
        return None if convolves else jax.lax.map

    def _first_batch(self) -> PyTree:
        return next(itertools.chain(*self.test_sets.values()), None)


def _vmap(f: Callable[[PyTree], PyTree], stacked: PyTree) -> PyTree:
    return jax.vmap(f)(stacked)


def _appended(stacked: jax.Array, x: jax.Array) -> jax.Array:
    return jnp.concatenate([stacked, x[None]])
