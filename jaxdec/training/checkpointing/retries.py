"""Retries failed reads, and reports I/O failures as one-line `CheckpointError`s."""

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from jaxdec import storage
from jaxdec.errors import CheckpointError

T = TypeVar("T")

RETRY_SECONDS = (0.2, 1.0, 4.0)  # Pauses between the attempts to read.
# TensorStore's status codes for content that is missing, truncated or undecodable.
_CORRUPTION = ("DATA_LOSS", "NOT_FOUND", "OUT_OF_RANGE")


def retried(action: str, read: Callable[[], T]) -> T:
    """Returns `read()`, and retries after a pause if it fails.

    Reads from network file systems sometimes fail temporarily.

    Raises:
      CheckpointError: The last attempt failed too. The message starts with `action`.
    """
    for seconds in RETRY_SECONDS:
        with contextlib.suppress(CheckpointError), as_checkpoint_error(action):
            return read()
        time.sleep(seconds)
    with as_checkpoint_error(action):
        return read()


@contextlib.contextmanager
def as_checkpoint_error(action: str) -> Iterator[None]:
    """Converts I/O errors inside the context to a `CheckpointError` that starts with `action`."""
    try:
        with storage.as_os_error():
            yield
    except Exception as raised:
        # Orbax wraps a failed read of an array in a plain Exception.
        error = raised.__cause__ if type(raised) is Exception else raised
        if not isinstance(error, OSError | ValueError | KeyError):
            raise
        reason = short_message(error)
        raise CheckpointError(
            f"{action} failed: {reason}; earlier checkpoints are intact, so fix the cause and "
            "rerun the command to resume"
        ) from error


def is_corruption(error: BaseException | None) -> bool:
    """Returns whether a read failed because content is missing or undecodable."""
    undecodable = FileNotFoundError | json.JSONDecodeError | UnicodeDecodeError
    return isinstance(error, undecodable) or str(error).startswith(_CORRUPTION)


def short_message(error: BaseException) -> str:
    """Returns an error's message as one line of limited length."""
    # TensorStore appends long details, as [name='...'], which would crowd out the cause.
    reason = re.split(r" \[[\w ]+='", " ".join(str(error).split()))[0]
    return reason if len(reason) <= 300 else f"{reason[:120]} … {reason[-160:]}"
