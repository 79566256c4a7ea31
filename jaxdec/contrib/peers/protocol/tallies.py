"""Decides when a round closes, which updates count in it, and how much. It calls no hub.

An update that misses its round counts in a later round of the same fragment. It is then stale, as
is one whose steps began more than a cycle of all fragments ago.
"""

import dataclasses
import math
import os
import statistics
from collections.abc import Mapping, Set
from typing import NamedTuple

from jaxdec.contrib.peers.protocol import outliers
from jaxdec.contrib.peers.protocol.dense import DenseCodec
from jaxdec.contrib.peers.protocol.records import Count, RunState, Tally

FEW = 3  # So few peers download each other's whole updates, which is as cheap and quicker.
LATE_SECONDS = 0.25  # By this much, the uploads of equal links may differ.


@dataclasses.dataclass(frozen=True)
class UpdateDeclaration:
    """What a peer declares about its update.

    Attributes:
      digest: The hash of its anchor.
      size: The update's norm, per cycle of steps that it holds.
      scaled: The norm that it would have after a round of full length.
      weight: The update's weight in the mean, unless it is stale.
      origin: The round for which it was encoded, and under whose name the hub stores it.
      since: The round in which its steps began.
      seconds: The time that encoding and uploading it took.
    """

    digest: str
    size: float
    scaled: float
    weight: float
    origin: Count
    since: Count
    seconds: float = 0.0


class Closing(NamedTuple):
    """When a peer closes a round, if no other has. Times count from its start of the round.

    Attributes:
      patience: The longest wait. A peer that is no member always waits this long.
      speeds: The speed of each member, or none if this peer is no member.
      awaited: The members that are expected to be in time.
      seconds: The wait for those.
      free_seconds: The wait for the others, which delays nobody.
      slack: They also get this much longer than the typical upload, or this peer's, has taken.
    """

    patience: float
    speeds: Mapping[str, float] = {}
    awaited: Set[str] = frozenset()
    seconds: float = 0.0
    free_seconds: float = 0.0
    slack: float = 0.0

    def deadline(
        self, in_time: Mapping[str, float], skipping: Set[str], upload_seconds: float
    ) -> float:
        """Returns the time, given the peers that skip the round, and this peer's upload time.

        `in_time` has the upload times of the updates that are complete.

        >>> closing = Closing(10.0, {"fast": 9.0, "a": 1.0, "b": 1.0}, {"fast"}, seconds=2.0)
        >>> [closing.deadline(x, set(), 0.0) for x in ({"fast": 0.0}, {"a": 0.0, "b": 0.0})]
        [0.0, 10.0]
        """
        if not self.speeds:
            return self.patience
        if not (missing := self.speeds.keys() - in_time.keys() - skipping):
            return 0.0
        typical = statistics.median_high(in_time.values()) if in_time else 0.0
        usual = max(self.seconds, 2 * upload_seconds, 1.25 * typical)
        if 2 * math.fsum(self.speeds.get(x, 0) for x in in_time) < math.fsum(self.speeds.values()):
            return max(usual, self.patience)  # One fast link must not make most of the work stale.
        if missing & self.awaited:
            return usual
        return min(usual, max(self.free_seconds, 1.1 * max(upload_seconds, typical) + self.slack))


class Sharing(NamedTuple):
    """What a peer's loop asks of its side process in a round of updates.

    Attributes:
      generation: The run's generation.
      round: The round.
      fragments: The rounds in a cycle.
      needed: The earlier rounds that the hub keeps for slower peers, unless it is full.
      unapplied: The earlier rounds that this peer has yet to apply, which it keeps even then.
      size: The bytes of an update.
      folder: Holds a file for each peer's update, with that peer's name.
      closing: When the peer closes the round.
      mark: The weight and rounds of the peer's own update in `folder`, or None if it has none.
      codec: The format of dense updates, whose mean is wanted, or None for sparse ones.
      nodes: The planned number of peers, among which that work is divided.
      is_last: Whether their mean gives the final model.
      momentum: The outer momentum for that mean.
      stale_share: The largest share of the mean that stale updates may have beside fresh ones.
    """

    generation: int
    round: int
    fragments: int
    needed: int
    unapplied: int
    size: int
    folder: str
    closing: Closing
    mark: UpdateDeclaration | None = None
    codec: DenseCodec | None = None
    nodes: int = 1
    is_last: bool = False
    momentum: float | None = None
    stale_share: float = 1.0

    def name(self, round_: int | None = None) -> str:
        """Returns the name on the hub of this round, or of another in its generation."""
        return f"{self.generation}-{self.round if round_ is None else round_}"

    def path(self, name: str) -> str:
        """Returns the path of a file in the round's folder."""
        return os.path.join(self.folder, name)


def discount(staleness: float) -> float:
    """Returns the factor on the weight of an update that is `staleness` cycles late.

    >>> discount(0), discount(1), discount(9)
    (1.0, 0.75, 0.55)
    """
    return (1 + 1 / (1 + staleness)) / 2


def tally_of(
    job: Sharing, marks: Mapping[str, UpdateDeclaration], record: RunState | None
) -> Tally:
    """Returns the tally of a round in which these updates are complete."""
    members = max(len(record.members) if record else 0, len(marks))
    sizes = [mark.scaled for mark in marks.values()]
    usual = outliers.usual_of(record.usual_update if record else 0, sizes, members)
    large = tuple(x for x in sorted(marks) if marks[x].size > outliers.limit(usual, members))
    counted = {x: marks[x] for x in sorted(marks) if x not in large and marks[x].weight > 0}
    in_time = {x: mark for x, mark in counted.items() if mark.origin == job.round}
    is_sliced = job.codec is not None and len(counted) > FEW
    return Tally(
        peers=tuple(counted),
        digest=statistics.mode(x.digest for x in in_time.values()) if in_time else None,
        outliers=large,
        weights=_weights(job, counted),
        owners=_owners(in_time) if is_sliced and in_time else (),
        origins={x: mark.origin for x, mark in marks.items() if mark.origin != job.round},
        momentum=job.momentum,
    )


def _weights(job: Sharing, marks: Mapping[str, UpdateDeclaration]) -> tuple[float, ...]:
    stalenesses = [max((job.round - x.since) / job.fragments - 1, 0) for x in marks.values()]
    pairs = [
        (x.weight * discount(s), s > 0) for x, s in zip(marks.values(), stalenesses, strict=True)
    ]
    fresh = sum(weight for weight, is_stale in pairs if not is_stale)
    stale = sum(weight for weight, is_stale in pairs if is_stale)
    factor = 1.0
    if fresh and stale > job.stale_share * (fresh + stale):
        factor = job.stale_share / (1 - job.stale_share) * fresh / stale
    return tuple(weight * factor if is_stale else weight for weight, is_stale in pairs)


def _owners(marks: Mapping[str, UpdateDeclaration]) -> tuple[str, ...]:
    """Returns the peers whose uplinks are fast enough for a slice."""
    slow = 2 * statistics.median(mark.seconds for mark in marks.values()) + LATE_SECONDS
    return tuple(peer for peer, mark in marks.items() if mark.seconds <= slow)
