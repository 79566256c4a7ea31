"""Batches each node's own test set."""

import copy
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Sequence

import jax
import numpy as np

from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.data import changes, prefetch
from jaxdec.data.dataset import Examples, in_whole
from jaxdec.data.indexed import ArraySource, Selections
from jaxdec.data.normalize import format_shapes
from jaxdec.distributed.placement import Placement
from jaxdec.errors import ConfigError
from jaxdec.run.evaluation import drawing
from jaxdec.run.evaluation.by_batches import ByBatches
from jaxdec.run.evaluation.plans import Planner
from jaxdec.run.evaluation.tally import padded


class OwnTests:
    """Iterates over batches [nodes, examples, ...] of test sets that differ in size.

    Each item is a batch on the devices, and each node's number of examples in it. With a `planner`,
    all batches are padded to one size. Otherwise their sizes are powers of two, which keeps the
    number of compilations small, and a node with too few examples left sits a batch out.

    Args:
      name: The name of the test set.
      own: The test set of each of the placement's own nodes, or None if it has none.
      given: For each of these, the sizes of the batches that the user has made of it.
      placement: The devices of the nodes.
      rows: The largest batch size.
      like: The shapes of a training batch, for a process whose nodes have no test data.
      budget: The processes and the memory for reading ahead.
      planner: Makes the plans, unless the loss is built in.
      plan: The plan of a built-in loss.
      eval_batch: The batch size that the user has set, if any.

    Attributes:
      sizes: The number of examples of each of the placement's nodes.
      given: The sizes of each of these nodes' batches, filled up with zeros.
      example: A batch of one example, or None if this process has none.
      filler: The same, or else zeros.
    """

    def __init__(
        self,
        name: str,
        own: Sequence[Examples | None],
        given: Sequence[Sequence[int]],
        placement: Placement,
        rows: int,
        like: PyTree,
        budget: prefetch.Budget,
        planner: Planner | None,
        plan: ByBatches,
        eval_batch: int | None,
    ):
        self.name, self._budget, self.planner, self.plan = name, budget, planner, plan
        self._pads, self.eval_batch = planner is not None, eval_batch
        self._own, self._nodes, self.rows = own, placement.own, rows
        self._placement = dataclasses.replace(placement, batch_axes=())
        self._batches: Callable[[], Iterable[tuple[PyTree, np.ndarray]]] | None = None
        self.sizes = placement.gather_own(np.array([len(each or ()) for each in own]))
        most = max(1, placement.gather_own(np.array(list(map(len, given)))).max())
        self.given = placement.gather_own(np.array([[*x, *[0] * (most - len(x))] for x in given]))
        firsts = [each.take(np.zeros(1, int)) for each in own if each]
        if len(shapes := sorted(set(map(format_shapes, firsts)))) > 1:
            raise ConfigError(
                f"the nodes' test examples have different shapes: {shapes[0]} versus {shapes[1]}; "
                "give all the same columns, and pad them to one shape"
            )
        zeros = jax.tree.map(lambda x: np.zeros((1, *x.shape[1:]), x.dtype), like)
        self.example = firsts[0] if firsts else None
        self.filler = firsts[0] if firsts else zeros

    @property
    def size(self) -> int:
        """The size of the largest batch."""
        return min(int(self.sizes.max()), self.rows)

    def unpadded(self, rows: int, *, draws: bool) -> "OwnTests":
        """Returns the batches as the user made them. A node's only one is cut into `rows`."""
        twin = copy.copy(self)
        twin._batches, twin._pads, twin.rows = None, False, rows
        if draws:
            pairs = zip(self._own, self.given[list(self._nodes), 0], strict=True)
            twin._own = [drawing.in_batches(x, rows) if x and len(x) == n else x for x, n in pairs]
        return twin

    @property
    def is_in_memory(self) -> bool:
        """Whether the examples are a user's arrays, so that their batches can be kept."""
        wholes = (in_whole(each, np.zeros(0, int))[0] for each in self._own if each)
        return all(type(each) is ArraySource for each in wholes)

    @property
    def bytes(self) -> int:
        """The size of all batches."""
        rows = sum(self._size_of(counts) for _, counts in self._schedule())
        return len(self._nodes) * rows * tree_bytes(self.filler)

    def keep_on_devices(self) -> None:
        """Makes the batches now, and again only if the examples may have changed."""
        twin = copy.copy(self)  # A reference to `self` would keep the batches until a collection.
        self._batches = changes.cached(lambda: list(twin))
        self._batches()

    def __iter__(self) -> Iterator[tuple[PyTree, np.ndarray]]:
        if self._batches:
            return iter(self._batches())
        return ((self._placement.put_batch(x), counts) for x, counts in self._on_host())

    def _on_host(self) -> Iterator[tuple[PyTree, np.ndarray]]:
        schedule = list(self._schedule())
        chosen = [
            (each, first[node] + np.arange(counts[node]))
            for first, counts in schedule
            for node, each in zip(self._nodes, self._own, strict=True)
            if counts[node]
        ]
        read = iter(Selections(chosen, self._budget))
        for _, counts in schedule:
            size = self._size_of(counts)
            filler = jax.tree.map(lambda x, size=size: np.repeat(x, size, 0), self.filler)
            batches = [padded(next(read), size) if counts[node] else filler for node in self._nodes]
            yield jax.tree.map(lambda *x: np.stack(x), *batches), counts

    def _size_of(self, counts: np.ndarray) -> int:
        return self.size if self._pads else int(counts.max())

    def _schedule(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yields for each batch the index of each node's first example, and their numbers."""
        left, ends = self.sizes, self.given.cumsum(1)
        while most := int(left.max()):
            size = min(most, self.rows)
            if self.planner is None:
                size = 1 << size.bit_length() - 1 if (left % size).any() else size
                counts = np.where(left >= size, size, 0)
            elif self._pads:
                counts = np.minimum(left, size)
            else:
                ahead = ends - (self.sizes - left)[:, np.newaxis]
                counts = ahead.min(1, where=ahead > 0, initial=most) * (left > 0)
                counts = np.where(ends[:, 0] == self.sizes, np.minimum(counts, size), counts)
                counts = np.where(counts == counts.max(), counts, 0)
            yield self.sizes - left, counts
            left = left - counts
