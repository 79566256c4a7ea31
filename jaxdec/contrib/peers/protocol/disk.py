"""How much space a hub has left. `jaxdec hub` answers questions about its disk on `SUBJECT`."""

import dataclasses

from rich.filesize import decimal

from jaxdec.contrib.peers.protocol import records
from jaxdec.contrib.peers.protocol.records import Count
from jaxdec.contrib.peers.protocol.session import Session

SUBJECT = "jaxdec.disk"
RESERVE = 2**18  # The bytes that are left for records, whatever else is stored.
FULL = "the hub's disk is full; training waits until its operator frees some space"
OVER_BUDGET = (
    "the hub has used up its disk budget; delete a run with jaxdec runs --delete=NAME, or restart "
    "the hub with a larger --budget"
)


@dataclasses.dataclass(frozen=True)
class Disk:
    """What a hub says about its disk.

    Attributes:
      budget: The bytes that all runs together may store.
      free: The free bytes of the file system.
      is_full: Whether the server cannot store anything until space is freed.
    """

    budget: Count
    free: Count
    is_full: bool


@dataclasses.dataclass(frozen=True)
class Space:
    """The bytes that a hub holds, and those that it can still take. None stands for unknown."""

    used: int | None
    free: int | None
    is_full: bool = False

    def __str__(self) -> str:
        if self.is_full:
            return FULL
        left = "" if self.free is None else f", and has room for {decimal(self.free)} more"
        return f"the hub stores {decimal(self.used or 0)}{left}"


async def disk_of(session: Session) -> Disk | None:
    """Asks the hub about its disk. A NATS server that jaxdec did not start gives None."""
    answer = await session.request(SUBJECT, b"", 5)
    return None if answer is None else records.parse(Disk, answer)


async def is_full(session: Session) -> bool:
    """Returns whether the hub says that its disk is full."""
    disk = await disk_of(session)
    return disk is not None and disk.is_full


async def space_of(session: Session) -> Space:
    """Returns the space on a hub, from its budget, its disk and the limit of the NATS account."""
    disk = await disk_of(session)
    if disk is not None and disk.is_full:
        return Space(None, 0, is_full=True)
    used, left = await session.usage()
    limits = [] if disk is None else [disk.budget - used, disk.free]
    limits += [] if left is None else [left]
    return Space(used, max(min(limits) - RESERVE, 0) if limits else None)
