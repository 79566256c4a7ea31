"""The JSON documents that peers keep on the hub, and a parser that checks their types."""

import dataclasses
import functools
import json
import math
import re
import types
import typing
from typing import Annotated, Any, Literal

from jaxdec.contrib.peers.protocol import UNRECORDED_PROTOCOL

LEASE_SECONDS = 15.0
LAG = 2  # A peer whose model is more than this many rounds old must catch up.
MAX_NODES = 10_000
MAX_TEXT = 2000
NAME = r"[A-Za-z0-9_-]{1,32}"  # The names of runs and members become parts of NATS subjects.

PeerId = Annotated[str, re.compile(rf"{NAME}\.[0-9a-f]{{8}}")]  # The member, and a random part.
FileName = Annotated[str, re.compile(NAME)]
Count = Annotated[int, range(2**53)]
Node = Annotated[int, range(MAX_NODES)]
# A peer that is "behind" has missed rounds. One that is "idle" has found no data left to claim, and
# one that is "finishing" waits for the final model. The side process calls its peer "stuck" when
# the training loop has been silent for too long.
Phase = Literal["joining", "behind", "training", "idle", "finishing", "leaving", "stuck"]


class MessageError(ValueError):
    """Something that another peer has written is malformed."""


@dataclasses.dataclass(frozen=True)
class Speed:
    """What a peer has measured for `local_steps="auto"`. Its link's fields are 0 until then."""

    step_seconds: float  # A peer that joins later reports 0, and times its real steps instead.
    exchange_seconds: float  # How long an exchange of the whole model blocks the steps.
    uplink: float = 0.0  # Bytes per second.
    downlink: float = 0.0
    round_trip: float = 0.0
    background_seconds: float = 0.0  # The rest of the work on that exchange.


@dataclasses.dataclass(frozen=True)
class Tuning:
    """What the peers of a run with `local_steps="auto"` need to choose its exchanges again.

    Attributes:
      size: The bytes of a message for the whole model.
      share: The largest fragment's share of that.
      exchange_seconds: The time for which such a message has blocked the first peers' steps.
      hub_bytes_per_hour: The most that the hub may send, or None.
      delay: The delay if it was given, and otherwise 0.
      sets_momentum: Whether the outer momentum was left open.
      background_seconds: The time that they worked on it beside their steps.
    """

    size: Count
    share: float
    exchange_seconds: float = 0.0
    hub_bytes_per_hour: float | None = None
    delay: Count = 0
    sets_momentum: bool = False
    background_seconds: float = 0.0


@dataclasses.dataclass(frozen=True)
class Timing:
    """The local steps and the delay that a run has had since the round `since`."""

    local_steps: Count
    delay: Count
    since: Count = 0


@dataclasses.dataclass(frozen=True)
class StepCounts:
    """What has become of a peer's local steps. The others are still on their way.

    Attributes:
      steps: The steps that it has taken.
      counted: Those that have reached the run's model.
      dropped: Those that never will.
      weight: The sum of its weights in the rounds' means. An update of k cycles counts k times.
      is_mostly_dropped: Whether most of its recent steps were dropped.
    """

    steps: Count = 0
    counted: float = 0.0
    dropped: float = 0.0
    weight: float = 0.0
    is_mostly_dropped: bool = False


@dataclasses.dataclass(frozen=True)
class Share:
    """A peer's work, as the hub keeps it for the whole run."""

    peer: PeerId
    name: str
    node: Node
    work: StepCounts


@dataclasses.dataclass(frozen=True)
class Late:
    """An update that a gossiping peer offers to `reader`, after `missed` of its exchanges."""

    peer: PeerId
    reader: PeerId
    round: Count
    fragment: Count
    missed: float


@dataclasses.dataclass(frozen=True)
class PeerLease:
    """What a peer says about itself. The hub deletes a lease that is not renewed."""

    peer: PeerId
    name: str
    certificate: str  # Authenticates both ends of a direct connection.
    address: str | None = None  # HOST:PORT, if the peer accepts direct connections.
    node: Node = 0
    phase: Phase = "joining"
    generation: Count = 0
    round: Count = 0
    metrics: dict[str, float] = dataclasses.field(default_factory=dict)  # The latest metrics.
    examples_per_second: float = 0.0
    waiting: float = 0.0  # The fraction of its time that it has waited for others or for the hub.
    sent: Count = 0  # Bytes of models and checkpoints.
    received: Count = 0
    route: Literal["hub", "direct"] | None = None  # The route of the peer's latest fetch.
    step: Count = 0  # The run's step at which its model was last current.
    usual_update: float = 0.0  # See `outliers.Sizes`.
    largest_update: float = 0.0
    speed: Speed | None = None
    has_node: bool = True  # Whether `node` is final.
    renewals: Count = 0
    protocol: Count = 1
    work: StepCounts = StepCounts()
    examples: Count = 0  # The size of its dataset, or 0 if that is unknown.
    needs_from: Count = 0  # The oldest round that it has yet to apply, or 0 if there is none.
    is_checked: bool = True  # Whether its updates may be left out for their size.
    late: tuple[Late, ...] = ()  # The peer's late updates that are not yet read.

    @property
    def speed_at_work(self) -> float:
        """The examples per second while the peer does not wait."""
        return self.examples_per_second / max(1 - self.waiting, 1e-3)

    @property
    def is_current(self) -> bool:
        """Whether the peer believes that its model is fit to be copied or averaged."""
        return self.phase in ("training", "idle", "finishing")


@dataclasses.dataclass(frozen=True)
class HistoryEntry:
    """One point of the run's history."""

    step: Count
    examples_per_second: float
    nodes: tuple[Node, ...]
    metrics: tuple[dict[str, float], ...]  # One for each of `nodes`.


@dataclasses.dataclass(frozen=True)
class Stored:
    """A checkpoint or a final model on the hub. Those of protocol 1 have only a name and a step."""

    name: FileName
    step: Count
    size: Count = 0
    piece: Count = 0  # The bytes in each of its messages.
    digest: str | None = None
    protocol: Count = UNRECORDED_PROTOCOL


@dataclasses.dataclass(frozen=True)
class ByteSpan:
    """The bytes of a file from `start` until before `stop`."""

    start: Count
    stop: Count


@dataclasses.dataclass(frozen=True)
class Common:
    """The bytes of an upload that the other members have too.

    Attributes:
      piece: The bytes in each of the upload's messages.
      digest: The hash of these bytes.
      spans: Where they are.
      round: The round after which members have them, or 0 for the final model.
    """

    piece: Count
    digest: str
    spans: tuple[ByteSpan, ...] = ()
    round: Count = 0


@dataclasses.dataclass(frozen=True)
class Upload:
    """A file that a peer is uploading for a generation of the run."""

    name: FileName
    peer: PeerId
    generation: Count
    common: Common | None = None


@dataclasses.dataclass(frozen=True)
class Saving:
    """A checkpoint that `keeper` saves as it enters a round.

    If it `is_shared`, all members write their state once they have applied that round instead.
    """

    round: Count
    keeper: PeerId
    is_shared: bool


@dataclasses.dataclass(frozen=True)
class RunState:
    """The state of a run. It changes only by compare-and-swap.

    Attributes:
      steps: The step at which the run ends.
      step: The examples that all peers had trained on when the round opened, over the batch size.
      generation: Changes whenever the run is resumed from a state that no member holds.
      first_claim: The value of the data counter that stands for block 0.
      round: The current round. Round 0 only gathers peers.
      opener: The peer that opened the round.
      members: The peers that exchange models in this round. It is empty after all have left.
      is_last: Whether the members offer their final models, for `opener` to average.
      entries: The length of the run's history.
      entry: The newest entry of the history. Older ones have keys of their own.
      checkpoints: The newest checkpoints, oldest first.
      result: The final model.
      final_round: The first round with `is_last`, or 0. Later ones only replace the opener.
      uploads: The files that are on their way to the hub.
      origin: The hash of the model with which the run began.
      usual_update: The size of an ordinary update, or 0 before the first.
      outliers: The members whose updates were far larger than that.
      dropping: The other peers whose work is mostly dropped.
      speeds: For each member, its speed while it computes, relative to the opener's.
      kept_from: The oldest round whose updates the hub keeps, if it has room.
      timing: The local steps and the delay, if they have changed since the run began.
      saving: The latest checkpoint that was due.
      unsaved_seconds: The time of the rounds since then.
      first_state: The hash of the state with which round 0 began, while the generation lasts.
      late: The late updates that peers offer to the members.
    """

    steps: Count
    step: Count
    generation: Count
    first_claim: int
    round: Count
    opener: PeerId
    members: tuple[PeerId, ...]
    is_last: bool = False
    entries: Count = 0
    entry: HistoryEntry | None = None
    checkpoints: tuple[Stored, ...] = ()
    result: Stored | None = None
    final_round: Count = 0
    uploads: tuple[Upload, ...] = ()
    origin: str | None = None
    usual_update: float = 0.0
    outliers: tuple[PeerId, ...] = ()
    dropping: tuple[PeerId, ...] = ()
    speeds: dict[str, float] = dataclasses.field(default_factory=dict)
    kept_from: Count = 0
    timing: Timing | None = None
    saving: Saving | None = None
    unsaved_seconds: float = 0.0
    first_state: str | None = None
    late: tuple[Late, ...] = ()

    def missed_since(self, round_: int) -> int:
        """Returns the rounds of training between `round_` and this one."""
        return (self.final_round or self.round) - round_ - 1

    def is_followed_by(self, lease: PeerLease) -> bool:
        """Returns whether a peer keeps up with the run. A live lease alone does not show that."""
        is_recent = self.missed_since(lease.round) < LAG
        return lease.is_current and lease.generation == self.generation and is_recent


@dataclasses.dataclass(frozen=True)
class RunId:
    """The random identifier of the run that has a name, and those of deleted runs that had it."""

    id: str | None
    deleted: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class IndexClaim:
    """The latest holder of a node index. `place` is a hash of its host and workdir."""

    node: Node
    peer: PeerId
    place: str | None


@dataclasses.dataclass(frozen=True)
class Tally:
    """The record of which updates count in a round. The first one that is written holds.

    Attributes:
      peers: The peers whose updates all peers apply, in this order.
      digest: The hash of the anchor that most of them had before the round, if there are any.
      outliers: The peers whose updates were left out, because they were far larger than usual.
      weights: The weight of each of `peers`.
      owners: The peers that compute a slice of an exact average, or none if each computes all.
      origins: For each update that is late, the round for which it was encoded.
      momentum: The outer momentum with which an exact average is applied.
    """

    peers: tuple[PeerId, ...]
    digest: str | None
    outliers: tuple[PeerId, ...] = ()
    weights: tuple[float, ...] = ()
    owners: tuple[PeerId, ...] = ()
    origins: dict[str, Count] = dataclasses.field(default_factory=dict)
    momentum: float | None = None

    @property
    def resolved(self) -> tuple[str, ...]:
        """The peers whose updates count or are left out."""
        return (*self.peers, *self.outliers)

    def origin(self, peer: str, round_: int) -> int:
        """Returns the round for which a peer has encoded the update that is tallied in `round_`."""
        return self.origins.get(peer, round_)

    def weight(self, peer: str) -> float:
        """Returns the weight of a peer's update, or 0 if none counts."""
        return self.weights[self.peers.index(peer)] if peer in self.peers else 0.0


def encode(document: Any) -> bytes:
    """Returns the JSON text of a document of this module, or of anything that JSON can hold."""
    return json.dumps(document, default=vars, separators=(",", ":")).encode()


def parse[T](kind: type[T], content: bytes) -> T:
    r"""Parses JSON text as a value of the type `kind`. Control characters in strings become "?".

    Raises:
      MessageError: The text is not such a value.

    >>> parse(RunId, b'{"id": "a\\u001b[2J"}')
    RunId(id='a?[2J', deleted=())
    """
    try:
        return convert(kind, json.loads(content))
    except (ValueError, RecursionError, OverflowError) as error:
        raise MessageError(f"malformed {kind.__name__}: {plain(str(error))}") from None


def plain(text: str) -> str:
    """Replaces the characters that could control a terminal."""
    return text if text.isprintable() else "".join(x if x.isprintable() else "?" for x in text)


@functools.cache
def _field_types(kind: type) -> dict[str, Any]:
    return typing.get_type_hints(kind, include_extras=True)


@functools.cache
def _origin_and_arguments(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    return typing.get_origin(kind), typing.get_args(kind)


def convert(kind: Any, value: Any) -> Any:
    """Converts parsed JSON to the type `kind`, or raises `ValueError`.

    `dict` takes any dict. A field with a default may be missing, since earlier versions lack some.
    """
    origin, arguments = _origin_and_arguments(kind)
    if origin in (types.UnionType, typing.Union):
        return None if value is None else convert(arguments[0], value)
    if origin is Annotated and type(value) is arguments[0]:
        allowed = arguments[1]
        if value in allowed if isinstance(allowed, range) else allowed.fullmatch(value):
            return value
    elif origin is Literal and value in arguments:
        return value
    elif origin is tuple and type(value) is list:
        return tuple(convert(arguments[0], each) for each in value)
    elif origin is dict and type(value) is dict:
        return {convert(str, name): convert(arguments[1], each) for name, each in value.items()}
    elif isinstance(kind, type) and dataclasses.is_dataclass(kind) and type(value) is dict:
        fields = _field_types(kind)
        try:
            return kind(**{k: convert(each, value[k]) for k, each in fields.items() if k in value})
        except TypeError:
            raise ValueError("a field is missing") from None
    elif kind is float and type(value) in (int, float) and math.isfinite(value):
        return float(value)
    elif kind is str and type(value) is str and len(value) <= MAX_TEXT:
        return plain(value)
    elif kind in (int, bool, dict) and type(value) is kind:
        return value
    raise ValueError(f"unexpected value {value!r:.40}")
