"""Evaluates small simulated models with one program, because its calls and compilation dominate."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from jaxdec._typing import PyTree
from jaxdec.run.evaluation import evaluate
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.evaluation.tally import Position, Tally
from jaxdec.run.tasks.objective import WEIGHT, Objective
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
            mapping = (
                self._mapping(batch, number) or _vmap
            )  # The first batch may have been smaller.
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
                batch, position = self._first_batch()
                others = position, np.int32(0), weights
                self._program.prepare(params, statistics, self._frozen, batch, others)

    def programs(
        self, params: PyTree, statistics: PyTree, weights: jax.Array | None
    ) -> Iterator[jax.stages.Lowered]:
        if (batches := list(self._example_batches())) and self._merges():
            for batch, position in batches:
                others = position, np.int32(0), weights
                yield self._program.lower(params, statistics, self._frozen, batch, others)
        else:
            yield from super().programs(params, statistics, weights)

    def start(
        self, params: PyTree, statistics: PyTree, step: int, weights: jax.Array | None
    ) -> Callable[[], Scores]:
        return self._replanning(lambda: self._start(params, statistics, step, weights))

    def _start(
        self, params: PyTree, statistics: PyTree, step: int, weights: jax.Array | None
    ) -> Callable[[], Scores]:
        if not self._merges():
            return functools.partial(super().__call__, params, statistics, step, weights)

        def start(batch: PyTree, position: Position) -> Callable[[], Any]:
            others = position, np.int32(step), weights
            return self._program.start_on_next_core(params, statistics, self._frozen, batch, others)

        tallies = {each: Tally() for each in self.test_sets}
        running: list[tuple[Tally, Position, Callable[[], Any]]] = []

        def wait() -> Any:
            """Adds the outputs of the latest batch, and returns the consensus distance."""
            tally, position, results = running.pop()
            outputs, distance = results()
            tally.add(outputs, position)
            tally.wait()
            return distance

        for each, batches in self.test_sets.items():
            self._check(each, batches, lambda *numbered: start(*numbered)()[0])
            for batch, position in each.batches(batches):
                if running:
                    wait()  # Two batches would need twice the memory.
                running.append((tallies[each], position, start(batch, position)))

        @functools.cache
        def finish() -> Scores:
            found: Scores = {}
            distance = np.asarray(wait())
            for each, tally in tallies.items():
                stacked = each.plan.metrics(tally.totals(), self._placement.n + 1)
                stacked.pop(WEIGHT, None)
                of_nodes = evaluate.with_node_means(
                    {k: x[:-1] for k, x in stacked.items()}, self._scored
                )
                found |= evaluate.logged(
                    each, {k: x[-1, ...] for k, x in stacked.items()} | of_nodes
                )
            return found | {"consensus_distance": distance}

        return finish

    def _merges(self) -> bool:
        """Returns whether there are test batches, and one program can evaluate each."""
        if self.recalibration or any(isinstance(x, OwnTests) for x in self.test_sets.values()):
            return False
        if self._can_merge is None:
            first = self._first_batch()
            self._can_merge = first is not None and self._mapping(*first) is not None
        return self._can_merge

    def _mapping(self, batch: PyTree, position: Position) -> Callable[..., PyTree] | None:
        """Returns `vmap` to score all models at once, or `lax.map` if they would miss the cache.

        It returns None for large convolutions on a CPU, which are slow both ways.
        """
        placement, model = self._placement, self._model
        if placement.vmapped or "node_by_node" in placement.disable_passes:
            return _vmap
        if placement.platform != "cpu":
            return _vmap if placement.vmapped is None else jax.lax.map
        others = self._at_step(model.frozen, np.int32(0)), batch, position
        equations = jax.make_jaxpr(self._model_scores)(model.params, model.statistics, *others).eqns
        convolves = has_convolution(equations)
        if placement.vmapped is None and bytes_written(equations) < per_node.LEAST[convolves]:
            return _vmap
        return None if convolves else jax.lax.map

    def _first_batch(self) -> PyTree:
        firsts = (each.batches(batches, slice(1)) for each, batches in self.test_sets.items())
        return next((numbered for first in firsts for numbered in first), None)


def _vmap(f: Callable[[PyTree], PyTree], stacked: PyTree) -> PyTree:
    return jax.vmap(f)(stacked)


def _appended(stacked: jax.Array, x: jax.Array) -> jax.Array:
    return jnp.concatenate([stacked, x[None]])
