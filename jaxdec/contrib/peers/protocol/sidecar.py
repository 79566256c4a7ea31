"""The side process of a peer, which owns its connections.

A thread would lose the lease whenever the training loop holds the GIL for long. The process reads
calls of `Member` from its standard input, and writes events to its standard output. These are
pickled, which nothing that another machine sends ever is. The process ends when its input or its
parent does, and deletes the folder that its one argument names.
"""

import asyncio
import contextlib
import dataclasses
import os
import pickle
import random
import shutil
import signal
import sys
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from jaxdec import errors
from jaxdec.contrib.peers.protocol import events, invitation, tasks
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.options import HUB, Options

START = 0  # The number of the call that connects.
_LENGTH_BYTES = 8

Emit = Callable[[events.Event], None]


class MemberCall(NamedTuple):
    """A call of a coroutine of `Member`."""

    number: int
    method: Callable[..., Awaitable[Any]]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def framed(message: Options | MemberCall | None) -> bytes:
    """Returns what the training loop writes: first its options, then calls, and None at the end."""
    content = pickle.dumps(message)
    return len(content).to_bytes(_LENGTH_BYTES) + content


def failure(error: Exception) -> Exception:
    """Returns an error as one of `jaxdec.errors`."""
    if isinstance(error, tuple(errors.EXIT_CODES)):
        return error
    return errors.HostsError(f"the peer's connection to the run failed: {error!r}")


async def serve(
    member: Member,
    receive: Callable[[], Awaitable[MemberCall | None]],
    emit: Emit,
    own_hub: str | None,
) -> None:
    """Connects a member, and runs its calls until `receive` returns None."""
    running = dict[int, asyncio.Task[None]]()

    async def run() -> None:
        emit(events.Returned(START, (*await member.start(), own_hub)))
        await member.maintain()

    async def answer(call: MemberCall) -> None:
        try:
            emit(events.Returned(call.number, await call.method(member, *call.args, **call.kwargs)))
        except Exception as error:
            emit(events.Returned(call.number, None, failure(error)))
        finally:
            del running[call.number]

    async def listen() -> None:
        while (call := await receive()) is not None:
            running[call.number] = asyncio.create_task(answer(call))

    try:
        await tasks.first_of(run(), listen())
    finally:
        await tasks.cancel_all(list(running.values()))
        await member.close()


def _emit(event: events.Event) -> None:
    with contextlib.suppress(BrokenPipeError):
        content = pickle.dumps(event)
        while content:
            content = content[os.write(sys.stdout.fileno(), content) :]


async def _while_alive(parent: int) -> None:
    while os.getppid() == parent:  # A data loader that it forked may keep the pipe open.
        await asyncio.sleep(1)


async def _main(folder: str, stack: contextlib.ExitStack) -> None:
    from jaxdec.contrib.peers.protocol import (  # The training loop has no use for these.
        hub,
        nats_session,
    )

    pipe = asyncio.StreamReader()
    parent = os.getppid()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(pipe), sys.stdin
    )

    async def receive() -> Any:
        with contextlib.suppress(asyncio.IncompleteReadError):
            length = int.from_bytes(await pipe.readexactly(_LENGTH_BYTES))
            return pickle.loads(await pipe.readexactly(length))
        return None

    options = await receive()
    own_hub = None
    if options.hub is None:
        own_hub = str(stack.enter_context(hub.temporary()))
        options = dataclasses.replace(options, hub=own_hub)
    dialer = nats_session.NatsDialer(invitation.read(options.hub, HUB))
    member = Member(options, dialer, folder, _emit, random.SystemRandom())
    await tasks.first_of(serve(member, receive, _emit, own_hub), _while_alive(parent))


def main() -> None:
    """Serves one peer."""
    signal.signal(signal.SIGTERM, lambda *_: None)  # The peer still needs it to leave the run.
    try:
        with contextlib.ExitStack() as stack:
            tasks.run(_main(sys.argv[1], stack))
    except Exception as error:  # The training loop may still write a file. It deletes the folder.
        _emit(events.Failed(failure(error)))
    else:
        shutil.rmtree(sys.argv[1], ignore_errors=True)
