"""The average of the members' models at the end of a run."""

import math
import statistics
from collections.abc import Mapping, Set
from typing import NamedTuple

import numpy as np

from jaxdec.contrib.peers.protocol import messages, outliers
from jaxdec.contrib.peers.protocol.learner import Arrays
from jaxdec.contrib.peers.protocol.messenger import Fetch, Messenger
from jaxdec.contrib.peers.protocol.records import MessageError, RunState

AT_ONCE = 8  # The most models that are fetched at once, each on its sender's uplink.
GRACE_SECONDS = 3.0


class Statistics(NamedTuple):
    """How batch statistics are averaged.

    Attributes:
      arrays: The number of their arrays, which end a model.
      weights: Each peer's weight in the rounds' means.
      unchecked: The peers whose statistics count whatever their size.
    """

    arrays: int
    weights: Mapping[str, float]
    unchecked: Set[str]


def mean(
    messenger: Messenger,
    record: RunState,
    offered: Arrays,
    patience: float,
    largest_update: float,
    rule: Statistics,
) -> tuple[Arrays, list[str]]:
    """Returns the mean of what the last round's members offer, and the members that it includes.

    Once it has most models, it waits for the others only as long again, and `GRACE_SECONDS` more.
    Models with far larger updates than usual, this peer's too, count only if there are no others.
    """
    now = messenger.peer.now
    own = messenger.peer.id
    total = [np.array(x) for x in offered]
    used = [own]
    heard = 1
    limit = outliers.limit(record.usual_update, len(record.members))
    large = [own] if largest_update > limit else []
    first = len(total) - rule.arrays
    batch_statistics = {own: [np.array(x) for x in total[first:]]}
    specs = [messages.spec_of(x) for x in total]
    members = record.members if any(map(_is_averaged, total)) else ()
    waiting = [x for x in members if x != own]
    running = dict[str, Fetch]()
    began = now()
    deadline = math.inf
    while (waiting or running) and now() < deadline:
        while waiting and len(running) < AT_ONCE:
            peer = waiting.pop()
            running[peer] = messenger.fetch(peer, record.round, specs, patience)
        messenger.tend()
        messenger.wait()
        for peer in [peer for peer, fetch in running.items() if fetch.has_ended]:
            try:
                header, model = running.pop(peer).read()
            except MessageError as error:
                messenger.complain(peer, "final model", error)
                continue
            heard += 1
            batch_statistics[peer] = [np.array(x) for x in model[first:]]
            is_large = not header.largest_update <= limit
            large += [peer] * is_large
            if is_large == (used[0] in large):
                used.append(peer)
                _add(total, model, len(used))
            elif not is_large:
                total = [np.array(x) for x in model]
                used = [peer]
        if deadline == math.inf and not waiting and 2 * heard > len(record.members):
            deadline = 2 * now() - began + GRACE_SECONDS
    for peer in running:
        messenger.complain(peer, "final model", MessageError("it came much later than the others"))
    for peer in sorted({*large} - {*used}):
        messenger.leave_out(peer)
    if rule.arrays:
        total[first:] = _mean_statistics(messenger, {x: batch_statistics[x] for x in used}, rule)
    return total, used


def _mean_statistics(
    messenger: Messenger, found: Mapping[str, Arrays], rule: Statistics
) -> list[np.ndarray]:
    """Returns the weighted mean of the statistics that are not far larger than usual."""
    sizes = {peer: _norm(arrays) for peer, arrays in found.items()}
    limit = outliers.limit(statistics.median_low(sizes.values()), len(sizes))
    peers = [peer for peer in found if sizes[peer] <= limit or peer in rule.unchecked]
    for peer in sorted(found.keys() - set(peers)):
        messenger.leave_out(peer, "batch statistics")
    weights = {peer: weight for peer in peers if (weight := rule.weights.get(peer, 0)) > 0}
    weights = weights or dict.fromkeys(peers, 1.0)
    total = [np.array(x) for x in found[next(iter(weights))]]
    so_far = 0.0
    for peer, weight in weights.items():
        so_far += weight
        _add(total, found[peer], so_far / weight)
    return total


def _norm(arrays: Arrays) -> float:
    values = (np.abs(x[np.isfinite(x)]).astype(np.float64) for x in arrays if _is_averaged(x))
    return math.hypot(*(float(np.linalg.norm(x)) for x in values))


def _is_averaged(x: np.ndarray) -> bool:
    return x.dtype.kind not in "iub"  # Counters and keys are kept.


def _add(mean: Arrays, model: Arrays, count: float) -> None:
    """Moves a mean towards a model whose share of the new mean is 1 / `count`."""
    for ours, other in zip(mean, model, strict=True):
        if _is_averaged(ours):
            with np.errstate(invalid="ignore"):  # ∞ − ∞ in a mask.
                ours += np.where(other == ours, 0, (other - ours) / count).astype(ours.dtype)
