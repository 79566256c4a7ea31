"""The average of the members' models at the end of a run."""

import math
import time

import numpy as np

from jaxdec.peers import messages
from jaxdec.peers.learner import Arrays, Learner
from jaxdec.peers.messenger import Fetch, Messenger
from jaxdec.peers.records import MessageError, Record

AT_ONCE = 8  # The most models that are fetched at once, each on its sender's uplink.
GRACE_SECONDS = 3.0


def mean(
    messenger: Messenger, record: Record, learner: Learner, patience: float
) -> tuple[Arrays, list[str]]:
    """Returns the mean model of the last round's members, and the members that it includes.

    Once it has most models, it waits for the others only as long again, and `GRACE_SECONDS` more.
    """
    total, used = [np.array(x) for x in learner.model()], [messenger.peer.id]
    specs = [messages.spec_of(x) for x in total]
    waiting, running = [x for x in record.members if x not in used], dict[str, Fetch]()
    began, deadline = time.monotonic(), math.inf
    while (waiting or running) and time.monotonic() < deadline:
        while waiting and len(running) < AT_ONCE:
            peer = waiting.pop()
            running[peer] = messenger.fetch(peer, record.round, specs, patience)
        messenger.tend()
        messenger.wait()
        for peer in [peer for peer, fetch in running.items() if fetch.has_ended]:
            try:
                _add(total, running.pop(peer).read()[1], len(used) + 1)
                used.append(peer)
            except MessageError as error:
                messenger.complain(peer, "final model", error)
        if deadline == math.inf and not waiting and 2 * len(used) > len(record.members):
            deadline = 2 * time.monotonic() - began + GRACE_SECONDS
    for peer in running:
        messenger.complain(peer, "final model", MessageError("it came much later than the others"))
    return total, used


def _add(mean: Arrays, model: Arrays, count: int) -> None:
    """Turns the mean of `count` − 1 models into that of `count`. Counters and keys are kept."""
    for ours, other in zip(mean, model, strict=True):
        if ours.dtype.kind not in "iub":
            with np.errstate(invalid="ignore"):  # ∞ − ∞ in a mask.
                ours += np.where(other == ours, 0, (other - ours) / count).astype(ours.dtype)
