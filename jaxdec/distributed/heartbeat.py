"""Uses heartbeats to detect processes that have stopped responding.

Both the MPI transport and the sockets that carry status messages between processes use this module.
"""

import math
import time
from collections.abc import Callable


class Heartbeat:
    """Sends heartbeats at an interval, and decides whether those of a peer are overdue.

    Args:
      interval: Seconds between two heartbeats.
      send: Sends one heartbeat to every peer.
    """

    def __init__(self, interval: float, send: Callable[[], object]):
        self._interval, self._send = interval, send
        self._sent = self._listening_since = -math.inf

    def beat(self) -> bool:
        """Sends a heartbeat if one is due, and returns whether it did."""
        now = time.monotonic()
        if now - self._sent < self._interval:
            return False
        # If this process was suspended itself, it could not hear its peers meanwhile.
        if now - self._sent > self._interval + 1.5:
            self._listening_since = now
        self._sent = now
        self._send()
        return True

    def is_overdue(self, heard: float, timeout: float) -> bool:
        """Returns whether a peer has been silent for more than `timeout` seconds.

        `heard` is the value of `time.monotonic()` when the peer's last message arrived.
        """
        return self._sent - max(heard, self._listening_since) > timeout
