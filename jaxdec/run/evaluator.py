"""The part of a run that scores its models on the test data."""

import collections
import copy
import dataclasses
import functools
import json
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.config.defaults import MAX_EVAL_BATCH
from jaxdec.data import Batch, Examples, prefetch, sources
from jaxdec.data.dataset import abstract_batch, sample
from jaxdec.data.indexed import InOrder
from jaxdec.data.normalize import format_shapes, leading_sizes
from jaxdec.run.evaluation import drawing, eval_batches
from jaxdec.run.evaluation.by_batches import ByBatches
from jaxdec.run.evaluation.evaluate import Evaluation, NodeMetrics
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.evaluation.plans import Planner, Plans
from jaxdec.run.evaluation.recalibration import pool_batches, rounds
from jaxdec.run.evaluation.small_evaluation import SmallEvaluation
from jaxdec.run.evaluation.tally import Pass
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.run.tasks.objective import REPORTED, WEIGHT
from jaxdec.workdir.state import TrainState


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
        batches: dict[Pass, Any] = {}
        for name, test in dataset.test_sets.items():
            batches |= self._passes(name, test)
        for name, own in dataset.own_tests(program.own_nodes):
            batches[Pass(name, self._of_means)] = self._own_batches(name, own)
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
        tests = self.data.dataset.test_sets
        name = max(tests, key=lambda name: len(tests[name]), default="")
        if not tests.get(name):
            return {}
        each, batches = next(iter(self._passes(name, tests[name]).items()))
        if isinstance(batches, InOrder):
            rows = each.size or batches.ranges[0][1]
            rows += -rows % self._batch_shards
            has_only_means = self.program.objective.has_only_means
            like = self._microbatch if has_only_means else _example(batches.examples)
            batch = abstract_batch(like, rows)
        else:
            batch, _ = next(each.batches(batches))
        return self._evaluation({}).lower(state.params, state.statistics, batch, each.plan)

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

    def other_than_means(self) -> tuple[list[str], list[str]]:
        """Returns the test metrics that are no plain means: functions of sums, and the others."""
        dataset = self.data.dataset
        if self.program.objective.has_only_means or not (
            dataset.test_sets or dataset.own_test_sets
        ):
            return [], []
        batch, test = self._microbatch, next(filter(None, dataset.test_sets.values()), None)
        if isinstance(test, list):
            batch = jax.eval_shape(lambda x: x, test[0])
        elif test:
            batch = abstract_batch(_example(test), eval_batches.row_count(batch))
        try:
            return self._planner.other_than_means(batch)
        except Exception:  # The loss needs the shapes of its test batches.
            return [], sorted({REPORTED, *self.program.objective.metrics} - {WEIGHT})

    def largest_batches(self) -> dict[str, tuple[Batch, list[Any]]]:
        """Returns the largest batch on which the loss scores each test set. All processes call it.

        With it come the numbers that decide which rows meet in a score.
        """
        settings, dataset, found = self.program.settings, self.data.dataset, {}

        def of_rows(like: Batch, rows: int, models: int) -> tuple[Batch, list[Any]]:
            plans, size = self._planner(like, rows, models), settings.eval_batch
            rows = rows if plans.exact else min(rows, size or MAX_EVAL_BATCH)
            return abstract_batch(like, rows), [plans.reason and size]

        for name, whole in dataset.test_sets.items():
            if (test := self._sampled(whole)) and isinstance(test, list):
                found[name] = max(test, key=eval_batches.row_count), [settings.eval_pooled]
            elif test:
                found[name] = of_rows(_example(test), len(test), settings.nodes + 1)
        for name, own in dataset.own_tests(self.program.own_nodes):
            everyone = self.program.processes.gather(json.dumps(self._own_sizes(name)))
            if sizes := sorted({n for each in everyone for x in json.loads(each) for n in x}):
                like = next((_example(each) for each in own if each), self._microbatch)
                batch, numbers = of_rows(like, sizes[-1], 2)
                found[name] = batch, [*numbers, settings.eval_pooled, *sizes]
        return found

    @property
    def _of_means(self) -> ByBatches:
        return ByBatches(has_perplexity=self.program.objective.predicts_tokens)

    @functools.cached_property
    def _planner(self) -> Planner:
        program, is_quiet = self.program, not self.program.processes.is_first
        sizes = {} if program.placement.mesh is None else program.placement.mesh.shape
        few = max(2, eval_batches.row_count(self._microbatch))
        others = few, program.settings.eval_pooled, is_quiet
        if sizes.get("data", 1) * sizes.get("model", 1) == 1:
            return Planner(program.objective, None, self.shared, *others)
        return Planner(program.mesh_objective, program.placement, {}, *others)

    def _once(self, trace: Callable[..., Any], *arguments: Any) -> Any:
        """Returns `trace(objective, *arguments)`, which another run may have computed."""
        if (key := (trace, repr(arguments))) not in self.shared:
            self.shared[key] = trace(self.program.objective, *arguments)
        return self.shared[key]

    @property
    def _batch_shards(self) -> int:
        """The number of a node's devices, if they may change the size of a test batch, or 1."""
        settings = self.program.settings
        is_fixed = self.program.placement.mesh is None or settings.eval_batch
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

    def _passes(self, name: str, test: Examples | list[Batch]) -> dict[Pass, Iterable[Batch]]:
        """Returns the passes over a test set: one for its exact metrics, and one for estimates."""
        settings, planner = self.program.settings, self._planner
        if not (test := self._sampled(test)):
            return {}
        if self.program.objective.has_only_means:
            return {Pass(name, self._of_means): self._batches(test, self.rows, self._batch_shards)}

        like, plans, is_given = _example(test), self._plans(name, test), isinstance(test, list)

        def estimates(first: Batch, count: int, exact: Collection[str], reason: str) -> Pass:
            plan = ByBatches(skipped=frozenset(exact))
            if count == 1:
                return Pass(name, plan)
            planner.explain(name, exact, reason, is_given=is_given)
            if plans.needs_pooling and (settings.eval_pooled or not is_given):
                plan = planner.estimates(first, exact, is_given=is_given)
            return Pass(name, plan, is_estimate=True)

        found: dict[Pass, Iterable[Batch]] = {}
        if plans.exact is not None:
            size = (
                max(map(eval_batches.row_count, test)) if is_given else self._even_rows(len(test))
            )
            batches = self._batches(test, size)
            instead = functools.partial(estimates, abstract_batch(like, size), len(batches), ())
            found[Pass(name, plans.exact, size, instead=instead)] = batches
        if plans.reason is not None:
            rows = self.rows
            if plans.bytes_per_row:
                rows = settings.eval_batch or eval_batches.coupled_rows(plans.bytes_per_row)
            test = test if plans.keeps_order else drawing.in_batches(test, rows)
            batches = self._batches(test, rows, 1 if plans.bytes_per_row else self._batch_shards)
            first = like if is_given else abstract_batch(like, min(rows, len(test)))
            each = estimates(
                first, len(batches), plans.exact.names if plans.exact else (), plans.reason
            )
            found[each._replace(bytes=rows * plans.bytes_per_row)] = batches
        return found

    def _sampled(self, test: Examples | list[Batch]) -> Any:
        most = self.program.settings.eval_examples
        return test if most is None or isinstance(test, list) else sample(test, most)

    def _plans(self, name: str, test: Examples | list[Batch]) -> Plans:
        models = self.program.settings.nodes + 1
        if not isinstance(test, list):
            return self._planner(_example(test), len(test), models)
        if len(test) == 1:
            return Plans(None, "it is one batch")
        if not _have_equal_rows(test):
            return Plans(None, "their rows differ in shape")
        return self._planner.joined(name, test[0], list(map(eval_batches.row_count, test)), models)

    def _even_rows(self, count: int) -> int:
        """Returns the size of equal batches that hold `count` rows with the least padding."""
        settings = self.program.settings
        size = math.ceil(count / math.ceil(count / self.rows))
        shards = 1 if self.program.placement.mesh is None else settings.mesh.batch_shards
        return min(size + -size % shards, self.rows)

    def _batches(self, test: Any, rows: int, shards: int = 1) -> InOrder | list[Batch]:
        # The batches of an iterator are not resized.
        return test if isinstance(test, list) else InOrder(test, rows, self._test_budget, shards)

    def _own_batches(self, name: str, own: list[Examples | None]) -> OwnTests:
        program = self.program
        if most := program.settings.eval_examples:
            own = [each and sample(each, most) for each in own]
        planner = None if program.objective.has_only_means else self._planner
        arguments = program.placement, self.rows, self._microbatch, self._test_budget
        others = planner, self._of_means, program.settings.eval_batch
        return OwnTests(name, own, self._own_sizes(name), *arguments, *others)

    def _own_sizes(self, name: str) -> list[list[int]]:
        """Returns the sizes of the batches that the user has made of each own node's test set."""
        dataset, most = self.data.dataset, self.program.settings.eval_examples
        assert isinstance(dataset, sources.UserData)
        sizes = (dataset.test_batch_sizes(name, node) for node in self.program.own_nodes)
        return [[min(n, most or n) for n in own] for own in sizes]

    def _evaluation(
        self,
        batches: dict[Pass, Iterable[Batch]],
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
        size = max((each.bytes for each in batches), default=0)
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
        )
        is_plain = make in (Evaluation, SmallEvaluation) and placement.mesh is None
        if not is_plain or jax.tree.leaves(program.model.frozen):
            return evaluation
        options = repr(placement), node_metrics, program.pushes, repr(settings.config.scored_nodes)
        device = jax.config.values["jax_default_device"]
        key = make, *options, bool(recalibration), device
        # The earlier one has the compiled functions.
        earlier = copy.copy(self.shared.setdefault(key, evaluation))
        earlier.test_sets, earlier.recalibration = evaluation.test_sets, recalibration
        return earlier


def _example(test: Examples | list[Batch]) -> Batch:
    return test[0] if isinstance(test, list) else test.take(np.zeros(1, int))


def _have_equal_rows(batches: list[Batch]) -> bool:
    """Returns whether batches can be concatenated along their first axis."""
    if any(len(sizes) > 1 or sizes == [0] for sizes in map(leading_sizes, batches)):
        return False
    return len({repr(abstract_batch(batch, 1)) for batch in batches}) == 1
