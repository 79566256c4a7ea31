"""Progress without a terminal."""

import io
import types

import pytest
from rich.console import Console

from jaxdec import console


@pytest.mark.parametrize("is_terminal", [False, True])
def test_lines_replace_the_bar_at_intervals_and_at_the_end(is_terminal, monkeypatch):
    clock = types.SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(console, "time", clock)
    screen = Console(file=(file := io.StringIO()), force_terminal=is_terminal)
    with console.ProgressLines(screen, "2 runs", 8) as bar:
        for clock.now, steps in (1, 1), (25, 1), (30, 2), (70, 2), (71, 2), (72, 0):
            bar.advance(steps)
    lines = [f"2 runs: {x}" for x in ("25 % after 0:00:25", "75 % after 0:01:10")]
    lines.append("2 runs: 100 % after 0:01:11")
    assert [x for x in file.getvalue().splitlines() if "after" in x] == (
        [] if is_terminal else lines
    )
