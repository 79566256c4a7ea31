"""Inspects a user's Grain pipeline, and gives it new random numbers in each epoch."""

import copy
from typing import Any

import grain

from jaxdec.data.dataset import ENDLESS

# grain does not export the types of its steps.
_BATCH = type(grain.MapDataset.range(1).batch(1))
_RANDOM_MAP = type(grain.MapDataset.range(1).random_map(lambda x, rng: x, seed=0))
_REPEAT = type(grain.MapDataset.range(1).repeat())
# These steps keep each element in its place.
_IN_PLACE = (
    _RANDOM_MAP,
    type(grain.MapDataset.range(1).map(abs)),
    type(grain.MapDataset.range(1).seed(0)),
)


def is_pipeline(source: Any) -> bool:
    """Returns whether a source is a Grain pipeline with random access."""
    return isinstance(source, grain.MapDataset)


def has_batch(source: Any) -> bool:
    """Returns whether a source is a Grain pipeline whose elements are batches."""
    return _has_step(source, _BATCH)


def has_random_map(source: Any) -> bool:
    """Returns whether a source is a Grain pipeline that draws random numbers."""
    return _has_step(source, _RANDOM_MAP)


def one_epoch(source: Any) -> Any:
    """Returns the first epoch of a Grain pipeline that repeats forever, and any other source as is.

    >>> list(one_epoch(grain.MapDataset.range(3).repeat().map(float)))
    [0.0, 1.0, 2.0]
    """
    step = source
    while isinstance(step, _IN_PLACE):
        (step,) = step.parents
    is_endless = isinstance(step, _REPEAT) and len(source) >= ENDLESS
    return source[: len(step.parents[0])] if is_endless else source


def _has_step(source: Any, kind: type) -> bool:
    """Returns whether a source is a grain pipeline with a step of the given type."""
    if not isinstance(source, grain.MapDataset):
        return False
    # A user's subclass that does not call `super().__init__` has no parents.
    parents = getattr(source, "parents", ())
    return isinstance(source, kind) or any(_has_step(each, kind) for each in parents)


class _Shifted(grain.MapDataset):
    """A grain pipeline whose element i is element `i + offset` of `parent`."""

    def __init__(self, parent: grain.MapDataset, offset: int):
        super().__init__(parent)
        self._offset = offset

    def __len__(self) -> int:
        return len(self._parent)

    def __getitem__(self, index: Any) -> Any:
        return self._parent[index + self._offset]


def in_epoch(step: grain.MapDataset, length: int, epoch: int) -> grain.MapDataset:
    """Returns a copy of a pipeline of `length` examples, with the random numbers of an epoch.

    grain seeds `random_map` by the index, which keeps growing under `repeat()`. Only those steps
    see the larger index here. A `shuffle` would otherwise move examples between nodes, or between
    slices that hold the training and the test data.
    """
    if not _has_step(step, _RANDOM_MAP):
        return step
    step, parents = copy.copy(step), [in_epoch(each, length, epoch) for each in step.parents]
    if not isinstance(step, _RANDOM_MAP):
        step._parents = tuple(parents)
        return step
    offset = epoch * max(length, len(step) if len(step) < ENDLESS else 0)
    step._parents = (_Shifted(parents[0], -offset),)
    return _Shifted(step, offset)
