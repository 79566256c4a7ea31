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
from jaxdec.run.evaluation.plans import Plans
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
    given, start = gather([x[x > 0].tolist() for x in tests.given])
    sizes, pooled = np.array(list(map(sum, given))), np.zeros(len(given), int)
    pooled[scored] = sizes[scored]
    if not pooled.any():
        return {}
    distinct, of_mean, of_nodes = (
        sorted(set(sizes.tolist()) - {0}),
        Metrics(),
        [Metrics() for _ in sizes],
    )

    def add(
        tests: OwnTests, plans: Mapping[int, Any], joined: Plan | None, names: Any = None
    ) -> None:
        """Adds the metrics of a plan for each size. The mean model's are `joined`, or averaged."""
        own = [Tally() for _ in tests.sizes], [Tally() for _ in tests.sizes]
        firsts = (np.cumsum(pooled) - pooled)[start : start + len(tests.sizes)] * bool(joined)
        groups = collections.defaultdict(list)  # The sizes that share a program.
        for n in sorted(set(tests.sizes.tolist()) - {0}):
            groups[isinstance(plans[n], AllRows) and plans[n].digests].append(n)
        for group in groups.values():
            plan, is_member = plans[group[-1]], np.isin(tests.sizes, group)
            _add_batches(tests, score, (plan, joined or plan), is_member, firsts, own)
        found, _ = gather(
            [
                (_of(plans[n], x), y.as_message() if joined else _of(plans[n], y))
                if n
                else ({}, {})
                for n, x, y in zip(tests.sizes, *own, strict=True)
            ]
        )
        means = [x for (_, x), n in zip(found, pooled, strict=True) if n]
        mean = _of(joined, Tally.joined(means)) if joined else _averaged(means, pooled[pooled > 0])
        for old, new in zip([of_mean, *of_nodes], [mean, *(x for x, _ in found)], strict=True):
            old |= {k: x for k, x in new.items() if k not in old and k in (names or new)}

    if (planner := tests.planner) is None:
        add(tests, dict.fromkeys(distinct, tests.plan), tests.plan)
        return _summary(of_mean, of_nodes, pooled)
    like = tests.filler
    if not sizes.all():  # A process without test data learns its columns, but none of its rows.
        empty = jax.tree.map(lambda x: np.asarray(x)[:0], tests.example)
        like = next((x for x in gather([empty])[0] if x is not None), like)

    def add_exact(joined: AllRows | None) -> Plans | None:
        """Adds what is exact on each node's whole set, and returns a plan that is not, if any."""
        wanted = joined.names if joined else None
        plans = {n: planner(like, n, 2 * math.ceil(sizes.sum() / n), wanted) for n in distinct}
        if names := set.intersection(
            *({*(x.exact.names if x.exact else ())} for x in plans.values())
        ):
            add(tests, {n: x.exact for n, x in plans.items()}, joined, names)
        return next((x for x in plans.values() if x.reason), None)

    batches = [n for own, count in zip(given, pooled, strict=True) if count for n in own]
    joined = planner.joined(tests.name, like, batches, 1) if len(batches) > 1 else Plans(None, "")
    if joined.exact and not add_exact(joined.exact) and joined.reason is None:
        return _summary(of_mean, of_nodes, pooled)
    exact, has_batches = set(of_mean), any(len(own) > 1 for own in given)
    inexact = Plans(None) if has_batches else add_exact(None)
    marks = {*of_mean} - exact if len(batches) > 1 else set[str]()
    if inexact is not None:
        rows, known = tests.eval_batch or tests.rows, set(of_mean)
        if inexact.bytes_per_row:
            rows = tests.eval_batch or eval_batches.coupled_rows(inexact.bytes_per_row)
        plan, is_cut = ByBatches(), any(len(own) == 1 and own[0] > rows for own in given)
        if is_cut and inexact.reason:
            planner.explain(tests.name, known, inexact.reason, is_given=False)
            plan = planner.estimates(abstract_batch(like, rows), (), is_given=False)
        add(
            tests.unpadded(rows, draws=not inexact.keeps_order), dict.fromkeys(distinct, plan), None
        )
        new = {*of_mean} - known - {WEIGHT}
        marks |= new if is_cut or len(batches) > 1 else set()
        marks |= {f"{name}_nodes" for name in new if is_cut or has_batches}
    if len(batches) > 1:
        planner.explain(tests.name, exact, joined.reason or "of their size", is_given=True)
    found = _summary(of_mean, of_nodes, pooled)
    return found and found | {name + ESTIMATE: np.ones(()) for name in sorted(marks - {WEIGHT})}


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
