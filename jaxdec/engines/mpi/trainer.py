"""Trains a run whose nodes are MPI processes, and starts it again if elastic and one dies."""

import gc
from collections.abc import Callable
from typing import Any

from jaxdec import storage
from jaxdec.distributed.world import World
from jaxdec.engines.mpi import recovery, result
from jaxdec.engines.mpi.store import MpiStore
from jaxdec.loop.lifecycle import console_for, start_run
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.store import Store
from jaxdec.run.run import Run


def train(
    run: Run,
    folder: storage.Path | None,
    loop: Callable[[RunContext, World], dict[str, Any] | None],
    world: World,
) -> Store:
    """Trains a run with an engine's training `loop`, and returns its store."""
    if folder is None:
        result.warn_if_too_large(run.program, world)

    def attempt(snapshots: recovery.Snapshots | None) -> Store:
        current = run
        if snapshots and snapshots.lost:
            gc.collect()  # The interrupted attempt's state is still on the device.
            current = recovery.for_survivors(run, snapshots)
        store = MpiStore(current, folder, world, snapshots)
        with start_run(store) as context:
            if context is not None:
                store.measured = loop(snapshots.attach(context) if snapshots else context, world)
        gc.collect()  # Frees the engine's state and buffers before the result is read.
        return store

    if not (run.settings.elastic and run.settings.traits.is_synchronous):
        return attempt(None)
    if obstacle := recovery.obstacle(run.settings, world):
        message = f"the run stops if a worker dies, because {obstacle}"
        console_for(run.processes).print(message, soft_wrap=True)
        return attempt(None)
    return recovery.train_with_survivors(world, attempt)
