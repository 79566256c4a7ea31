"""Combines what the batches of a test set yield, as they come."""

import collections
import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.indexed import InOrder
from jaxdec.distributed.placement import to_host
from jaxdec.run.evaluation.eval_batches import row_count
from jaxdec.run.tasks.objective import WEIGHT, Objective

# Arrays by how they combine and by their name. They may begin with an axis for several models.
Parts = dict[tuple[str, str], np.ndarray]
ROWS = "rows"  # Such parts have the shape [..., rows, numbers], and are concatenated.
_MERGES: dict[str, Callable[[Any, Any], Any]] = {
    "sum": np.add,
    "prod": np.multiply,
    "max": np.maximum,
    "min": np.minimum,
    "same": lambda first, _: first,
}


class Plan(Protocol):
    """A way to compute some metrics of a test set from its batches."""

    def __call__(
        self, objective: Objective, model: PyTree, batch: PyTree, numbers: jax.Array
    ) -> dict[str, Any]:
        """Runs on the devices. `numbers` are those of the batch's `Position`."""

    def parts(self, outputs: Mapping[str, Any], count: int) -> Parts:
        """Converts the outputs of a call on `count` rows, on the host."""

    def metrics(self, totals: Parts, models: int) -> dict[str, np.ndarray]:
        """Returns the metrics of several models, given their parts of all batches together."""


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Position:
    """The place of a batch in its test set, and what to compute from it.

    Attributes:
      numbers: The index of the batch, that of its first row, and its rows without padding.
    """

    numbers: Any  # int32 [3]
    plan: Plan = dataclasses.field(metadata={"static": True})

    @classmethod
    def of(cls, plan: Plan, number: int, first: int, count: int) -> "Position":
        """Returns a position with the given `numbers`."""
        return cls(np.array([number, first, count], np.int32), plan)


class Pass(NamedTuple):
    """One pass over the batches of a test set.

    Attributes:
      name: The name of the test set.
      plan: What it computes.
      size: The number of rows to which batches are padded, if the plan allows padding.
      is_estimate: Whether its metrics are estimates.
      bytes: The memory that one model takes for a batch, if that is not bounded by training's.
      instead: Returns the pass for all metrics that replaces it if its plan proves wrong.
    """

    name: str
    plan: Plan
    size: int = 0
    is_estimate: bool = False
    bytes: int = 0
    instead: Callable[[str], "Pass"] | None = None

    def batches(
        self, batches: Iterable[PyTree], share: slice = slice(None)
    ) -> Iterator[tuple[PyTree, Position]]:
        """Yields some of the batches, padded and with their positions."""
        chosen: Iterable[tuple[PyTree, Position]]
        if isinstance(batches, InOrder):  # The other batches are not even read.
            numbers = range(len(batches))[share]
            chosen = zip(batches.only(numbers), self.positions(batches)[share], strict=True)
        else:
            chosen = itertools.islice(self._placed(batches), share.start, share.stop, share.step)
        return ((padded(batch, self.size), position) for batch, position in chosen)

    def positions(self, batches: InOrder) -> list[Position]:
        """Returns the positions of batches without reading them."""
        return [Position.of(self.plan, i, a, b - a) for i, (a, b) in enumerate(batches.ranges)]

    def _placed(self, batches: Iterable[PyTree]) -> Iterator[tuple[PyTree, Position]]:
        first = 0
        for number, batch in enumerate(batches):
            yield batch, Position.of(self.plan, number, first, count := row_count(batch))
            first += count


def padded(batch: PyTree, size: int) -> PyTree:
    """Repeats the last row of a batch until it has `size` rows."""

    def pad(x: Any) -> Any:
        widths = [(0, size - len(x))] + [(0, 0)] * (x.ndim - 1)
        return (jnp if isinstance(x, jax.Array) else np).pad(x, widths, "edge")

    return jax.tree.map(pad, batch) if row_count(batch) < size else batch


class Tally:
    """The parts of the batches so far, of one model or of each node's."""

    def __init__(self) -> None:
        self._merged: Parts = {}
        self._rows: dict[tuple[str, str], dict[int, np.ndarray]] = collections.defaultdict(dict)
        self._pending: list[tuple[Mapping[str, Any], Position]] = []

    def add(self, outputs: Mapping[str, Any], position: Position) -> None:
        """Adds the outputs of a batch, which the devices may still be computing."""
        self._pending.append((outputs, position))

    def wait(self) -> "Tally":
        """Waits for the outputs, and merges them."""
        for outputs, position in self._pending:
            _, first, count = map(int, position.numbers)
            for key, x in position.plan.parts(jax.tree.map(to_host, outputs), count).items():
                if key[0] == ROWS:
                    self._rows[key][first] = x
                else:
                    self._merge(key, x)
        self._pending.clear()
        return self

    def _merge(self, key: tuple[str, str], x: np.ndarray) -> None:
        with np.errstate(invalid="ignore", over="ignore"):
            self._merged[key] = _MERGES[key[0]](self._merged[key], x) if key in self._merged else x

    def as_message(self) -> Any:
        """Returns the tally as plain data, which can be sent to other processes."""
        merged = {key: np.asarray(x) for key, x in self.wait()._merged.items()}
        return merged, dict(self._rows)

    @classmethod
    def joined(cls, messages: Iterable[Any]) -> "Tally":
        """Returns the tally of the batches of several, given each `as_message`."""
        found = cls()
        for merged, rows in messages:
            for key, x in merged.items():
                found._merge(key, x)
            for key, x in rows.items():
                found._rows[key] |= x
        return found

    def totals(self) -> Parts:
        """Returns the parts of all batches together."""
        rows = self.wait()._rows
        ordered = {key: [x[first] for first in sorted(x)] for key, x in rows.items()}
        return self._merged | {key: np.concatenate(x, -2) for key, x in ordered.items()}


def metrics_of(plan: Plan, one: Tally, several: Tally | None = None, n: int = 0) -> Sequence[Any]:
    """Returns the metrics of one model, and with `several` also those of `n` more, stacked."""
    stacked = {key: np.asarray(x)[np.newaxis] for key, x in one.totals().items()}
    if several is not None:
        stacked = {k: np.concatenate([stacked[k], x]) for k, x in several.totals().items()}
    found = plan.metrics(stacked, n + 1)
    found.pop(WEIGHT, None)
    return {k: x[0, ...] for k, x in found.items()}, {k: x[1:] for k, x in found.items()}
