"""Keeps account of a peer's local steps: each one counts, is dropped, or is still on its way."""

import collections
import dataclasses
from collections.abc import Iterable

from jaxdec.contrib.peers.protocol.records import PeerLease, Share, StepCounts

RECENT_CYCLES = 8  # The work of so many exchanges of the whole model decides on a warning,
DROPPED_CYCLES = 3  # if at least so many of them were dropped.


class Account:
    """The work of this peer. Each fragment of the model stands for an equal part of a step.

    Args:
      fragments: The number of fragments.
      examples: The size of this peer's dataset, or 0 if it is unknown.

    Attributes:
      counted: The steps that have reached the run's model.
      dropped: Those that never will.
      repeated: The dropped steps that no longer use up the run's steps.
    """

    def __init__(self, fragments: int, examples: int = 0):
        self._fragments = fragments
        self._recent = collections.deque[tuple[int, bool]](maxlen=RECENT_CYCLES * fragments)
        self._counted = 0  # In steps of one fragment, so that sums are exact.
        self._dropped = 0
        self._weight = 0.0
        self.examples = examples
        self.repeated = 0.0

    @property
    def counted(self) -> float:
        return self._counted / self._fragments

    @property
    def dropped(self) -> float:
        return self._dropped / self._fragments

    def count(self, steps: int, weight: float) -> None:
        """Records that the steps of one fragment have counted, with this weight."""
        self._counted += steps
        self._weight += weight
        if steps:
            self._recent.append((steps, True))

    def drop(self, steps: int) -> None:
        """Records that the steps of one fragment are lost."""
        self._dropped += steps
        if steps:
            self._recent.append((steps, False))

    def drop_rest(self, taken: int) -> None:
        """Drops all of the `taken` steps that have not yet counted."""
        self.drop(taken * self._fragments - self._counted - self._dropped)

    def work(self, taken: int) -> StepCounts:
        """Returns what the peer tells the others, after `taken` steps."""
        lost = [steps for steps, has_counted in self._recent if not has_counted]
        is_often = len(lost) >= DROPPED_CYCLES * self._fragments
        is_most = 2 * sum(lost) > sum(steps for steps, _ in self._recent)
        return StepCounts(taken, self.counted, self.dropped, self._weight, is_often and is_most)


def share_of(lease: PeerLease) -> Share:
    """Returns what the hub keeps of a peer's work when its lease has gone."""
    return Share(lease.peer, lease.name, lease.node, lease.work)


def by_machine(shares: Iterable[Share]) -> dict[tuple[int, str], StepCounts]:
    """Adds up the work of each node index and name, and scales the weights to a sum of 1.

    Of several shares of one peer, the latest is used. A machine that restarts is a new peer.
    """
    latest = {x.peer: x for x in sorted(shares, key=lambda x: _progress(x.work))}
    total = sum(x.work.weight for x in latest.values()) or 1.0
    found = collections.defaultdict[tuple[int, str], StepCounts](StepCounts)
    for share in sorted(latest.values(), key=lambda x: (x.node, x.name)):
        old = found[share.node, share.name]
        found[share.node, share.name] = dataclasses.replace(
            old,
            steps=old.steps + share.work.steps,
            counted=old.counted + share.work.counted,
            dropped=old.dropped + share.work.dropped,
            weight=old.weight + share.work.weight / total,
        )
    return dict(found)


def _progress(work: StepCounts) -> float:
    return work.steps + work.counted + work.dropped
