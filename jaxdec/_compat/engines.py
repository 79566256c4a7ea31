"""The lookup of an engine's training loop, from before the table of engines trained whole runs."""

import importlib
from collections.abc import Callable
from typing import Any

from jaxdec.distributed import engine_table
from jaxdec.distributed.world import World
from jaxdec.training.loop.run_context import RunContext

MODULES = {
    "spmd": "spmd",
    "host": "host.trainer",
    "async": "asynchronous.trainer",
    "peers": "peers.trainer",
}
Train = Callable[[RunContext, World | None], dict[str, Any] | None]

module = property(  # Of an `Engine`.
    lambda engine: next(MODULES[name] for name, x in engine_table.TABLE.items() if x == engine)
)


def find(config: Any = None, world: World | None = None, *, settings: Any = None) -> Train:
    """Returns the training loop of the engine that the settings or the config name."""
    given = config if settings is None else settings
    found = importlib.import_module(f"jaxdec.engines.{MODULES[given.engine]}")
    if given.engine == "host":
        found.require_world(world, given.nodes)
    return found.train
