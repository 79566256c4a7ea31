"""Waits for a condition, or replaces the clock so that nothing has to wait."""

import time

from tests.support import runs


class Clock:
    """Stands in for the module `time`. It starts ahead of it, and advances only in `sleep`."""

    def __init__(self):
        self.now, self.readings = round(time.monotonic()) + 10.0**6, 0

    def monotonic(self):
        self.readings += 1
        return self.now

    def sleep(self, seconds):
        self.now += seconds


def wait_until(condition, poll=0.01):
    deadline = time.monotonic() + runs.HANGS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(poll)
