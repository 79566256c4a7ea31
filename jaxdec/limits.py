"""The limits of a run's size and of its inputs, which docs/limits.md lists.

They lie far above real use, and catch a mistyped number or a wrong file before it fills the memory.
"""

import contextlib
import os
import pathlib
from typing import NamedTuple

from jaxdec.errors import ConfigError, DataError


class Limit(NamedTuple):
    """The largest number of something."""

    most: int
    unit: str
    kind: type[ValueError] = ConfigError

    def check(self, name: object, value: int | None, remedy: str = "lower it") -> None:
        """Raises an error if the setting `name` has too large a value."""
        if value is not None and value > self.most:
            raise self.error(f"{name}={value}", remedy)

    def error(self, subject: str, remedy: str) -> ValueError:
        """Returns the error for a `subject` that exceeds the limit."""
        return self.kind(f"{subject} exceeds the limit of {self.most:,} {self.unit}; {remedy}")


NODES = Limit(2**20, "nodes")
PERIOD = Limit(10**7, "steps in a period")
RANDOM_ROUNDS = Limit(10**5, "random rounds")
RANDOM_MESSAGES = Limit(2**25, "messages in a random graph's period")
BATCH = Limit(2**24, "examples in a batch")
STEPS = Limit(2**31 - 1, "steps")
SEED = Limit(2**63 - 1, "for a seed")
SWEEP = Limit(10**5, "runs")
PROCESSES = Limit(2**16, "processes")
ON_A_HOST = Limit(2**10, "on one host")  # Processes, workers or devices.
RECORD = Limit(10**8, "characters", DataError)  # Also of a line.
UNCUT = Limit(10**7, "characters that must be tokenized at once", DataError)
SENTENCE = Limit(10**5, "characters", DataError)
NESTING = Limit(100, "levels of nesting", DataError)
WHOLE_FILE = Limit(2**29, "characters", DataError)  # Of a graph, an array, a profile or a trace.


def host_memory() -> int:
    """Returns the bytes of this host's memory, or the limit of its container if that is lower."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with contextlib.suppress(OSError, ValueError):  # Without a limit, the file says "max".
        return min(memory, int(pathlib.Path("/sys/fs/cgroup/memory.max").read_text()))
    return memory


def check_host_memory(what: str, size: int, remedy: str) -> None:
    """Raises a `ConfigError` if `what` has more bytes than this host."""
    if size > (memory := host_memory()):
        raise ConfigError(
            f"{what} would take {size / 1e9:,.1f} GB, but this host has {memory / 1e9:,.1f} GB of "
            f"memory; {remedy}"
        )
