"""Reads a user's iterator of batches, and splits each batch across nodes."""

import collections
import contextlib
import functools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec.data.dataset import (
    Batch,
    abstract_batch,
)
from jaxdec.data.normalize import Normalizer, format_shapes, leading_sizes, named_arrays
from jaxdec.errors import ConfigError

MANY_SHAPES = 16  # distinct batch shapes, above which the user is told about compilation


class StreamEndedError(ConfigError):
    """An iterator has fewer batches than the run needs."""

    ending: str  # Which iterator ended, and when.


def ended_early(ending: str, steps: int, possible: int) -> StreamEndedError:
    """Returns the error for an iterator that lasts for only `possible` of the run's `steps`."""
    error = StreamEndedError(
        f"{ending}, but steps={steps}; set steps={possible}, or use a source that repeats"
    )
    error.ending = ending
    return error


class Stream:
    """A sequential source of batches. All have the same keys, but array shapes may differ.

    Args:
      source: an iterator, or an iterable that is iterated again for each epoch.
      name: the source's name in error messages.
      rows: the number of examples in a full batch.
      normalizer: converts each batch to NumPy arrays.
    """

    def __init__(
        self, source: Iterable[Any], name: str, rows: int, normalizer: Normalizer | None = None
    ):
        self.source, self._name, self.rows = source, name, rows
        self._normalizer = normalizer or Normalizer()
        self._iterator, self._position = iter(source), 0
        self.is_skipping = False  # Whether `after` is reading batches that an earlier run used.
        self.latest = collections.deque[Batch](maxlen=0)  # Recalibration makes room for some.
        self._early: dict[int, Batch | None] = {}  # What was read while `rewinding`, by step.
        self._rewinds = False

    @functools.cached_property
    def first(self) -> Batch:
        """The first batch. Reading it does not remove it from the stream."""
        first = self._read()
        if first is None:
            raise ConfigError(f"{self._name} yields no batch; pass a non-empty source")
        if len(leading_sizes(first)) == 1 and leading_sizes(first) != [self.rows]:
            raise ConfigError(
                f"{self._name} yields batches of {leading_sizes(first)[0]} examples, but "
                f"batch_size requires {self.rows}; change batch_size or the source's batch size"
            )
        return jax.tree.map(np.copy, first)

    @contextlib.contextmanager
    def rewinding(self) -> Iterator[None]:
        """Keeps the first batches, which the block reads, so that `after` yields them again."""
        self._rewinds = True
        yield
        self._rewinds, self._position = False, 0

    def _next(self, step: int) -> Batch | None:
        batch = self._early.pop(step) if step in self._early else self._read()
        if self._rewinds:  # The source may reuse its arrays.
            self._early[step] = jax.tree.map(np.copy, batch)
        return batch

    def _read(self) -> Batch | None:
        batch = next(self._iterator, None)
        if batch is None and not isinstance(self.source, Iterator):
            self._iterator = iter(self.source)
            batch = next(self._iterator, None)
        if batch is None:
            return None
        batch = self._normalizer.batch(batch, self._name, self.rows)
        if 0 in leading_sizes(batch):
            raise self.not_divisible(batch)
        return self._normalizer.check_integers(batch, self._name)

    def not_divisible(self, batch: Batch) -> ConfigError:
        """Returns the error for a batch whose arrays cannot be split into one row per example."""
        return ConfigError(
            f"a batch of {self._name} has {format_shapes(batch)}; give every array one row per "
            "example, or pass whole batches, such as graphs, by jaxdec.each_node without accumulate"
        )

    def after(self, start: int, steps: int, multiple: int = 1) -> Iterator[Batch]:
        """Yields the batches from step `start` on, padded to a multiple of `multiple` examples.

        An iterator cannot go back. If an earlier call has read beyond `start`, as when a run rolls
        back after losing a worker, the batches continue from where that call stopped.

        Raises:
          ConfigError: a batch has other keys than the first batch, or the source has fewer than
            `steps` batches.
        """
        shapes = set()
        for step in range(min(start, self._position), steps):
            self._position, self.is_skipping = step + 1, step < start
            first = self.first  # It must be read before the others.
            batch = self._next(step) if step else first
            if batch is None:
                raise ended_early(f"{self._name} ended after {step} batches", steps, step)
            structures = {jax.tree.structure(batch), jax.tree.structure(first)}
            if (
                len(structures) > 1
                and named_arrays(batch).keys() != named_arrays(self.first).keys()
            ):
                raise ConfigError(
                    f"batch {step} of {self._name} has {format_shapes(batch)}, and the first has "
                    f"{format_shapes(self.first)}; give all batches the same columns (keys)"
                )
            if self.latest.maxlen and step >= start - self.latest.maxlen:
                # Copied, because a loader may reuse its buffers.
                self.latest.append(jax.tree.map(np.copy, self._filled(batch, multiple)))
            if step < start:
                continue
            batch = self._filled(batch, multiple)
            shapes.add(tuple(x.shape for x in jax.tree.leaves(batch)))
            if len(shapes) > MANY_SHAPES:
                self._normalizer.note(
                    f"{self._name} has more than {MANY_SHAPES} batch shapes, and each is compiled "
                    "separately; pad to a few lengths to save time"
                )
            yield batch

    def _filled(self, batch: Batch, multiple: int) -> Batch:
        rows, *others = leading_sizes(batch)
        if others and len(leading_sizes(self.first)) == 1:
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
    """Splits each batch of a stream evenly across nodes.

    Args:
      stream: the source of global batches.
      total: the number of nodes in the whole run.
      nodes: the indices of the nodes whose parts of each batch are returned.
      steps: number of batches.
      shares: the number of equal parts into which a node's batch must be divisible: the number of
        microbatches times the number of devices per node.
      full: whether to pad short batches to the full size by repeating examples.
    """

    distinct_shapes = 1
    has_random_access = False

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
        if total * shares > 1 and len(leading_sizes(stream.first)) > 1:
            raise stream.not_divisible(stream.first)
        self._multiple = stream.rows if full else total * shares
        self._stream, self._total, self._nodes, self._steps = stream, total, list(nodes), steps

    def abstract(self, shape: int = 0) -> Batch:
        del shape  # only the first is known in advance
        return jax.tree.map(lambda x: abstract_batch(x, len(x) // self._total), self._stream.first)

    def after(self, start: int) -> Iterator[Batch]:
        return map(self._split, self._stream.after(start, self._steps, self._multiple))

    def _split(self, batch: Batch) -> Batch:
        return jax.tree.map(lambda x: x.reshape(self._total, -1, *x.shape[1:])[self._nodes], batch)
