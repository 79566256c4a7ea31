"""Console output: literal text, and a progress bar for terminals and notebooks."""

import contextlib
import contextvars
import datetime
import html
import io
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Self

from rich import progress
from rich.console import Console

_IS_SILENCED = contextvars.ContextVar("is_silenced", default=False)
NOTEBOOK_SECONDS = 0.25  # The shortest time between two updates in a notebook.
SLOW_SECONDS = 5.0
LINE_SECONDS = 20.0  # The shortest time between two lines of progress.


@contextlib.contextmanager
def silenced(enabled: bool = True) -> Iterator[None]:
    """If `enabled`, consoles that `screen` creates inside the `with` block print nothing."""
    token = _IS_SILENCED.set(enabled)
    try:
        yield
    finally:
        _IS_SILENCED.reset(token)


def is_silenced() -> bool:
    """Returns whether the caller is inside `silenced`."""
    return _IS_SILENCED.get()


class _Silent(Console):
    def print(self, *objects: Any, **options: Any) -> None:
        """Does nothing. Laying out a line would take longer than a small model's step."""


def screen(*, quiet: bool = False) -> Console:
    """Returns a console that prints text literally, without interpreting markup or emoji codes."""
    if is_silenced():  # Not `quiet`, which also tells a process to write no files.
        return _Silent(file=io.StringIO(), quiet=quiet, markup=False, force_jupyter=False)
    return Console(quiet=quiet, markup=False, emoji=False, highlight=False)


@contextlib.contextmanager
def if_slow(say: Callable[[str], None], line: str) -> Iterator[None]:
    """Calls `say(line)` from another thread, once the `with` block has taken `SLOW_SECONDS`."""
    timer = threading.Timer(SLOW_SECONDS, say, [line])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


class ProgressBar:
    """A context manager that shows completed steps, a status text and the remaining time.

    Attributes:
      completed: The number of completed steps.
      is_shown: False if the console is quiet, or is neither a terminal nor a notebook.
    """

    def __init__(self, console: Console, title: str, total: int, completed: int = 0):
        self.completed = completed
        self.is_shown = not console.quiet and (console.is_terminal or console.is_jupyter)
        # The other columns take this much, with a short bar. Rich would shorten all of them.
        others = len(f"{title} ━━━━━ {total}/{total}  0:00:00 ETA 0:00:00")
        self._room = None if console.is_jupyter else console.width - others
        self._progress = progress.Progress(
            progress.TextColumn("{task.description}", markup=False),
            progress.BarColumn(bar_width=None),
            progress.MofNCompleteColumn(),
            progress.TextColumn("{task.fields[status]}", markup=False),
            progress.TimeElapsedColumn(),
            progress.TextColumn("ETA"),
            progress.TimeRemainingColumn(),
            console=console,
            disable=not self.is_shown or console.is_jupyter,
        )
        self._task = self._progress.add_task(title, total=total, completed=completed, status="")
        self._display, self._drawn = None, 0.0
        if self.is_shown and console.is_jupyter:  # Rich's own notebook display needs ipywidgets.
            from IPython.display import display

            self._display = display(self._notebook_output(), raw=True, display_id=True)

    def __enter__(self) -> Self:
        self._progress.start()
        return self

    def __exit__(self, *raised: object) -> None:
        if not self._progress.disable:
            self._progress.stop()
        self._draw_in_notebook()

    def advance(self, steps: int = 1) -> None:
        """Adds `steps` to the number of completed steps."""
        self.completed += steps
        if self.is_shown:
            self._progress.advance(self._task, steps)
            if time.monotonic() > self._drawn + NOTEBOOK_SECONDS:
                self._draw_in_notebook()

    def set_status(self, status: str) -> None:
        """Replaces the text next to the bar, without the last fields if they do not fit.

        Fields are separated by two spaces.
        """
        while status and self._room is not None and len(status) > self._room:
            status = status.rpartition("  ")[0]
        self._progress.update(self._task, status=status)

    def _draw_in_notebook(self) -> None:
        if self._display is not None:
            self._drawn = time.monotonic()
            self._display.update(self._notebook_output(), raw=True)

    def _notebook_output(self) -> dict[str, str]:
        (task,) = self._progress.tasks
        text = f"{task.description}  {self.completed}/{task.total}  {task.fields['status']}"
        if task.time_remaining:
            text += f"  ETA {datetime.timedelta(seconds=task.time_remaining)}"
        bar = f'<progress value="{self.completed}" max="{task.total}"></progress>'
        label = f'<samp style="white-space: pre-wrap">{html.escape(text)}</samp>'
        return {"text/plain": text, "text/html": f"<div>{bar} {label}</div>"}


class ProgressLines(ProgressBar):
    """A progress bar that prints lines where no bar can be shown, as in a job's log file."""

    def __init__(self, console: Console, title: str, total: int):
        super().__init__(console, title, total)
        self._console, self._title, self._total = console, title, total
        self._began = self._printed = time.monotonic()

    def advance(self, steps: int = 1) -> None:
        super().advance(steps)
        now = time.monotonic()
        is_due = now >= self._printed + LINE_SECONDS or self.completed == self._total
        if steps > 0 and is_due and not self.is_shown:
            self._printed = now
            elapsed = datetime.timedelta(seconds=round(now - self._began))
            percent = 100 * self.completed // self._total
            self._console.print(f"{self._title}: {percent} % after {elapsed}", soft_wrap=True)
