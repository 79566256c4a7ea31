"""Dataset interfaces, and deterministic per-node batching."""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Protocol, SupportsIndex

import jax
import numpy as np

from jaxdec.data import prefetch, ranges, seeding
from jaxdec.errors import ConfigError, DataError

Batch = dict[str, Any]  # "inputs" and "labels": pytrees of arrays [examples, ...]

ENDLESS = 2**40  # a source that reports at least this length repeats forever
# Distinguishes augmentation seeds from the shuffle seeds [seed, node, epoch]. It must not be zero,
# because NumPy pads seeds with zeros.
_AUGMENTATION = 1
# With at least this many nodes, the seeds of this many epochs are hashed together.
_MANY = 64
_BLOCK = 32  # `NodeBatches.at` finds the examples of this many steps together.


class Examples(Protocol):
    """A dataset split with random access."""

    @property
    def groups(self) -> np.ndarray:
        """One integer per example that identifies its class or source file, for non-IID splits."""
        ...

    def __len__(self) -> int: ...

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        """Returns the examples at `indices`, with random augmentation if `rng` is given."""
        ...


@dataclasses.dataclass(frozen=True)
class Dataset:
    """The training and test splits, with the input and output sizes that a model needs."""

    train: Examples
    test: Examples
    input_shape: tuple[int, ...]  # without the batch axis
    classes: int  # the number of classes, or the vocabulary size for text
    # The split that tunes and selects models, if the dataset has one besides the test split.
    validation: Examples | None = dataclasses.field(default=None, kw_only=True)
    # Whether the images are square crops. The splits then have `pixels`, as `StoredImages` has.
    is_cropped: bool = dataclasses.field(default=False, kw_only=True)
    # What a user of the trained model must know, as plain data. An export includes both.
    class_names: Sequence[str] | None = dataclasses.field(default=None, kw_only=True, repr=False)
    preprocessing: Mapping[str, Any] | None = dataclasses.field(
        default=None, kw_only=True, compare=False
    )

    # A run asks a built-in dataset and a user's data the same questions. See `sources.UserData`.
    is_stream: ClassVar[bool] = False
    split_values: ClassVar[None] = None
    own_test_sets: ClassVar[tuple[()]] = ()

    @property
    def test_sets(self) -> dict[str, Examples]:
        """The test split, under the name of an unnamed test set, and any validation split."""
        return {"": self.test} | (
            {} if self.validation is None else {"validation": self.validation}
        )

    def own_tests(self, nodes: Sequence[int]) -> Iterator[tuple[str, list[Examples | None]]]:
        """Yields nothing, because all nodes share the test split."""
        yield from ()

    def named_sources(self, nodes: Sequence[int], batch_size: int) -> dict[str, Examples]:
        """Returns the splits by name."""
        others = {} if self.validation is None else {"test['validation']": self.validation}
        return {"train": self.train, "test": self.test} | others

    def with_validation(self, share: float) -> "Dataset":
        """Returns a dataset whose test split is the last fraction `share` of the training split.

        Raises:
          ValueError: either split would be empty.

        >>> from jaxdec.data import load
        >>> tuning = load("digits").with_validation(0.2)
        >>> len(tuning.train), len(tuning.test)
        (1150, 287)
        """
        count = len(self.train)
        train, test = np.split(np.arange(count), [last_share(count, share)])
        as_test = getattr(self.train, "as_test", self.train)  # Training crops may be smaller.
        return dataclasses.replace(
            self, train=Subset(self.train, train), test=Subset(as_test, test), validation=None
        )

    def batches(
        self,
        parts: Sequence[np.ndarray],
        batch_size: int,
        seed: int,
        steps: int,
        nodes: Sequence[int] | None = None,
        accumulate: int = 1,
    ) -> "Batches":
        """Returns the training batches for `steps` steps, each with a leading node axis.

        `parts` holds one array of example indices per node, and `batch_size` is per node. `nodes`
        lists the nodes to make batches for, by default all. `accumulate` is the number of
        microbatches per step.
        """
        del accumulate
        return NodeBatches(self.train, parts, batch_size, seed, steps, nodes)


def last_share(count: int, share: float) -> int:
    """Returns the index at which the validation split of `count` training examples begins."""
    held = int(share * count)
    if not 0 < held < count:
        raise ConfigError(
            f"data.validation_split={share} holds out {held} of {count} training examples; "
            "set it to a fraction between 0 and 1, such as 0.1"
        )
    return count - held


class Batches(Protocol):
    """A deterministic mapping from a step number to a batch with a leading node axis."""

    @property
    def distinct_shapes(self) -> int:
        """The number of batch shapes.

        The training step is compiled once for each combination of batch shape and mixing matrix.
        """
        ...

    def abstract(self, shape: int = 0) -> Batch:
        """Returns ShapeDtypeStructs for one node's batch.

        A dataset may produce batches of several shapes, which are numbered from 0. The integer
        `shape` selects one of them.
        """
        ...

    def __len__(self) -> int: ...

    def __getitem__(self, step: SupportsIndex) -> Batch: ...


def abstract_batch(batch: Batch, rows: int) -> Batch:
    """Returns ShapeDtypeStructs for a batch like `batch` with `rows` examples, in JAX's dtypes.

    >>> abstract_batch({"labels": np.zeros(1)}, rows=4)
    {'labels': ShapeDtypeStruct(shape=(4,), dtype=float32)}
    """

    def abstract(x: np.ndarray) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct((rows, *x.shape[1:]), jax.dtypes.canonicalize_dtype(x.dtype))

    return jax.tree.map(abstract, batch)


class IndexableSplit:
    """Lets a split be indexed by an integer, a slice, a list or a mask, without augmentation.

    >>> examples = ArrayExamples(np.arange(3.0), np.array([0, 1, 0]))
    >>> examples[::2]
    {'inputs': array([0., 2.]), 'labels': array([0, 0], dtype=int32)}
    """

    def __getitem__(self: Any, index: Any) -> Batch:
        if isinstance(index, str):
            raise TypeError(f"a split is indexed by examples; for a column, use [:][{index!r}]")
        # Unlike `np.arange`, a range costs nothing for a single example of a large split.
        every: Any = range(len(self)) if np.ndim(index) == 0 else np.arange(len(self))
        chosen = np.asarray(every[index], int)
        batch = self.take(chosen.reshape(-1))
        return batch if chosen.ndim else jax.tree.map(lambda x: x[0], batch)


class ArrayExamples(IndexableSplit):
    """In-memory inputs and labels, without augmentation.

    Non-IID partitioning splits the examples by their labels.

    >>> ArrayExamples(np.arange(6.0).reshape(3, 2), np.array([0, 1, 0])).take(np.array([2]))
    {'inputs': array([[4., 5.]]), 'labels': array([0], dtype=int32)}
    """

    def __init__(self, inputs: np.ndarray, labels: np.ndarray):
        if labels.dtype.kind == "f" and (labels % 1).any():
            raise DataError("labels has fractions; give each class a whole number")
        self._inputs = inputs
        self.groups = labels.astype(np.int32)

    def __len__(self) -> int:
        return len(self.groups)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        del rng
        return {"inputs": self._inputs[indices], "labels": self.groups[indices]}


class Reshuffled:
    """An infinite sequence that repeats `pool`, reshuffled on each pass.

    `take(first, count)` returns `count` consecutive elements, starting at position `first`.
    `in_blocks` makes frequent reshuffling faster, and does not change the order.

    >>> Reshuffled(np.arange(3), seed=(0,)).take(first=2, count=5).tolist()
    [1, 2, 0, 1, 2]
    """

    def __init__(self, pool: np.ndarray, seed: Sequence[int], *, in_blocks: bool = False):
        self.pool = pool
        self._in_blocks = in_blocks and max(seed) < 2**32
        self._states: dict[int, np.ndarray] = {}  # cached for two blocks of passes
        self._seed = seed
        self._orders: dict[int, np.ndarray] = {}  # cached for the two passes that a batch spans

    def take(self, first: int, count: int) -> np.ndarray:
        size, end = len(self.pool), first + count
        passes = range(first // size, (end - 1) // size + 1)
        return np.concatenate(
            [self._pass(i)[max(first - i * size, 0) : end - i * size] for i in passes]
        )

    def passes(self, first: int, count: int) -> np.ndarray:
        """Returns the number of the pass to which each element of `take` belongs."""
        return np.arange(first, first + count) // len(self.pool)

    def _pass(self, number: int) -> np.ndarray:
        orders = self._orders  # Another prefetching thread may replace it.
        if number not in orders:
            orders = {k: x for k, x in orders.items() if abs(k - number) == 1}
            orders[number] = np.random.default_rng(self._seed_of(number)).permutation(self.pool)
            self._orders = orders
        return orders[number]

    def _seed_of(self, number: int) -> Any:
        if not self._in_blocks or not 0 < number < 2**32:
            return [*self._seed, number]
        (block, i), states = divmod(number, _MANY), self._states
        if block not in states:
            new = seeding.states(self._seed, block * _MANY + np.arange(_MANY))
            self._states = states = {k: x for k, x in states.items() if k == block - 1} | {
                block: new
            }
        return seeding.Seeded(states[block][i])


class Redealt(list[np.ndarray]):
    """Each node's examples in the first epoch, if all examples are dealt anew in each epoch.

    Attributes:
      stream: The order of the examples in all epochs. It does not depend on the number of nodes.
    """

    def __init__(self, examples: int, nodes: int, seed: int):
        self.stream = Reshuffled(np.arange(examples), (seed, 0))
        first = self.stream.take(0, examples)
        super().__init__(first[node::nodes] for node in range(nodes))


class Dealt:
    """One node's sequence, if several streams take turns and are dealt out like cards.

    With as many nodes as streams and no offset, each node gets one of the streams.

    Args:
      streams: The sequences to deal out.
      offset: The position of this node's first element among the elements of all streams. With
        an array [nodes, 1], `take` returns the sequences of several nodes.
      nodes: The number of nodes that are dealt to.
      left_out: The positions that are not dealt out. `offset` does not count them.

    >>> streams = [Reshuffled(np.array([i]), seed=(0,)) for i in range(3)]
    >>> Dealt(streams, offset=1, nodes=2).take(first=0, count=4).tolist()
    [1, 0, 2, 1]
    """

    def __init__(
        self,
        streams: Sequence[Reshuffled],
        offset: int | np.ndarray,
        nodes: int,
        left_out: ranges.Ranges = (),
    ):
        self._left_out = left_out
        self._streams = streams
        self._offset = offset
        self._nodes = nodes

    def take(self, first: int, count: int) -> np.ndarray:
        return self._gathered(Reshuffled.take, first, count)

    def passes(self, first: int, count: int) -> np.ndarray:
        return self._gathered(Reshuffled.passes, first, count)

    def _gathered(self, read: Callable[..., np.ndarray], first: int, count: int) -> np.ndarray:
        positions = self._offset + self._nodes * np.arange(first, first + count)
        places, streams = np.divmod(ranges.original(positions, self._left_out), len(self._streams))
        found = np.empty(positions.shape, int)
        for stream in np.unique(streams):
            wanted = places[streams == stream]
            low, high = int(wanted.min()), int(wanted.max()) + 1
            found[streams == stream] = read(self._streams[stream], low, high - low)[wanted - low]
        return found


class Subset(IndexableSplit):
    """The subset of a split at the given indices.

    >>> Subset(ArrayExamples(np.arange(6), np.zeros(6)), np.array([1, 5])).take(np.array([1]))
    {'inputs': array([5]), 'labels': array([0], dtype=int32)}
    """

    def __init__(self, examples: Examples, indices: np.ndarray):
        self.whole = examples
        self._indices = indices
        self.groups = examples.groups[indices]
        self.report = getattr(examples, "report", "")  # See `packing.PackedExamples`.

    def __len__(self) -> int:
        return len(self._indices)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        return self.whole.take(self._indices[indices], rng)


def in_whole(examples: Any, indices: np.ndarray) -> tuple[Any, np.ndarray]:
    """Returns the split of which `examples` may be a subset, and where `indices` are in it."""
    while type(examples) in (Subset, EvenlySpaced):
        indices = examples._indices[indices]
        examples = examples.whole
    return examples, indices


def sample(examples: Examples, most: int) -> Subset:
    """Returns at most `most` random examples, in their order. They are the same in every run."""
    # Unlike a `Generator`, this draws the same numbers in all versions of NumPy.
    return Subset(examples, np.sort(np.random.RandomState(0).permutation(len(examples))[:most]))


class EvenlySpaced(Subset):
    """A subset of at most `most` examples, evenly spaced across a split.

    >>> examples = ArrayExamples(np.arange(6), np.zeros(6))
    >>> EvenlySpaced(examples, 3).take(np.arange(3))["inputs"]
    array([0, 2, 4])
    """

    def __init__(self, examples: Examples, most: int):
        count = min(most, len(examples))
        super().__init__(examples, np.arange(count) * len(examples) // count)


class NodeBatches:
    """Maps a step number to a batch whose arrays have shape [nodes, batch_size, ...].

    Each batch, including its augmentation, is a pure function of (seed, step), so there is no state
    to checkpoint. Each node cycles through its own examples and reshuffles after each epoch; a
    batch may span two epochs. If `parts` is a `Redealt`, the nodes take turns on all examples.

    Args:
      examples: the training split.
      parts: one array of example indices per node.
      batch_size: the number of examples per node.
      seed: the seed for shuffling and augmentation.
      steps: the number of batches.
      nodes: the nodes to make batches for; None means all.

    >>> from jaxdec.data import load, split
    >>> train = load("digits").train
    >>> parts = split("iid", train.groups, nodes=4, seed=0)
    >>> NodeBatches(train, parts, batch_size=16, seed=0, steps=2)[1]["inputs"].shape
    (4, 16, 8, 8)
    """

    def __init__(
        self,
        examples: Examples,
        parts: Sequence[np.ndarray] | Mapping[int, np.ndarray],
        batch_size: int,
        seed: int,
        steps: int,
        nodes: Sequence[int] | None = None,
    ):
        self._source = examples
        self._batch_size = batch_size
        self._seed = seed
        self._steps = steps
        self._nodes = range(len(parts)) if nodes is None else nodes
        self._all_nodes = len(parts)
        self._offset = 0  # See `deal`.
        self._streams: dict[int, Any] = {
            node: Reshuffled(parts[node], (seed, node), in_blocks=len(self._nodes) >= _MANY)
            for node in self._nodes
        }
        self._of_all: Dealt | None = None  # The same streams as one array, which is faster.
        self.distinct_shapes = 1
        if isinstance(parts, Redealt):
            self.deal(parts, step=0, rows=[0])

    def __len__(self) -> int:
        return self._steps

    def __getitem__(self, step: SupportsIndex) -> Batch:
        if self.is_table:
            return self.of_steps(int(step), 1)
        batches = [self._batch(node, int(step)) for node in self._nodes]
        return jax.tree.map(lambda *leaves: np.stack(leaves), *batches)

    def abstract(self, shape: int = 0) -> Batch:
        del shape  # all batches have the same shape
        return abstract_batch(self._source.take(np.zeros(1, int)), self._batch_size)

    def rows_before(self, step: int) -> tuple[int, ...]:
        """Returns, per batch shape, the rows that all nodes take before the batch of `step`."""
        return (self._offset + step * self._all_nodes * self._batch_size,)

    def deal(
        self,
        parts: Sequence[np.ndarray],
        step: int,
        rows: Sequence[int],
        left_out: Sequence[ranges.Ranges] = ((),),
    ) -> None:
        """From `step` on, continues the order of nodes that had `parts` and took `rows`.

        `rows` and the rows that are `left_out` have one entry per batch shape.
        """
        self._offset += rows[0] - self.rows_before(step)[0]
        if isinstance(parts, Redealt):
            streams = [parts.stream]
        else:
            streams = [Reshuffled(part, (self._seed, i)) for i, part in enumerate(parts)]
        dealt = functools.partial(Dealt, streams, nodes=self._all_nodes, left_out=left_out[0])
        self._streams = {i: dealt(self._offset + i) for i in self._nodes}
        self._of_all = dealt(self._offset + np.array(self._nodes)[:, np.newaxis])

    def shift(self, rows: int, left_out: ranges.Ranges) -> None:
        """Moves each node ahead in its own order, from which some rows are `left_out`."""
        self._streams = {i: Dealt([x], rows, 1, left_out) for i, x in self._streams.items()}

    @functools.cached_property
    def is_table(self) -> bool:
        """Whether the examples are rows of arrays, so that `of_steps` can take many at once."""
        source, _ = in_whole(self._source, np.zeros(0, int))
        return type(source) is ArrayExamples or getattr(source, "is_table", False)

    def of_steps(self, first: int, count: int) -> Batch:
        """Returns the batches of consecutive steps, as [count × nodes, batch_size, ...]."""
        if not self.is_table:
            return self.at(*all_pairs(np.arange(first, first + count), len(self._nodes)))
        chosen = np.stack(self._chosen(first, count), axis=1)
        return self._source.take(chosen.reshape(-1, self._batch_size))

    def at(self, steps: np.ndarray, nodes: np.ndarray) -> Batch:
        """Returns the batch for each pair of a step and a position among its nodes."""
        if self.is_table:
            return self._rows_of(nodes, self._chosen_at(steps, nodes))
        pairs = zip(nodes.tolist(), steps.tolist(), strict=True)
        batches = [self._batch(self._nodes[i], step) for i, step in pairs]
        return jax.tree.map(lambda *leaves: np.stack(leaves), *batches)

    def draws(
        self, steps: np.ndarray, nodes: np.ndarray, draw: Callable[..., np.ndarray] | None
    ) -> np.ndarray:
        """Returns the integers from which a device makes the result of `at`. See `Resident`."""
        _, chosen = in_whole(self._source, self._chosen_at(steps, nodes))
        columns = [chosen[..., np.newaxis]]
        if draw is not None:
            pairs = zip(nodes.tolist(), steps.tolist(), strict=True)
            rngs = (self._rng(self._nodes[i], step) for i, step in pairs)
            columns.append(np.array([draw(self._batch_size, rng) for rng in rngs]))
        return np.concatenate(columns, axis=-1, dtype=np.int32)

    def _chosen_at(self, steps: np.ndarray, nodes: np.ndarray) -> np.ndarray:
        blocks, within = np.divmod(steps, _BLOCK)
        chosen = np.empty((len(steps), self._batch_size), int)
        for block in np.unique(blocks).tolist():
            wanted = blocks == block
            chosen[wanted] = self._block(block)[nodes[wanted], within[wanted]]
        return chosen

    @functools.cached_property
    def _block(self) -> Callable[[int], np.ndarray]:
        """Returns the indices [nodes, steps, batch_size] of the examples in a block of steps."""
        fitting = 2**22 // (len(self._nodes) * _BLOCK * self._batch_size)
        return functools.lru_cache(max(8, fitting))(
            lambda block: np.array(self._chosen(block * _BLOCK, _BLOCK))
        )

    def _rows_of(self, nodes: np.ndarray, chosen: np.ndarray) -> Batch:
        """Returns one batch for each of `nodes`, whose examples are in that row of `chosen`."""
        return self._source.take(chosen)

    def _chosen(self, first: int, count: int) -> list[np.ndarray]:
        """Returns the indices [count, batch_size] of each node's examples."""
        size = self._batch_size
        if self._of_all is not None:
            return list(self._of_all.take(first * size, count * size).reshape(-1, count, size))
        streams = (self._streams[node] for node in self._nodes)
        return [each.take(first * size, count * size).reshape(count, size) for each in streams]

    def _batch(self, node: int, step: int) -> Batch:
        return self._source.take(*self._draw(node, step))

    def _draw(self, node: int, step: int) -> tuple[np.ndarray, np.random.Generator]:
        """Returns the indices of a node's examples, and the generator that augments them."""
        stream, first = self._streams[node], step * self._batch_size
        chosen = stream.take(first, self._batch_size)
        if getattr(self._source, "redraws", False):  # See `Indexed`.
            chosen = chosen + stream.passes(first, self._batch_size) * len(self._source)
        return chosen, self._rng(node, step)

    def _rng(self, node: int, step: int) -> np.random.Generator:
        return np.random.default_rng([self._seed, node, step, _AUGMENTATION])


def all_pairs(steps: np.ndarray, nodes: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the arguments of `NodeBatches.at` for all nodes in some steps."""
    return steps.repeat(nodes), np.tile(np.arange(nodes), len(steps))


class StepsPlan:
    """A `prefetch.BatchPlan` of the batches of several `NodeBatches` side by side, for some steps.

    It reads only the rows from the first to the last of the needed `shards`. See `prefetch.Budget`.
    """

    def __init__(
        self,
        groups: Sequence[NodeBatches],
        start: int,
        stop: int | None = None,
        shards: Sequence[bool] = (True,),
    ):
        self._nodes = [(each, node) for each in groups for node in each._nodes]
        self._start = start
        self._batch_size = groups[0]._batch_size
        needed = np.flatnonzero(np.repeat(shards, self._batch_size // len(shards)))
        self._own = slice(int(needed[0]), int(needed[-1]) + 1)
        self._rows = self._own.stop - self._own.start
        size = len(self._nodes) * self._rows
        steps = max(0, (len(groups[0]) if stop is None else stop) - start)
        self.sources = [in_whole(each._source, np.zeros(0, int))[0] for each in groups]
        self.edges: Sequence[int] = range(0, steps * size + 1, size)
        self.run = self._rows if any(hasattr(each, "skip") for each in self.sources) else 1

    def __len__(self) -> int:
        return len(self.edges) - 1

    def __getitem__(self, batch: int) -> Batch:
        parts = self.read(batch, 0, self.edges[1], {})
        return self.finish(batch, jax.tree.map(lambda *x: np.concatenate(x), *parts))

    def read(self, batch: int, first: int, last: int, memo: dict[Any, Any]) -> list[Batch]:
        parts = []
        for place in range(first // self._rows, (last - 1) // self._rows + 1):
            group, node = self._nodes[place]
            chosen, rng = group._draw(node, self._start + batch)
            source, chosen = in_whole(group._source, chosen)
            begin = self._own.start + max(first - place * self._rows, 0)
            end = self._own.start + min(last - place * self._rows, self._rows)
            if (batch, place, begin) in memo:
                rng = memo[batch, place, begin]
            elif begin and hasattr(source, "skip"):
                source.skip(chosen[:begin], rng)
            parts.append(source.read(chosen[begin:end], rng))
            memo.clear()
            memo[batch, place, end] = rng
        return parts

    def finish(self, batch: int, rows: Batch) -> Batch:
        del batch
        return jax.tree.map(self._by_node, self.sources[0].checked(rows))

    def _by_node(self, x: np.ndarray) -> np.ndarray:
        x = x.reshape(len(self._nodes), self._rows, *x.shape[1:])
        if self._rows == self._batch_size:
            return x
        # The pages of the other rows are never touched, and so take no memory.
        padded = np.zeros((len(x), self._batch_size, *x.shape[2:]), x.dtype)
        padded[:, self._own] = x
        return padded


def prefetched(
    batches: Batches, start: int = 0, budget: prefetch.Budget | None = None
) -> Iterator[Batch]:
    """Returns an iterator over the batches from step `start` on, which reads ahead of its use.

    `budget` limits the processes and the memory for that.
    """
    budget = budget or prefetch.Budget()
    if type(batches) is NodeBatches:
        plan = StepsPlan([batches], start, shards=budget.shards)
        if prefetch.is_parallel(plan.sources, budget):
            return prefetch.in_pieces(plan, budget)
        if not all(budget.shards) and getattr(plan.sources[0], "is_on_demand", False):
            return prefetch.prefetch_whole_batches(plan, 0, budget)
    return prefetch.prefetch_whole_batches(batches, start, budget)
