"""The functions with which version 0.2.0 started a run, as adapters of `Processes` and `Store`."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jaxdec import engines, storage
from jaxdec.distributed.world import World
from jaxdec.engines.mpi.checkpoints import SavedNodes
from jaxdec.engines.mpi.recovery import Snapshots
from jaxdec.engines.mpi.store import MpiStore
from jaxdec.training.callbacks import Callback
from jaxdec.training.checkpointing import restore
from jaxdec.training.checkpointing.checkpoint import Window
from jaxdec.training.identity import fingerprint
from jaxdec.training.loop import lifecycle
from jaxdec.training.loop.run_context import RunContext
from jaxdec.training.loop.store import Store
from jaxdec.training.results.result import Result
from jaxdec.training.run import Run
from jaxdec.training.state import TrainState

world = property(lambda run: getattr(run.processes, "world", None))  # Of a `Run`.


class OpenRun(Store):
    """A store, with the inputs of the training loop unless its run has finished."""

    context: RunContext | None = None


def _store(run: Run, folder: Any, world: World | None, snapshots: Snapshots | None = None) -> Any:
    return OpenRun(run, folder) if world is None else MpiStore(run, folder, world, snapshots)


@contextlib.contextmanager
def open_run(
    run: Run,
    folder: storage.Path | None,
    world: World | None,
    callbacks: Sequence[Callback] = (),
    snapshots: Snapshots | None = None,
) -> Iterator[OpenRun]:
    """Checks and locks a run's workdir, and yields the run in its initial or resumed state."""
    store = _store(run, folder, world, snapshots)
    with lifecycle.start_run(store, callbacks) as context:
        store.context = snapshots.attach(context) if snapshots and context else context
        yield store


def train_run(
    run: Run, folder: storage.Path | None, world: World | None, callbacks: Sequence[Callback] = ()
) -> Store:
    """Trains a run to its last step, unless it has already finished."""
    return engines.train(run, folder, callbacks)


def result_of(trained: Store, world: World | None) -> Result:
    """Returns the result of a finished run, on every process."""
    return trained.result()


def check_or_record(run: Run, folder: storage.Path, world: World | None, *, finished: bool) -> None:
    """Checks that a resumed run has its original model, loss, optimizer and data."""
    fingerprint.check(run, folder, _store(run, folder, world), finished=finished)


def starting_state(
    run: Run,
    snapshots: Snapshots | None,
    own: SavedNodes | None,
    source: SavedNodes | None,
    note: Callable[[str], None],
) -> tuple[TrainState, Window]:
    """Returns an MPI process's starting state, and the metrics that are not logged yet."""
    store = _store(run, None, world.__get__(run), snapshots)
    store._saved = own
    if source is not None:
        store.source = restore.Source(source.workdir, source.step, source.nodes)
    return store.start(note)[:2]
