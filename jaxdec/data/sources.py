"""Turns the `train` and `test` arguments of `fit` into batches for each node."""

import copy
import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec.data import prefetch, ranges
from jaxdec.data.dataset import (
    Batch,
    Batches,
    Dataset,
    Examples,
    NodeBatches,
    StepsPlan,
    prefetched,
)
from jaxdec.data.indexed import (
    ArraySource,
    Indexed,
    examples,
    known_length,
    merge_node_axis,
    with_validation,
)
from jaxdec.data.normalize import Normalizer, format_shapes, is_table, leading_sizes
from jaxdec.data.shards import Shards
from jaxdec.data.streams import Stream, StreamBatches
from jaxdec.errors import ConfigError, setting, warn

# A test iterator without a length that yields more than this is taken to be endless.
MAX_TEST_BATCHES, MAX_TEST_BYTES = 100_000, 2**32


@dataclasses.dataclass(frozen=True)
class EachNode:
    """Data or a model that is loaded separately for each node. See `each_node`."""

    load: Callable[[int], Any]


def each_node(load: Callable[[int], Any]) -> EachNode:
    """Gives each node its own training data, test data or initial weights.

    Args:
      load: a function from a node index to that node's data: a dict of arrays, an indexable source,
        or an iterator of batches. It is called only in processes that train that node, and in the
        survivors if that node dies during an elastic run. A node without test data returns None.
        For initial weights, it returns the node's model. Every process also calls it for node 0.

    Returns:
      An object to pass to `fit` as `train`, `test` or `model`.

    Examples:
      >>> import jaxdec, numpy as np
      >>> train = jaxdec.each_node(lambda node: {"x": np.full((100, 2), node)})
      >>> train.load(3)["x"][0].tolist()
      [3, 3]
    """
    return EachNode(load)


class InTurn:
    """Gives one node its batches from several sources, which take turns.

    All sources advance at every step, so that the batch of a step does not depend on where the
    iteration started.

    Args:
      sources: the batches of each source.
      turns: the index of the source for each step. The sequence repeats.
    """

    def __init__(self, sources: Sequence[Batches | StreamBatches], turns: Sequence[int]):
        self._sources, self._turns = sources, turns

    def abstract(self, shape: int = 0) -> Batch:
        return self._sources[0].abstract(shape)

    def after(self, start: int, budget: prefetch.Budget | None = None) -> Iterator[Batch]:
        share = (budget or prefetch.Budget()).divided(len(self._sources))
        iterators = [drawn(batches, start, share) for batches in self._sources]
        for step, batches in enumerate(zip(*iterators, strict=True), start):
            yield batches[self._turns[step % len(self._turns)]]


class OwnBatches:
    """Stacks the batches of nodes that each have their own data source."""

    distinct_shapes = 1

    def __init__(self, of_nodes: Sequence[Batches | StreamBatches | InTurn]):
        self._per_node = of_nodes
        self._indexed = [each for each in of_nodes if type(each) is NodeBatches]
        self.has_random_access = len(self._indexed) == len(of_nodes)

    def shift(self, rows: int, left_out: ranges.Ranges) -> None:
        """Like `NodeBatches.shift`. It needs random access."""
        for each in self._indexed:
            each.shift(rows, left_out)

    def abstract(self, shape: int = 0) -> Batch:
        return self._per_node[0].abstract(shape)

    def after(self, start: int, budget: prefetch.Budget | None = None) -> Iterator[Batch]:
        budget = budget or prefetch.Budget()
        if budget.workers and self.has_random_access:
            # The nodes share the processes.
            plan = StepsPlan(self._indexed, start, shards=budget.shards)
            if prefetch.is_parallel(plan.sources, budget):
                return prefetch.in_pieces(plan, budget)
        return self._stacked(start, budget.divided(len(self._per_node)))

    def _stacked(self, start: int, share: prefetch.Budget) -> Iterator[Batch]:
        iterators = [drawn(batches, start, share) for batches in self._per_node]
        # Other processes' batches are not visible here, so with several processes every batch
        # must keep the shape of the first.
        required = [self.abstract()] if jax.process_count() > 1 else []
        for step, batches in enumerate(zip(*iterators, strict=True), start):
            unstacked = required + [jax.tree.map(lambda x: x[0], batch) for batch in batches]
            if len({_signature(batch) for batch in unstacked}) > 1:
                shapes = sorted(set(map(format_shapes, unstacked)))
                raise ConfigError(
                    f"train=each_node(...) gave the nodes batches of different shapes at step "
                    f"{step}: {' versus '.join(shapes)}; pad them to one shape, or use "
                    "one iterator for all nodes"
                )
            yield jax.tree.map(lambda *x: np.concatenate(x), *batches)


class OwnArrays(NodeBatches):
    """Like `OwnBatches`, but much faster, for nodes whose data are arrays with the same columns.

    Attributes:
      sources: The data of each node.
    """

    def __init__(
        self,
        own: Mapping[int, ArraySource],
        normalizer: Normalizer,
        rows: int,
        seed: int,
        steps: int,
    ):
        first, parts = next(iter(own.values())), {i: np.arange(len(x)) for i, x in own.items()}
        super().__init__(first, parts, rows, seed, steps, list(own))
        self.sources = list(own.values())
        self._starts = np.cumsum([0, *map(len, self.sources)], dtype=np.int64)
        self._normalizer, self._structure = normalizer, jax.tree.structure(first.tree)
        self._columns = list(zip(*(jax.tree.leaves(x.tree) for x in own.values()), strict=True))

    def of_steps(self, first: int, count: int) -> Batch:
        chosen = self._chosen(first, count)
        leaves = [
            np.array([x.take(rows, axis=0) for x, rows in zip(column, chosen, strict=True)])
            for column in self._columns
        ]
        return self._checked([merge_node_axis(x.swapaxes(0, 1)) for x in leaves])

    def draws(
        self, steps: np.ndarray, nodes: np.ndarray, draw: Callable[..., np.ndarray] | None
    ) -> np.ndarray:
        """The indices count the rows of all `sources`, one after another."""
        starts = self._starts[nodes, np.newaxis, np.newaxis]
        return (super().draws(steps, nodes, draw) + starts).astype(np.int32)

    def _rows_of(self, nodes: np.ndarray, chosen: np.ndarray) -> Batch:
        pairs = list(zip(nodes, chosen, strict=True))
        return self._checked([np.array([x[i][rows] for i, rows in pairs]) for x in self._columns])

    def _checked(self, leaves: Sequence[np.ndarray]) -> Batch:
        batch = jax.tree.unflatten(self._structure, leaves)
        self._normalizer.check_integers(jax.tree.map(merge_node_axis, batch), "train")
        return batch


def _signature(batch: Batch, first_axis: int = 0) -> Hashable:
    """Returns the tree structure of a batch, and its arrays' shapes from `first_axis` on."""
    leaves, structure = jax.tree.flatten(batch)
    return structure, tuple(x.shape[first_axis:] for x in leaves)


def drawn(
    batches: Batches | StreamBatches | OwnBatches | InTurn,
    start: int = 0,
    budget: prefetch.Budget | None = None,
) -> Iterator[Batch]:
    """Returns an iterator over the batches from step `start` on, which reads within `budget`."""
    if isinstance(batches, StreamBatches):
        return batches.after(start)
    if isinstance(batches, OwnBatches | InTurn):
        return batches.after(start, budget)
    return prefetched(batches, start, budget)


class UserData:
    """The training and test data passed to `fit`. Built-in datasets use `Dataset` instead.

    Args:
      train: a pytree of arrays, an indexable source, an iterator of batches, `each_node(load)`, or
        the result of `split_by`.
      test: evaluation data in any format of `train`, or None.
      batch_size: the global batch size, summed over all nodes.
      eval_examples: how many examples to read from a test iterator; None reads all.
      normalizer: converts examples and batches to NumPy arrays.
      nodes: the number of nodes over which the result of `split_by` is divided.
      has_workers: whether worker processes will read the sources.
      trains: whether a run will train on the data. Otherwise items that look like batches pass.
      validation_split: the fraction at the end of `train` that is held out, to replace `test`.

    Attributes:
      train: the training examples, or None for an iterator or `each_node`.
      test_sets: the examples or list of batches of each test set. They are keyed by name, and a
        test set without a name has the key "".
      own_test_sets: for each test set that differs between nodes, a function that loads a node's.
      split_values: the values of `split_by`'s column, in the order in which the nodes get them.
    """

    def __init__(
        self,
        train: Any,
        test: Any,
        batch_size: int,
        eval_examples: int | None = None,
        normalizer: Normalizer | None = None,
        nodes: int = 1,
        *,
        has_workers: bool = False,
        trains: bool = True,
        validation_split: float | None = None,
    ):
        self._has_workers, self._trains = has_workers, trains
        self._nodes = nodes
        self.split_values = train.values if isinstance(train, Shards) else None
        if isinstance(train, Shards):
            train = EachNode(train.over(nodes, train.values))
        self.own_test_sets: dict[str, Callable[[int], Any]] = {}
        self._source, self.normalizer = train, normalizer or Normalizer()
        self.train: ArraySource | Indexed | None = None
        self.test_sets: dict[str, Examples | list[Batch]] = {}
        self._batch_size, self._eval_examples = batch_size, eval_examples
        self._stream: Stream | None = None
        self._own: dict[int, Any] = {}
        self._own_tests: dict[str, Examples | list[Batch] | None] = {}
        self._own_batch_sizes: dict[str, list[int]] = {}
        self._survivors: Sequence[int] = ()
        self._dead: Sequence[int] = ()
        if not isinstance(train, EachNode):
            self.train = self._examples(train, "train", batch_size)
            if self.train is None:
                self._stream = Stream(train, "train", batch_size, self.normalizer)
        if validation_split is None:
            self.add_test(test)
        elif isinstance(train, EachNode):
            own = functools.cache(functools.partial(self._divided_own, train, validation_split))
            self._source = EachNode(lambda node: own(node)[0])
            self.own_test_sets[""] = lambda node: own(node)[1]
        else:
            self.train, self.test_sets[""] = with_validation(self.train, validation_split)

    def _divided_own(self, train: EachNode, share: float, node: int) -> tuple[Any, Any]:
        """Returns a node's training and validation data. With too few examples, it keeps all."""
        own = self._examples(train.load(node), f"train({node})", self._batch_size // self._nodes)
        return (own, None) if own and 0 < share * len(own) < 1 else with_validation(own, share)

    @property
    def test(self) -> Examples | list[Batch] | None:
        """The test set passed as `test=data` rather than as `test={name: data}`, or None."""
        return self.test_sets.get("")

    def add_test(self, test: Any, train_batch: Batch | None = None, name: str = "") -> None:
        """Adds the evaluation data `test` under the name `name`.

        A dict can hold either the columns of one test set or several named test sets. It is taken
        as several sets if none of its keys is a column of the training batch `train_batch`.
        """
        if train_batch is not None and _is_named_sets(test, train_batch):
            for key, each in test.items():
                self.add_test(each, train_batch, f"{name}/{key}".strip("/"))
        elif isinstance(test, Shards):
            if self.split_values is None:
                raise ConfigError(
                    f"{label_of_test(name)} is split by {test.name!r}, but train is not; split "
                    "both with split_by, or pass test=jaxdec.each_node(load)"
                )
            self.own_test_sets[name] = test.over(self._nodes, self.split_values)
        elif isinstance(test, EachNode):
            self.own_test_sets[name] = test.load
        elif test is not None:
            label = label_of_test(name)
            if name in self.test_sets:
                raise ConfigError(f"{label} is given twice; use a different name for each test set")
            found = self._examples(test, label, self._batch_size)
            self.test_sets[name] = found or _read_test(
                test, self._eval_examples, self.normalizer, label
            )

    def own_tests(self, nodes: Sequence[int]) -> Iterator[tuple[str, list[Examples | None]]]:
        """Yields the name of each of the `own_test_sets`, with the parts of `nodes`."""
        for name in self.own_test_sets:
            parts, label = [self.test_of(name, node) for node in nodes], label_of_test(name)
            yield (
                name,
                [
                    ArraySource(x[0], label, self.normalizer) if isinstance(x, list) else x
                    for x in parts
                ],
            )

    def test_of(self, name: str, node: int) -> Examples | list[Batch] | None:
        """Returns a node's part of one of the `own_test_sets`, or None if it has none."""
        node, label = self._own_label(name, node)
        if label not in self._own_tests:  # An iterator can be read only once.
            self._own_tests[label] = self._opened_test(self.own_test_sets[name](node), label)
        return self._own_tests[label]

    def test_batch_sizes(self, name: str, node: int) -> list[int]:
        """Returns the sizes of the batches in which a node's test set was given."""
        if not (test := self.test_of(name, node)):
            return []
        return self._own_batch_sizes.get(self._own_label(name, node)[1], [len(test)])

    def _own_label(self, name: str, node: int) -> tuple[int, str]:
        node = self._survivors[node] if self._dead else node
        return node, f"{label_of_test(name)}({node})"

    def _opened_test(self, source: Any, label: str) -> Examples | list[Batch] | None:
        """Returns a node's test examples. Those of an iterator are joined into one batch."""
        if source is None:
            return None
        if (found := self._examples(source, label, self._batch_size)) is not None:
            return found
        batches = _read_test(source, self._eval_examples, self.normalizer, label)
        if len({_signature(batch, 1) for batch in batches}) > 1:
            raise ConfigError(f"{label} has examples of different shapes; pad them to one shape")
        self._own_batch_sizes[label] = [leading_sizes(batch)[-1] for batch in batches]
        return [jax.tree.map(lambda *x: np.concatenate(x), *batches)] if batches else None

    def _examples(self, source: Any, name: str, batch_size: int) -> ArraySource | Indexed | None:
        found = examples(source, name, self.normalizer, has_workers=self._has_workers)
        if isinstance(found, Indexed) and self._trains:
            found.check_first_item(batch_size)
        return found

    def shared_among(self, survivors: Sequence[int], nodes: int) -> "UserData":
        """Returns this data for a run in which only `survivors` are left of `nodes` nodes.

        The survivors are renumbered from 0. With `each_node`, each keeps its own data, and trains
        on each dead node's data once every `nodes` steps. All data thus keeps its weight.
        """
        shared = copy.copy(self)
        shared._survivors, shared._dead = survivors, sorted(set(range(nodes)) - set(survivors))
        return shared

    def source_of(self, node: int, batch_size: int) -> Any:
        """Returns the training data of `node`, as indexable examples or as a stream of batches.

        `batch_size` is the number of examples in one node's batch.
        """
        if not isinstance(self._source, EachNode):
            return self._stream or self.train
        known = self._own.get(node)
        if known is None or isinstance(known, Stream):
            source, name = self._source.load(node), f"train({node})"
            # An iterator that `load` returns again has already lost its first batch to `known`.
            if known is None or source is not known.source or not isinstance(source, Iterator):
                found = self._examples(source, name, batch_size)
                if self._dead:  # An iterator keeps the batch size that the run began with.
                    batch_size = self._batch_size // (len(self._survivors) + len(self._dead))
                self._own[node] = found or Stream(source, name, batch_size, self.normalizer)
                if known is not None and not found:
                    self._own[node].latest = known.latest
        return self._own[node]

    def named_sources(self, nodes: Sequence[int], batch_size: int) -> dict[str, Any]:
        """Returns {name: source} for the training data of `nodes` and for the test data.

        The names are labels such as "train", "train(3)" for node 3's own data, and "test".
        """
        if isinstance(self._source, EachNode):
            nodes = [self._survivors[i] for i in nodes] if self._dead else nodes
            train = {
                f"train({i})": self._own.get(i) or self.source_of(i, batch_size) for i in nodes
            }
        else:
            train = {"train": self._stream or self.train}
        tests = {label_of_test(name): each for name, each in self.test_sets.items()}
        return train | {"test": None} | tests

    @property
    def is_stream(self) -> bool:
        """Whether all nodes share one iterator of batches."""
        return self._stream is not None

    def batches(
        self,
        parts: Sequence[np.ndarray],
        batch_size: int,
        seed: int,
        steps: int,
        nodes: Sequence[int] | None = None,
        accumulate: int = 1,
    ) -> Batches | StreamBatches | OwnBatches:
        """Returns the training batches for `steps` steps, each with a leading node axis.

        `parts` holds one array of example indices per node, and `batch_size` is per node. `nodes`
        lists the nodes to make batches for, by default all. `accumulate` is the number of
        microbatches per step.
        """
        if self.train is not None:
            return NodeBatches(self.train, parts, batch_size, seed, steps, nodes)
        nodes = range(len(parts)) if nodes is None else nodes
        if self._stream is not None:
            return StreamBatches(self._stream, len(parts), nodes, steps, accumulate)

        # Loading an iterator twice would open it twice.
        source_of = functools.cache(lambda node: self.source_of(node, batch_size))

        def batches_of(node: int) -> Batches | StreamBatches:
            own = source_of(node)
            if isinstance(own, Stream):  # a short batch must match the full ones of other nodes
                return StreamBatches(own, 1, [0], steps, accumulate, full=True)
            return NodeBatches(own, {node: np.arange(len(own))}, batch_size, seed, steps, [node])

        if self._dead:
            return OwnBatches([self._with_dead_nodes(i, batches_of) for i in nodes])
        own = {node: source_of(node) for node in nodes}
        kinds = {
            _signature(x.tree, 1) if isinstance(x, ArraySource) else None for x in own.values()
        }
        if len(kinds) == 1 and None not in kinds:
            return OwnArrays(own, self.normalizer, batch_size, seed, steps)
        return OwnBatches([batches_of(i) for i in nodes])

    def _with_dead_nodes(
        self, index: int, batches_of: Callable[[int], Batches | StreamBatches]
    ) -> InTurn:
        """Returns the batches of the `index`-th survivor, with its turns on dead nodes' data."""
        node = self._survivors[index]
        sources, own = [batches_of(node)], self._own[node]
        for dead in self._dead:
            try:
                batches = batches_of(dead)
                # `load` may ignore its argument, and always return this process's own iterator.
                if not (isinstance(own, Stream) and self._own[dead].source is own.source):
                    batches.abstract()
                    sources.append(batches)
            except (OSError, LookupError) as error:
                warn(
                    f"node {node} cannot load train({dead}), the data of a dead node ({error!r}), "
                    "and continues without it; keep that data where all hosts can read it"
                )
        turns = [0] * len(self._survivors) + list(range(1, len(sources)))
        return InTurn(sources, turns[index:] + turns[:index])


def sizes(
    dataset: Dataset | UserData, parts: Sequence[np.ndarray], nodes: Sequence[int], batch_size: int
) -> list[int]:
    """Returns the number of training examples of each of `nodes`, whose indices are `parts`."""
    if not isinstance(dataset, UserData) or dataset.train is not None:
        return [len(parts[node]) for node in nodes]
    own = [dataset.source_of(node, batch_size) for node in nodes]
    if any(isinstance(each, Stream) for each in own):
        raise ConfigError(
            f"{setting('weight_nodes')}='examples' counts each node's examples, but train is an "
            "iterator; pass arrays or an indexable dataset, or set "
            f"{setting('weight_nodes')}='equal'"
        )
    return list(map(len, own))


def label_of_test(name: str) -> str:
    """Returns what messages call the test set `name`."""
    return f"test[{name!r}]" if name else "test"


def _is_named_sets(test: Any, train_batch: Batch) -> bool:
    """Returns whether `test` maps names to datasets, rather than column names to arrays."""
    if not isinstance(test, Mapping) or not test:
        return False
    if hasattr(train_batch, "shape"):  # Each dataset is a single array.
        return True
    shares_keys = isinstance(train_batch, Mapping) and not test.keys().isdisjoint(train_batch)
    has_columns = any(hasattr(type(x), "dtype") and not is_table(x) for x in test.values())
    return not shares_keys and not has_columns


def _read_test(
    source: Iterable[Any], most: int | None, normalizer: Normalizer, name: str
) -> list[Batch]:
    """Reads up to `most` examples from a test iterator into a list of batches.

    Every evaluation then reuses that list.
    """
    batches: list[Batch] = []
    count, size, rows = 0, 0, None
    for given in source:
        batch = normalizer.batch(given, name, rows)
        lengths = [length for length in leading_sizes(batch) if length]
        if not lengths:
            continue
        rows = lengths[0]
        end = most - count if most is not None and len(lengths) == 1 else None
        # Copied, because a loader may reuse its buffers.
        batch = jax.tree.map(lambda x, end=end: np.copy(x[:end] if x.ndim else x), batch)
        batches.append(normalizer.check_integers(batch, name))
        count += rows
        size += sum(x.nbytes for x in jax.tree.leaves(batch))
        if most is not None and count >= most:
            break
        is_bounded = most is not None or known_length(source) is not None
        if not is_bounded and (len(batches) > MAX_TEST_BATCHES or size > MAX_TEST_BYTES):
            raise ConfigError(
                f"{name} has not ended after {count:,} examples, and may be endless; set "
                f"{setting('eval_examples')} to the number of examples to evaluate on"
            )
    if not batches:
        normalizer.note(
            f"{name} yields no batch, so nothing is evaluated; is its iterator used up?"
        )
    return batches
