"""Chooses the fewest local steps, the fragments and the delay with which peers keep computing."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from jaxdec.contrib.peers.protocol.plan import MIN_ROUNDS, ROUND_TRIPS, Kind, Plan
from jaxdec.contrib.peers.protocol.records import Speed, Timing
from jaxdec.contrib.peers.protocol.tallies import FEW

MANY_STEPS = 100  # Published runs, such as those of arXiv 2505.23725, take about 30 local steps.
MAX_FRAGMENTS = 8
OPEN_FRAGMENTS = 4  # The fewest fragments of a run that starts before all of its peers are there.
STRETCH = 1.6  # Rounds are up to this much longer than most links need, so that all can follow.
KEPT_RATIOS = 0.8, 1.15  # The local steps and the delay stay while the best are this close.
LINK_SHARE = 0.85  # Exchanges leave the rest of a link for a joiner's copy and for checkpoints.
OVERHEAD = 0.05  # The share of its time for which exchanges may block a peer's steps.
HOP_TRIPS = 8  # The round trips that it takes to announce, find and request an upload.
SLICE_TRIPS = 4  # The round trips to store, find and request the slices of a mean.
ROUND_BYTES = 8_000  # The size of a peer's requests in a round.
PEER_BYTES = 750  # The size of the requests for each partner.
BLOCKED_SECONDS = 3e-9  # Per parameter and exchange. experiments/real_size measures both.
BACKGROUND_SECONDS = 15e-9
POLLING = 1.0625  # A peer notices an upload a sixteenth of its duration late.


class Workload(NamedTuple):
    """What a run exchanges.

    Attributes:
      kind: How it averages.
      peers: The number of peers.
      steps: The run's steps.
      size: The bytes of a message for the whole model.
      shares: The largest fragment's share of that, with 1, 2, ... fragments.
    """

    kind: Kind
    peers: int
    steps: int
    size: int
    shares: Sequence[float]

    @property
    def is_sliced(self) -> bool:
        return self.kind == "exact" and self.peers > FEW

    @property
    def traffic(self) -> tuple[float, float]:
        """The bytes that a peer uploads and downloads to exchange the whole model."""
        if self.is_sliced:
            return (1 + 1 / self.peers) * self.size, 2 * self.size
        partners = min(self.peers - 1, 1) if self.kind == "gossip" else self.peers - 1
        return self.size, partners * self.size


class ExchangePace(NamedTuple):
    """The chosen exchanges.

    Attributes:
      local_steps: The steps between two exchanges of a fragment.
      delay: The steps that an exchange may take.
      fragments: The number of fragments.
      needed: The local steps that the links need. A short run takes fewer, and then peers wait.
      hub_bytes_per_hour: What the hub sends for exchanges, unless gossip takes direct connections.
    """

    local_steps: int
    delay: int
    fragments: int
    needed: int
    hub_bytes_per_hour: float


def host_seconds(kind: Kind, parameters: int) -> tuple[float, float]:
    """Predicts `exchange_seconds` and `background_seconds` of a `Speed` that is not measured.

    The device encodes the other kinds of messages, so only their copies are counted.
    """
    background = BACKGROUND_SECONDS if kind == "exact" else 0.0
    return BLOCKED_SECONDS * parameters, background * parameters


def typical(speeds: Sequence[Speed]) -> Speed:
    """Returns the step of the fastest peer, which ends the rounds, and a link that most have."""
    return Speed(
        min(x.step_seconds for x in speeds),
        statistics.median_high(x.exchange_seconds for x in speeds),
        statistics.median_low(x.uplink for x in speeds),
        statistics.median_low(x.downlink for x in speeds),
        statistics.median_high(x.round_trip for x in speeds),
        statistics.median_high(x.background_seconds for x in speeds),
    )


def exchange_seconds(work: Workload, speed: Speed, fragments: int) -> tuple[float, float]:
    """Returns how long all fragments occupy the busiest link or thread, and how long one takes."""
    sent, received = work.traffic
    requests = ROUND_BYTES + PEER_BYTES * (work.peers if work.kind != "gossip" else 1)
    up = (sent + fragments * requests) / speed.uplink
    down = received / speed.downlink
    share = work.shares[fragments - 1]
    # A slice shares the uplink with the next fragment, and so takes twice as long.
    queued = share * up / work.peers if work.is_sliced and fragments > 1 else 0
    hops = (HOP_TRIPS + work.is_sliced * SLICE_TRIPS) * speed.round_trip
    lasts = POLLING * share * (up + down) + queued + hops + share * speed.background_seconds
    return max(up, down, speed.background_seconds), lasts


def choose(
    work: Workload,
    speed: Speed,
    limit: float = math.inf,
    delay: int = 0,
    fragments: int = 1,
    fewest: int = 1,
) -> ExchangePace:
    """Chooses the exchanges for which the hub sends at most `limit` bytes per hour.

    A `delay` above 0 and `fragments` above 1 are kept. Otherwise there are at least `fewest`
    fragments, if the model and the run's length allow it.

    >>> work = Workload("exact", 8, steps=960, size=114_000, shares=(1, 0.5, 0.34, 0.3, 0.2))
    >>> choose(work, Speed(1.0, 0.01, uplink=27e3, downlink=135e3, round_trip=0.1))[:3]
    (10, 4, 5)
    """
    step = speed.step_seconds
    _, received = work.traffic
    opening = 2 * ROUND_TRIPS * speed.round_trip  # The shortest round that hides its own opening.

    def steps(seconds: float) -> int:
        return max(math.ceil(seconds / step), 1)

    def with_fragments(count: int) -> tuple[int, int]:
        """Returns the local steps and the delay that `count` fragments need."""
        busiest, seconds = exchange_seconds(work, speed, count)
        lasts = delay or steps(seconds)
        busy = steps(max(busiest / LINK_SHARE, speed.exchange_seconds / OVERHEAD))
        return max(busy, affordable, count * steps(opening), lasts), lasts

    affordable = steps(3600 * work.peers * received / limit)
    longest = max(work.steps // MIN_ROUNDS, affordable, delay, fragments)
    most = min(len(work.shares), longest)
    counts = [fragments] if fragments > 1 else range(min(fewest, most), most + 1)
    options = {count: with_fragments(count) for count in counts}

    def cost(count: int) -> tuple[int, int]:
        """Waiting is worst. Beyond that, a step of delay is taken to cost three local steps."""
        needed, lasts = options[count]
        return max(needed, longest), needed + 3 * lasts

    count = min(options, key=cost)
    needed, lasts = options[count]
    every = min(needed, longest)
    per_hour = 3600 * work.peers * received / (needed * step)
    return ExchangePace(every, min(lasts, every), count, needed, per_hour)


def warning(work: Workload, pace: ExchangePace) -> str | None:
    """Returns why training with the chosen exchanges will disappoint, if it will."""
    if pace.local_steps < pace.needed:
        return (
            f"exchanges need {pace.needed} local steps, but a run of {work.steps} steps can "
            f"take only {pace.local_steps}, so the peers will wait; one machine may finish sooner"
        )
    if pace.local_steps * MIN_ROUNDS > max(work.steps, MIN_ROUNDS):
        return (
            f"with {pace.local_steps} local steps, the run has fewer than {MIN_ROUNDS} "
            "rounds; raise outer.hub_gb_per_hour, or lower the delay or the fragments"
        )
    return too_many(pace.needed)


def too_many(local_steps: int) -> str | None:
    """Returns a warning if exchanges need so many local steps that the loss will suffer."""
    if local_steps <= MANY_STEPS:
        return None
    return (
        f"exchanges need {local_steps} local steps, and with more than {MANY_STEPS} a group gains "
        "much less; raise batch_size and accumulate for longer steps, or send smaller messages"
    )


def retimed(plan: Plan, speeds: Sequence[Speed], round_: int) -> Timing | None:
    """Returns the timing with which `round_` should begin, or None if that of `plan` still suits.

    >>> from jaxdec.contrib.peers.protocol.records import Tuning
    >>> plan = Plan(9600, 8, 1, (1, 1), delay=1, is_exact=True, tuning=Tuning(114_000, 0.5))
    >>> timing = retimed(plan, [Speed(1.0, 0.01, 27e3, 135e3, 0.1)], round_=40)
    >>> timing, retimed(plan.with_timing(timing), [Speed(1.0, 0.01, 28e3, 135e3, 0.1)], 50)
    (Timing(local_steps=7, delay=6, since=40), None)
    """
    if (tuning := plan.tuning) is None or not speeds:
        return None
    shares = [tuning.share] * plan.fragments
    work = Workload(plan.kind, max(plan.nodes, len(speeds)), plan.steps, tuning.size, shares)
    speed = typical(speeds)
    pace = choose(work, speed, tuning.hub_bytes_per_hour or math.inf, tuning.delay, plan.fragments)
    # A peer can upload less often than the others, but it has to download every round.
    _, received = work.traffic
    slowest = received / min(x.downlink for x in speeds) / LINK_SHARE / speed.step_seconds
    longer = min(math.ceil(slowest), int(STRETCH * pace.local_steps), plan.steps // MIN_ROUNDS)
    timing = Timing(max(pace.local_steps, longer), pace.delay, round_)
    low, high = KEPT_RATIOS
    pairs = (timing.local_steps, plan.local_steps), (timing.delay, plan.delay)
    return None if all(low * old - 1 < new <= high * old for new, old in pairs) else timing
