"""Console output."""

import contextlib
import contextvars
import io
from collections.abc import Iterator

from rich.console import Console

_IS_SILENCED = contextvars.ContextVar("is_silenced", default=False)


@contextlib.contextmanager
def silenced(enabled: bool = True) -> Iterator[None]:
    """If `enabled`, consoles that `screen` creates inside the `with` block print nothing."""
    token = _IS_SILENCED.set(enabled)
    try:
        yield
    finally:
        _IS_SILENCED.reset(token)


def screen(*, quiet: bool = False) -> Console:
    """Returns a console that prints text literally, without interpreting markup or emoji codes."""
    if _IS_SILENCED.get():  # Not `quiet`, which also tells a process to write no files.
        return Console(file=io.StringIO(), quiet=quiet, markup=False, force_jupyter=False)
    return Console(quiet=quiet, markup=False, emoji=False, highlight=False)
