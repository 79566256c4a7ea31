"""Batches each node's own test set, and summarizes the nodes' metrics on these sets."""

import copy
import dataclasses
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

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
from jaxdec.run.tasks.objective import REPORTED, WEIGHT
from jaxdec.run.tasks.pooling import SUMS, Pooling

# Each metric's weighted sum over batches, and under `WEIGHT` the sum of the weights. The shape is
# [2, nodes], for each node's own model and for the mean model. `SUMS` has a further axis.
Sums = dict[str, np.ndarray]


class OwnTests:
    """Iterates over batches [nodes, examples, ...] of test sets that differ in size.

    A loss returns a mean, so a batch cannot be padded with examples. Batch sizes are powers of two
    instead, which keeps the number of compilations small, and a node with too few examples left
    sits a batch out. Each item is a batch on the devices, and each node's number of examples in it.

    Args:
      own: The test set of each of the placement's own nodes, or None if it has none.
      placement: The devices of the nodes.
      rows: The largest batch size.
      like: The shapes of a training batch, for a process whose nodes have no test data.
      budget: The processes and the memory for reading ahead.
      coupled: The metrics that couple examples. With any, only a node's last batch is smaller.
      joined: Batches that mix the examples of all nodes, for the mean model's `coupled` metrics.
    """

    def __init__(
        self,
        own: Sequence[Examples | None],
        placement: Placement,
        rows: int,
        like: PyTree,
        budget: prefetch.Budget,
        *,
        coupled: Collection[str] = (),
        joined: Iterable[PyTree] | None = None,
    ):
        self._budget, self.coupled, self.joined = budget, coupled, joined
        self._own, self._nodes, self._rows = own, placement.own, rows
        self._placement = dataclasses.replace(placement, batch_axes=())
        self._batches: Callable[[], Iterable[tuple[PyTree, np.ndarray]]] | None = None
        self._sizes = placement.gather_own(np.array([len(each or ()) for each in own]))
        firsts = [each.take(np.zeros(1, int)) for each in own if each]
        if len(shapes := sorted(set(map(format_shapes, firsts)))) > 1:
            raise ConfigError(
                f"the nodes' test examples have different shapes: {shapes[0]} versus {shapes[1]}; "
                "give all the same columns, and pad them to one shape"
            )
        zeros = jax.tree.map(lambda x: np.zeros((1, *x.shape[1:]), x.dtype), like)
        self._filler = firsts[0] if firsts else zeros

    @property
    def is_in_memory(self) -> bool:
        """Whether the examples are a user's arrays, so that their batches can be kept."""
        wholes = (in_whole(each, np.zeros(0, int))[0] for each in self._own if each)
        return all(type(each) is ArraySource for each in wholes)

    @property
    def bytes(self) -> int:
        """The size of all batches."""
        rows = sum(int(counts.max()) for _, counts in self._schedule())
        return len(self._nodes) * rows * tree_bytes(self._filler)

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
            size = counts.max()
            filler = jax.tree.map(lambda x, size=size: np.repeat(x, size, 0), self._filler)
            batches = [next(read) if counts[node] else filler for node in self._nodes]
            yield jax.tree.map(lambda *x: np.stack(x), *batches), counts

    def _schedule(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yields for each batch the index of each node's first example, and their numbers."""
        left = self._sizes
        while most := int(left.max()):
            size = min(most, self._rows)
            if (left % size).any() and not self.coupled:
                size = 1 << size.bit_length() - 1
            counts = np.where(left >= size, size, 0)
            yield self._sizes - left, counts
            left = left - counts


def add(sums: Sums, pair: Sequence[dict[str, np.ndarray]], counts: np.ndarray) -> None:
    """Adds the two models' metrics on a batch, in which the nodes have `counts` examples."""
    scores = {name: np.array([each[name] for each in pair], float) for name in pair[0]}
    weight = np.where(counts > 0, scores.get(WEIGHT, np.array([counts] * 2)), 0)
    for name, values in (scores | {WEIGHT: np.ones(())}).items():
        own = weight[..., None] if name == SUMS else weight
        sums[name] = sums.get(name, 0) + np.where(own > 0, values, 0) * own


def summary(
    sums: Sums, scored: Any, pooling: Pooling | None, complete: Callable[[Sums], Sums]
) -> dict[str, np.ndarray]:
    """Returns the mean model's pooled metrics, and the nodes' with their mean and worst tenth.

    The worst nodes have the highest value of a loss, or the lowest of an accuracy. For any other
    metric, they are the nodes with the highest loss. Only the `scored` nodes with test data count.
    `complete` adds the metrics that are derived from the others.
    """
    if not sums or not sums[WEIGHT][0, scored].any():
        return {}
    of_nodes = complete(_metrics({name: x[0] for name, x in sums.items()}, pooling))
    found = complete(_metrics({name: x[1, scored].sum(0) for name, x in sums.items()}, pooling))
    is_tested = np.zeros(sums[WEIGHT].shape[1], bool)
    is_tested[scored] = sums[WEIGHT][0, scored] > 0
    for name, values in of_nodes.items():
        ranking = of_nodes[name if name.endswith(("loss", "accuracy")) else REPORTED]
        order = np.argsort(ranking[is_tested] * (-1 if name.endswith("accuracy") else 1))
        found[f"{name}_nodes"] = values
        found[f"{name}_node_mean"] = values[is_tested].mean()
        worst = order[-math.ceil(len(order) / 10) :]
        found[f"{name}_worst_tenth"] = values[is_tested][worst].mean()
    return dict(sorted(found.items()))


def _metrics(sums: Sums, pooling: Pooling | None) -> dict[str, np.ndarray]:
    weight = np.where(sums[WEIGHT] > 0, sums[WEIGHT], np.nan)
    means = {name: x / weight for name, x in sums.items() if name not in (WEIGHT, SUMS)}
    if pooling is None:
        return means
    return means | pooling.metrics(sums[SUMS] / weight[..., None], weight, means)
