"""The processes of a run that has one node per MPI process."""

import functools
from collections.abc import Callable
from typing import Any

from jaxdec.distributed.world import World
from jaxdec.engines.mpi.evaluation import MpiEvaluation
from jaxdec.run.processes import Processes


class MpiProcesses(Processes):
    """The members of `world`. After `world` has shrunk, the survivors need a new object."""

    def __init__(self, world: World):
        self.world, self.node, self.nodes = world, world.rank, world.size
        self.make_evaluation = functools.partial(MpiEvaluation, world)

    @property
    def count(self) -> int:
        return self.world.size

    @property
    def is_first(self) -> bool:
        return self.world.rank == self.world.members[0]

    def gather(self, text: str) -> list[str]:
        return self.world.gather(text)

    def on_first(self, f: Callable[[], Any], error: type[Exception]) -> Any:
        return self.world.on_process_0(f, error)

    def any(self, flag: bool) -> bool:
        return self.world.any_process(flag)
