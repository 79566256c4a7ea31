"""Lets all training data count equally, however fast each worker is, or warns that it cannot."""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, SupportsIndex

import numpy as np

from jaxdec.data import Batch, prefetch
from jaxdec.data.dataset import NodeBatches, StepsPlan
from jaxdec.errors import warn
from jaxdec.run.run_data import RunData
from jaxdec.workdir.checkpoint import Window

ROTATES = "rotates"  # The key under which a checkpoint records the result of `rotates`.
UNEQUAL = 2.0  # A share of the gradients is far from 1/n if it differs by more than this factor.


def rotates(run_data: RunData, window: Window | None = None) -> bool:
    """Returns whether the workers take turns on all parts of the data, as on shared IID data.

    `window` holds the counters of a checkpoint. A run that began with fixed parts keeps them.
    """
    if window:
        return any(window[0].get(ROTATES, ()))
    return run_data.has_shared_iid_data


class Rotation:
    """Gives a worker, as its k-th batch, that of node (worker + k) mod n in synchronous step k.

    No batch is used twice, and equally fast workers see each example once per epoch. The batches
    that a slow worker leaves out are spread over all data, and hold other examples in each epoch.
    """

    def __init__(self, run_data: RunData, worker: int, steps: int):
        self._worker, self._nodes, self._steps = worker, run_data.settings.nodes, steps
        self._of_node = functools.cache(lambda node: run_data.node_batches([node], steps))

    def __len__(self) -> int:
        return self._steps

    def __getitem__(self, step: SupportsIndex) -> Batch:
        return self._source(int(step))[step]

    def after(self, start: int, budget: prefetch.Budget) -> Iterator[Batch]:
        """Returns the batches from number `start` on, which are read ahead within `budget`."""
        first = self._source(start)
        is_indexed = type(first) is NodeBatches
        if is_indexed and prefetch.is_parallel(StepsPlan([first], start).sources, budget):
            turns = [self._source(start + i) for i in range(self._nodes)]
            return prefetch.in_pieces(_RotatingPlan(turns, start), budget)
        return prefetch.prefetch_whole_batches(self, start, budget)

    def _source(self, step: int) -> Any:
        return self._of_node((self._worker + step) % self._nodes)


def all_batches(run_data: RunData) -> tuple[NodeBatches, Callable[..., tuple[Any, Any]]]:
    """Returns all nodes' batches, and a function from workers and numbers to steps and nodes."""
    n, turns = run_data.settings.nodes, rotates(run_data)
    source = run_data.node_batches(None, run_data.settings.steps * n)
    return source, lambda workers, numbers: (numbers, (workers + turns * numbers) % n)


def table_reader(run_data: RunData) -> Callable[[np.ndarray, np.ndarray], Batch]:
    """Returns a function `(workers, numbers)` that stacks these batches of data in memory."""
    source, place = all_batches(run_data)
    return lambda workers, numbers: source.at(*place(workers, numbers))


class _RotatingPlan(StepsPlan):
    """Reads each batch from the next of `turns`."""

    def __init__(self, turns: Sequence[NodeBatches], start: int):
        super().__init__(turns[:1], start)
        self._turns = [StepsPlan([each], start) for each in turns]

    def read(self, batch: int, first: int, last: int, memo: dict[Any, Any]) -> list[Batch]:
        return self._turns[batch % len(self._turns)].read(batch, first, last, memo)


def shares(gradients: Sequence[int]) -> list[float]:
    """Returns each worker's fraction of all gradients, given their counts."""
    total = sum(gradients)
    return [each / total for each in gradients]


def warn_if_unequal(fractions: Sequence[float]) -> bool:
    """Warns if workers with their own data have very unequal `shares`. Returns whether it did."""
    equal, least, most = 1 / len(fractions), min(fractions), max(fractions)
    if equal / UNEQUAL <= least and most <= equal * UNEQUAL:
        return False
    warn(
        f"the workers' shares of the gradients range from {least:.2%} (worker "
        f"{fractions.index(least)}) to {most:.2%} (worker {fractions.index(most)}), and each has "
        "its own data, so the model favours the data of fast workers; give all workers one dataset "
        "with data.partition='iid', or use a synchronous engine"
    )
    return True
