"""Connects and trains a run with the engine of `config.engine`, which is imported only then."""

import contextlib
from collections.abc import Callable, Iterator

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.distributed import engine_table, script
from jaxdec.distributed.world import World
from jaxdec.loop.store import Store
from jaxdec.run import balance, device_memory
from jaxdec.run.processes import JAX_PROCESSES, Processes
from jaxdec.run.run import Run

# Takes the engine and `watchdog_seconds`, and provides and watches the processes of a job.
Job = Callable[[str, float], contextlib.AbstractContextManager[World | None]]


def processes_of(world: World | None) -> Processes:
    """Returns the processes of a connected job. `world` is None if MPI does not connect them."""
    if world is None:
        return JAX_PROCESSES
    from jaxdec.engines.mpi.processes import MpiProcesses

    return MpiProcesses(world)


@contextlib.contextmanager
def connected(
    config: ConfigDict, folder: storage.Path | None = None, job: Job = script.training
) -> Iterator[Processes]:
    """Yields the processes that train the run of `config`. A peer belongs to no job."""
    if engine_table.row(config.engine).uses_hub:
        from jaxdec.contrib.peers import protocol

        protocol.check_installed()
        from jaxdec.contrib.peers.engine import trainer

        with trainer.connected(config, folder) as processes:
            yield processes
    else:
        with job(config.engine, config.watchdog_seconds) as world:
            yield processes_of(world)


def train(run: Run, folder: storage.Path | None) -> Store:
    """Trains a run to its last step, unless it has already finished, and returns its store."""
    if run.config.clock.enabled:
        from jaxdec.engines.simulator import trainer

        return trainer.train_run(run, folder)
    if run.settings.traits.is_one_program:
        from jaxdec.engines.spmd import train_run
    elif run.settings.traits.is_synchronous_mpi:
        from jaxdec.contrib.host_engine.trainer import train_run
    elif run.settings.traits.has_workers:
        from jaxdec.engines.asynchronous.trainer import train_run
    else:
        from jaxdec.contrib.peers.engine.trainer import train_run
    with device_memory.explaining_step(run.program):
        run = balance.with_measured_shares(run)
    return train_run(run, folder)
