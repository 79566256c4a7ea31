"""The MPI interfaces of version 0.1.0, as adapters of the current ones."""

from collections.abc import Callable
from typing import Any, TypeVar

from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError
from jaxdec.training import consistency

T = TypeVar("T")


def alike(self: World, f: Callable[[], tuple[T, dict[str, Any]]]) -> T:
    """Returns the first result of `f`, after checking that the second is equal on all ranks."""
    report: dict[str, Any] = {}
    try:
        result, report["built"] = f()
    except ConfigError as error:
        report["error"] = str(error)
    reports = self.gather(report)
    self.on_process_0(lambda: consistency.compare(reports), ConfigError)
    return result
