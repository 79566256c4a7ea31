"""Reads and deletes the runs on a hub, without taking part in one."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from jaxdec.contrib.peers.protocol import disk, documents, run_record
from jaxdec.contrib.peers.protocol.connection import HubConnection
from jaxdec.contrib.peers.protocol.records import PeerLease, RunState, StepCounts
from jaxdec.contrib.peers.protocol.session import Dialer, HubFullError
from jaxdec.contrib.peers.protocol.work import by_machine, share_of
from jaxdec.errors import ConfigError, PeerTimeoutError, suggestion

SECONDS = 60.0


class HubRun(NamedTuple):
    """A run on a hub. It has no record until its first peer is ready to train."""

    name: str
    record: RunState | None
    leases: list[PeerLease]
    size: int  # The bytes of its checkpoints, final model and updates.
    batch_size: int | None
    work: dict[tuple[int, str], StepCounts]  # By node and name, also of the peers that have left.


async def _connected[T](
    dialer: Dialer, work: Callable[[HubConnection, disk.Space], Awaitable[T]]
) -> T:
    await (connection := HubConnection(dialer)).open()
    try:
        async with asyncio.timeout(SECONDS):
            if (space := await connection.run(disk.space_of)).is_full:
                raise HubFullError(disk.FULL)
            return await work(connection, space)
    except TimeoutError:
        raise PeerTimeoutError("the hub has stopped answering; check its log") from None
    finally:
        await connection.close()


async def read(dialer: Dialer) -> tuple[list[HubRun], disk.Space]:
    """Returns the runs on a hub, and its space.

    Raises:
      HostsError: The hub cannot be reached, or its disk is full.
      ConfigError: It refuses the invitation, or a run is from a newer version.
    """

    async def read_run(run: documents.Documents) -> HubRun:
        run.check_protocol((await run.read(int, "protocol"))[0])
        (record, _) = await run.read(RunState, "record")
        (shared_settings, _) = await run.read(dict, "terms")
        config = (shared_settings or {}).get("config")
        batch_size = config.get("batch_size") if isinstance(config, dict) else None
        batch_size = batch_size if isinstance(batch_size, int) else None
        leases = await run.leases()
        shares = by_machine([*await run.shares(), *map(share_of, leases)])
        return HubRun(run.run, record, leases, await run.size(), batch_size, shares)

    async def work(connection: HubConnection, space: disk.Space) -> tuple[list[HubRun], disk.Space]:
        names = await documents.run_names(connection)
        return [await read_run(documents.Documents(connection, name)) for name in names], space

    return await _connected(dialer, work)


async def delete(dialer: Dialer, name: str) -> int:
    """Deletes a run, and returns the bytes that it took.

    Raises:
      ConfigError: There is no such run, or it has peers.
    """

    async def work(connection: HubConnection, space: disk.Space) -> int:
        if name not in (names := await documents.run_names(connection)):
            raise ConfigError(f"--delete={name!r} is no run on this hub; {suggestion(name, names)}")
        run = documents.Documents(connection, name)
        if peers := [lease.name for lease in await run.leases()]:
            raise ConfigError(
                f"--delete={name!r} is a run with live peers ({', '.join(peers)}); stop them first"
            )
        size = await run.size()
        await run_record.delete_run(run)
        return size

    return await _connected(dialer, work)
