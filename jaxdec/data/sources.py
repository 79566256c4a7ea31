"""Users' own data: arrays, indexable sources and iterators of batches, as nodes draw from them."""

import contextlib
import dataclasses
import functools
import threading
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import grain
import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.dataset import (
    Batch,
    Batches,
    EvenlySpaced,
    Examples,
    NodeBatches,
    abstract_batch,
    prefetched,
)
from jaxdec.data.normalize import Normalizer, is_container, is_table
from jaxdec.errors import ConfigError

# Integers by which a partition can sort examples.
LABELS = ("label", "labels")
ENDLESS = 2**40  # examples: a source that repeats itself says that it has more
LOOKAHEAD = 16  # batches that are read to see whether their shapes vary
MANY_SHAPES = 16  # distinct batch shapes, above which the user is told about compilation
# A test iterator without a length that yields more than this is taken to be endless.
MAX_TEST_BATCHES, MAX_TEST_BYTES = 100_000, 2**32
SCANNED_BYTES = 2**30  # larger arrays, which may be on disk, are only sampled before training


@dataclasses.dataclass(frozen=True)
class EachNode:
    """Training data of each node's own, see `each_node`."""

    load: Callable[[int], Any]


def each_node(load: Callable[[int], Any]) -> EachNode:
    """Training data that each node has for itself.

    Args:
      load: (node) → a dict of arrays, an indexable source, or an iterator of this node's batches.
        It is called only where that node trains.
    """
    return EachNode(load)


class Arrays:
    """Examples in memory: a pytree of arrays [examples, ...].

    >>> Arrays({"x": np.arange(3.0), "label": np.array([4, 5, 6])}, "train").take(np.array([2]))
    {'label': array([6]), 'x': array([2.])}
    """

    def __init__(self, tree: PyTree, name: str, normalizer: Normalizer | None = None):
        self._name, self._normalizer = name, normalizer or Normalizer()
        self.tree = self._normalizer.batch(tree, name)
        named = _named(self.tree)
        lengths = {path: len(x) if x.ndim else 0 for path, x in named.items()}
        if len(set(lengths.values())) != 1 or 0 in lengths.values():
            found = ", ".join(f"{path or 'it'} {length}" for path, length in lengths.items())
            raise ConfigError(
                f"{name} has arrays of unequal length, or empty ones: {found}; write as many rows "
                "of each as there are examples"
            )
        self._length = next(iter(lengths.values()))
        self.classes = next(
            (x for path, x in named.items() if path.split(".")[-1] in LABELS and _sorts(x)), None
        )
        self.groups = np.zeros(self._length, int) if self.classes is None else self.classes
        self._normalizer.check_integers(jax.tree.map(sampled, self.tree), name)

    def __len__(self) -> int:
        return self._length

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        del rng
        batch = jax.tree.map(lambda x: x[indices], self.tree)
        return self._normalizer.check_integers(batch, self._name)


def sampled(x: np.ndarray) -> np.ndarray:
    """Returns all of an array, or evenly spaced rows if it exceeds `SCANNED_BYTES`."""
    return x[:: 1 + x.nbytes // SCANNED_BYTES] if x.nbytes > SCANNED_BYTES else x


def _sorts(x: np.ndarray) -> bool:
    return x.ndim == 1 and np.issubdtype(x.dtype, np.integer)


class Indexed:
    """Examples by index: of whatever has a length, and gives `source[i]`, a dict or tuple.

    Text, such as the name of a file, is left out. One thread at a time reads, but for a
    `grain.MapDataset`, from which several may.
    """

    classes = None

    def __init__(self, source: Any, name: str, normalizer: Normalizer | None = None):
        self.source, self._name, self._normalizer = source, name, normalizer or Normalizer()
        several = isinstance(source, grain.MapDataset)
        self._reading = contextlib.nullcontext() if several else threading.Lock()
        if not 0 < len(source) < ENDLESS:
            raise ConfigError(
                f"{name} has {len(source)} examples; write a source that has some, without "
                "repeat(): each epoch is shuffled anew"
            )
        self.groups = np.zeros(len(source), int)

    def __len__(self) -> int:
        return len(self.groups)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        del rng
        with self._reading:
            found = [self._normalizer.example(self.source[int(i)], self._name) for i in indices]
        try:
            batch = jax.tree.map(lambda *rows: np.stack(rows), *found)
        except ValueError as error:
            raise ConfigError(
                f"{self._name} has examples of different shapes ({error}); pad or crop them, or "
                "write an iterator of batches"
            ) from error
        return self._normalizer.check_integers(batch, self._name)

    def warn_if_misread(self, batch_size: int) -> None:
        """Warns if the first item looks like a batch, or like columns that will be stacked."""
        item = self.source[0]
        example = self._normalizer.example(item, self._name)
        leaves = jax.tree.leaves(example)
        rows, *others = _lengths(example)
        signs = rows == batch_size, len({x.ndim for x in leaves}) > 1, len(self) < batch_size
        if rows > 1 and not others and sum(signs) >= (1 if isinstance(self.source, list) else 2):
            warnings.warn(
                f"each item of {self._name} is read as one example, but the first looks like a "
                f"batch: {_shapes(example)}; pass batches as an iterator: "
                f"{'iter' if self._name == 'test' else 'itertools.cycle'}(batches)",
                stacklevel=2,
            )
        elif isinstance(item, list) and isinstance(example, np.ndarray) and len(item) == 2:
            self._normalizer.note(
                f"each example of {self._name} is a list, and is stacked into one array "
                f"{example.shape}; for two columns, use a tuple (x, y)"
            )


def numeric(example: Any) -> PyTree:
    """An example or a batch as NumPy arrays, without its text.

    >>> numeric({"image": [[1, 2]], "file_name": "a.png"})
    {'image': array([[1, 2]])}
    """
    return Normalizer().example(example, "example")


class Stream:
    """Batches that come one after another. Their shapes may differ, but not their columns.

    Args:
      source: an iterator, or an iterable that is iterated again for each epoch.
      name: what errors call it.
      rows: the number of examples in a full batch.
      normalizer: the run's conversion of batches.
    """

    def __init__(
        self, source: Iterable[Any], name: str, rows: int, normalizer: Normalizer | None = None
    ):
        self.source, self._name, self.rows = source, name, rows
        self._normalizer = normalizer or Normalizer()
        self._iterator = iter(source)
        self._ahead: list[Batch] = []

    @functools.cached_property
    def first(self) -> Batch:
        """The first batch, which iterating yields again."""
        first = self._read()
        if first is None:
            raise ConfigError(f"{self._name} gave no batch; write a source that has some")
        if len(_lengths(first)) == 1 and _lengths(first) != [self.rows]:
            raise ConfigError(
                f"{self._name} gives batches of {_lengths(first)[0]} examples, "
                f"and {self.rows} are drawn at a time; make them equal, by batch_size"
            )
        return jax.tree.map(np.copy, first)

    def varies_in_shape(self) -> bool:
        """Returns whether examples differ in shape between the next batches, which are kept."""
        first = abstract_batch(self.first, 1)
        while len(self._ahead) < LOOKAHEAD and (batch := self._read()) is not None:
            self._ahead.append(jax.tree.map(np.copy, batch))
        return any(abstract_batch(batch, 1) != first for batch in self._ahead)

    def _read(self) -> Batch | None:
        batch = next(self._iterator, None)
        if batch is None and not isinstance(self.source, Iterator):
            self._iterator = iter(self.source)
            batch = next(self._iterator, None)
        if batch is None:
            return None
        batch = self._normalizer.batch(batch, self._name, self.rows)
        if 0 in _lengths(batch):
            raise self.not_divisible(batch)
        return self._normalizer.check_integers(batch, self._name)

    def not_divisible(self, batch: Batch) -> ConfigError:
        """Returns the error for a batch that cannot be divided along its first axis."""
        return ConfigError(
            f"a batch of {self._name} has {_shapes(batch)}; give every array one row per example, "
            "or pass whole batches, such as graphs, by jaxdec.each_node without accumulate"
        )

    def after(self, start: int, steps: int, multiple: int = 1) -> Iterator[Batch]:
        """Yields the batches from `start` on, each filled up to a `multiple` of examples.

        Raises:
          ConfigError: a batch has other columns than the first, or there are fewer than `steps`.
        """
        shapes = set()
        for step in range(steps):
            batch: Batch | None = self.first
            if step:
                batch = self._ahead.pop(0) if self._ahead else self._read()
            if batch is None:
                raise ConfigError(
                    f"{self._name} ended after {step} batches, and steps={steps}; write {step} "
                    "steps, or a source that begins again"
                )
            if _named(batch).keys() != _named(self.first).keys():
                raise ConfigError(
                    f"batch {step} of {self._name} has {_shapes(batch)}, and the first has "
                    f"{_shapes(self.first)}; give all batches the same columns"
                )
            if step < start:
                continue
            batch = self._filled(batch, multiple)
            shapes.add(_shapes(batch))
            if len(shapes) > MANY_SHAPES:
                self._normalizer.note(
                    f"{self._name} has more than {MANY_SHAPES} batch shapes, and each is compiled "
                    "separately; pad to a few lengths to save time"
                )
            yield batch

    def _filled(self, batch: Batch, multiple: int) -> Batch:
        rows, *others = _lengths(batch)
        if others and len(_lengths(self.first)) == 1:
            raise self.not_divisible(batch)
        missing = 0 if others else -rows % multiple
        if not missing:
            return batch
        self._normalizer.note(
            f"a batch of {self._name} has {rows} examples, and is filled up to {rows + missing} by "
            "repeating its first ones, so that all nodes have equal shares"
        )
        return jax.tree.map(lambda x: x[np.arange(rows + missing) % rows], batch)


class StreamBatches:
    """The parts of some nodes of a stream's batches, which all nodes share equally.

    Args:
      stream: of all nodes' examples.
      total: how many nodes share a batch.
      nodes: whose parts are made.
      steps: number of batches.
      shares: into how many microbatches and devices each node's part is divided.
      full: whether short batches are filled up to the full size.
    """

    distinct_shapes = 1

    def __init__(
        self,
        stream: Stream,
        total: int,
        nodes: Sequence[int],
        steps: int,
        shares: int = 1,
        *,
        full: bool = False,
    ):
        if total * shares > 1 and len(_lengths(stream.first)) > 1:
            raise stream.not_divisible(stream.first)
        self._multiple = stream.rows if full else total * shares
        self._stream, self._total, self._nodes, self._steps = stream, total, list(nodes), steps

    def abstract(self, shape: int = 0) -> Batch:
        del shape  # only the first is known in advance
        return jax.tree.map(lambda x: abstract_batch(x, len(x) // self._total), self._stream.first)

    def after(self, start: int) -> Iterator[Batch]:
        return map(self._shared, self._stream.after(start, self._steps, self._multiple))

    def _shared(self, batch: Batch) -> Batch:
        return jax.tree.map(lambda x: x.reshape(self._total, -1, *x.shape[1:])[self._nodes], batch)


class OwnBatches:
    """Batches of nodes that have data of their own, stacked over nodes."""

    distinct_shapes = 1

    def __init__(self, of_nodes: Sequence[Batches | StreamBatches]):
        self._of_nodes = of_nodes

    def abstract(self, shape: int = 0) -> Batch:
        return self._of_nodes[0].abstract(shape)

    def after(self, start: int) -> Iterator[Batch]:
        each = [drawn(batches, start) for batches in self._of_nodes]
        first = self.abstract() if jax.process_count() > 1 else None
        for step, found in enumerate(zip(*each, strict=True), start):
            shapes = {_shapes(jax.tree.map(lambda x: x[0], batch)) for batch in found}
            if first is not None:  # the batches of other processes cannot be seen from here
                shapes.add(_shapes(first))
            if len(shapes) > 1:
                raise ConfigError(
                    f"train=each_node(...) has batches of {' and of '.join(sorted(shapes))} at "
                    f"step {step}; pad them to one shape, or use one iterator for all nodes"
                )
            yield jax.tree.map(lambda *x: np.concatenate(x), *found)


def drawn(batches: Batches | StreamBatches | OwnBatches, start: int = 0) -> Iterator[Batch]:
    """The batches from step `start` on, in order."""
    if isinstance(batches, StreamBatches | OwnBatches):
        return batches.after(start)
    return prefetched(batches, start)


class UserData:
    """Training and test data of a user's; `Dataset` is what recipes have.

    Args:
      train: a pytree of arrays, an indexable source, an iterator of batches, or `each_node(load)`.
      test: likewise, but for the last; None: there is none.
      batch_size: examples of a step, over all nodes.
      eval_examples: how many examples to read from a test iterator; None reads all.
      normalizer: the conversion that all data pass through.

    Attributes:
      train: its examples; None: it is a stream, or each node has its own.
      test: examples, or batches; None: there is none.
    """

    def __init__(
        self,
        train: Any,
        test: Any,
        batch_size: int,
        eval_examples: int | None = None,
        normalizer: Normalizer | None = None,
    ):
        self._source, self.normalizer = train, normalizer or Normalizer()
        self.train, self.test, self._stream = None, None, None
        self._own: dict[int, Any] = {}
        if not isinstance(train, EachNode):
            self.train = self._examples(train, "train", batch_size)
            if self.train is None:
                self._stream = Stream(train, "train", batch_size, self.normalizer)
        if test is not None:
            self.test = self._examples(test, "test", batch_size)
            if self.test is None:
                self.test = _read_test(test, eval_examples, self.normalizer)

    def _examples(self, source: Any, name: str, batch_size: int) -> Any:
        found = examples(source, name, self.normalizer)
        if isinstance(found, Indexed):
            found.warn_if_misread(batch_size)
        return found

    def source_of(self, node: int, batch_size: int) -> Any:
        """Returns the examples or the `Stream` that a node with this batch size draws from."""
        if not isinstance(self._source, EachNode):
            return self._stream or self.train
        known = self._own.get(node)
        if known is None or isinstance(known, Stream):
            source, name = self._source.load(node), f"train({node})"
            # An iterator that `load` returns again has already lost its first batch to `known`.
            if known is None or source is not known.source or not isinstance(source, Iterator):
                found = self._examples(source, name, batch_size)
                self._own[node] = found or Stream(source, name, batch_size, self.normalizer)
        return self._own[node]

    def named_sources(self, nodes: Sequence[int], batch_size: int) -> dict[str, Any]:
        """Returns the training sources of some nodes and then the test data, by their names."""
        if isinstance(self._source, EachNode):
            train = {
                f"train({i})": self._own.get(i) or self.source_of(i, batch_size) for i in nodes
            }
        else:
            train = {"train": self._stream or self.train}
        return train | {"test": self.test}

    @property
    def is_stream(self) -> bool:
        """Whether all nodes draw from one iterator, in step."""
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
        """The training batches, as `Dataset.batches` has them."""
        if self.train is not None:
            return NodeBatches(self.train, parts, batch_size, seed, steps, nodes)
        nodes = range(len(parts)) if nodes is None else nodes
        if self._stream is not None:
            return StreamBatches(self._stream, len(parts), nodes, steps, accumulate)
        return OwnBatches(
            [self._of_node(i, len(parts), batch_size, seed, steps, accumulate) for i in nodes]
        )

    def _of_node(
        self, node: int, count: int, batch_size: int, seed: int, steps: int, shares: int
    ) -> Batches | StreamBatches:
        own = self.source_of(node, batch_size)
        if isinstance(own, Stream):  # a short batch must match the full ones of other nodes
            return StreamBatches(own, 1, [0], steps, shares, full=True)
        parts = [np.arange(len(own))] * count  # of which this node's alone is drawn from
        return NodeBatches(own, parts, batch_size, seed, steps, [node])


def _read_test(source: Iterable[Any], most: int | None, normalizer: Normalizer) -> list[Batch]:
    """Reads the batches of a test iterator, up to `most` examples, for all evaluations to use."""
    batches: list[Batch] = []
    count, size, rows = 0, 0, None
    for given in source:
        batch = normalizer.batch(given, "test", rows)
        lengths = [length for length in _lengths(batch) if length]
        if not lengths:
            continue
        rows = lengths[0]
        end = most - count if most is not None and len(lengths) == 1 else None
        # Copied, because a loader may reuse its buffers.
        batch = jax.tree.map(lambda x, end=end: np.copy(x[:end] if x.ndim else x), batch)
        batches.append(normalizer.check_integers(batch, "test"))
        count += rows
        size += sum(x.nbytes for x in jax.tree.leaves(batch))
        if most is not None and count >= most:
            break
        is_bounded = most is not None or known_length(source) is not None
        if not is_bounded and (len(batches) > MAX_TEST_BATCHES or size > MAX_TEST_BYTES):
            raise ConfigError(
                f"test has not ended after {count:,} examples, and may be endless; set "
                "config.eval_examples to the number of examples to evaluate on"
            )
    if not batches:
        normalizer.note("test yields no batch, so nothing is evaluated; is its iterator used up?")
    return batches


def examples(source: Any, name: str, normalizer: Normalizer | None = None) -> Any:
    """A source's examples by index; None: it gives batches one after another.

    Raises:
      ConfigError: it is neither.
    """
    if isinstance(source, Arrays | Indexed) or (
        hasattr(source, "take") and hasattr(source, "groups")
    ):
        return source
    is_tree = is_container(source) and not isinstance(source, list | None)
    if is_tree or is_table(source) or isinstance(source, np.ndarray | jax.Array):
        return Arrays(source, name, normalizer)
    if hasattr(source, "__len__") and hasattr(source, "__getitem__") and not _is_batched(source):
        return Indexed(source, name, normalizer)
    if isinstance(source, Iterable):
        return None
    raise ConfigError(
        f"{name}={type(source).__name__} gives no examples; write a dict of arrays, a source with "
        "a length and an index, or an iterator of batches"
    )


def _is_batched(source: Any) -> bool:
    """Returns whether a source is a grain pipeline with a `batch` step."""
    if not isinstance(source, grain.MapDataset):
        return False
    batched = type(grain.MapDataset.range(1).batch(1))
    return isinstance(source, batched) or any(map(_is_batched, source.parents))


def known_length(source: Any) -> int | None:
    """Returns the length of a source; None if it has none or is endless."""
    try:
        return len(source) if len(source) < ENDLESS else None
    except TypeError:  # also raised by loaders that define __len__ for some datasets only
        return None


class InOrder:
    """A split's examples in batches, the last of which may be shorter.

    >>> [len(batch) for batch in InOrder(Arrays(np.zeros(5), "test"), 2)]
    [2, 2, 1]
    """

    def __init__(self, examples: Examples, size: int):
        self._examples, self._size = examples, size

    def __iter__(self) -> Iterator[Batch]:
        count = len(self._examples)
        for first in range(0, count, self._size):
            yield self._examples.take(np.arange(first, min(first + self._size, count)))


def tests(test: Examples | list[Batch] | None, size: int, most: int | None) -> Iterable[Batch]:
    """The batches of a test split; of examples, so many at a time, and `most` of them."""
    if test is None or isinstance(test, list):
        return test or ()
    return InOrder(test if most is None else EvenlySpaced(test, most), size)


def _named(tree: PyTree) -> dict[str, np.ndarray]:
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return {jax.tree_util.keystr(path, simple=True, separator="."): x for path, x in leaves}


def _lengths(batch: Batch) -> list[int]:
    """Returns the distinct lengths of a batch's arrays, sorted; that of a scalar is 0."""
    return sorted({len(x) if x.ndim else 0 for x in jax.tree.leaves(batch)})


def _shapes(batch: Batch) -> str:
    return ", ".join(f"{path or 'arrays'} {x.shape}" for path, x in _named(batch).items())
