"""Helpers for asyncio. All times come from the event loop, so that a simulation can set them."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any

ENCODED_PER_SECOND = 4e7  # The bytes of 2-bit updates that a core can encode.

_running: set[asyncio.Task[Any]] = set()


def now() -> float:
    """Returns the seconds on the running event loop's clock."""
    return asyncio.get_running_loop().time()


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, without the warning that the client library causes when TLS closes."""
    logging.getLogger("asyncio").addFilter(lambda record: "eof_received" not in record.getMessage())
    return asyncio.run(work)


def spawn[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task, and keeps it from being garbage collected."""
    _running.add(task := asyncio.create_task(work))
    task.add_done_callback(_running.discard)
    return task


async def cancel_all(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancels tasks, and waits until they have ended. Their errors are dropped."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def before_poll(began: float, own: Collection[asyncio.Task[Any]], size: int = 0) -> None:
    """Sleeps between two polls for other peers' work, which began with this peer's `own` tasks.

    Equal peers finish together, so until then frequent polls would only take up a slow uplink.
    `size` is the bytes that they work on. More take longer, and are polled less often.
    """
    if running := [task for task in own if not task.done()]:
        await asyncio.wait(running, timeout=1)
    else:
        least = 0.01 + min(size / ENCODED_PER_SECOND, 0.1)
        await asyncio.sleep(min(least + (now() - began) / 16, 1))


async def repeat(
    action: Callable[[], Awaitable[None]], early: asyncio.Event, seconds: float
) -> None:
    """Repeats an action for ever, after a pause of `seconds` or as soon as `early` is set."""
    while True:
        early.clear()
        await action()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await early.wait()


async def first_of[T](*works: Coroutine[Any, Any, T]) -> T:
    """Returns or raises what the first of `works` to end does, and cancels the others."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task in done).result()
    finally:
        await cancel_all(tasks)


async def all_of[T](*works: Coroutine[Any, Any, T]) -> list[T]:
    """Returns the results of `works`. If one fails, it cancels the others and raises that error."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel_all(tasks)
