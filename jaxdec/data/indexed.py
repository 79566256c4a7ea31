"""Random access to a user's in-memory arrays and indexable sources."""

import contextlib
import functools
import itertools
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec._typing import PyTree
from jaxdec.data import copies, labels, partition, prefetch
from jaxdec.data.dataset import ENDLESS, Batch, Dataset, Examples, in_whole, last_share
from jaxdec.data.generators import Generators
from jaxdec.data.normalize import (
    Normalizer,
    format_shapes,
    is_container,
    is_table,
    leading_sizes,
    named_arrays,
)
from jaxdec.errors import ConfigError, setting, warn

with lazy_imports():
    from jaxdec.data import grain_pipelines

# Names of the columns that non-IID partitions use as class labels.
LABELS = ("label", "labels")
SCANNED_BYTES = 2**30  # larger arrays, which may be on disk, are only sampled before training
# A list within these limits is stacked once. Converting an example takes some 20 microseconds.
STACKED_EXAMPLES, STACKED_BYTES = 2**17, 2**28
# These classes of TFDS, Grain and ArrayRecord are made to be read by Grain's threads.
_RECORD_SOURCE = "ArrayRecordDataSource"
_RECORD_PACKAGES = ("tensorflow_datasets.", "grain.", "array_record.")


class ArraySource:
    """Examples in memory: a pytree of arrays [examples, ...].

    >>> columns = {"x": np.arange(3.0), "label": np.array([4, 5, 6])}
    >>> ArraySource(columns, "train").take(np.array([2]))
    {'label': array([6]), 'x': array([2.])}
    """

    is_table = True  # `take` accepts indices of any shape, and draws no random numbers.

    def __init__(self, tree: PyTree, name: str, normalizer: Normalizer | None = None):
        self._name, self._normalizer = name, normalizer or Normalizer()
        self.tree = self._normalizer.batch(tree, name)
        named = named_arrays(self.tree)
        lengths = {path: len(x) if x.ndim else 0 for path, x in named.items()}
        if len(set(lengths.values())) != 1 or 0 in lengths.values():
            found = ", ".join(f"{path or 'it'} {length}" for path, length in lengths.items())
            raise ConfigError(
                f"{name} has arrays of unequal length, or empty ones: {found}; give every array "
                "one row per example"
            )
        self._length = next(iter(lengths.values()))
        self.labels = labels.find(tree, self.tree, LABELS)
        self._normalizer.check_integers(jax.tree.map(sample_rows, self.tree), name)

    def __len__(self) -> int:
        return self._length

    @functools.cached_property
    def classes(self) -> np.ndarray | None:
        """Each example's class as an integer, or None if the examples have no class labels."""
        try:
            return labels.as_integers(self.labels, len(self))
        except ValueError:  # `check_partition` reports it if they are needed.
            return None

    @functools.cached_property
    def groups(self) -> np.ndarray:
        return np.zeros(len(self), int) if self.classes is None else self.classes

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        del rng
        # `take` is faster than indexing, but would first copy all of any other array.
        batch = jax.tree.map(
            lambda x: x.take(indices, axis=0) if x.flags.carray else x[indices], self.tree
        )
        if indices.ndim == 1:
            return self._normalizer.check_integers(batch, self._name)
        self._normalizer.check_integers(jax.tree.map(merge_node_axis, batch), self._name)
        return batch

    def check_all(self) -> None:
        """Applies to all examples the check that `take` applies to some."""
        self._normalizer.check_integers(self.tree, self._name)

    def part(self, start: int, stop: int) -> "ArraySource":
        """Returns a range of the examples, without copying them."""
        part = ArraySource(
            jax.tree.map(lambda x: x[start:stop], self.tree), self._name, self._normalizer
        )
        if self.labels is not None:  # They may be text, which the tree lacks.
            part.labels = self.labels[start:stop]
        return part


def merge_node_axis(x: np.ndarray) -> np.ndarray:
    """Merges the axes of nodes and examples."""
    return x.reshape(x.shape[0] * x.shape[1], *x.shape[2:])


def sample_rows(x: np.ndarray) -> np.ndarray:
    """Returns evenly spaced rows of `x` if `x.nbytes > SCANNED_BYTES`, or else all of `x`."""
    return x[:: 1 + x.nbytes // SCANNED_BYTES] if x.nbytes > SCANNED_BYTES else x


class Indexed:
    """Examples from any source that supports `len(source)` and `source[i]`.

    Text columns, such as file names, are dropped. Reads are serialized by a lock, because a source
    may share a file position between them, unless its type is known to be thread-safe. See
    `prefetch` for how it is read in parallel.

    With `has_workers`, this process reads a copy of the source. Workers thus get it as the user
    made it, before it has opened any files.

    Attributes:
      redraws: Whether the source is a grain pipeline with a `random_map`. If so, the index
        `epoch * len(source) + i` gives example i with that epoch's random numbers.
    """

    classes = labels = None
    decodes = False

    def __init__(
        self,
        source: Any,
        name: str,
        normalizer: Normalizer | None = None,
        *,
        has_workers: bool = False,
    ):
        self._unread = source
        self.is_on_demand = type(source) is not list
        if has_workers and self.is_on_demand:
            source = copies.sharing_arrays(source)
        self.source, self._name, self._normalizer = source, name, normalizer or Normalizer()
        self.is_thread_safe = _is_thread_safe(source)
        self._reading = contextlib.nullcontext() if self.is_thread_safe else threading.Lock()
        if not 0 < len(source) < ENDLESS:
            raise ConfigError(
                f"{name} has {len(source)} examples, so it is empty or endless; use a finite, "
                "non-empty source without repeat(), since jaxdec repeats and reshuffles the data"
            )
        self.groups = np.zeros(len(source), int)
        self.redraws = grain_pipelines.has_random_map(source)
        in_epoch = functools.partial(grain_pipelines.in_epoch, source, len(source))
        self._in_epoch = functools.lru_cache(8)(in_epoch)

    def __len__(self) -> int:
        return len(self.groups)

    def __reduce__(self) -> tuple[Any, ...]:
        return _InWorker, (self._unread, self._name)  # Locks and normalizers stay in their process.

    def part(self, start: int, stop: int) -> "Indexed":
        """Returns a range of the examples."""
        whole = self._unread
        can_slice = self.redraws or type(whole) is list
        source = whole[start:stop] if can_slice else _Range(whole, range(start, stop))
        part = Indexed(source, self._name, self._normalizer, has_workers=self.source is not whole)
        part.is_thread_safe, part._reading = self.is_thread_safe, self._reading
        return part

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        if self._stacked is None:
            return self.checked(self.read(indices, rng))
        batch = jax.tree.map(lambda x: x.take(indices, axis=0), self._stacked)
        self.checked(batch if indices.ndim == 1 else jax.tree.map(merge_node_axis, batch))
        return batch

    @property
    def is_table(self) -> bool:
        """See `ArraySource`."""
        return self._stacked is not None

    @functools.cached_property
    def _stacked(self) -> Batch | None:
        """The examples of a small list as arrays, if all have the same shapes and dtypes."""
        if self.is_on_demand or len(self) > STACKED_EXAMPLES:
            return None
        first, rows = None, []
        for item in self.source:
            leaves, structure = jax.tree.flatten(self._normalizer.example(item, self._name))
            kind = structure, [(x.shape, x.dtype) for x in leaves]
            first = first or kind
            if kind != first or len(self) * sum(x.nbytes for x in leaves) > STACKED_BYTES:
                return None
            rows.append(leaves)
        return jax.tree.unflatten(structure, map(np.stack, zip(*rows, strict=True)))

    def checked(self, batch: Batch) -> Batch:
        """Returns `batch`, after checking that the integers that the loss uses fit 32 bits."""
        return self._normalizer.check_integers(batch, self._name)

    def read(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        """Like `take`, without that check."""
        with self._reading:
            found = [self._normalizer.example(self._read(int(i), rng), self._name) for i in indices]
        try:
            return jax.tree.map(lambda *rows: np.stack(rows), *found)
        except ValueError as error:
            raise ConfigError(
                f"{self._name} has examples of different shapes ({error}); pad or crop them, or "
                "pass an iterator of batches"
            ) from error

    def _read(self, index: int, rng: np.random.Generator | None) -> Any:
        del rng
        epoch, i = divmod(index, len(self))
        return self._in_epoch(epoch)[i] if epoch else self.source[i]

    def check_first_item(self, batch_size: int) -> None:
        """Refuses or warns if the first item of the dataset does not look like a single example.

        A plain list may hold batches, whereas other datasets always hold examples. An item may also
        be a list `[x, y]`, which is stacked into one array instead of being an input and a label.
        """
        item = self.source[0]
        example = self._normalizer.example(item, self._name)
        leaves = jax.tree.leaves(example)
        rows, *others = leading_sizes(example)
        signs = rows == batch_size, len({x.ndim for x in leaves}) > 1, len(self) < batch_size
        if isinstance(self.source, list) and rows > 1 and not others and any(signs):
            problem = (
                f"each item of {self._name} is read as one example, but the first looks like a "
                f"batch: {format_shapes(example)}; pass batches as an iterator: "
                f"{'iter' if self._name.startswith('test') else 'itertools.cycle'}(batches); if it "
                "is one example, pass grain.MapDataset.source(examples)"
            )
            if all(signs[:2]):
                raise ConfigError(problem)
            warn(problem)
        elif isinstance(item, list) and isinstance(example, np.ndarray) and len(item) == 2:
            self._normalizer.note(
                f"each example of {self._name} is a list, and is stacked into one array "
                f"{example.shape}; for two columns, use a tuple (x, y)"
            )


class _Range:
    """Some items of an indexable source."""

    def __init__(self, source: Any, indices: range):
        self._source, self._indices = source, indices

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: int) -> Any:
        return self._source[self._indices[index]]


class _InWorker(Indexed):
    """An `Indexed` in a worker process, which seeds the source's generators for each example.

    Augmentation then depends on the run's seed, the node and the step, but not on the worker. That
    of a test example depends on its index.
    """

    @functools.cached_property
    def _generators(self) -> Generators:
        self.source[0]  # The first read may import modules, or create further generators.
        return Generators(self.source)

    def skip(self, indices: np.ndarray, rng: np.random.Generator) -> None:
        """Draws from `rng` what reading these examples would."""
        rng.bit_generator.random_raw(len(indices))

    def _read(self, index: int, rng: np.random.Generator | None) -> Any:
        self._generators.seed(index if rng is None else rng.bit_generator.random_raw())
        return super()._read(index, rng)


def examples(
    source: Any, name: str, normalizer: Normalizer | None = None, *, has_workers: bool = False
) -> Any:
    """Wraps a source for random access, or returns None if it is an iterable of batches.

    Raises:
      ConfigError: the source is neither indexable nor iterable.
    """
    if isinstance(source, ArraySource | Indexed) or (
        hasattr(source, "take") and hasattr(source, "groups")
    ):
        return source
    is_tree = is_container(source) and not isinstance(source, list | None)
    if is_tree or is_table(source) or isinstance(source, np.ndarray | jax.Array):
        return ArraySource(source, name, normalizer)
    is_indexable = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    if is_indexable and not grain_pipelines.has_batch(source):
        return Indexed(grain_pipelines.one_epoch(source), name, normalizer, has_workers=has_workers)
    if isinstance(source, Iterable):
        return None
    raise ConfigError(
        f"{name}={type(source).__name__} is not a data source; pass a dict of arrays, an object "
        "with __len__ and __getitem__, or an iterator of batches"
    )


def with_validation(train: Any, share: float) -> tuple[Any, Any]:
    """Divides a result of `examples` into training examples and the last `share` of them."""
    if train is None:
        raise ConfigError(
            f"{setting('data.validation_split')}={share} cannot divide train, which is an "
            "iterator; pass arrays or an indexable dataset"
        )
    if isinstance(train, ArraySource | Indexed):
        first = last_share(len(train), share)
        return train.part(0, first), train.part(first, len(train))
    divided = Dataset(train, train, (), 0).with_validation(share)
    return divided.train, divided.test


def check_partition(name: str, train: Any) -> None:
    """Raises a `ConfigError` if the partition `name` cannot split a result of `examples`."""
    if name == "iid" or name not in partition.NAMES:
        return
    if train is None:
        raise ConfigError(
            f"{setting('data.partition')}={name!r} cannot split train, which is an iterator or is "
            "already split over the nodes; use 'iid', or pass the arrays of all examples"
        )
    # A split of a built-in dataset always knows its groups.
    if name in partition.IID or not isinstance(train, ArraySource | Indexed):
        return
    try:
        labels.as_integers(train.labels, len(train))
    except ValueError as error:
        raise ConfigError(
            f"{setting('data.partition')}={name!r} needs class labels, but {error}; pass a dict of "
            "arrays whose 'label' has one whole number or string per example, or split the data "
            "yourself with train=jaxdec.each_node(load)"
        ) from None


def _is_thread_safe(source: Any) -> bool:
    kind = type(source)  # A subclass may add code that is not.
    is_records = kind.__name__ == _RECORD_SOURCE and kind.__module__.startswith(_RECORD_PACKAGES)
    return is_records or grain_pipelines.is_pipeline(source)


def known_length(source: Any) -> int | None:
    """Returns the length of a source; None if it has none or is endless."""
    try:
        return len(source) if len(source) < ENDLESS else None
    except TypeError:  # also raised by loaders that define __len__ for some datasets only
        return None


class Selections:
    """Batches that are each given as a split and indices. It is also a `prefetch.BatchPlan`."""

    run = 1

    def __init__(self, chosen: Sequence[tuple[Any, np.ndarray]], budget: prefetch.Budget):
        self._chosen = [in_whole(examples, indices) for examples, indices in chosen]
        self._budget = budget
        self.sources = [source for source, _ in self._chosen]
        self.edges: Sequence[int] = [
            0,
            *itertools.accumulate(len(indices) for _, indices in chosen),
        ]

    def __iter__(self) -> Iterator[Batch]:
        if prefetch.is_parallel(self.sources, self._budget):
            return prefetch.in_pieces(self, self._budget)
        return (source.take(indices) for source, indices in self._chosen)

    def read(self, batch: int, first: int, last: int, memo: dict[Any, Any]) -> list[Batch]:
        del memo
        source, indices = self._chosen[batch]
        return [source.read(indices[first:last])]

    def finish(self, batch: int, rows: Batch) -> Batch:
        return self.sources[batch].checked(rows)


class InOrder:
    """Iterates over a split in order, in batches of `size`. The last batch may be shorter.

    Args:
      examples: The split.
      size: The number of examples in a batch.
      budget: The processes and the memory for reading ahead.
      shards: The number of devices that share a batch. A batch that they cannot share evenly must
        be held whole by each, so it is cut into batches of `size / shards` examples.

    Attributes:
      ranges: The index of each batch's first example, and that after its last.

    >>> [len(batch) for batch in InOrder(ArraySource(np.zeros(5), "test"), 2)]
    [2, 2, 1]
    """

    def __init__(
        self,
        examples: Examples,
        size: int,
        budget: prefetch.Budget | None = None,
        shards: int = 1,
    ):
        self.examples = examples
        self._budget = budget or prefetch.Budget(bytes=prefetch.EVALUATION_BYTES)
        self.ranges = []
        for first in range(0, len(examples), size):
            last = min(first + size, len(examples))
            rows = size // shards if (last - first) % shards else size
            self.ranges += [(i, min(i + rows, last)) for i in range(first, last, rows)]

    def __len__(self) -> int:
        return len(self.ranges)

    def __iter__(self) -> Iterator[Batch]:
        return self.only(range(len(self)))

    @property
    def is_on_demand(self) -> bool:
        """Whether the examples take time to read."""
        return getattr(in_whole(self.examples, np.zeros(0, int))[0], "is_on_demand", False)

    @property
    def is_whole(self) -> bool:
        """Whether the batches have as many examples as the split that those may be taken from."""
        return len(self.examples) == len(in_whole(self.examples, np.zeros(0, int))[0])

    def indices(self) -> list[np.ndarray]:
        """Returns where each batch's examples are in that split."""
        return [in_whole(self.examples, np.arange(*ends))[1] for ends in self.ranges]

    def only(self, numbers: Iterable[int]) -> Iterator[Batch]:
        """Returns the batches with the given numbers, without reading the others."""
        chosen = [(self.examples, np.arange(*self.ranges[i])) for i in numbers]
        return iter(Selections(chosen, self._budget))
