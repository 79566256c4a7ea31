"""Admits only the processes of one job to the coordinator's port.

The processes of a job share a secret token. Each end of a connection sends a random challenge, and
the other end signs it with the token. The token itself is never sent. The connection is not
encrypted.
"""

import contextlib
import hmac
import json
import secrets
import selectors
import socket
import time
from collections.abc import Generator
from typing import Any

Message = dict[str, Any]

MAX_BYTES = 4096  # The longest greeting that is read.
MAX_PENDING = 512  # Beyond this many unverified connections, the oldest is closed.


def accept(
    server: socket.socket, token: str, deadline: float
) -> Generator[tuple[socket.socket, Message]]:
    """Yields (socket, first message) for each client that proves it knows the secret `token`.

    The iteration ends at `deadline`.

    Connections are served concurrently, so a silent or slow one delays nobody.
    """
    pending: dict[socket.socket, tuple[str, bytearray]] = {}
    with selectors.DefaultSelector() as selector:

        def release(connection: socket.socket) -> socket.socket:
            selector.unregister(connection)
            del pending[connection]
            return connection

        server.setblocking(False)
        selector.register(server, selectors.EVENT_READ, server)
        try:
            while (left := deadline - time.monotonic()) > 0:
                if len(pending) > MAX_PENDING:
                    release(next(iter(pending))).close()
                for ready in (key.data for key, _ in selector.select(left)):
                    if ready is server:
                        with contextlib.suppress(OSError):
                            new, challenge = server.accept()[0], secrets.token_hex(16)
                            pending[new] = challenge, bytearray()
                            selector.register(new, selectors.EVENT_READ, new)
                            send(new, {"challenge": challenge})
                        continue
                    try:
                        greeting = _read_greeting(ready, token, *pending[ready])
                    except (OSError, ValueError):
                        release(ready).close()
                    else:
                        if greeting is not None:
                            yield release(ready), greeting
        finally:
            for connection in pending:
                connection.close()


def _read_greeting(
    connection: socket.socket, token: str, challenge: str, received: bytearray
) -> Message | None:
    """Reads a client's first message into `received`, and returns it once it is complete.

    Until then, the result is None. Raises `ValueError` if the message is malformed, or if the
    client has not signed `challenge` with the secret `token`.
    """
    data = connection.recv(MAX_BYTES)
    received += data
    if not data or len(received) > MAX_BYTES:
        raise ValueError("the client closed the connection, or its handshake message is too long")
    if not received.endswith(b"\n"):
        return None
    message = _parse(received)
    if not _proves(message, token, f"peer {challenge}"):
        send(connection, {"proof": None})
        raise ValueError("the client's handshake is not signed with this job's secret token")
    send(connection, {"proof": _sign(token, f"coordinator {message.get('challenge')}")})
    return message


def greet(connection: socket.socket, token: str, greeting: Message) -> bool:
    """Introduces this process to the coordinator, and returns whether both have the same token.

    Raises:
      OSError: The other end did not answer within the socket's timeout.
      ValueError: The other end closed the connection, or does not follow jaxdec's protocol.
    """
    challenge = secrets.token_hex(16)
    with connection.makefile("rb", buffering=0) as lines:  # Later messages stay in the socket.
        proof = _sign(token, f"peer {_parse(lines.readline(MAX_BYTES)).get('challenge')}")
        send(connection, greeting | {"proof": proof, "challenge": challenge})
        return _proves(_parse(lines.readline(MAX_BYTES)), token, f"coordinator {challenge}")


def _sign(token: str, text: str) -> str:
    return hmac.new(ascii(token).encode(), text.encode(), "sha256").hexdigest()


def _proves(message: Message, token: str, text: str) -> bool:
    return hmac.compare_digest(str(message.get("proof")).encode(), _sign(token, text).encode())


def send(connection: socket.socket, message: Message) -> None:
    """Sends a message as one line of JSON."""
    connection.sendall(json.dumps(message).encode() + b"\n")


def _parse(line: bytes | bytearray) -> Message:
    with contextlib.suppress(RecursionError):
        if isinstance(message := json.loads(line), dict):
            return message
    raise ValueError("the handshake message is not a JSON object")
