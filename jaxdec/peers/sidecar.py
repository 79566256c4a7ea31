"""The side process of a peer, which owns its connections.

A thread would lose the lease whenever the training loop holds the GIL for long. The process reads
calls of `Member` from its standard input, and writes results and events, as lines of JSON. It ends
when its input or its parent does, and deletes the folder that its one argument names.
"""

import asyncio
import contextlib
import dataclasses
import json
import os
import shutil
import signal
import sys
from typing import Any

from jaxdec import errors
from jaxdec.peers import connection, hub, records
from jaxdec.peers.connection import first_of, spawn
from jaxdec.peers.member import Member
from jaxdec.peers.options import Options

_MAX_LINE = 2**26


def _emit(**event: Any) -> None:
    with contextlib.suppress(BrokenPipeError):
        line = records.encode(event) + b"\n"
        while line:
            line = line[os.write(sys.stdout.fileno(), line) :]


def _failure(error: Exception) -> list[str]:
    """Returns the name of a class in `jaxdec.errors`, and a message."""
    if type(error) in errors.EXIT_CODES:
        return [type(error).__name__, str(error)]
    return ["HostsError", f"the peer's connection to the run failed: {error!r}"]


async def _call(member: Member, number: int, method: str, arguments: dict[str, Any]) -> None:
    try:
        _emit(call=number, value=await getattr(member, method)(**arguments))
    except Exception as error:
        _emit(call=number, error=_failure(error))


async def _serve(member: Member, calls: asyncio.StreamReader) -> None:
    while (line := await calls.readline()).strip():
        spawn(_call(member, *json.loads(line)))


async def _while_alive(parent: int) -> None:
    while os.getppid() == parent:  # A data loader that it forked may keep the pipe open.
        await asyncio.sleep(1)


async def _main(folder: str, stack: contextlib.ExitStack) -> None:
    calls, parent = asyncio.StreamReader(_MAX_LINE), os.getppid()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(calls), sys.stdin
    )
    options, own_hub = Options(**json.loads(await calls.readline())), None
    if options.hub is None:
        own_hub = str(stack.enter_context(hub.temporary()))
        options = dataclasses.replace(options, hub=own_hub)
    member = Member(options, folder, _emit)

    async def run() -> None:
        _emit(call=0, value={"lease": await member.start(), "own_hub": own_hub})
        await member.maintain()

    try:
        await first_of(run(), _serve(member, calls), _while_alive(parent))
    finally:
        await member.close()


def main() -> None:
    """Serves one peer."""
    signal.signal(signal.SIGTERM, lambda *_: None)  # The peer still needs it to leave the run.
    try:
        with contextlib.ExitStack() as stack:
            connection.run(_main(sys.argv[1], stack))
    except Exception as error:  # The training loop may still write a file. It deletes the folder.
        _emit(fatal=_failure(error))
    else:
        shutil.rmtree(sys.argv[1], ignore_errors=True)
