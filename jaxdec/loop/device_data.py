"""Keeps data that fits on the accelerator, so that the host sends only indices."""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.data import resident
from jaxdec.data.indexed import InOrder
from jaxdec.distributed.placement import Placement
from jaxdec.run import device_memory
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.evaluation.own_tests import OwnTests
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
        program = run.program
        if not _may_move(run) or program.shares or (split := run.data.resident) is None:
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
        """Moves each test set that fits too."""
        if _may_move(run):
            sets = evaluation.test_sets.items()
            evaluation.test_sets = {name: self._moved(run, x, step_bytes) for name, x in sets}

    def _moved(self, run: Run, batches: Any, step_bytes: Callable[[], float]) -> Any:
        if isinstance(batches, OwnTests):
            if batches.is_in_memory and _fits(batches.bytes, step_bytes):
                batches.keep_on_devices()
            return batches
        if not (isinstance(batches, InOrder) and batches.is_whole):
            return batches
        split = resident.as_resident(batches.examples)
        if split is None or split.draw or (arrays := self._copy(run, split, step_bytes)) is None:
            return batches
        return _TestBatches(split, arrays, batches.indices(), run.program.placement)

    def _copy(
        self, run: Run, split: resident.Resident, step_bytes: Callable[[], float]
    ) -> PyTree | None:
        placement = run.program.placement
        key = placement.mesh or placement.device, *map(id, jax.tree.leaves(split.arrays))
        if key not in self._copies:
            if not _fits(tree_bytes(split.arrays), step_bytes):
                return None
            split.check()
            self._copies[key] = split.arrays, split.join(split.arrays, placement.replicate)
        return self._copies[key][1]


@dataclasses.dataclass(frozen=True)
class _TestBatches:
    """Batches that the devices make from their `arrays` whenever they are iterated over."""

    split: resident.Resident
    arrays: PyTree
    indices: list[np.ndarray]
    placement: Placement

    def __iter__(self) -> Iterator[data.Batch]:
        for rows in self.indices:
            take = _jitted(self.split.take, self.placement.shared(self.placement.row_specs(rows)))
            yield take(self.arrays, rows[:, np.newaxis].astype(np.int32))


def _may_move(run: Run) -> bool:
    is_allowed = PASS not in run.settings.disable_passes and jax.process_count() == 1
    return is_allowed and device_memory.limit() is not None


def _fits(size: int, step_bytes: Callable[[], float]) -> bool:
    return size <= MAX_SHARE * (device_memory.free() - step_bytes())


@functools.lru_cache(8)
def _jitted(take: Callable[..., data.Batch], sharding: Any) -> Callable[..., data.Batch]:
    return determinism.jit(take, out_shardings=sharding)
