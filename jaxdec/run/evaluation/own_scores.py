"""Scores each node's model on its own test set, and the mean model on all of these."""

import collections
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.dataset import abstract_batch
from jaxdec.run.evaluation import eval_batches
from jaxdec.run.evaluation.all_rows import AllRows
from jaxdec.run.evaluation.by_batches import ByBatches
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.evaluation.plans import Planner, Plans
from jaxdec.run.evaluation.tally import Plan, Position, Tally
from jaxdec.run.tasks.objective import REPORTED, WEIGHT
from jaxdec.workdir.estimates import ESTIMATE

Metrics = dict[str, Any]
# (batch, positions for the own and the mean model) → their outputs, all stacked over the nodes.
Score = Callable[[PyTree, Sequence[Position]], PyTree]
# Extends a list over the placement's nodes to all nodes, and says where it begins there.
Gather = Callable[[list[Any]], tuple[list[Any], int]]


def evaluate(tests: OwnTests, score: Score, gather: Gather, scored: Any) -> dict[str, np.ndarray]:
    """Returns the mean model's metrics, and the nodes' with their mean and worst tenth.

    Only the `scored` nodes with test data count. All processes call this.
    """
    scores = _Scores(tests, score, gather, scored)
    if not scores.counted.any():
        return {}
    if tests.planner is None:
        scores.add(tests, dict.fromkeys(scores.distinct, tests.plan), tests.plan)
    else:
        scores.add_all(tests.planner)
    found = _summary(scores.of_mean, scores.of_nodes, scores.counted)
    marks = sorted(scores.estimates - {WEIGHT, f"{WEIGHT}_nodes"})
    return found and found | {name + ESTIMATE: np.ones(()) for name in marks}


class _Scores:
    """The metrics of one evaluation, to which each pass over the nodes' test sets adds some.

    Attributes:
      counted: For each node of the run, the number of its rows that count for the mean model.
      distinct: The sizes of the nodes' sets.
      of_mean: The mean model's metrics.
      of_nodes: Those of each node's model.
      estimates: The names that get a mark.
    """

    def __init__(self, tests: OwnTests, score: Score, gather: Gather, scored: Any):
        self._tests, self._score, self._gather = tests, score, gather
        self._given, self._start = gather([x[x > 0].tolist() for x in tests.given])
        self._sizes = sizes = np.array(list(map(sum, self._given)))
        self.counted = np.zeros_like(sizes)
        self.counted[scored] = sizes[scored]
        self.distinct = sorted(set(sizes.tolist()) - {0})
        self.of_mean, self.of_nodes = Metrics(), [Metrics() for _ in sizes]
        self.estimates: set[str] = set()

    def add_all(self, planner: Planner) -> None:
        """Adds the functions of sums, then what is exact on each node's set, and then the rest."""
        tests, like = self._tests, self._tests.filler
        if not self._sizes.all():  # A process without test data learns its columns, but no rows.
            empty = jax.tree.map(lambda x: np.asarray(x)[:0], tests.example)
            like = next((x for x in self._gather([empty])[0] if x is not None), like)
        batches = [n for i in np.flatnonzero(self.counted) for n in self._given[i]]
        joined = planner.joined(tests.name, like, batches, 1) if len(batches) > 1 else Plans(None)
        if joined.exact and not self._add_exact(planner, like, joined.exact) and not joined.reason:
            return
        pooled, has_batches = set(self.of_mean), any(len(own) > 1 for own in self._given)
        if rest := Plans(None) if has_batches else self._add_exact(planner, like, None):
            self._add_by_batches(planner, like, rest)
        if len(batches) > 1:
            self.estimates |= self.of_mean.keys() - pooled
            planner.explain(tests.name, pooled, joined.reason or "of their size", is_given=True)

    def _add_exact(self, planner: Planner, like: PyTree, joined: AllRows | None) -> Plans | None:
        """Adds what is exact on each node's whole set, and returns a plan that is not, if any."""
        wanted, total = joined.names if joined else None, self._sizes.sum()
        # What two models keep of all nodes' rows is in memory at once.
        plans = {n: planner(like, n, 2 * math.ceil(total / n), wanted) for n in self.distinct}
        each = [set(x.exact.names if x.exact else ()) for x in plans.values()]
        if names := set.intersection(*each):
            self.add(self._tests, {n: x.exact for n, x in plans.items()}, joined, names)
        return next((x for x in plans.values() if x.reason), None)

    def _add_by_batches(self, planner: Planner, like: PyTree, plans: Plans) -> None:
        tests, known, plan = self._tests, set(self.of_mean), ByBatches()
        rows = tests.eval_batch or tests.rows
        if plans.bytes_per_row:
            rows = tests.eval_batch or eval_batches.coupled_rows(plans.bytes_per_row)
        has_several = any(len(own) > 1 or sum(own) > rows for own in self._given)
        if has_several and plans.reason:
            planner.explain(tests.name, known, plans.reason, is_given=False)
            plan = planner.estimates(abstract_batch(like, rows), (), is_given=False)
        batches = tests.unpadded(rows, draws=not plans.keeps_order)
        self.add(batches, dict.fromkeys(self.distinct, plan), None)
        for name in self.of_mean.keys() - known if has_several else ():
            self.estimates |= {name, f"{name}_nodes"}

    def add(
        self, tests: OwnTests, plans: Mapping[int, Any], joined: Plan | None, names: Any = None
    ) -> None:
        """Adds the metrics of a plan for each size. The mean model's are `joined`, or averaged."""
        tallies = [Tally() for _ in tests.sizes], [Tally() for _ in tests.sizes]
        counted = self.counted
        firsts = (np.cumsum(counted) - counted)[self._start :][: len(tests.sizes)] * bool(joined)
        groups = collections.defaultdict(list)  # The sizes that share a program.
        for n in sorted(set(tests.sizes.tolist()) - {0}):
            groups[isinstance(plans[n], AllRows) and plans[n].digests].append(n)
        for group in groups.values():
            plan, is_member = plans[group[-1]], np.isin(tests.sizes, group)
            _add_batches(tests, self._score, (plan, joined or plan), is_member, firsts, tallies)

        def results(size: int, own: Tally, mean: Tally) -> tuple[Metrics, Any]:
            if not size:
                return {}, None
            return _of(plans[size], own), mean.as_message() if joined else _of(plans[size], mean)

        found, _ = self._gather(list(map(results, tests.sizes, *tallies)))
        means = [found[i][1] for i in np.flatnonzero(counted)]
        mean = (
            _of(joined, Tally.joined(means)) if joined else _averaged(means, counted[counted > 0])
        )
        news = [mean, *(own for own, _ in found)]
        for old, new in zip([self.of_mean, *self.of_nodes], news, strict=True):
            old |= {k: x for k, x in new.items() if k not in old and k in (names or new)}


def _averaged(nodes: Sequence[Metrics], sizes: Collection[int]) -> Metrics:
    """Returns the mean of some nodes' metrics, by their weights or else their sizes."""
    plan, tally = ByBatches(), Tally()
    for metrics, size in zip(nodes, sizes, strict=True):
        tally.add({REPORTED: np.zeros(())} | metrics, Position.of(plan, 0, 0, size))
    return _of(plan, tally)


def _add_batches(
    tests: OwnTests,
    score: Score,
    plans: Sequence[Plan],
    is_member: np.ndarray,
    firsts: np.ndarray,
    tallies: Sequence[list[Tally]],
) -> None:
    """Adds some nodes' batches to the tallies of their own and of the mean model.

    `firsts` has the place of each node's first row among those of all nodes.
    """
    done = number = np.zeros_like(firsts)
    for batch, counts in tests:
        if (active := np.flatnonzero(is_member & (counts > 0))).size:
            positions = [
                Position(np.stack([number, first, counts], 1, dtype="i4"), plan)
                for first, plan in zip((done, firsts + done), plans, strict=True)
            ]
            for outputs, position, own in zip(
                score(batch, positions), positions, tallies, strict=True
            ):
                leaves, structure = jax.tree.flatten(outputs)
                for i in active:
                    of_node = jax.tree.unflatten(structure, [x[i, ...] for x in leaves])
                    own[i].add(of_node, Position(position.numbers[i], position.plan))
                    own[i].wait()
        done, number = done + counts, number + (counts > 0)


def _of(plan: Plan, tally: Tally) -> Metrics:
    stacked = {key: np.asarray(x)[np.newaxis] for key, x in tally.totals().items()}
    return {name: x[0, ...] for name, x in plan.metrics(stacked, 1).items()}


def _summary(of_mean: Metrics, nodes: list[Metrics], pooled: np.ndarray) -> dict[str, np.ndarray]:
    """Adds the nodes' metrics to the mean model's.

    The worst nodes have the highest value of a loss, or the lowest of an accuracy. For any other
    metric, they are the nodes with the highest loss.
    """
    has_weight = np.array([bool(each) and each.get(WEIGHT, 1) > 0 for each in nodes])
    if not (is_tested := has_weight & (pooled > 0)).any():
        return {}
    found = {name: x for name, x in of_mean.items() if name != WEIGHT}
    of_nodes = {k: np.where(has_weight, [x.get(k, np.nan) for x in nodes], np.nan) for k in found}
    for name, values in of_nodes.items():
        ranking = of_nodes[name if name.endswith(("loss", "accuracy")) else REPORTED]
        order = np.argsort(ranking[is_tested] * (-1 if name.endswith("accuracy") else 1))
        found[f"{name}_nodes"] = values
        found[f"{name}_node_mean"] = values[is_tested].mean()
        worst = order[-math.ceil(len(order) / 10) :]
        found[f"{name}_worst_tenth"] = values[is_tested][worst].mean()
    return dict(sorted(found.items()))
