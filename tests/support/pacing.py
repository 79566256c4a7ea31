"""Keeps the threads of asynchronous workers within a few steps of each other.

A gradient of a small model takes less time than the operating system gives a thread. On a busy
machine, one worker can therefore take all steps of a test before another has started, or before
any exchange or evaluation. Here the threads still run concurrently, but none gets far ahead.
"""

import functools

from jaxdec.engines.asynchronous import runner
from tests.support.waiting import wait_until

LEAD = 3  # The steps by which a worker may be ahead of another worker, or of its own exchanges.
UNREPORTED = 10  # The steps by which the workers may be ahead of the logs and evaluations.


def run(workers, tickets, watch=lambda: None):
    """Like `runner.run`, but a worker waits after a gradient while it is too far ahead."""
    pace = _Pace(workers, tickets)
    for worker in workers:
        worker.record = functools.partial(pace.record, worker, worker.record)
    runner.run(workers, tickets, functools.partial(pace.watch, watch))


class _Pace:
    def __init__(self, workers, tickets):
        self._workers, self._tickets = workers, tickets
        self._reported = tickets.applied

    def record(self, worker, record, gradient):
        record(gradient)
        wait_until(lambda: self._may_compute(worker), poll=0.001)

    def watch(self, watch):
        applied = self._tickets.applied
        watch()
        if not self._workers[0].cuts.is_open:
            self._reported = applied

    def _may_compute(self, worker):
        if self._tickets._total == 0:  # The run is ending early, so the others may not go on.
            return True
        computing = [each for each in self._workers if not each.computed.is_set()]
        ahead = _steps(worker) - min(map(_steps, computing))
        due_exchanges = worker._gradients._value if worker.group.asks(worker.number) else 0
        unreported = (self._tickets.applied - self._reported) / len(self._workers)
        return max(ahead, due_exchanges) < LEAD and unreported < UNREPORTED


def _steps(worker):
    return worker.replica.gradients - worker.first
