"""An event loop whose time jumps to the next timer, and blocking code that runs on it."""

import asyncio
import types

import greenlet


class VirtualLoop(asyncio.BaseEventLoop):
    def __init__(self):
        super().__init__()
        self._now, self._selector = 0.0, types.SimpleNamespace(select=self._advance)

    def _advance(self, seconds):
        assert seconds is not None, "every task waits, and no timer is set"
        self._now += seconds

    def time(self):
        return self._now

    def _process_events(self, events): ...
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
