"""A connection to the hub that outlives restarts of the hub and breaks in the network."""

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any, TypeVar

import aiohttp
import nats.errors
import nats.js.errors
from nats.aio.client import Client

from jaxdec.errors import ConfigError, HostsError, PeerTimeoutError
from jaxdec.peers import certificates
from jaxdec.peers.invitation import Invitation

T = TypeVar("T")

CONNECT_SECONDS = 10
OUTAGE_SECONDS = 3600.0  # A peer gives up on a hub that has been unreachable for this long.
RETRY_SECONDS = 0.2
_NETWORK_ERRORS = (nats.errors.Error, aiohttp.ClientError, ConnectionError, ssl.SSLError)

_running: set[asyncio.Task[Any]] = set()


def run(work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, without the warning that the client library causes when TLS closes."""
    logging.getLogger("asyncio").addFilter(lambda record: "eof_received" not in record.getMessage())
    return asyncio.run(work)


def spawn(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task, and keeps it from being garbage collected."""
    _running.add(task := asyncio.create_task(work))
    task.add_done_callback(_running.discard)
    return task


async def cancel_all(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancels tasks, and waits until they have ended. Their errors are dropped."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def first_of(*works: Coroutine[Any, Any, T]) -> T:
    """Returns or raises what the first of `works` to end does, and cancels the others."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task in done).result()
    finally:
        await cancel_all(tasks)


async def all_of(*works: Coroutine[Any, Any, T]) -> list[T]:
    """Returns the results of `works`. If one fails, it cancels the others and raises that error."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel_all(tasks)


class Connection:
    """Connects to a hub, and repeats operations that an outage interrupts.

    The client library can reconnect too, but it takes minutes to notice a connection that a router
    has dropped, and it retries a password that was revoked.

    Args:
      invitation: The hub and the credentials.
      prepare: Subscribes and creates streams on each new connection.
      ping_seconds: The connection is replaced after four times as long without an answer.

    Attributes:
      since: The monotonic time at which the current connection was made, or None in an outage.
      opened: The number of connections made so far.
    """

    def __init__(
        self,
        invitation: Invitation,
        prepare: Callable[[Client], Awaitable[None]] | None = None,
        ping_seconds: int = 2,
    ):
        self._invitation, self._prepare, self._ping_seconds = invitation, prepare, ping_seconds
        self._urls = list(invitation.urls)
        self._client = Client()
        self.since: float | None = None
        self.opened = 0

    async def open(self, patience: float = 0.0) -> None:
        """Connects through the first of the invitation's addresses that works.

        It tries again for `patience` seconds, in which a hub may restart.

        Raises:
          ConfigError: The hub refuses the invitation.
          PeerTimeoutError: The hub cannot be reached.
        """
        deadline = time.monotonic() + patience
        while (reason := await self._try_addresses()) is not None:
            is_other_hub = isinstance(reason, ssl.SSLCertVerificationError) and not self.opened
            if is_other_hub or time.monotonic() > deadline:
                raise PeerTimeoutError(
                    f"cannot connect to the hub at {' or '.join(self._urls)} "
                    f"({str(reason) or 'no answer'}); check that it runs with JetStream, that its "
                    "port is open, and that the invitation is from this hub"
                )
            await asyncio.sleep(0.5)

    async def _try_addresses(self) -> Exception | None:
        """Connects, or returns the error of the first address."""
        reason: Exception | None = None
        for url in list(self._urls):
            client, errors = Client(), list[Exception]()
            try:
                await self._connect(client, url, errors)
                if self._prepare is not None:
                    await self._prepare(client)
            except (*_NETWORK_ERRORS, OSError) as error:
                spawn(_close(client))
                if "authorization violation" in str(error).lower():
                    raise ConfigError(
                        f"the hub at {url} refuses the invitation of {self._invitation.member!r}, "
                        "which is wrong or was revoked; ask for a new one"
                    ) from None
                reason = reason or (errors or [error])[-1]
                continue
            self._urls.sort(key=url.__ne__)
            self._client, self.since, self.opened = client, time.monotonic(), self.opened + 1
            return None
        return reason

    async def _connect(self, client: Client, url: str, errors: list[Exception]) -> None:
        async def on_error(error: Exception) -> None:
            errors[:] = [error]

        await client.connect(
            [url],
            user=self._invitation.member,
            password=self._invitation.password,
            tls=certificates.client_context(self._invitation.certificate),
            error_cb=on_error,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            reconnect_time_wait=0,
            connect_timeout=CONNECT_SECONDS,
            ping_interval=self._ping_seconds,
            max_outstanding_pings=3,
        )

    async def keep(self, note: Callable[[str], None] = lambda text: None) -> None:
        """Reconnects whenever the connection is lost. It ends only by an error of `open`."""
        while True:
            await self._lost(self._client)
            self.since = None
            note("lost the connection to the hub; training pauses at the end of this round")
            await self.open(OUTAGE_SECONDS)
            note("connected to the hub again")

    async def _lost(self, client: Client) -> None:
        while client.is_connected:
            await asyncio.sleep(RETRY_SECONDS)

    async def run(self, operation: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        """Returns `operation(client)`, which is repeated until the hub has answered.

        Raises:
          HostsError: The hub answers with an error, for example because its disk is full.
        """

        async def interrupt(client: Client) -> Any:
            await self._lost(client)
            raise ConnectionError

        while True:
            try:
                if self._client.is_connected:
                    return await first_of(operation(self._client), interrupt(self._client))
            except nats.js.errors.APIError as error:
                # Without a description, nothing has answered: the server is starting or stopping.
                if error.description and error.err_code != 10008:  # "Temporarily unavailable".
                    raise HostsError(
                        f"the hub failed: {error.description}; check its disk and its log"
                    ) from None
            except _NETWORK_ERRORS:
                pass
            await asyncio.sleep(RETRY_SECONDS)

    async def close(self) -> None:
        """Closes the connection."""
        await _close(self._client)


async def _close(client: Client) -> None:
    with contextlib.suppress(Exception):  # A client that never connected fails in many ways.
        await asyncio.wait_for(client.close(), 1)
