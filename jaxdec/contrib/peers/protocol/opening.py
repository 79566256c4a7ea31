"""Decides what the record of the next round says, from the peers' leases. It calls no hub."""

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

from jaxdec.contrib.peers.protocol import outliers, pacing
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import (
    HistoryEntry,
    Late,
    PeerLease,
    RunState,
    Saving,
    Speed,
    Timing,
)

HELD = 64  # For a peer that needs them, the hub keeps up to this many times its usual rounds.
TIMED_STEPS = 10  # After so many steps, a peer's lease shows how long one takes.


class OpeningRequest(NamedTuple):
    """What a peer's loop asks for when it opens a round.

    Attributes:
      plan: The run's numbers.
      kept_rounds: The rounds whose updates the hub usually keeps, or 0 if it has none.
      step: The run's step.
      logs: Whether to add the members' metrics to the history.
      is_last: Whether the new round ends the run.
      waits: Whether to do nothing while other members still have data to train on.
      seconds: The time that the current round has lasted.
      has_common: Whether the members can upload shares of a checkpoint.
    """

    plan: Plan
    kept_rounds: int
    step: int
    logs: bool = False
    is_last: bool = False
    waits: bool = False
    seconds: float = 0.0
    has_common: bool = False


def next_record(
    old: RunState,
    request: OpeningRequest,
    own: PeerLease,
    others: Sequence[PeerLease],
    min_peers: int,
) -> RunState | None:
    """Returns the record with which the peer `own` opens the next round, or None if it must wait.

    The first round needs `min_peers` members.
    """
    round_ = old.round + 1
    final_round = old.final_round
    if request.is_last and not final_round:
        final_round = round_
    new = dataclasses.replace(old, round=round_, final_round=final_round)
    members = sorted([own, *filter(new.is_followed_by, others)], key=lambda lease: lease.peer)
    if old.round == 0 and len(members) < min_peers:
        return None
    if request.waits and any(lease.phase == "training" for lease in members):
        return None
    usual = outliers.usual_of(old.usual_update, [x.usual_update for x in members], len(members))
    large = _outliers(members, usual)
    awake = [lease for lease in (own, *others) if lease.phase not in ("stuck", "leaving")]
    new = dataclasses.replace(
        new,
        step=request.step,
        is_last=request.is_last,
        opener=own.peer,
        members=tuple(lease.peer for lease in members),
        usual_update=usual,
        outliers=large,
        dropping=tuple(x.peer for x in awake if x.work.is_mostly_dropped and x.peer not in large),
        speeds=_speeds(members, own),
        kept_from=_kept_from(new, request.kept_rounds, awake),
        timing=_timing(new, request.plan, awake),
        unsaved_seconds=round(old.unsaved_seconds + request.seconds, 3),
        late=_late(members, [own, *others]),
    )
    if not request.is_last and request.plan.saves(old.step, new.step, new.unsaved_seconds):
        new = dataclasses.replace(new, saving=_saving(new, request.has_common), unsaved_seconds=0.0)
    if not request.logs:
        return new
    return dataclasses.replace(new, entries=old.entries + 1, entry=_entry(request.step, members))


def swapped(latest: RunState | None, old: RunState, new: RunState) -> RunState | None:
    """Returns `new` with the files that the run has got since `old`, or None if it is too late."""
    if latest is None or latest.result is not None:
        return None
    if (latest.generation, latest.round) != (old.generation, old.round):
        return None
    return dataclasses.replace(new, checkpoints=latest.checkpoints, uploads=latest.uploads)


def _outliers(members: Sequence[PeerLease], usual: float) -> tuple[str, ...]:
    limit = outliers.limit(usual, len(members))
    large = tuple(lease.peer for lease in members if lease.largest_update > limit)
    return large if len(large) < len(members) else ()


def _late(members: Sequence[PeerLease], leases: Sequence[PeerLease]) -> tuple[Late, ...]:
    readers = {lease.peer for lease in members}
    return tuple(late for lease in leases for late in lease.late if late.reader in readers)


def _saving(record: RunState, has_common: bool) -> Saving:
    keeper = next(x for x in (record.opener, *record.members) if x not in record.outliers)
    return Saving(record.round, keeper, has_common and len(record.members) > 1 and record.round > 1)


def _speeds(members: Sequence[PeerLease], own: PeerLease) -> dict[str, float]:
    """Returns the speeds relative to that of `own`. An unknown one is taken to be the same."""
    known = [lease for lease in members if own.speed_at_work > 0 and lease.speed_at_work > 0]
    return {x.peer: float(f"{x.speed_at_work / own.speed_at_work:.2g}") for x in known}


def _kept_from(record: RunState, kept_rounds: int, leases: Sequence[PeerLease]) -> int:
    """Returns the oldest round to keep. Peers that join or catch up need more than usual."""
    if not kept_rounds:
        return record.kept_from
    present = [x for x in leases if x.generation == record.generation or x.phase == "joining"]
    needed = min([record.round - kept_rounds, *(x.needs_from for x in present if x.needs_from)])
    return max(needed, record.round - HELD * kept_rounds, record.kept_from)


def _timing(record: RunState, plan: Plan, leases: Sequence[PeerLease]) -> Timing | None:
    if record.final_round or (record.round - 1) % plan.fragments:  # A change begins a cycle.
        return record.timing
    speeds = [speed for lease in leases if (speed := _measured(lease, plan)) is not None]
    if all(speed.step_seconds == math.inf for speed in speeds):
        return record.timing
    return pacing.retimed(plan.with_timing(record.timing), speeds, record.round) or record.timing


def _measured(lease: PeerLease, plan: Plan) -> Speed | None:
    """Returns a peer's speed if its link is known. A step that is not yet known lasts for ever."""
    speed = lease.speed
    if speed is None or not (speed.uplink > 0 and speed.downlink > 0):
        return None
    if speed.step_seconds > 0:
        return speed
    is_known = lease.work.steps >= TIMED_STEPS and lease.speed_at_work > 0
    seconds = plan.node_batch_size / lease.speed_at_work if is_known else math.inf
    return dataclasses.replace(speed, step_seconds=seconds)


def _entry(step: int, members: Sequence[PeerLease]) -> HistoryEntry:
    return HistoryEntry(
        step,
        examples_per_second=sum(lease.examples_per_second for lease in members),
        nodes=tuple(lease.node for lease in members),
        metrics=tuple(lease.metrics for lease in members),
    )
