"""Reads a hostfile of Open MPI.

As a program, it prints the address at which the others reach the first host. With --base64, the
file's lines come before that, in a form that Open MPI can parse.

Usage: python -m jaxdec.tools.launch.hostfile (HOSTFILE | --text TEXT | --base64 BYTES)
"""

import base64
import io
import re
import socket
import sys
from collections.abc import Iterator
from typing import Any

from jaxdec.errors import DataError, print_error
from jaxdec.files import text

_LOOPBACK = re.compile(r"localhost|127\.[0-9.]+")


def entries(content: str) -> Iterator[tuple[str, str]]:
    """Yields the host and the text of each line, without comments.

    Raises:
      DataError: A line has the form of MPICH's hostfiles.
    """
    for line in re.sub(r"(#|//).*|/\*[\s\S]*?\*/|[\ufeff\x1a]", "\n", content).splitlines():
        if found := re.match(r"\s*(rank\s[^=]*=\s*)?(\S*@)?(?P<host>\S+)", line):
            if found["host"].count(":") == 1:  # An IPv6 address has more.
                raise DataError(
                    f"the hostfile has {found['host']!r}, which Open MPI cannot read; write the "
                    "host's name alone, and set PER_HOST to the number of its processes"
                )
            yield found["host"], line


def first_address(content: str) -> str:
    """Returns the first host, or this machine's network address if that host is loopback."""
    first, *others = [host for host, _ in entries(content)] or [""]
    remote = [host for host in others if not _LOOPBACK.fullmatch(host.lower())]
    if not (remote and _LOOPBACK.fullmatch(first)):
        return first
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as wire:
            wire.connect((remote[0], 22))  # This sends no packet.
            return wire.getsockname()[0]
    except OSError:
        return socket.gethostname()


def main(*words: str) -> int:
    """Runs the program, and returns its exit code."""
    try:
        if words[0] == "--base64":
            raw: Any = io.BufferedReader(io.BytesIO(base64.b64decode(words[1])))
            content = "".join(text.TextFile("the hostfile", raw))
            for line in content.replace("\ufeff", "").splitlines():
                print(f"jaxdec host: {line}")
        else:
            content = words[1] if words[0] == "--text" else text.read(words[0])
        print(first_address(content))
    except DataError as error:
        print_error(f"error: {error}")
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
