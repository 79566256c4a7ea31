"""What peers need from one connection to a hub. `nats_session` provides it with a NATS server."""

import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, Protocol

from jaxdec.errors import HostsError

Handler = Callable[[bytes], Awaitable[bytes | None]]  # Returns the answer to a message, if any.


class HubFullError(HostsError):
    """The hub has refused a write for lack of space."""


@dataclasses.dataclass(frozen=True)
class HubStream:
    """A store on the hub that keeps the latest message of each of its subjects.

    Attributes:
      name: Its name on the hub.
      subjects: Patterns of its subjects. `*` stands for one word, and `>` for all the rest.
      lifetime: If given, messages are kept in memory, and only for this many seconds.
      is_bulk: Whether it holds parts of models, which are read without encoding them as text.
    """

    name: str
    subjects: tuple[str, ...]
    lifetime: float | None = None
    is_bulk: bool = False


class Message(NamedTuple):
    """A stored message. Revisions count all writes to its stream, from 1."""

    content: bytes
    revision: int


class StreamContents(NamedTuple):
    """The subjects of a stream that match a pattern, and the whole stream's revision and bytes."""

    subjects: Sequence[str] = ()
    revision: int = 0
    size: int = 0


class Session(Protocol):
    """One connection. A stream that does not exist reads as empty, but a bulk one does not answer.

    Operations raise `ConnectionError` if repeating them may help, `HubFullError` if the hub lacks
    space, and `HostsError` if it refuses them for good.
    """

    @property
    def is_connected(self) -> bool: ...

    @property
    def max_payload(self) -> int:
        """The most bytes in one message."""

    async def wait_closed(self) -> None:
        """Returns when the connection is lost."""

    async def close(self) -> None:
        """Closes the connection."""

    async def create(self, stream: HubStream) -> None:
        """Creates a stream, unless it exists."""

    async def delete(self, stream: HubStream) -> None:
        """Deletes a stream."""

    async def write(
        self, subject: str, content: bytes, after: int | None = None, unique: str | None = None
    ) -> int | None:
        """Stores a message, and returns its revision, or None if a condition does not hold.

        Args:
          subject: A subject of an existing stream.
          content: The message.
          after: The revision that the subject must have, or 0 if it must have none.
          unique: A name that no write to the stream may have had within its `lifetime`.
        """

    async def read(
        self, stream: HubStream, subject: str, start: int | None = None
    ) -> Message | None:
        """Returns a subject's latest message, or else its first one from the revision `start`."""

    async def inspect(self, stream: HubStream, pattern: str | None = None) -> StreamContents:
        """Describes a stream. Without a pattern, no subjects are listed."""

    async def purge(self, stream: HubStream, pattern: str) -> None:
        """Deletes the messages whose subjects match a pattern."""

    async def usage(self) -> tuple[int, int | None]:
        """Returns the bytes in all streams, and how many more an account with a limit may add."""

    async def subscribe(self, subject: str, handler: Handler) -> None:
        """Runs `handler` in a task of its own for each announcement or request."""

    async def announce(self, subject: str) -> None:
        """Sends an empty message to the present subscribers."""

    async def request(self, subject: str, content: bytes, seconds: float) -> bytes | None:
        """Returns a subscriber's answer, or None if there is no subscriber."""


class Dialer(Protocol):
    """Opens sessions for one member of one hub."""

    @property
    def member(self) -> str: ...

    @property
    def address(self) -> str:
        """Where the hub is, for messages."""

    async def dial(self, is_bulk: bool) -> Session:
        """Connects. A bulk session is more patient, since its answers queue behind models.

        Raises:
          OSError: The hub cannot be reached.
          ConfigError: The hub refuses the member.
        """
