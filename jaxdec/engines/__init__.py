"""Trains a run with the loop that `config.engine` selects."""

import contextlib
import importlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ml_collections import ConfigDict

from jaxdec import peers as protocol
from jaxdec import storage
from jaxdec.distributed import engine_table, script
from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError
from jaxdec.training.build import Run
from jaxdec.training.callbacks import Callback
from jaxdec.training.configuration.settings import Settings
from jaxdec.training.lifecycle import start_run
from jaxdec.training.processes import JAX_PROCESSES, Processes
from jaxdec.training.run_context import RunContext
from jaxdec.training.store import Store

MODULES = {name: engine.module for name, engine in engine_table.TABLE.items()}
# Returns the measurements for the summary, or None on a process that does not write the summary.
Train = Callable[[RunContext, World | None], dict[str, Any] | None]


def processes_of(world: World | None) -> Processes:
    """Returns the processes of a connected job. `world` is None if MPI does not connect them."""
    if world is None:
        return JAX_PROCESSES
    from jaxdec.engines.mpi.processes import MpiProcesses

    return MpiProcesses(world)


@contextlib.contextmanager
def connected(
    config: ConfigDict,
    folder: storage.Path | None = None,
    job: Callable[[str, float], contextlib.AbstractContextManager[World | None]] = script.training,
) -> Iterator[Processes]:
    """Yields the processes that train the run of `config`.

    Unless they meet through a hub, `job(engine, watchdog_seconds)` provides and watches them.
    """
    if engine_table.row(config.engine).uses_hub:
        protocol.check_installed()
        from jaxdec.engines.peers import trainer

        with trainer.connected(config, folder) as process:
            yield process
        return
    with job(config.engine, config.watchdog_seconds) as world:
        yield processes_of(world)


def train(run: Run, folder: storage.Path | None, callbacks: Sequence[Callback] = ()) -> Store:
    """Trains a run to its last step, unless it has already finished, and returns its store."""
    if run.settings.traits.uses_hub:
        from jaxdec.engines.peers import trainer as peer

        return peer.train(run, callbacks)
    if world := getattr(run.processes, "world", None):
        from jaxdec.engines.mpi import trainer

        return trainer.train(run, folder, callbacks, find(run.settings, world), world)
    loop, store = find(run.settings, None), Store(run, folder)
    with start_run(store, callbacks) as context:
        if context is not None:
            store.measured = loop(context, None)
    return store


def find(settings: Settings, world: World | None) -> Train:
    """Imports the training loop of a run's engine, and returns its `train` function.

    `world` holds the job's MPI processes, or is None if the job does not use MPI.

    Raises:
      ConfigError: The engine needs MPI processes, and `world` is None.
    """
    if settings.engine == "host" and world is None:
        if settings.nodes == 1:
            raise ConfigError(
                "config.engine='host' needs at least two nodes, but config.nodes=1; "
                "set config.engine='spmd'"
            )
        raise ConfigError(
            "config.engine='host' needs one process per node; start it with mpirun -n "
            f"{settings.nodes} jaxdec train ... or jaxdec launch --processes={settings.nodes} ... "
            "(a script must also call jaxdec.initialize(engine='host')), or set "
            "config.engine='spmd'"
        )
    return importlib.import_module(f"{__name__}.{engine_table.row(settings.engine).module}").train
