"""Evaluates the mean model and each node's model, and measures their consensus distance."""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks
from jaxdec.data.indexed import InOrder
from jaxdec.distributed.placement import REPLICATED, Placement
from jaxdec.models.adapters.base import by_name, is_overwritten, pick_leaves, replace_leaves
from jaxdec.nodes import stacking
from jaxdec.nodes.stacking import consensus_distance
from jaxdec.run.evaluation import own_scores, shared_tests
from jaxdec.run.evaluation.all_rows import AllRows, WrongPlanError
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.evaluation.plans import isolated
from jaxdec.run.evaluation.recalibration import recompute, unread_state
from jaxdec.run.evaluation.tally import Parts, Pass, Plan, Position, Tally, metrics_of
from jaxdec.run.tasks.objective import Objective
from jaxdec.workdir.estimates import ESTIMATE
from jaxdec.xla.calls import determinism
from jaxdec.xla.gpu import cudnn

NodeMetrics = Literal["own", "mean", "none"]
_Numbered = tuple[PyTree, Position]  # A test batch and its place.


class Evaluation:
    """Computes test metrics for the mean model and for each node's model.

    Each node evaluates its own model on all batches. To evaluate the mean model, the batches are
    divided among the nodes. For a test set of type `OwnTests`, each node evaluates both models on
    its own batches. If examples take time to read, each process reads only the batches on which its
    nodes evaluate the mean model, and the devices pass them on.

    Args:
      objective: The model and its loss.
      placement: The devices of the nodes.
      test_sets: The batches of each pass over a test set, which must be iterable many times.
      recalibration: Returns the `rounds` of each training batch on which the mean model recomputes
        its batch statistics. With None, the nodes' statistics are only averaged.
      specs: The PartitionSpecs of the parameters within a node. They also apply to the mean model.
      frozen_specs: The PartitionSpecs of the frozen parameters.
      node_metrics: What the nodes report on shared test sets: the metrics of their "own" models,
        which takes one more pass per node, those of the "mean" model, or "none".
      weights_state: Whether the nodes' weights also apply to their state, unlike push-sum's.
      scored: Whether each node counts in the nodes' mean scores and the consensus distance. The
        others must have the weight 0. With None, all count.
    """

    def __init__(
        self,
        objective: Objective,
        placement: Placement,
        test_sets: Mapping[Pass, Iterable[PyTree]],
        recalibration: Callable[[], Sequence[list[PyTree]]] | None = None,
        *,
        specs: PyTree = REPLICATED,
        frozen_specs: PyTree = REPLICATED,
        node_metrics: NodeMetrics = "own",
        weights_state: bool = False,
        scored: np.ndarray | None = None,
    ):
        self._weights_state = weights_state
        self._scored: Any = slice(None) if scored is None else scored
        self._node_metrics = node_metrics
        self._placement, self._at_step = placement, objective.at_step
        self.test_sets = test_sets
        self.recalibration = recalibration
        self._unread_state = functools.partial(unread_state, objective)
        self._model, self._specs, self._frozen_specs = objective.pure, specs, frozen_specs

        @cudnn.with_rules
        def scores(
            params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree, position: Position
        ) -> dict[str, Any]:
            return position.plan(objective, (params, statistics, frozen), batch, position.numbers)

        def isolated_scores(*arguments: PyTree) -> dict[str, Any]:
            return isolated(lambda: scores(*arguments))

        def recalibrated(params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree) -> Any:
            key = jax.random.key(0)
            after = objective(params, statistics, frozen, batch, key, train=True)[2]
            return replace_leaves(statistics, pick_leaves(after, objective.batch_statistics))

        replicated = placement.replicated
        lift = functools.partial(placement.lift, donate_argnums=(), out_shardings=replicated)
        self._model_scores = score = isolated_scores if objective.spans_nodes else scores
        self._node_scores = lift(score, in_axes=(0, 0, None, None, None))
        self._mean_scores = lift(score, in_axes=(None, None, None, 0, 0))

        def own_and_mean_scores(
            own: PyTree, mean: PyTree, frozen: PyTree, batch: PyTree, positions: Sequence[Position]
        ) -> Any:
            first, second = positions
            return score(*own, frozen, batch, first), score(*mean, frozen, batch, second)

        self._own_scores = functools.cache(
            lambda: lift(own_and_mean_scores, in_axes=(0, None, None, 0, 0))
        )
        options = placement.compiler_options if placement.mesh is None else None
        jit = functools.partial(determinism.jit, compiler_options=options)
        self._scores = jit(scores)
        self._recalibrate = lift(recalibrated, in_axes=(None, 0, None, 0))

        def for_each_node(statistics: PyTree) -> PyTree:
            return jax.tree.map(lambda x: jax.lax.broadcast(x, (placement.n,)), statistics)

        self._for_each_node = placement.jit(for_each_node)
        self._mean_statistics = jit(stacking.mean, out_shardings=replicated)

        def mean(params: PyTree, statistics: PyTree, weights: Any) -> PyTree:
            return _mean_in_shares(placement, specs, params, statistics, weights, weights_state)

        def distance(params: PyTree, known: PyTree) -> jax.Array:
            center = mean(params, (), scored)[0] if known is None else known
            if scored is None:
                return consensus_distance(params, center)
            counted = jax.vmap(optax.tree.where, (0, 0, None))(scored, params, center)
            return consensus_distance(counted, center) / np.sqrt(scored.mean())

        self._mean = jit(mean, out_shardings=placement.shared((specs, REPLICATED)))
        self._distance = jit(distance, out_shardings=replicated)

    @functools.cached_property
    def _frozen(self) -> PyTree:
        return self._placement.replicate(self._model.frozen, self._frozen_specs)

    def mean_model(
        self, params: PyTree, statistics: PyTree, weights: jax.Array | None = None
    ) -> tuple[PyTree, PyTree]:
        """Returns the mean model's parameters and statistics, given those of all nodes.

        `weights` has each node's weight in the mean, or is None for equal weights.
        """
        mean, statistics = self._mean(params, statistics, weights)
        return mean, self.recalibrate(mean, statistics)

    def recalibrate(self, params: PyTree, statistics: PyTree) -> PyTree:
        """Recomputes one model's batch statistics by forward passes on some training batches."""
        placement = self._placement
        if self.recalibration is None or not (batches := self.recalibration()):
            return statistics

        def update(old: PyTree, stacked: PyTree) -> PyTree:
            rows = placement.row_specs(jax.tree.map(lambda x: x[0], stacked))
            batch = placement.put(stacked, rows)
            return self._recalibrate(params, placement.replicate(old), self._frozen, batch)

        passes = list(itertools.chain(*batches))
        unread = functools.partial(self._unread_state, jax.tree.map(lambda x: x[0], passes[0]))
        start = self._for_each_node(placement.replicate(statistics))
        found = recompute(update, start, passes, len(batches[0]), unread)
        return self._mean_statistics(placement.replicate(found))

    def lower(
        self, params: PyTree, statistics: PyTree, batch: PyTree, plan: Plan
    ) -> dict[str, jax.stages.Lowered]:
        """Lowers the jitted functions of an evaluation, and returns them by name.

        The arguments may be `ShapeDtypeStruct`s. `params` and `statistics` have a leading node
        axis.
        """
        placement, number = self._placement, Position.of(plan, 0, 0, 0)
        shared, rows = placement.abstract_shared, placement.row_specs(batch)
        mean = shared(self._model.params, self._specs), shared(self._model.statistics)
        frozen = self._at_step(shared(self._model.frozen, self._frozen_specs), shared(np.int32(0)))
        same_batch = shared((batch, number), (rows, REPLICATED))
        own_batch = placement.abstract((batch, number), (rows, REPLICATED))
        return {
            "mean model": self._mean.lower(params, statistics, None),
            "mean scores": self._mean_scores.lower(*mean, frozen, *own_batch),
            "node scores": self._node_scores.lower(params, statistics, frozen, *same_batch),
            "consensus distance": self._distance.lower(params, mean[0]),
        }

    def programs(
        self, params: PyTree, statistics: PyTree, weights: jax.Array | None
    ) -> Iterator[jax.stages.Lowered]:
        """Lowers what a call with such arguments runs on one accelerator, the slowest first.

        It leaves out nodes' own test sets, and those whose examples take time to read.
        """
        placement = self._placement
        mean = placement.abstract_shared((self._model.params, self._model.statistics))
        frozen = self._at_step(self._frozen, np.int32(0))
        for batch, number in self._example_batches():
            if self._node_metrics == "own" and placement.vmapped is not False:
                yield self._node_scores.lower(params, statistics, frozen, batch, number)
            yield self._scores.lower(*mean, frozen, batch, number)
        if self.recalibration is not None:
            yield self._for_each_node.lower(mean[1])
            yield self._mean_statistics.lower(statistics)
        yield self._mean.lower(params, statistics, weights)
        is_known = weights is None and self.test_sets
        yield self._distance.lower(params, mean[0] if is_known else None)

    def lower_recalibration(self, statistics: PyTree, batch: PyTree) -> jax.stages.Lowered:
        """Lowers a forward pass of `recalibrate`, for the statistics and batches of all nodes."""
        params = self._placement.abstract_shared(self._model.params)
        return self._recalibrate.lower(params, statistics, self._frozen, batch)

    def _example_batches(self) -> Iterator[_Numbered]:
        """Yields the first batch of each test set in memory, and the last if it may be smaller."""
        for each, batches in self.test_sets.items():
            if isinstance(batches, list) or (
                isinstance(batches, InOrder) and not batches.is_on_demand
            ):
                yield from each.batches(batches, slice(1))
                if not each.size and len(batches) > 1:
                    yield from each.batches(batches, slice(len(batches) - 1, None))

    def __call__(
        self, params: PyTree, statistics: PyTree, step: int = 0, weights: jax.Array | None = None
    ) -> dict[str, np.ndarray]:
        """Evaluates parameters and batch statistics that are stacked over nodes, at `step`.

        `weights` has each node's weight in the mean model, or is None for equal weights.

        Returns:
          "eval/NAME" for each metric of the mean model, "eval/NAME_nodes" with one value per node,
            their mean "eval/NAME_node_mean", and "consensus_distance". Metrics of a named test set
            begin with "eval/SET/".
        """
        mean = functools.cache(lambda: self.mean_model(params, statistics, weights))
        frozen = self._at_step(self._frozen, self._placement.replicate(np.int32(step)))
        arguments = mean, params, statistics, frozen

        def of_test_sets() -> dict[str, np.ndarray]:
            found: dict[str, np.ndarray] = {}
            for each, batches in self.test_sets.items():
                if isinstance(batches, OwnTests):
                    found |= with_logged_names(each.name, self._evaluate_own(batches, *arguments))
                else:
                    self._check(each, batches, lambda *x: self._of_one_batch(x, *arguments))
                    found |= logged(each, self._evaluate(each, batches, *arguments))
            return found

        found = self._replanning(of_test_sets)
        # The distance is measured from the unweighted mean.
        known = mean()[0] if weights is None and mean.cache_info().currsize else None
        return found | {"consensus_distance": self._consensus_distance(params, statistics, known)}

    def prepare(self, params: PyTree, statistics: PyTree, weights: jax.Array | None) -> None:
        """Starts to compile for such arguments, if that can go on beside other work."""

    def start(
        self, params: PyTree, statistics: PyTree, step: int, weights: jax.Array | None
    ) -> Callable[[], dict[str, np.ndarray]]:
        """Returns a function that gives the result of a call. Other runs may evaluate meanwhile."""
        return functools.partial(self, params, statistics, step, weights)

    def _consensus_distance(self, params: PyTree, statistics: PyTree, known: PyTree) -> np.ndarray:
        return self._placement.fetch(self._distance(params, known))

    def _replanning[T](self, evaluate: Callable[[], T]) -> T:
        """Calls `evaluate`, and again with estimates for a test set that contradicts its plan."""
        try:
            return evaluate()
        except WrongPlanError as error:
            wrong = next((each for each in self.test_sets if each.plan is error.plan), None)
            if wrong is None or wrong.instead is None:
                raise
            others = {each: x for each, x in self.test_sets.items() if each.name != wrong.name}
            self.test_sets = others | {wrong.instead(error.reason): self.test_sets[wrong]}
        return self._replanning(evaluate)

    def _check(
        self, each: Pass, batches: Iterable[PyTree], score: Callable[[PyTree, Position], PyTree]
    ) -> None:
        """Checks an exact plan on real rows, once. `score` returns the outputs for a batch."""

        def parts_of(batch: PyTree, count: int) -> Parts:
            tally, position = Tally(), Position.of(each.plan, 0, 0, count)
            tally.add(score(batch, position), position)
            return tally.totals()

        if isinstance(each.plan, AllRows) and not each.plan.is_checked:
            for batch, position in each.batches(batches, slice(1)):
                each.plan.check(batch, int(position.numbers[2]), parts_of)

    def _of_one_batch(
        self,
        numbered: Sequence[Any],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> PyTree:
        """Returns the outputs of some model for a batch, from a program that is needed anyway."""
        return self._score_mean(mean(), frozen, [(numbered[0], numbered[1])])[0]

    def _evaluate(
        self,
        each: Pass,
        batches: Iterable[PyTree],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        """Returns the metrics of the mean model and of each node from one pass."""
        placement, of_mean, of_nodes = self._placement, Tally(), Tally()

        def score_nodes(position: Position, *placed: Any) -> None:
            of_nodes.wait()  # Two batches in flight would need twice the temporary memory.
            of_nodes.add(self._node_scores(params, statistics, frozen, *placed), position)

        scores_nodes = self._node_metrics == "own"
        is_divided = len(placement.own) < placement.n
        if is_divided and isinstance(batches, InOrder) and batches.is_on_demand:
            for stacked, holders in shared_tests.groups(each, batches, placement):
                for node, position in holders.items() if scores_nodes else ():
                    of_nodes.wait()  # Collectives must keep their order.
                    score_nodes(position, *shared_tests.broadcast(stacked, node, placement))
                of_nodes.wait()
                scores = self._score_stacked(mean(), frozen, stacked, holders)
                for outputs, position in zip(scores, holders.values(), strict=True):
                    of_mean.add(outputs, position)
                of_mean.wait()
        else:
            for group in _groups(each.batches(batches), self._group_size):
                specs = placement.row_specs(group[0][0]), REPLICATED
                for numbered in group if scores_nodes else ():
                    score_nodes(numbered[1], *placement.replicate(numbered, specs))
                of_mean.wait()
                of_nodes.wait()
                scores = self._score_mean(mean(), frozen, group)
                for outputs, (_, position) in zip(scores, group, strict=True):
                    of_mean.add(outputs, position)
        return self._metrics(each.plan, of_mean, of_nodes)

    def _metrics(self, plan: Plan, of_mean: Tally, of_nodes: Tally) -> dict[str, np.ndarray]:
        """Returns the metrics of the mean model and of each node, given their tallies."""
        if self._node_metrics != "own":
            return self._without_own_metrics(metrics_of(plan, of_mean)[0], self._placement.n)
        found, of_each = metrics_of(plan, of_mean, of_nodes, self._placement.n)
        return found | with_node_means(of_each, self._scored)

    def _without_own_metrics(self, of_mean: dict[str, np.ndarray], n: int) -> dict[str, np.ndarray]:
        """Returns all metrics of a test set on which only the mean of `n` nodes was evaluated."""
        if self._node_metrics == "none":
            return of_mean
        repeated = {f"{name}_nodes": np.full(n, x) for name, x in of_mean.items()}
        return of_mean | repeated | {f"{name}_node_mean": x for name, x in of_mean.items()}

    def _evaluate_own(
        self,
        tests: OwnTests,
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        """Returns the mean model's metrics on the pooled test sets, and each node's on its own."""
        models = (params, statistics), mean(), frozen

        def score(batch: PyTree, positions: Sequence[Position]) -> PyTree:
            outputs = self._own_scores()(*models, batch, self._placement.put(positions))
            return jax.tree.map(self._placement.fetch, outputs)

        return own_scores.evaluate(tests, score, self._of_all_nodes, self._scored)

    @property
    def _group_size(self) -> int:
        """The number of batches on which the mean model is evaluated at once."""
        return 1 if self._placement.mesh is None else self._placement.n

    def _of_all_nodes[T](self, own: list[T]) -> tuple[list[T], int]:
        """Extends a list over the placement's nodes to all nodes, and returns its offset too."""
        return own, 0

    def _score_mean(self, mean: PyTree, frozen: PyTree, group: list[_Numbered]) -> list[PyTree]:
        """Returns the mean model's outputs for each batch in `group`.

        On a mesh, the batches are evaluated in parallel, each on the devices of a different node.
        """
        placement = self._placement
        if placement.mesh is None:
            return [self._scores(*mean, frozen, *each) for each in group]
        specs = placement.row_specs(group[0][0]), REPLICATED
        padded = group + group[-1:] * (placement.n - len(group))
        if isinstance(jax.tree.leaves(group)[0], jax.Array):
            rows, *_ = jax.tree.leaves(placement.shardings(specs))
            stacked = _stacker(rows, placement.stacked)(padded)
        else:
            stacked = placement.put(jax.tree.map(lambda *xs: np.stack(xs), *padded), specs)
        return self._score_stacked(mean, frozen, stacked, range(len(group)))

    def _score_stacked(
        self, mean: PyTree, frozen: PyTree, stacked: PyTree, holders: Iterable[int]
    ) -> list[dict[str, Any]]:
        """Returns the mean model's outputs for the batches that the nodes `holders` have."""
        scores = jax.tree.map(self._placement.fetch, self._mean_scores(*mean, frozen, *stacked))
        return [jax.tree.map(lambda x, i=i: x[i, ...], scores) for i in holders]


def with_node_means(
    of_nodes: Mapping[str, np.ndarray], scored: Any = slice(None)
) -> dict[str, np.ndarray]:
    """Returns each metric's values as "NAME_nodes", and the `scored` nodes' "NAME_node_mean"."""
    with np.errstate(invalid="ignore"):  # Nodes that diverge may have opposite infinities.
        means = {f"{name}_node_mean": np.asarray(x[scored].mean()) for name, x in of_nodes.items()}
    return {f"{name}_nodes": x for name, x in of_nodes.items()} | means


def logged_prefix(test_set: str) -> str:
    """Returns the prefix of a test set's metrics in the log. The default set has the name ""."""
    return f"eval/{test_set}/" if test_set else "eval/"


def with_logged_names(test_set: str, metrics: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Returns the metrics of a test set under the names with which they are logged."""
    return {logged_prefix(test_set) + name: value for name, value in metrics.items()}


def logged(each: Pass, metrics: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Returns the metrics of a pass under their logged names, with a mark for each estimate."""
    own = (name for name in metrics if not name.endswith(("_nodes", "_node_mean")))
    marks = {name + ESTIMATE: np.ones(()) for name in own if each.is_estimate}
    return with_logged_names(each.name, {**metrics, **marks})


def mean_of_nodes(
    params: PyTree, statistics: PyTree, weights: jax.Array | None, weights_state: bool
) -> PyTree:
    """Returns the weighted means of stacked parameters and statistics, and FP8's maxima."""
    floats = {k: x for k, x in by_name(statistics).items() if jnp.issubdtype(x.dtype, jnp.inexact)}
    scales = {name: x for name, x in floats.items() if is_overwritten(name)}
    if weights is not None:
        of_state = weights if weights_state else weights > 0
        params, scales = (
            _scale_by_node(weights / weights.mean(), params),
            _scale_by_node(weights > 0, scales),
        )
        statistics = replace_leaves(statistics, _scale_by_node(of_state / of_state.mean(), floats))
    params, statistics = stacking.mean((params, statistics))
    return params, replace_leaves(statistics, {name: x.max(0) for name, x in scales.items()})


@jax.vmap
def _scale_by_node(factor: jax.Array, tree: PyTree) -> PyTree:
    """Multiplies each node's arrays by its factor. With 0, even infinities and NaNs give 0."""
    return jax.tree.map(lambda x: jnp.where(factor > 0, x, 0), blocks.scale(factor, tree))


def _mean_in_shares(placement: Placement, specs: PyTree, params: PyTree, *others: Any) -> PyTree:
    """Like `mean_of_nodes`, but a node's devices with the same array each send a share of it."""
    copies = 1 if placement.mesh is None else placement.mesh.shape.get("data", 1)
    if copies == 1:
        return mean_of_nodes(params, *others)

    def divided(x: jax.Array, spec: jax.P) -> jax.P:
        axes = [*spec, *[None] * (x.ndim - 1 - len(spec))]
        free = [i for i, n in enumerate(x.shape[1:]) if axes[i] is None and n % copies == 0]
        if free and "data" not in jax.tree.leaves(axes):
            axes[free[0]] = "data"
        return jax.P(*axes)

    shares = jax.tree.map(divided, params, jax.tree.broadcast(specs, params))
    params = jax.lax.with_sharding_constraint(params, placement.shardings(shares))
    mean, statistics = mean_of_nodes(params, *others)
    return jax.lax.with_sharding_constraint(mean, placement.shared(shares)), statistics


@functools.lru_cache(8)
def _stacker(*shardings: Any) -> Callable[[list[_Numbered]], PyTree]:
    """Returns a function that stacks batches on the devices, and their numbers, over the nodes."""

    def stack(group: list[_Numbered]) -> PyTree:
        return jax.tree.map(lambda *xs: jnp.stack(xs), *group)

    return determinism.jit(stack, out_shardings=shardings)


def _groups(numbered: Iterable[_Numbered], size: int) -> Iterator[list[_Numbered]]:
    """Yields groups of up to `size` consecutive batches that have the same shapes."""
    for _, alike in itertools.groupby(numbered, lambda each: jax.tree.map(np.shape, each[0])):
        while group := list(itertools.islice(alike, size)):
            yield group
