"""The training loops, one for each value of `config.engine`."""

import importlib
from collections.abc import Callable
from typing import Any

from ml_collections import ConfigDict

from jaxdec.distributed import engine_table
from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError
from jaxdec.training.run_context import RunContext

MODULES = {name: engine.module for name, engine in engine_table.TABLE.items()}
# Returns the measurements for the summary, or None on a process that does not write the summary.
Train = Callable[[RunContext, World | None], dict[str, Any] | None]


def find(config: ConfigDict, world: World | None) -> Train:
    """Imports the training loop that `config.engine` selects, and returns its `train` function.

    `world` holds the job's MPI processes, or is None if the job does not use MPI.

    Raises:
      ConfigError: The engine needs MPI processes, and `world` is None.
    """
    if config.engine == "host" and world is None:
        if config.nodes == 1:
            raise ConfigError(
                "config.engine='host' needs at least two nodes, but config.nodes=1; "
                "set config.engine='spmd'"
            )
        raise ConfigError(
            "config.engine='host' needs one process per node; start it with mpirun -n "
            f"{config.nodes} jaxdec train ... or jaxdec launch --processes={config.nodes} ... (a "
            "script must also call jaxdec.initialize(engine='host')), or set config.engine='spmd'"
        )
    return importlib.import_module(f"{__name__}.{MODULES[config.engine]}").train
