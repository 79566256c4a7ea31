"""The batches that the steps of a synchronous run take, also after a resize or a skip.

A run splits its examples into one stream per node. When the number of nodes changes, it keeps these
streams, and deals their remaining rows to the new nodes. See `data.dataset.Dealt`.
"""

import dataclasses
import functools
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdec import data
from jaxdec.data import partition, sources
from jaxdec.training.run import Run


class Position(NamedTuple):
    """How much of its data a run has used. Each checkpoint records this."""

    nodes: int
    rows: tuple[int, ...]  # The rows used or skipped, per batch shape. Empty unless shared and IID.
    streams: int | None = None  # The nodes that the run began with, if it has been resized.
    skipped: int = 0  # The number of skipped batches.

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> "Position":
        """Reverses `_asdict` and the conversion to JSON."""
        return cls(**fields | {"rows": tuple(fields["rows"])})


def undisturbed(run: Run, step: int, nodes: int, batch_size: int) -> Position:
    """Returns the position after `step` steps of `nodes` nodes, without a resize or a skip."""
    if nodes == run.settings.nodes or not _can_deal(run, nodes):
        return Position(nodes, ())
    settings = dataclasses.replace(run.settings, node_batch_size=round(batch_size / nodes))
    return Position(nodes, settings.batches(run.dataset, _parts(run, nodes)).rows_before(step))


class DataOrder:
    """The batches of this process's nodes.

    Args:
      run: The run.
      start: The step at which it starts.
      saved: Its position at that step, if it starts from a checkpoint.
    """

    def __init__(self, run: Run, start: int = 0, saved: Position | None = None):
        self._run = run
        self._start = start
        self._saved = saved = saved or Position(run.settings.nodes, ())
        first, end = run.settings.skip_batches or (0, 0)
        self._gap_at = first
        # The saved position includes a gap that the run has passed.
        self._gap = end - first if first >= start else 0
        streams = saved.streams or saved.nodes
        is_resized = saved.streams is not None or saved.nodes != run.settings.nodes
        deals = is_resized and _can_deal(run, streams) and len(saved.rows) == run.batch_shapes
        self._streams = streams if deals else None

    def position(self, step: int) -> Position:
        """Returns the position after `step` steps."""
        nodes = self._run.settings.nodes
        index = self._index(step - 1) + 1
        rows = self._batches.rows_before(index) if _can_deal(self._run, nodes) else ()
        return Position(nodes, rows, self._streams, index - step)

    def batches(self) -> Iterator[data.Batch]:
        """Returns the batches of the remaining steps."""
        steps = self._run.settings.steps
        if not self._gap:
            return self._drawn(self._start)
        spans = self._spans(self._start, steps)
        drawn = (itertools.islice(self._drawn(span.start), len(span)) for span in spans)
        return itertools.chain.from_iterable(drawn)

    def of_steps(self, first: int, count: int) -> data.Batch:
        """Returns a table's batches of consecutive steps. See `NodeBatches.of_steps`."""
        spans = self._spans(first, first + count)
        parts = [self._batches.of_steps(self._index(span.start), len(span)) for span in spans]
        return parts[0] if len(parts) == 1 else jax.tree.map(lambda *x: np.concatenate(x), *parts)

    def _index(self, step: int) -> int:
        """Returns the index of the batch that follows `step` steps."""
        return step + self._saved.skipped + (self._gap if step >= self._gap_at else 0)

    def _spans(self, first: int, end: int) -> list[range]:
        """Splits a range of steps into those before the gap and those after it."""
        if first < self._gap_at < end:
            return [range(first, self._gap_at), range(self._gap_at, end)]
        return [range(first, end)]

    def _drawn(self, step: int) -> Iterator[data.Batch]:
        return sources.drawn(self._batches, self._index(step), self._run.budget)

    @functools.cached_property
    def _batches(self) -> Any:
        run, saved = self._run, self._saved
        batches = run.node_batches(run.own_nodes, self._index(run.settings.steps))
        if self._streams is not None:
            batches.deal(_parts(run, self._streams), self._start + saved.skipped, saved.rows)
        return batches


def _can_deal(run: Run, streams: int) -> bool:
    """Returns whether any node may take any example, and the examples fill `streams` streams."""
    train = run.dataset.train
    return train is not None and run.config.data.partition == "iid" and streams <= len(train)


def _parts(run: Run, streams: int) -> list[np.ndarray]:
    assert run.dataset.train is not None
    return partition.iid(run.dataset.train.groups, streams, run.settings.seed)
