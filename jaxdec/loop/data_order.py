"""The batches that the steps of a synchronous run take, also after a resize or a skip.

A run splits its examples into one stream per node. When the number of nodes or the batch size
changes, it keeps these streams, and deals their remaining rows anew. See `data.dataset.Dealt`.
With the partition "reshuffled", all nodes share one stream from the start.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdec import data
from jaxdec.data import partition, ranges, sources
from jaxdec.data.dataset import all_pairs
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.data.ranges import Ranges
from jaxdec.data.streams import StreamEndedError, ended_early
from jaxdec.run.run_data import RunData


class DataPosition(NamedTuple):
    """How much of its data a run has used, and what it skips. Each checkpoint records this.

    Attributes:
      nodes: The number of nodes.
      batch_size: The size of the batches that the other fields count.
      rows: For each batch shape, the rows of the batches that were used or skipped. It is empty if
        the number of these batches says as much.
      streams: The number of nodes that the run began with, if it has been resized.
      skipped: The number of batches that were used or skipped, minus the number of steps.
      gaps: The batches that are still to be skipped.
      left_out: For each batch shape, the rows that are in no batch. They were gaps when the batch
        size changed.
      named: The `skip_batches` of this run and of those that it continues.
    """

    nodes: int
    batch_size: int
    rows: tuple[int, ...] = ()
    streams: int | None = None
    skipped: int = 0
    gaps: Ranges = ()
    left_out: tuple[Ranges, ...] = ()
    named: Ranges = ()

    @classmethod
    def from_json(cls, fields: dict[str, Any], step: int, config: dict[str, Any]) -> "DataPosition":
        """Reads the position of a checkpoint. What `fields` omits follows from its run's config."""
        position = cls(**{"batch_size": config["batch_size"]} | fields)
        position = position._replace(
            rows=tuple(position.rows),
            gaps=ranges.parse(position.gaps),
            left_out=tuple(map(ranges.parse, position.left_out)),
            named=ranges.parse(position.named),
        )
        return position.skipping(ranges.parse(config["skip_batches"]), step)

    def skipping(self, steps: Ranges, start: int) -> "DataPosition":
        """Adds the ranges of steps that were not named before. This is the position at `start`."""
        new = tuple(each for each in steps if each not in self.named)
        ahead = [(a + self.skipped, b + self.skipped) for a, b in new if a >= start]
        return self._replace(gaps=ranges.add(self.gaps, ahead), named=self.named + new)


class DataOrder:
    """The batches of this process's nodes.

    Args:
      run_data: The run's data.
      start: The step at which it starts.
      saved: Its position at that step, if it starts from a checkpoint.
    """

    def __init__(self, run_data: RunData, start: int = 0, saved: DataPosition | None = None):
        self._run_data = run_data
        self._start = start
        sizes: Any = {"nodes": run_data.settings.nodes, "batch_size": run_data.settings.batch_size}
        saved = (saved or DataPosition(**sizes)).skipping(run_data.settings.skip_batches, start)
        if run_data.has_random_access:
            saved = _for_nodes(run_data, _in_rows(run_data, start, saved))
        else:
            saved = _in_whole_batches(run_data, start, saved)
        self._first = saved._replace(**sizes)

    def position(self, step: int) -> DataPosition:
        """Returns the position after `step` steps."""
        index = self.index(step - 1) + 1
        rows = self._offsets + self._rows_before(index) if self._first.rows else ()
        gaps = tuple(gap for gap in self._first.gaps if gap[0] >= index)
        return self._first._replace(rows=tuple(map(int, rows)), skipped=index - step, gaps=gaps)

    def index(self, step: int) -> int:
        """Returns the index of the batch that follows `step` steps."""
        return ranges.original(step + self._first.skipped, self._first.gaps)

    def skip_used(self) -> None:
        """Reads the used batches of iterators, which gives them their `latest` ones."""
        used = self.index(self._start - 1) + 1
        for each in self._run_data.streams():
            list(each.after(used, used, each.rows))

    def batches(self, first: int = 0) -> Iterator[data.Batch]:
        """Yields the batches of the remaining steps, but of none before `first`."""
        step, steps = max(first, self._start), self._run_data.settings.steps
        try:
            for span in self._spans(step, steps):
                drawn = sources.drawn(self._batches, span.start, self._run_data.budget)
                for batch in itertools.islice(drawn, len(span)):
                    yield batch
                    step += 1
        except StreamEndedError as error:  # Its advice counts the skipped batches as steps.
            raise ended_early(error.ending, steps, step) from None

    def of_steps(self, first: int, count: int) -> data.Batch:
        """Returns the batches of consecutive steps. See `NodeBatches.of_steps`."""
        spans = self._spans(first, first + count)
        parts = [self._batches.of_steps(span.start, len(span)) for span in spans]
        return parts[0] if len(parts) == 1 else jax.tree.map(lambda *x: np.concatenate(x), *parts)

    def draws(self, first: int, count: int) -> np.ndarray:
        """Returns what a device needs to make `of_steps`. See `NodeBatches.draws`."""
        split, steps = self._run_data.resident, np.concatenate(self._spans(first, first + count))
        assert split is not None
        return self._batches.draws(*all_pairs(steps, len(self._run_data.source_nodes)), split.draw)

    def _spans(self, first: int, end: int) -> list[range]:
        """Returns the batches of a range of steps, as ranges of indices."""
        low, high = self.index(first), self.index(end - 1) + 1
        edges = [low, *(x for gap in self._first.gaps for x in gap if low < x < high), high]
        return list(map(range, edges[::2], edges[1::2]))

    @functools.cached_property
    def _rows_before(self) -> Callable[[int], tuple[int, ...]]:
        return _row_counter(self._run_data, self._first)

    @functools.cached_property
    def _offsets(self) -> np.ndarray:
        """For each batch shape, the further rows that batches of other sizes have taken."""
        return np.subtract(self._first.rows, self._rows_before(self._start + self._first.skipped))

    @functools.cached_property
    def _batches(self) -> Any:
        run_data, first = self._run_data, self._first
        batches = run_data.node_batches(
            run_data.source_nodes, self.index(run_data.settings.steps - 1) + 1
        )
        if not (first.rows and (first.streams or any(self._offsets) or any(first.left_out))):
            return batches
        if run_data.dataset.train is None:
            left_out = ranges.scale_ranges(first.left_out[0], 1, over=first.nodes)
            batches.shift(int(self._offsets[0]) // first.nodes, left_out)
        else:
            parts = _iid_parts(run_data, first.streams) if first.streams else run_data.parts
            batches.deal(parts, self._start + first.skipped, first.rows, first.left_out)
        return batches


def _in_rows(run_data: RunData, step: int, saved: DataPosition) -> DataPosition:
    """Counts the rows of a position. If the run has other batches, its gaps become rows too."""
    counter = functools.cache(functools.partial(_row_counter, run_data, saved))
    index = step + saved.skipped
    if len(saved.rows) != len(run_data.batch_shapes):
        saved = saved._replace(rows=counter()(index), left_out=())
    left_out = saved.left_out or ((),) * len(run_data.batch_shapes)
    is_same = saved.batch_size == run_data.settings.batch_size
    if isinstance(run_data.dataset, PairsDataset) or run_data.dataset.train is None:
        is_same &= saved.nodes == run_data.settings.nodes
    if is_same or not saved.gaps:
        return saved._replace(left_out=left_out)
    rows_before = counter()
    edges = np.array([[rows_before(a), rows_before(b)] for a, b in saved.gaps])  # [gap, 2, shape]
    edges += np.subtract(saved.rows, rows_before(index))
    by_shape = np.moveaxis(edges, 2, 0).tolist()
    return saved._replace(gaps=(), left_out=tuple(map(ranges.add, left_out, by_shape)))


def _for_nodes(run_data: RunData, saved: DataPosition) -> DataPosition:
    """Keeps the streams of shared IID data. With other data, each node stays in its own stream."""
    train, nodes = run_data.dataset.train, run_data.settings.nodes
    streams = saved.streams or saved.nodes
    if run_data.has_shared_iid_data and streams <= len(train or ()):
        return saved._replace(streams=None if streams == nodes else streams)
    # A node's own data stay the same after a resize, whereas a partition is made again.
    shares = saved.nodes if train is None else nodes
    return saved._replace(
        streams=None,
        rows=tuple(x // shares * nodes for x in saved.rows),
        left_out=tuple(
            ranges.scale_ranges(ranges.scale_ranges(x, 1, shares), nodes) for x in saved.left_out
        ),
    )


def _in_whole_batches(run_data: RunData, step: int, saved: DataPosition) -> DataPosition:
    """Converts a position for an iterator. It skips each batch with a used or skipped row."""
    old, new = saved.batch_size, run_data.settings.batch_size
    if saved.nodes != run_data.settings.nodes and not run_data.draws_in_order:
        old = new  # The nodes' own iterators may have kept their batches.
    index = math.ceil((step + saved.skipped) * old / new)
    gaps = ranges.add(
        (), [(max(a, index), b) for a, b in ranges.scale_ranges(saved.gaps, old, new)]
    )
    return saved._replace(rows=(), streams=None, skipped=index - step, gaps=gaps, left_out=())


def _row_counter(run_data: RunData, sizes: DataPosition) -> Callable[[int], tuple[int, ...]]:
    """Returns a function from a number of batches with these sizes to their rows, by shape."""
    if not isinstance(run_data.dataset, PairsDataset):
        return lambda batches: (batches * sizes.batch_size,)
    settings = dataclasses.replace(
        run_data.settings, node_batch_size=sizes.batch_size // sizes.nodes
    )
    parts = run_data.parts if sizes.nodes == settings.nodes else _iid_parts(run_data, sizes.nodes)
    return settings.batches(run_data.dataset, parts).rows_before


def _iid_parts(run_data: RunData, streams: int) -> list[np.ndarray]:
    assert run_data.dataset.train is not None
    is_reshuffled = run_data.settings.config.data.partition == "reshuffled"
    split = partition.reshuffled if is_reshuffled else partition.iid
    return split(np.zeros(len(run_data.dataset.train), int), streams, run_data.settings.seed)
