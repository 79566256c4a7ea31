"""The engines, which train a run's nodes: a module for each value of `config.engine`."""

import importlib
from collections.abc import Callable
from typing import Any

from ml_collections import ConfigDict

from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError
from jaxdec.training.run_context import RunContext

MODULES = {"spmd": "spmd", "async": "asynchronous.trainer", "host": "host.trainer"}
# What was measured, for the summary; nothing, of a process that does not write it.
Train = Callable[[RunContext, World | None], dict[str, Any] | None]


def find(config: ConfigDict, world: World | None) -> Train:
    """The function `train` of a config's engine, which is imported now.

    Raises:
      ConfigError: it needs the processes of mpirun.
    """
    if config.engine == "host" and world is None:
        if config.nodes == 1:
            raise ConfigError(
                "config.engine='host' exchanges models with other processes, and config.nodes=1 "
                "has none; write config.engine='spmd'"
            )
        raise ConfigError(
            "config.engine='host' is a node a process; start it with mpirun -n "
            f"{config.nodes} jaxdec train ... or jaxdec launch --processes={config.nodes} ..., or "
            "write config.engine='spmd'"
        )
    return importlib.import_module(f"{__name__}.{MODULES[config.engine]}").train
