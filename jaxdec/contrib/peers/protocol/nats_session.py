"""Sessions with a NATS server. This module decides which of the server's errors are permanent."""

import asyncio
import contextlib
import ssl
import urllib.parse
import urllib.request
from collections.abc import Coroutine
from typing import Any

import aiohttp
import nats.errors
from nats.aio import transport as transports
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.js import api, errors

from jaxdec.contrib.peers.protocol import certificates
from jaxdec.contrib.peers.protocol.invitation import Invitation
from jaxdec.contrib.peers.protocol.session import (
    Handler,
    HubFullError,
    HubStream,
    Message,
    StreamContents,
)
from jaxdec.contrib.peers.protocol.tasks import now, spawn
from jaxdec.errors import ConfigError, HostsError

CONNECT_SECONDS = 10
CHECK_SECONDS = 0.25
_NETWORK_ERRORS = (nats.errors.Error, aiohttp.ClientError, OSError)
# The server's error codes.
_UNAVAILABLE = (10008, 10039, 10076)  # JetStream is starting, or has stopped on a full disk.
_FULL = (10002, 10023, 10047)
_WRONG_REVISION = (10071, 10164)


class NatsDialer:
    """Implements `Dialer`. It tries the invitation's addresses, the latest to work first."""

    def __init__(self, invitation: Invitation):
        self._invitation = invitation
        self._urls = list(invitation.urls)
        self.member = invitation.member
        self.address = " or ".join(invitation.urls)

    async def dial(self, is_bulk: bool) -> "NatsSession":
        reason: Exception | None = None
        for url in list(self._urls):
            session = NatsSession(is_bulk)
            try:
                await session.connect(url, self._invitation)
            except _NETWORK_ERRORS as error:
                await session.close()
                if "authorization violation" in str(error).lower():
                    raise ConfigError(
                        f"the hub at {url} refuses the invitation of {self.member!r}, which is "
                        "wrong or was revoked; ask for a new one"
                    ) from None
                reason = reason or session.last_error or error
                continue
            self._urls.sort(key=url.__ne__)
            return session
        raise reason if isinstance(reason, ssl.SSLError) else ConnectionError(str(reason))


def _proxy_for(url: urllib.parse.ParseResult) -> str | None:
    """Returns the proxy through which an address of the hub must be reached, if there is one."""
    proxy = urllib.request.getproxies().get("https")
    if url.scheme != "wss" or not proxy or urllib.request.proxy_bypass(url.netloc):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


class _Client(Client):
    """Opens websockets through `HTTPS_PROXY`, for which the client library has no option."""

    async def _connect_to_server(self, s: Any) -> None:
        if (proxy := _proxy_for(s.uri)) is None:
            return await super()._connect_to_server(s)
        if self._transport is None:
            self._transport = transport = transports.WebSocketTransport()
            await transport._client.close()
            transport._client = aiohttp.ClientSession(proxy=proxy)
        await self._transport.connect_tls(s.uri, self.ssl_context, 0, CONNECT_SECONDS)
        self._transport_encrypted = True
        return None


class NatsSession:
    """Implements `Session`.

    The client library could reconnect, but it takes minutes to notice a connection that a router
    has dropped, and it retries a password that was revoked.

    Attributes:
      last_error: The latest error that belongs to no operation.
    """

    def __init__(self, is_bulk: bool):
        self._client = _Client()
        self._is_bulk = is_bulk
        self._streams = self._client.jetstream(timeout=120 if is_bulk else 5)
        self._ended = asyncio.Event()
        self._calls = set[asyncio.Timeout]()  # Those that are running. Expiring one interrupts it.
        self.last_error: Exception | None = None

    async def connect(self, url: str, invitation: Invitation) -> None:
        """Connects to one of the invitation's addresses."""

        async def on_error(error: Exception) -> None:
            self.last_error = error
            if self._refusal() is not None:
                self._end()

        async def on_close() -> None:
            self._end()

        await self._client.connect(
            [url],
            user=invitation.member,
            password=invitation.password,
            tls=certificates.client_context(invitation.certificate),
            error_cb=on_error,
            disconnected_cb=on_close,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            reconnect_time_wait=0,
            connect_timeout=CONNECT_SECONDS,
            ping_interval=8 if self._is_bulk else 2,
            max_outstanding_pings=3,
        )
        self._check()

    def _check(self) -> None:
        """Polls, because the library reports a loss only after TLS has closed, in up to 30 s."""
        if self.is_connected and self._refusal() is None:
            pause = CHECK_SECONDS - now() % CHECK_SECONDS  # All sessions wake up together.
            asyncio.get_running_loop().call_later(pause, self._check)
        else:
            self._end()

    def _end(self) -> None:
        self._ended.set()
        while self._calls:
            self._calls.pop().reschedule(now())

    @property
    def is_connected(self) -> bool:
        return self._client.is_connected

    @property
    def max_payload(self) -> int:
        return self._client.max_payload

    async def wait_closed(self) -> None:
        await self._ended.wait()
        if (refusal := self._refusal()) is not None:
            raise refusal

    async def close(self) -> None:
        with contextlib.suppress(Exception):  # A client that never connected fails in many ways.
            await asyncio.wait_for(self._client.close(), 1)
        # After a failure, the library can leave the HTTP session of a websocket open.
        transport = getattr(self._client, "_transport", None)
        if isinstance(http := getattr(transport, "_client", None), aiohttp.ClientSession):
            await http.close()

    def _refusal(self) -> HostsError | None:
        """Returns an error if the server has said that this user may not do something."""
        text = str(self._client.last_error or "").removeprefix("nats: ")
        if "permissions violation" in text.lower() or "maximum" in text.lower():
            return HostsError(f"the hub refuses this peer ({text}); ask its operator to allow that")
        return None

    async def _call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a call of the library, and turns its errors into those that `Session` documents."""
        try:
            return await self._until_ended(work)
        except nats.errors.MaxPayloadError:
            raise HostsError(
                f"the hub's max_payload={self.max_payload} is too small for this run's records; "
                "ask its operator to raise it to the default of 1 MB"
            ) from None
        except errors.APIError as error:
            text = error.description or ""
            if error.err_code in _FULL or "no space left" in text or "quota exceeded" in text:
                raise HubFullError(f"the hub's disk is full ({text})") from None
            if text and error.err_code not in _UNAVAILABLE and "closed" not in text:
                raise HostsError(f"the hub failed: {text}; check its log and its limits") from None
            raise ConnectionError(text or "JetStream does not answer") from None
        except _NETWORK_ERRORS as error:
            raise self._refusal() or ConnectionError(str(error)) from None

    async def _until_ended[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Awaits `work`, but raises TimeoutError once the session has ended."""
        task = asyncio.current_task()
        assert task is not None
        cancellations = task.cancelling()
        call = asyncio.timeout(0 if self._ended.is_set() else None)
        try:
            async with call:
                if not self._ended.is_set():
                    self._calls.add(call)
                return await work
        finally:
            self._calls.discard(call)
            if task.cancelling() > cancellations:  # The library ignores that while it flushes.
                raise asyncio.CancelledError

    async def _if_found[T](self, work: Coroutine[Any, Any, T]) -> T | None:
        async def attempt() -> T | None:
            with contextlib.suppress(errors.NotFoundError):
                return await work
            return None

        return await self._call(attempt())

    async def create(self, stream: HubStream) -> None:
        if await self._if_found(self._streams.stream_info(stream.name)) is None:
            config = api.StreamConfig(
                stream.name,
                subjects=list(stream.subjects),
                max_msgs_per_subject=1,
                max_age=stream.lifetime,
                duplicate_window=stream.lifetime or 0,
                storage=api.StorageType.MEMORY if stream.lifetime else api.StorageType.FILE,
                allow_direct=stream.is_bulk,
            )
            await self._call(self._streams.add_stream(config))

    async def delete(self, stream: HubStream) -> None:
        await self._if_found(self._streams.delete_stream(stream.name))

    async def write(
        self, subject: str, content: bytes, after: int | None = None, unique: str | None = None
    ) -> int | None:
        conditions = {api.Header.EXPECTED_LAST_SUBJECT_SEQUENCE: after, api.Header.MSG_ID: unique}
        headers = {name.value: str(x) for name, x in conditions.items() if x is not None}

        async def publish() -> int | None:
            try:
                answer = await self._streams.publish(subject, content, headers=headers or None)
            except errors.APIError as error:
                if error.err_code in _WRONG_REVISION:
                    return None
                raise
            return None if answer.duplicate else answer.seq

        return await self._call(publish())

    async def read(
        self, stream: HubStream, subject: str, start: int | None = None
    ) -> Message | None:
        get = self._streams.get_msg(stream.name, start, subject, stream.is_bulk, next=bool(start))
        found = await self._if_found(get)
        return None if found is None else Message(found.data or b"", found.seq or 0)

    async def inspect(self, stream: HubStream, pattern: str | None = None) -> StreamContents:
        if (found := await self._if_found(self._streams.stream_info(stream.name, pattern))) is None:
            return StreamContents()
        return StreamContents(
            sorted(found.state.subjects or ()), found.state.last_seq, found.state.bytes
        )

    async def purge(self, stream: HubStream, pattern: str) -> None:
        await self._if_found(self._streams.purge_stream(stream.name, subject=pattern))

    async def usage(self) -> tuple[int, int | None]:
        # Add up the streams, because the account's figure in NATS 2.9 includes purged messages.
        account = await self._call(self._streams.account_info())
        streams = list[api.StreamInfo]()
        while len(streams) < account.streams:
            if not (page := await self._call(self._streams.streams_info(len(streams)))):
                break
            streams += page
        used = sum(x.state.bytes for x in streams if x.config.storage != api.StorageType.MEMORY)
        limit = account.limits.max_storage
        return used, limit - account.storage if limit > 0 else None

    async def subscribe(self, subject: str, handler: Handler) -> None:
        async def answer(message: Msg) -> None:
            if (content := await handler(message.data)) is not None:
                with contextlib.suppress(nats.errors.Error):
                    await message.respond(content)

        async def on_message(message: Msg) -> None:
            spawn(answer(message))

        await self._call(self._client.subscribe(subject, cb=on_message))
        await self._call(self._client.flush(CONNECT_SECONDS))

    async def announce(self, subject: str) -> None:
        await self._call(self._client.publish(subject))

    async def request(self, subject: str, content: bytes, seconds: float) -> bytes | None:
        async def ask() -> bytes | None:
            with contextlib.suppress(nats.errors.NoRespondersError):
                return (await self._client.request(subject, content, seconds)).data
            return None

        return await self._call(ask())
