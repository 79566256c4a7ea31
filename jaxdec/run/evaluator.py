"""The part of a run that scores its models on the test data."""

import collections
import copy
import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data import Batch, Examples, prefetch, sources
from jaxdec.data.dataset import sample
from jaxdec.data.indexed import InOrder
from jaxdec.data.normalize import format_shapes
from jaxdec.run.evaluation import drawing, eval_batches
from jaxdec.run.evaluation.evaluate import Evaluation, NodeMetrics
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.evaluation.recalibration import pool_batches, rounds
from jaxdec.run.evaluation.small_evaluation import SmallEvaluation
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.run.tasks import metric_kinds
from jaxdec.run.tasks.metric_kinds import MetricKinds
from jaxdec.workdir.state import TrainState

_test_metrics = functools.partial(metric_kinds.find, train=False)


@dataclasses.dataclass(frozen=True)
class Evaluator:
    """Creates the `Evaluation` of a program's models, and computes the task's final scores.

    Attributes:
      program: The model and its devices.
      data: The test sets, and the training batches that recalibrate batch statistics.
      scores: `Task.scores`.
      shared: `Run.shared`.
    """

    program: Program
    data: RunData
    scores: Callable[[Any], dict[str, Any]] | None
    shared: dict[Any, Any]

    def create(self) -> Evaluation:
        """Returns the evaluation of the run's test data."""
        program, dataset = self.program, self.data.dataset
        batches: dict[str, Any] = {k: self._test_batches(x) for k, x in dataset.test_sets.items()}
        batches |= {name: self._own_batches(x) for name, x in dataset.own_tests(program.own_nodes)}
        if not program.recalibrate_batches:
            return self._evaluation(batches)
        streams = self.data.streams()
        for each in streams:
            each.latest = collections.deque(each.latest, program.recalibrate_batches)
        draw = self._latest_rounds if streams else functools.cache(self._first_rounds)
        return self._evaluation(batches, draw)

    def lower(self) -> dict[str, jax.stages.Lowered]:
        """Lowers the jitted functions of an evaluation, keyed by name. Empty without test data."""
        state = self.program.abstract_state()
        test = max(self.data.dataset.test_sets.values(), key=len, default=None)
        if not test:
            return {}
        if isinstance(test, list):
            batch = test[0]
        else:
            rows = min(self.rows, self.program.settings.eval_examples or len(test), len(test))
            rows += -rows % self._batch_shards
            batch = jax.tree.map(lambda x: x.update(shape=(rows, *x.shape[1:])), self._microbatch)
        return self._evaluation({}).lower(state.params, state.statistics, batch)

    def programs(self) -> Iterator[jax.stages.Lowered]:
        """Lowers what the first evaluation on one accelerator would compile.

        Only the evaluations of a model without frozen parameters share their programs.
        """
        program, state = self.program, self.program.abstract_state()
        if jax.tree.leaves(program.model.frozen):
            return
        evaluation = self.create()
        if program.recalibrate_batches:
            batch = program.placement.abstract(self._microbatch)
            yield evaluation.lower_recalibration(state.statistics, batch)
        weights = jax.eval_shape(program.node_weights, state)
        yield from evaluation.programs(state.params, state.statistics, weights)

    @functools.cached_property
    def rows(self) -> int:
        """The number of test examples that a node evaluates at a time."""
        program, replicas = self.program, self.program.placement.nodes_per_device
        if self._is_coupled:
            return program.settings.eval_batch or eval_batches.coupled_rows(
                self._kinds.bytes_per_row
            )
        return program.settings.eval_batch or self._once(
            eval_batches.default_rows, self._microbatch, self._batch_shards, replicas
        )

    def final_scores(self, evaluation: Evaluation, state: TrainState) -> dict[str, Any]:
        """Evaluates the mean model with `Task.scores`, which gives expensive metrics such as BLEU.

        These metrics are computed only once, after training.
        """
        if self.scores is None:
            return {}
        weights = self.program.node_weights(state)
        return self.scores_of(*evaluation.mean_model(*state.evaluated, weights))

    def scores_of(self, params: PyTree, statistics: PyTree) -> dict[str, Any]:
        """Returns `Task.scores` of one model, under the names with which they are logged."""
        assert self.scores is not None
        scores = self.scores(self.program.model.bind(params, statistics, self.program.model.frozen))
        return {f"eval/{name}": score for name, score in scores.items()}

    @property
    def other_than_means(self) -> list[str]:
        """The names of the test metrics that are not means over the examples."""
        pooling = self._kinds.pooling
        return sorted(self._kinds.coupled.union(pooling.names if pooling else ()))

    @property
    def _is_coupled(self) -> bool:
        return bool(self._kinds.coupled)

    @functools.cached_property
    def _kinds(self) -> MetricKinds:
        dataset = self.data.dataset
        if not (dataset.test_sets or dataset.own_test_sets):
            return MetricKinds(None)
        return self._once(_test_metrics, self._microbatch)

    def _once(self, trace: Callable[..., Any], *arguments: Any) -> Any:
        """Returns `trace(objective, *arguments)`, which another run may have computed."""
        if (key := (trace, repr(arguments))) not in self.shared:
            self.shared[key] = trace(self.program.objective, *arguments)
        return self.shared[key]

    @property
    def _batch_shards(self) -> int:
        """The number of a node's devices, if they may change the size of a test batch, or 1."""
        settings = self.program.settings
        is_fixed = self.program.placement.mesh is None or settings.eval_batch or self._is_coupled
        return 1 if is_fixed else settings.mesh.batch_shards

    @property
    def _microbatch(self) -> Batch:
        """The array shapes of one node's microbatch, or of its longest one if lengths vary."""
        parts, batch = self.program.settings.accumulate, self.program.batches[-1]
        return jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((x.shape[0] // parts, *x.shape[1:]), x.dtype), batch
        )

    @property
    def _test_budget(self) -> prefetch.Budget:
        return dataclasses.replace(
            self.data.budget, bytes=prefetch.EVALUATION_BYTES, shards=(True,)
        )

    def _first_rounds(self) -> list[list[Batch]]:
        """Returns the first training batches, cut up for recalibration."""
        program, settings = self.program, self.program.settings
        # Unless the config asks for more, a process reads only its own nodes' private data.
        is_asked = settings.recalibrate_batches or settings.participation < 1
        is_private = self.data.dataset.train is None and not is_asked
        nodes: Any = program.own_nodes if is_private else range(settings.nodes)
        nodes = [i for i in nodes if settings.scored is None or settings.scored[i]] or nodes
        source = self.data.node_batches(nodes, program.recalibrate_batches)
        parts, drawn = len(nodes) * settings.accumulate, sources.drawn(source, 0, self._test_budget)
        return [rounds(pool_batches(batch, parts), parts, program.placement.n) for batch in drawn]

    def _latest_rounds(self) -> list[list[Batch]]:
        """Like `_first_rounds`, for iterators, whose rows may belong together as pairs do."""
        settings, streams = self.program.settings, self.data.streams()
        parts = settings.accumulate * (settings.nodes if self.data.draws_in_order else len(streams))
        kept = zip(*(list(each.latest) or [each.first] for each in streams), strict=False)
        # Asynchronous workers may be at batches of different shapes.
        alike = (own for own in kept if len(set(map(format_shapes, own))) == 1)
        joined = (jax.tree.map(lambda *x: np.concatenate(x), *own) for own in alike)
        return [rounds(batch, parts, self.program.placement.n) for batch in joined]

    def _test_batches(self, test: Examples | list[Batch]) -> Iterable[Batch]:
        most = self.program.settings.eval_examples
        if isinstance(test, list):  # The batches of an iterator are not resized.
            return drawing.from_batches(test) if self._draws_rows else test
        examples = self._drawn(test if most is None else sample(test, most))
        return InOrder(examples, self.rows, self._test_budget, self._batch_shards)

    @property
    def _draws_rows(self) -> bool:
        """Whether it matters which examples share a batch, and the user has not arranged them."""
        return self._is_coupled and not self._kinds.has_groups

    def _drawn(self, examples: Examples) -> Examples:
        return drawing.in_batches(examples, self.rows) if self._draws_rows else examples

    def _own_batches(self, own: list[Examples | None]) -> OwnTests:
        program, settings, joined = self.program, self.program.settings, None
        if most := settings.eval_examples:
            own = [each and sample(each, most) for each in own]
        if self._is_coupled and len(own) == settings.nodes:
            scored = own if settings.scored is None else itertools.compress(own, settings.scored)
            if len(parts := [each for each in scored if each]) > 1:
                joined = InOrder(self._drawn(drawing.Joined(parts)), self.rows, self._test_budget)
        own = [each and self._drawn(each) for each in own]
        arguments = own, program.placement, self.rows, self._microbatch, self._test_budget
        return OwnTests(*arguments, coupled=self._kinds.coupled, joined=joined)

    def _evaluation(
        self,
        batches: dict[str, Iterable[Batch]],
        recalibration: Callable[[], list[list[Batch]]] | None = None,
    ) -> Evaluation:
        program, settings = self.program, self.program.settings
        make = program.processes.make_evaluation
        node_metrics: NodeMetrics = "none" if settings.eval_nodes is False else "own"
        if settings.eval_nodes is None and settings.algorithm.keeps_nodes_equal:
            node_metrics = "mean"
        if make is Evaluation and program.is_small and node_metrics == "own":
            make = SmallEvaluation
        placement = program.placement
        size = self.rows * self._kinds.bytes_per_row if self._is_coupled else 0
        if placement.nodes_per_device > max(1, eval_batches.SMALL_BYTES // max(1, size)):
            placement = dataclasses.replace(placement, vmapped=False)  # The nodes take turns.
        evaluation = make(
            program.mesh_objective,
            placement,
            batches,
            recalibration,
            specs=program.state_specs.params,
            frozen_specs=program.frozen_specs,
            node_metrics=node_metrics,
            weights_state=not program.pushes,
            scored=settings.scored,
            pooling=self._kinds.pooling,
        )
        is_plain = make in (Evaluation, SmallEvaluation) and placement.mesh is None
        if not is_plain or jax.tree.leaves(program.model.frozen):
            return evaluation
        options = repr(placement), node_metrics, program.pushes, repr(settings.config.scored_nodes)
        device = jax.config.values["jax_default_device"]
        key = make, *options, bool(recalibration), self._kinds.pooling, device
        # The earlier one has the compiled functions.
        earlier = copy.copy(self.shared.setdefault(key, evaluation))
        earlier.test_sets, earlier.recalibration = evaluation.test_sets, recalibration
        return earlier
