"""Collects the speeds of the peers that are present before a run has settings, or later."""

import math
from collections.abc import Callable

from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messenger import POLL_SECONDS
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.plan import PATIENCE_SECONDS
from jaxdec.contrib.peers.protocol.records import Speed, Tuning

ATTEMPTS = 3  # A hub that is short of space may delete a probe. The run then ignores this link.


def speeds(peer: Peer, own: Speed, size: int, note: Callable[[str], None]) -> list[Speed]:
    """Measures the link while the other peers measure theirs, and returns all peers' speeds.

    Args:
      peer: The connection to the run.
      own: This peer's speed, without that of its link.
      size: The bytes of a message.
      note: Shows a message.

    Returns:
      The speeds, or none if another peer has fixed the run's settings meanwhile.
    """
    least = peer.options.min_peers
    if least > 1:
        note(f"the links are measured when {least} peers are ready")
    while _gather(peer, own, least, lambda _: True):
        if (measured := peer.result(peer.call(Member.measure, own, size))) is not None:
            return _gather(peer, measured, 1, lambda x: x.uplink > 0 and x.downlink > 0)
        while peer.notes:
            note(peer.notes.popleft().text)
        peer.wait_for(None, POLL_SECONDS)
    return []


def announce(peer: Peer, tuning: Tuning) -> None:
    """Measures the link of a peer that comes to a running run, and puts its speed in its lease."""
    own = Speed(0.0, tuning.exchange_seconds, background_seconds=tuning.background_seconds)
    for _ in range(ATTEMPTS):
        if (measured := peer.result(peer.call(Member.measure, own, tuning.size))) is not None:
            peer.call(Member.report, speed=measured)
            return


def _gather(peer: Peer, own: Speed, least: int, is_ready: Callable[[Speed], bool]) -> list[Speed]:
    """Waits until `least` peers are ready, and then for the others, but not for long."""
    peer.call(Member.report, speed=own)
    deadline = math.inf
    while peer.result(peer.call(Member.shared_settings)) is None:
        others = peer.result(peer.call(Member.others))
        # A peer without the time of a step has found the settings, which this one reads next.
        timed = [x.speed for x in others if x.speed and x.speed.step_seconds > 0]
        ready = [own, *filter(is_ready, timed)]
        if len(ready) >= least:
            deadline = min(deadline, peer.now() + PATIENCE_SECONDS)
            if len(ready) > len(others) or peer.now() > deadline:
                return ready
        peer.wait_for(None, POLL_SECONDS)
    return []
