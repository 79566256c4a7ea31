"""Shows how far a long preparation has come, as a bar or as lines of a log."""

import contextlib
import time
from collections.abc import Callable, Iterator

from rich import progress
from rich.console import Console

_LOG_SECONDS = 10


class TaskProgress:
    """The progress of one task, which may be interrupted by other work."""

    def __init__(self, title: str):
        self._title = title
        self._logged: float | None = None

    @contextlib.contextmanager
    def showing(self) -> Iterator[Callable[[float], None]]:
        """Yields a function that shows the share of the task that is done."""
        console = Console(stderr=True, markup=False, highlight=False, emoji=False)
        if not (console.is_terminal or console.is_jupyter):
            yield lambda share: self._log(console, share)
            return
        columns = (
            progress.TextColumn("{task.description}", markup=False),
            progress.BarColumn(),
            progress.TaskProgressColumn(),
            progress.TimeRemainingColumn(),
        )
        with progress.Progress(*columns, console=console, transient=True) as bar:
            task = bar.add_task(self._title, total=1)
            yield lambda share: bar.update(task, completed=share)

    def _log(self, console: Console, share: float) -> None:
        now = time.monotonic()
        if self._logged is None:
            self._logged = now
        if now >= self._logged + _LOG_SECONDS:
            self._logged = now
            console.print(f"{self._title}: {share:.0%}", soft_wrap=True)
