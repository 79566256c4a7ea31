"""Evaluates the mean model and each node's model, and measures their consensus distance."""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._arrays import weighted_mean
from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks
from jaxdec.data.indexed import InOrder
from jaxdec.distributed.placement import REPLICATED, Placement
from jaxdec.models.adapters.base import by_name, is_overwritten, pick_leaves, replace_leaves
from jaxdec.nodes import stacking
from jaxdec.nodes.stacking import consensus_distance
from jaxdec.run.evaluation import own_tests, shared_tests
from jaxdec.run.evaluation.eval_batches import row_count
from jaxdec.run.evaluation.recalibration import recompute, unread_state
from jaxdec.run.tasks.objective import REPORTED, WEIGHT, Objective
from jaxdec.run.tasks.pooling import SUMS, Pooling
from jaxdec.xla.calls import determinism
from jaxdec.xla.gpu import cudnn

NodeMetrics = Literal["own", "mean", "none"]
_Numbered = tuple[PyTree, np.uint32]  # A test batch and its index.
_OfBatches = Sequence[dict[str, jax.Array]]  # The metrics of each test batch.


class Evaluation:
    """Computes test metrics for the mean model and for each node's model.

    Each node evaluates its own model on all batches. To evaluate the mean model, the batches are
    divided among the nodes. For a test set of type `OwnTests`, each node evaluates both models on
    its own batches. If examples take time to read, each process reads only the batches on which its
    nodes evaluate the mean model, and the devices pass them on.

    Args:
      objective: The model and its loss.
      placement: The devices of the nodes.
      batches: The test batches, which must be iterable many times, or a dict with the batches
        of each named test set.
      recalibration: Returns the `rounds` of each training batch on which the mean model recomputes
        its batch statistics. With None, the nodes' statistics are only averaged.
      specs: The PartitionSpecs of the parameters within a node. They also apply to the mean model.
      frozen_specs: The PartitionSpecs of the frozen parameters.
      node_metrics: What the nodes report on shared test sets: the metrics of their "own" models,
        which takes one more pass per node, those of the "mean" model, or "none".
      weights_state: Whether the nodes' weights also apply to their state, unlike push-sum's.
      scored: Whether each node counts in the nodes' mean scores and the consensus distance. The
        others must have the weight 0. With None, all count.
      pooling: Computes the test metrics that are functions of sums.
    """

    def __init__(
        self,
        objective: Objective,
        placement: Placement,
        batches: Iterable[PyTree] | Mapping[str, Iterable[PyTree]],
        recalibration: Callable[[], Sequence[list[PyTree]]] | None = None,
        *,
        specs: PyTree = REPLICATED,
        frozen_specs: PyTree = REPLICATED,
        node_metrics: NodeMetrics = "own",
        weights_state: bool = False,
        scored: np.ndarray | None = None,
        pooling: Pooling | None = None,
    ):
        self._weights_state, self._pooling = weights_state, pooling
        self._scored: Any = slice(None) if scored is None else scored
        self._node_metrics, self._has_perplexity = node_metrics, objective.predicts_tokens
        self._placement, self._at_step = placement, objective.at_step
        self.test_sets = batches if isinstance(batches, Mapping) else {"": batches}
        self.recalibration = recalibration
        self._unread_state = functools.partial(unread_state, objective)
        self._model, self._specs, self._frozen_specs = objective.pure, specs, frozen_specs

        @cudnn.with_rules
        def scores(
            params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree, number: jax.Array
        ) -> dict[str, jax.Array]:
            # Every model and every evaluation uses the same random numbers.
            key = jax.random.fold_in(jax.random.key(0), number)

            def call() -> Any:
                return objective(params, statistics, frozen, batch, key, train=False)

            if pooling is None:
                return call()[1]
            (_, metrics, _), sums = pooling.with_sums(call)
            return metrics | {SUMS: pooling.per_weight(sums, metrics.get(WEIGHT, row_count(batch)))}

        def isolated_scores(*arguments: PyTree) -> dict[str, jax.Array]:
            """Computes one node's test metrics as if it were the only node.

            A score must not depend on other nodes' batches or models, so collectives in the model
            see a "node" axis of size 1.
            """
            alone = jax.vmap(lambda: scores(*arguments), axis_name="node", axis_size=1)
            return jax.tree.map(lambda x: x[0], alone())

        def recalibrated(params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree) -> Any:
            key = jax.random.key(0)
            after = objective(params, statistics, frozen, batch, key, train=True)[2]
            return replace_leaves(statistics, pick_leaves(after, objective.batch_statistics))

        replicated = placement.replicated
        lift = functools.partial(placement.lift, donate_argnums=(), out_shardings=replicated)
        self._model_scores = score = isolated_scores if objective.spans_nodes else scores
        self._node_scores = lift(score, in_axes=(0, 0, None, None, None))
        self._mean_scores = lift(score, in_axes=(None, None, None, 0, 0))

        def own_and_mean_scores(own: PyTree, mean: PyTree, *arguments: PyTree) -> Any:
            return score(*own, *arguments), score(*mean, *arguments)

        self._own_scores = functools.cache(
            lambda: lift(own_and_mean_scores, in_axes=(0, None, None, 0, None))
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
        self, params: PyTree, statistics: PyTree, batch: PyTree
    ) -> dict[str, jax.stages.Lowered]:
        """Lowers the jitted functions of an evaluation, and returns them by name.

        The arguments may be `ShapeDtypeStruct`s. `params` and `statistics` have a leading node
        axis.
        """
        placement, number = self._placement, np.uint32(0)
        shared, rows = placement.abstract_shared, placement.row_specs(batch)
        mean = shared(self._model.params, self._specs), shared(self._model.statistics)
        frozen = shared(self._model.frozen, self._frozen_specs)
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
        placement, number = self._placement, np.uint32(0)
        mean = placement.abstract_shared((self._model.params, self._model.statistics))
        frozen = self._at_step(self._frozen, np.int32(0))
        for batch in self._example_batches():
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

    def _example_batches(self) -> Iterator[PyTree]:
        """Yields the first batch of each test set in memory, and the last, which may be smaller."""
        for batches in self.test_sets.values():
            if isinstance(batches, list):
                yield from batches[:1] + batches[-1:]
            elif isinstance(batches, InOrder) and len(batches) and not batches.is_on_demand:
                yield from batches.only([0, len(batches) - 1])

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
        found: dict[str, np.ndarray] = {}
        frozen = self._at_step(self._frozen, self._placement.replicate(np.int32(step)))
        for name, batches in self.test_sets.items():
            is_own = isinstance(batches, own_tests.OwnTests)
            evaluate = self._evaluate_own if is_own else self._evaluate
            found |= with_logged_names(name, evaluate(batches, mean, params, statistics, frozen))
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

    def _evaluate(
        self,
        batches: Iterable[PyTree],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        """Returns the metrics of the mean model and of each node on one test set."""
        placement, weights = self._placement, []
        of_mean, of_nodes = [], list[dict[str, jax.Array]]()

        def score_nodes(batch: PyTree, number: jax.Array) -> None:
            # Two batches in flight would need twice the temporary memory.
            jax.block_until_ready(of_nodes[-1:])
            of_nodes.append(self._node_scores(params, statistics, frozen, batch, number))

        scores_nodes = self._node_metrics == "own"
        is_divided = len(placement.own) < placement.n
        if is_divided and isinstance(batches, InOrder) and batches.is_on_demand:
            for stacked, holders in shared_tests.groups(batches, placement):
                one_batch = jax.eval_shape(lambda b: jax.tree.map(lambda x: x[0], b), stacked[0])
                weights += [row_count(one_batch)] * len(holders)
                for node in holders if scores_nodes else ():
                    jax.block_until_ready(of_nodes[-1:])  # Collectives must keep their order.
                    score_nodes(*shared_tests.broadcast(stacked, node, placement))
                jax.block_until_ready(of_nodes[-1:])
                of_mean += self._score_stacked(mean(), frozen, stacked, holders)
        else:
            for group in _groups(batches, self._group_size):
                weights += [row_count(batch) for batch, _ in group]
                specs = placement.row_specs(group[0][0]), REPLICATED
                for numbered in group if scores_nodes else ():
                    score_nodes(*placement.replicate(numbered, specs))
                jax.block_until_ready((of_mean[-1:], of_nodes[-1:]))
                of_mean += self._score_mean(mean(), frozen, group, specs)
        return self._averages(of_mean, of_nodes, weights)

    def _averages(
        self, of_mean: _OfBatches, of_nodes: _OfBatches, rows: Sequence[int]
    ) -> dict[str, np.ndarray]:
        """Returns the metrics of the mean model and of each node, given those of each batch."""
        found = self._weighted_means(of_mean, rows)
        if self._node_metrics != "own":
            return self._without_own_metrics(found, self._placement.n)
        return found | with_node_means(self._weighted_means(of_nodes, rows), self._scored)

    def _without_own_metrics(self, of_mean: dict[str, np.ndarray], n: int) -> dict[str, np.ndarray]:
        """Returns all metrics of a test set on which only the mean of `n` nodes was evaluated."""
        if self._node_metrics == "none":
            return of_mean
        repeated = {f"{name}_nodes": np.full(n, x) for name, x in of_mean.items()}
        return of_mean | repeated | {f"{name}_node_mean": x for name, x in of_mean.items()}

    def _evaluate_own(
        self,
        batches: Iterable[PyTree],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        """Returns the mean model's metrics on the pooled test sets, and each node's on its own."""
        placement, models = self._placement, mean()
        sums: own_tests.Sums = {}
        for number, (batch, counts) in enumerate(batches):
            placed = batch, placement.replicate(np.uint32(number))
            pair = self._own_scores()((params, statistics), models, frozen, *placed)
            own_tests.add(sums, jax.tree.map(placement.fetch, pair), counts)
        sums = self._sum_over_all_nodes(sums)
        found = own_tests.summary(sums, self._scored, self._pooling, self._with_perplexity)
        if found and isinstance(batches, own_tests.OwnTests) and batches.joined is not None:
            of_mean, rows = [], []
            for group in _groups(batches.joined, self._group_size):
                rows += [row_count(batch) for batch, _ in group]
                specs = self._placement.row_specs(group[0][0]), REPLICATED
                of_mean += jax.block_until_ready(self._score_mean(models, frozen, group, specs))
            joined = self._weighted_means(of_mean, rows)
            found |= {name: joined[name] for name in batches.coupled}
        return found

    @property
    def _group_size(self) -> int:
        """The number of batches on which the mean model is evaluated at once."""
        return 1 if self._placement.mesh is None else self._placement.n

    def _sum_over_all_nodes(self, sums: own_tests.Sums) -> own_tests.Sums:
        """Returns the sums of all nodes of the run, given those of the placement's nodes."""
        return sums

    def _score_mean(
        self, mean: PyTree, frozen: PyTree, group: list[_Numbered], specs: PyTree
    ) -> list[dict[str, Any]]:
        """Returns the mean model's metrics on each batch in `group`.

        On a mesh, the batches are evaluated in parallel, each on the devices of a different node.
        """
        placement = self._placement
        if placement.mesh is None:
            return [self._scores(*mean, frozen, *each) for each in group]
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
        """Returns the mean model's metrics on the batches that the nodes `holders` have."""
        scores = jax.tree.map(self._placement.fetch, self._mean_scores(*mean, frozen, *stacked))
        return [{name: x[i, ...] for name, x in scores.items()} for i in holders]

    def _weighted_means(self, scores: _OfBatches, rows: Sequence[int]) -> dict[str, np.ndarray]:
        """Averages each metric over the test batches, or computes it from their pooled sums.

        Batch i has the metrics `scores[i]` and contains `rows[i]` examples. Its weight in the
        average is `rows[i]`, or its metric named "weight" if the loss reports one.
        """
        every = [
            {name: self._placement.fetch(x).astype(np.float64) for name, x in each.items()}
            for each in scores
        ]
        weights = [
            each.pop(WEIGHT, np.full_like(each[REPORTED], n))
            for each, n in zip(every, rows, strict=True)
        ]
        sums = [each.pop(SUMS) for each in every if SUMS in each]
        found = {
            name: weighted_mean([each[name] for each in every], weights, axis=0)
            for name in (every[0] if every else {})
        }
        if self._pooling is None or not sums:
            return self._with_perplexity(found)
        means = weighted_mean(sums, np.asarray(weights)[..., None], axis=0)
        return found | self._pooling.metrics(means, np.sum(weights, 0), found)

    def _with_perplexity(self, metrics: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Adds the exponential of the mean loss, for a built-in language model."""
        if not (self._has_perplexity and metrics):
            return metrics
        with np.errstate(over="ignore"):
            return metrics | {"perplexity": np.exp(metrics[REPORTED])}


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


def _groups(batches: Iterable[PyTree], size: int) -> Iterator[list[_Numbered]]:
    """Yields groups of up to `size` consecutive batches that have the same shapes."""
    numbered = ((batch, np.uint32(i)) for i, batch in enumerate(batches))
    for _, alike in itertools.groupby(numbered, lambda each: jax.tree.map(np.shape, each)):
        while group := list(itertools.islice(alike, size)):
            yield group
