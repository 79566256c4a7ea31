"""Keeps training data that fits on the accelerator, so that the host sends only indices."""

import functools
from collections.abc import Callable, Hashable
from typing import Any

import jax
import numpy as np

from jaxdec import data
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.data import resident
from jaxdec.loop.data_order import DataOrder
from jaxdec.loop.reporting.throughput import count_tokens
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.step_loop import Loader
from jaxdec.run import device_memory
from jaxdec.run.run import Run
from jaxdec.xla import determinism

PASS = "data_on_device"
MAX_SHARE = 0.5  # Of the memory that a step leaves free. Evaluations need some too.

# Host arrays and their copies, by the devices and the arrays' ids, which holding them keeps unique.
Copies = dict[Hashable, tuple[PyTree, PyTree]]


def loader(context: RunContext, step_bytes: Callable[[], int], copies: Copies) -> Loader | None:
    """Returns a loader of single batches on the devices, or None if the data stays on the host.

    `step_bytes` returns the memory that a step takes on each device. `copies` holds the data of the
    runs that train at the same time.
    """
    run, placement = context.run, context.run.program.placement
    if (split := _movable(run)) is None:
        return None
    key = placement.mesh or placement.device, *map(id, jax.tree.leaves(split.arrays))
    if key not in copies:
        if tree_bytes(split.arrays) > MAX_SHARE * (device_memory.free() - step_bytes()):
            return None
        split.check()
        copies[key] = split.arrays, placement.replicate(split.arrays)
    _, arrays = copies[key]
    order = DataOrder(run.data, int(context.state.step), context.position)
    take = _jitted(split.take, jax.tree.leaves(run.program.abstract_batch())[0].sharding)

    def load(step: int, count: int) -> data.Batch:
        draws = order.draws(step, split.draw)
        return take(arrays, draws if placement.mesh is None else placement.put_batch(draws))

    return load


def _movable(run: Run) -> resident.Resident | None:
    """Returns the training split, if the run's devices could make its batches."""
    train = run.data.dataset.train
    if PASS in run.settings.disable_passes or device_memory.limit() is None:
        return None
    if train is None or run.data.shares or jax.process_count() > 1:
        return None
    if (split := resident.of(train)) is None:
        return None
    batch = jax.tree.map(lambda x: x[np.newaxis], train.take(np.zeros(1, int)))
    return None if count_tokens(batch) else split  # The host counts the tokens of each batch.


@functools.lru_cache(8)
def _jitted(take: Callable[..., data.Batch], sharding: Any) -> Callable[..., data.Batch]:
    return determinism.jit(take, out_shardings=sharding)
