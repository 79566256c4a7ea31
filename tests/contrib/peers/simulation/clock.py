"""An event loop whose time jumps to the next timer, and blocking code that runs on it."""

import asyncio
import collections
import contextvars
import heapq
import itertools

import greenlet


class _Call:
    """Stands in for asyncio's handles, whose checks and comparisons take much of the time."""

    __slots__ = "args", "callback", "context"

    def __init__(self, callback, args, context):
        self.callback, self.args = callback, args
        self.context = contextvars.copy_context() if context is None else context

    def cancel(self):
        self.callback = None


class VirtualLoop(asyncio.BaseEventLoop):
    """Runs calls by their times, and those of one time in the order in which they were made."""

    def __init__(self):
        super().__init__()
        self._now, self._numbers = 0.0, itertools.count()
        self._soon, self._timers = collections.deque(), []

    def time(self):
        return self._now

    def call_soon(self, callback, *args, context=None):
        self._soon.append(call := _Call(callback, args, context))
        return call

    def call_at(self, when, callback, *args, context=None):
        call = _Call(callback, args, context)
        heapq.heappush(self._timers, (when, next(self._numbers), call))
        return call

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self._now + delay, callback, *args, context=context)

    def _run_once(self):
        soon, timers = self._soon, self._timers
        while not self._stopping:
            if soon:
                call = soon.popleft()
            else:
                assert timers, "every task waits, and no timer is set"
                when, _, call = heapq.heappop(timers)
                self._now = max(self._now, when)
            if call.callback is not None:
                call.context.run(call.callback, *call.args)

    def _write_to_self(self): ...


def run(work):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(work)


class Thread:
    """Runs `main` until it calls `sleep`, and goes on with it from the event loop."""

    def __init__(self, main):
        self._loop, self._greenlet = asyncio.get_running_loop(), greenlet.greenlet(main)
        self._timer, self._is_light = self._loop.call_soon(self._greenlet.switch), False

    def sleep(self, seconds, is_light=False):
        self._timer, self._is_light = self._loop.call_later(seconds, self._resume), is_light
        self._greenlet.parent.switch()

    def _resume(self):
        self._is_light = False
        self._greenlet.switch()

    def wake(self):
        """Ends a light sleep."""
        if self._is_light:
            self._timer.cancel()
            self._timer, self._is_light = self._loop.call_soon(self._resume), False

    def interrupt(self, error):
        """Raises an error where the thread sleeps."""
        self._timer.cancel()
        self._is_light = False
        self._greenlet.throw(error)
