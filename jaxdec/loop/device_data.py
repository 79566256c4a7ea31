"""Keeps data that fits on the device, so that the host sends only indices.

The user may change the host's arrays in place. They are therefore copied again after the user's
callbacks and `scores`, and stay on the host if other code of the user's runs during training.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.data import changes, resident
from jaxdec.data.dataset import in_whole
from jaxdec.data.indexed import Indexed, InOrder
from jaxdec.distributed.placement import Placement
from jaxdec.loop import callbacks
from jaxdec.run import device_memory
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.run import Run
from jaxdec.xla.calls import determinism
from jaxdec.xla.tracing.jaxprs import calls_python

PASS = "data_on_device"
MAX_SHARE = 0.5  # Of the memory that a step leaves free. Evaluations need some too.

# Returns the batches for the results of `NodeBatches.draws`.
Take = Callable[[np.ndarray], data.Batch]
# Returns a split's arrays on the devices, with the values that they now have on the host.
Copy = Callable[[], PyTree]


class DeviceData:
    """The data on the devices. The runs of a study share it."""

    def __init__(self) -> None:
        # By the devices and the ids of the host's arrays, which holding them keeps unique.
        self._copies: dict[Hashable, Copy] = {}

    def train(self, run: Run, step_bytes: Callable[[], float]) -> Take | None:
        """Moves a run's training data, unless it must stay on the host.

        `step_bytes` returns the memory that a step takes on each device.
        """
        program = run.program
        if program.shares or (split := run.data.resident) is None or not _may_move(run, split):
            return None
        if tree_bytes(split.arrays) > _steps_per_copy(run) * tree_bytes(program.abstract_batch()):
            return None  # Sending the batches takes less time.
        if (arrays := self._copy(run, split, step_bytes)) is None:
            return None
        if program.placement.mesh is None:
            take = _jitted(split.take, None)
            return lambda draws: take(arrays(), draws)
        take = _jitted(split.take, jax.tree.leaves(program.abstract_batch())[0].sharding)
        return lambda draws: take(arrays(), program.placement.put_batch(draws))

    def move_tests(self, run: Run, evaluation: Evaluation, step_bytes: Callable[[], float]) -> None:
        """Moves each test set that fits too."""
        sets = evaluation.test_sets.items()
        evaluation.test_sets = {name: self._moved(run, x, step_bytes) for name, x in sets}

    def _moved(self, run: Run, batches: Any, step_bytes: Callable[[], float]) -> Any:
        if isinstance(batches, OwnTests):
            if batches.is_in_memory and _may_move(run) and _fits(batches.bytes, step_bytes):
                batches.keep_on_devices()
            return batches
        if not (isinstance(batches, InOrder) and batches.is_whole):
            return batches
        split = resident.as_resident(batches.examples)
        if split is None or split.draw or not _may_move(run, split):
            return batches
        if (arrays := self._copy(run, split, step_bytes)) is None:
            return batches
        return _TestBatches(split, arrays, batches.indices(), run.program.placement)

    def _copy(
        self, run: Run, split: resident.Resident, step_bytes: Callable[[], float]
    ) -> Copy | None:
        placement = run.program.placement
        key = placement.mesh or placement.device, *map(id, jax.tree.leaves(split.arrays))
        if key not in self._copies:
            if not _fits(tree_bytes(split.arrays), step_bytes):
                return None

            @changes.cached
            def copy() -> PyTree:
                split.check()
                return split.join(split.arrays, placement.replicate)

            copy()  # Whether further data fits depends on it.
            self._copies[key] = copy
        return self._copies[key]


@dataclasses.dataclass(frozen=True)
class _TestBatches:
    """Batches that the devices make from their `arrays` whenever they are iterated over."""

    split: resident.Resident
    arrays: Copy
    indices: list[np.ndarray]
    placement: Placement

    def __iter__(self) -> Iterator[data.Batch]:
        for rows in self.indices:
            take = _jitted(self.split.take, self.placement.shared(self.placement.row_specs(rows)))
            yield take(self.arrays(), rows[:, np.newaxis].astype(np.int32))


def _may_move(run: Run, split: resident.Resident | None = None) -> bool:
    is_allowed = PASS not in run.settings.disable_passes and jax.process_count() == 1
    placement = run.program.placement
    if placement.platform == "cpu":  # The devices of a mesh would each copy it in the same memory.
        gains = placement.mesh is None and split is not None and split.gains_on_cpu
    else:
        gains = device_memory.limit() is not None
    if not (is_allowed and gains):
        return False
    return not (_reads_with_users_code(run) or _loss_calls_python(run))


def _reads_with_users_code(run: Run) -> bool:
    """Returns whether some data comes from an iterator, or from a class of the user's."""
    own = (x for _, parts in run.data.dataset.own_tests(run.data.own_nodes) for x in parts)
    splits = (x for x in (*run.data.named_sources().values(), *own) if hasattr(x, "take"))
    wholes = (in_whole(each, np.zeros(0, int))[0] for each in splits)
    return bool(run.data.streams()) or any(
        x.is_on_demand if isinstance(x, Indexed) else not type(x).__module__.startswith("jaxdec.")
        for x in wholes
    )


def _loss_calls_python(run: Run) -> bool:
    """Returns whether the user's model or loss has a host callback, such as `io_callback`."""
    program, model = run.program, run.program.objective.pure
    if run.settings.model_name is not None:
        return False
    if calls_python not in run.shared:
        forward = jax.make_jaxpr(lambda *arguments: program.objective(*arguments, train=True))
        parts = run.settings.accumulate
        microbatch = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((len(x) // parts, *x.shape[1:]), x.dtype),
            program.batches[0],
        )
        arrays = model.params, model.statistics, model.frozen, microbatch
        run.shared[calls_python] = calls_python(
            forward(*arrays, jax.eval_shape(jax.random.key, 0)).eqns
        )
    return run.shared[calls_python]


def _steps_per_copy(run: Run) -> int:
    """Returns how many steps use a copy of the training data before it has to be renewed."""
    is_kept = all(map(callbacks.is_built_in, run.task.callbacks))
    return run.settings.steps if is_kept else min(run.settings.steps, run.settings.eval_every)


def _fits(size: int, step_bytes: Callable[[], float]) -> bool:
    if device_memory.limit() is None:  # `step_bytes` would wait for a compilation.
        return True
    return size <= MAX_SHARE * (device_memory.free() - step_bytes())


@functools.lru_cache(8)
def _jitted(take: Callable[..., data.Batch], sharding: Any) -> Callable[..., data.Batch]:
    return determinism.jit(take, out_shardings=sharding)
