"""A connection to the hub that outlives restarts of the hub and breaks in the network."""

import asyncio
import contextlib
import ssl
from collections.abc import Awaitable, Callable

from jaxdec.contrib.peers.protocol.session import Dialer, HubFullError, Session
from jaxdec.contrib.peers.protocol.tasks import now, spawn
from jaxdec.errors import PeerTimeoutError

OUTAGE_SECONDS = 3600.0  # A peer gives up on a hub that has been unreachable for this long.
RETRY_SECONDS = 0.2
FULL_SECONDS = 2.0  # The pause before a write is tried again on a hub that had no space for it.


class HubConnection:
    """Opens sessions with a hub, and repeats operations that an outage interrupts.

    Args:
      dialer: Opens a session.
      prepare: Subscribes in each new session.
      is_bulk: Whether the connection carries models.

    Attributes:
      since: The time at which the current session was opened, or None in an outage.
      opened: The number of sessions so far.
      refused_since: The time since which an operation has been waiting for space, if one has.
    """

    def __init__(
        self,
        dialer: Dialer,
        prepare: Callable[[Session], Awaitable[None]] | None = None,
        is_bulk: bool = False,
    ):
        self._dialer = dialer
        self._prepare = prepare
        self._is_bulk = is_bulk
        self._session: Session | None = None
        self._is_open = asyncio.Event()
        self.since: float | None = None
        self.refused_since: float | None = None
        self.opened = 0

    @property
    def max_payload(self) -> int:
        """The most bytes in one message."""
        assert self._session is not None
        return self._session.max_payload

    async def open(self, patience: float = 0.0) -> None:
        """Connects. It tries again for `patience` seconds, in which a hub may restart.

        Raises:
          ConfigError: The hub refuses the invitation.
          PeerTimeoutError: The hub cannot be reached.
        """
        deadline = now() + patience
        while True:
            try:
                return await self._connect()
            except OSError as error:
                is_other_hub = isinstance(error, ssl.SSLCertVerificationError) and not self.opened
                if is_other_hub or now() > deadline:
                    raise PeerTimeoutError(
                        f"cannot connect to the hub at {self._dialer.address} "
                        f"({str(error) or 'no answer'}); check that it runs, that its port is "
                        "open, and that the invitation is from this hub"
                    ) from None
            await asyncio.sleep(0.5)

    async def _connect(self) -> None:
        session = await self._dialer.dial(self._is_bulk)
        try:
            if self._prepare is not None:
                await self._prepare(session)
        except BaseException:
            spawn(session.close())
            raise
        self._session = session
        self.since = now()
        self.opened = self.opened + 1
        self._is_open.set()

    async def keep(self, note: Callable[[str], None] = lambda text: None) -> None:
        """Reconnects whenever the connection is lost. It ends only by an error."""
        while self._session is not None:
            await self._session.wait_closed()
            self.since = None
            self._is_open.clear()
            note("lost the connection to the hub; training pauses at the end of this round")
            await self.open(OUTAGE_SECONDS)
            note("connected to the hub again")

    async def run[T](self, operation: Callable[[Session], Awaitable[T]]) -> T:
        """Returns `operation(session)`, which is repeated until the hub has answered.

        Raises:
          HubFullError: The hub has no space for a bulk write. Other writes wait for space.
          HostsError: The hub refuses the operation for good.
        """
        has_waited = False
        try:
            while True:
                await self._is_open.wait()
                assert self._session is not None
                try:
                    with contextlib.suppress(ConnectionError):
                        return await operation(self._session)
                    await asyncio.sleep(RETRY_SECONDS)
                except HubFullError:
                    if self._is_bulk:
                        raise
                    has_waited = True
                    self.refused_since = self.refused_since or now()
                    await asyncio.sleep(FULL_SECONDS)
        finally:
            if has_waited:
                self.refused_since = None

    async def close(self) -> None:
        """Closes the connection."""
        if self._session is not None:
            await self._session.close()
