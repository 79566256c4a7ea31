"""What a peer's side process tells its training loop."""

from typing import Any, NamedTuple

from jaxdec.contrib.peers.protocol.records import RunState


class Changed(NamedTuple):
    """The run has a new record, or none if the hub has lost it."""

    record: RunState | None


class Note(NamedTuple):
    """A message for the user."""

    text: str
    is_warning: bool = False


class Wanted(NamedTuple):
    """A joining peer waits for a copy of the state, to be offered under this number."""

    number: int


class RoundTrip(NamedTuple):
    """The time that the hub has lately taken to answer."""

    seconds: float


class Returned(NamedTuple):
    """A call has ended, with a value or with an error."""

    call: int
    value: Any
    error: Exception | None = None


class Failed(NamedTuple):
    """The side process has given up."""

    error: Exception


Event = Changed | Note | Wanted | RoundTrip | Returned | Failed
