"""Keeps data that fits on the accelerator, so that the host sends only indices."""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.data import resident
from jaxdec.data.indexed import InOrder
from jaxdec.loop.reporting.throughput import count_tokens
from jaxdec.run import device_memory
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.run import Run
from jaxdec.xla.calls import determinism

PASS = "data_on_device"
MAX_SHARE = 0.5  # Of the memory that a step leaves free. Evaluations need some too.

# Returns the batches for the results of `NodeBatches.draws`.
Take = Callable[[np.ndarray], data.Batch]


class DeviceData:
    """The data on the devices. The runs of a study share it."""

    def __init__(self) -> None:
        # By the devices and the ids of the host's arrays, which holding them keeps unique.
        self._copies: dict[Hashable, tuple[PyTree, PyTree]] = {}

    def train(self, run: Run, step_bytes: Callable[[], float]) -> Take | None:
        """Moves a run's training data, unless it must stay on the host.

        `step_bytes` returns the memory that a step takes on each device.
        """
        program, split = run.program, run.data.resident
        if split is None or program.shares or _has_padded_text(run):
            return None
        if tree_bytes(split.arrays) > run.settings.steps * tree_bytes(program.abstract_batch()):
            return None  # Sending the run's batches takes less time.
        if (arrays := self._copy(run, split, step_bytes)) is None:
            return None
        if program.placement.mesh is None:
            return functools.partial(_jitted(split.take, None), arrays)
        take = _jitted(split.take, jax.tree.leaves(program.abstract_batch())[0].sharding)
        return lambda draws: take(arrays, program.placement.put_batch(draws))

    def move_tests(self, run: Run, evaluation: Evaluation, step_bytes: Callable[[], float]) -> None:
        """Lets the device make the test batches of simulated nodes, if their examples fit too."""

        def moved(batches: Any) -> Iterable[data.Batch]:
            if not isinstance(batches, InOrder) or run.program.placement.mesh is not None:
                return batches
            split = resident.as_resident(batches.examples)
            if split is None or split.draw or not batches.is_whole:
                return batches
            if (arrays := self._copy(run, split, step_bytes)) is None:
                return batches
            take = functools.partial(_jitted(split.take, None), arrays)
            return _TestBatches(take, batches.indices())

        evaluation.test_sets = {name: moved(x) for name, x in evaluation.test_sets.items()}

    def _copy(
        self, run: Run, split: resident.Resident, step_bytes: Callable[[], float]
    ) -> PyTree | None:
        placement = run.program.placement
        if PASS in run.settings.disable_passes or device_memory.limit() is None:
            return None
        if jax.process_count() > 1:
            return None
        key = placement.mesh or placement.device, *map(id, jax.tree.leaves(split.arrays))
        if key not in self._copies:
            if tree_bytes(split.arrays) > MAX_SHARE * (device_memory.free() - step_bytes()):
                return None
            split.check()
            self._copies[key] = split.arrays, split.join(placement.replicate(split.arrays))
        return self._copies[key][1]


@dataclasses.dataclass(frozen=True)
class _TestBatches:
    """Batches that a device makes whenever they are iterated over."""

    take: Take
    indices: list[np.ndarray]

    def __iter__(self) -> Iterator[data.Batch]:
        return (self.take(rows[:, np.newaxis].astype(np.int32)) for rows in self.indices)


def _has_padded_text(run: Run) -> bool:
    """Returns whether counting a batch's tokens needs its values, which the host must then have."""

    def count(value: int) -> int:
        like = run.program.batches[0]
        return count_tokens(
            jax.tree.map(lambda x: np.full((1, *x.shape), value).astype(x.dtype), like)
        )

    return len({count(-1), count(0), count(1)}) > 1


@functools.lru_cache(8)
def _jitted(take: Callable[..., data.Batch], sharding: Any) -> Callable[..., data.Batch]:
    return determinism.jit(take, out_shardings=sharding)
