"""Scores each node's model on its own test set, and the mean model on all of these together."""

import collections
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.dataset import abstract_batch
from jaxdec.run.evaluation import eval_batches
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.evaluation.tally import Plan, Position, Tally
from jaxdec.run.tasks.objective import REPORTED, WEIGHT
from jaxdec.workdir.estimates import ESTIMATE

Metrics = dict[str, Any]
# (batch, positions for the own and the mean model) → their outputs, all stacked over the nodes.
Score = Callable[[PyTree, Sequence[Position]], PyTree]
# Extends a list over the placement's nodes to all nodes, and says where it begins there.
Gather = Callable[[list[Any]], tuple[list[Any], int]]


def evaluate(tests: OwnTests, score: Score, gather: Gather, scored: Any) -> dict[str, np.ndarray]:
    """Returns the mean model's pooled metrics, and the nodes' with their mean and worst tenth.

    Only the `scored` nodes with test data count. All processes call this.
    """
    everyone, start = gather(tests.sizes.tolist())
    sizes, pooled = np.array(everyone), np.zeros(len(everyone), int)
    pooled[scored] = sizes[scored]
    if not pooled.any():
        return {}

    def run(tests: OwnTests, of_mean: Plan, of_size: Mapping[int, Plan], groups: Any) -> Any:
        """Makes one pass for each group of sizes, whose plans have the same program."""
        own = [Tally() for _ in tests.sizes], [Tally() for _ in tests.sizes]
        firsts = (np.cumsum(pooled) - pooled)[start : start + len(tests.sizes)]
        for group in groups:
            if (is_member := np.isin(tests.sizes, group)).any():
                _add_batches(tests, score, (of_size[group[0]], of_mean), is_member, firsts, own)
        pairs = zip(tests.sizes, *own, strict=True)
        found, _ = gather([(_of(of_size[n], x) if n else {}, y.as_message()) for n, x, y in pairs])
        tally = Tally.joined(x for (_, x), n in zip(found, pooled, strict=True) if n)
        return _of(of_mean, tally), [metrics for metrics, _ in found]

    distinct = sorted(set(sizes.tolist()) - {0})
    if (planner := tests.planner) is None:
        mean, nodes = run(tests, tests.plan, dict.fromkeys(distinct, tests.plan), [distinct])
        return _summary(mean, nodes, pooled)
    like = tests.filler
    if not sizes.all():  # A process without test data learns its columns, but none of its rows.
        empty = jax.tree.map(lambda x: np.asarray(x)[:0], tests.example)
        like = next((x for x in gather([empty])[0] if x is not None), like)
    plans = {n: planner(like, n, 2) for n in (int(pooled.sum()), *distinct)}
    exact = {n: x.exact for n, x in plans.items() if x.exact is not None}
    of_mean, of_nodes, names = Metrics(), [Metrics() for _ in sizes], frozenset[str]()
    if len(exact) == len(plans):
        names = frozenset.intersection(*(frozenset(x.names) for x in exact.values()))
        groups = collections.defaultdict(list)
        for n in sorted(set(tests.sizes.tolist()) - {0}):
            groups[len(distinct) > 1 and exact[n].digest(tests.size)].append(n)
        of_mean, of_nodes = run(tests, exact[int(pooled.sum())], exact, groups.values())
    if (inexact := next((x for x in plans.values() if x.reason), None)) is None:
        return _summary(of_mean, of_nodes, pooled)
    planner.explain(tests.name, names, str(inexact.reason))
    rows = None
    if inexact.bytes_per_row:
        rows = tests.eval_batch or eval_batches.coupled_rows(inexact.bytes_per_row)
    unpadded = tests.unpadded(rows, draws=not inexact.keeps_order)
    plan = planner.estimates(abstract_batch(like, min(unpadded.rows, max(distinct))), names)
    mean, nodes = run(unpadded, plan, dict.fromkeys(distinct, plan), [distinct])
    found = _summary(of_mean | mean, [x | y for x, y in zip(of_nodes, nodes, strict=True)], pooled)
    return found and found | {name + ESTIMATE: np.ones(()) for name in mean if name != WEIGHT}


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
    done = np.zeros_like(firsts)
    for number, (batch, counts) in enumerate(tests):
        if (active := np.flatnonzero(is_member & (counts > 0))).size:
            positions = [
                Position(np.stack([np.full_like(done, number), first, counts], 1, dtype="i4"), plan)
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
        done = done + counts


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
