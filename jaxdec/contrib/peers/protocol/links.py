"""Measures a peer's link to the hub, by uploading random bytes and downloading them again."""

import contextlib
import os

from jaxdec.contrib.peers.protocol import messages
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.pieces import Pieces, parts_of
from jaxdec.contrib.peers.protocol.records import MessageError
from jaxdec.contrib.peers.protocol.session import HubFullError
from jaxdec.contrib.peers.protocol.tasks import now

FIRST_BYTES = 2**16
MOST_BYTES = 2**25
LONG_SECONDS = 2.0  # An upload of this duration shows the link's rate.


async def rates(
    documents: Documents, pieces: Pieces, peer: str, path: str, size: int, round_trip: float
) -> tuple[float, float] | None:
    """Returns the bytes per second up and down for messages of `size` bytes. `path` is a new file.

    Returns None if the hub has no space, or if the start of the run has deleted the upload.
    """

    def rate(began: float) -> float:
        seconds = max(now() - began, 1e-6)
        return amount / max(seconds - round_trip, seconds / 2)

    subject = documents.updates.subjects[0].replace(">", f"probe.{peer}")
    amount = FIRST_BYTES
    most = min(size, MOST_BYTES)
    found = None
    with contextlib.suppress(HubFullError, MessageError):
        while True:
            with messages.writing(path) as file:
                file.write(os.urandom(amount))
            parts = parts_of(subject, path, amount, piece := pieces.piece(amount))
            began = now()
            await pieces.store(parts, piece)
            uplink = rate(began)
            if amount >= most or now() > began + LONG_SECONDS:
                break
            amount = min(4 * amount, most)
        began = now()
        await pieces.fetch(documents.updates, parts, amount, piece)
        found = uplink, rate(began)
    os.remove(path)
    await documents.connection.run(lambda x: x.purge(documents.updates, f"{subject}.*"))
    return found
