"""The processes that train a run together."""

from collections.abc import Callable
from typing import Any

import jax

from jaxdec.distributed import hosts
from jaxdec.run.evaluation.evaluate import Evaluation


class Processes:
    """The processes of a run: a single one, or those that `jax.distributed` connects.

    An engine that connects its processes in another way has a subclass. All processes must call the
    same methods in the same order.

    Attributes:
      node: The index of the one node that this process trains, which selects its data and its PRNG
        keys. None if the nodes are spread over the devices of all processes.
      nodes: The number of nodes that the run must have, or None if it is free to choose.
      make_evaluation: Creates the object that evaluates the nodes' models.
    """

    node: int | None = None
    nodes: int | None = None
    make_evaluation: Callable[..., Evaluation] = Evaluation

    @property
    def count(self) -> int:
        """The number of processes."""
        return jax.process_count()

    @property
    def is_first(self) -> bool:
        """Whether this process prints, and does whatever else a job does only once."""
        return jax.process_index() == 0

    def gather(self, text: str) -> list[str]:
        """Returns every process's string on the first process, and an empty list on the others."""
        return hosts.gather(text)

    def on_first(self, f: Callable[[], Any], error: type[Exception]) -> Any:
        """Calls `f` on the first process. All get its JSON result, or raise its `error`."""
        return hosts.on_process_0(f, error)

    def any(self, flag: bool) -> bool:
        """Returns whether the flag is set on any process."""
        return hosts.any_process(flag)


JAX_PROCESSES = Processes()
