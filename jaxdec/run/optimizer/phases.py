"""Finds out which steps of a user's method can share a compiled program."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from jaxdec.algorithms.keywords import MISMATCHES
from jaxdec.algorithms.local_updates import MAX_PERIOD
from jaxdec.config.settings import Settings
from jaxdec.errors import warn
from jaxdec.run.optimizer.chosen_rounds import Chosen
from jaxdec.xla.calls.watched_step import has_become_text, steps_like

# At least this many steps are compared, so that a short run has the same cycle as a long one.
LEAST_STEPS = 2**16


class Pattern(NamedTuple):
    """How a run's communication changes from step to step.

    Attributes:
      phases: For each step of a cycle, the first step that runs the same code. The compiled step
        takes it as its static argument `phase`.
      periods: The values of `every` in the calls of gossip on the run's graph.
      branches: Whether a compiled step chooses its communication with `lax.cond` or `lax.switch`.
      is_traced: Whether a user's method gets the traced step as `phase`.
      chosen: The rounds that it asks for in place of the step's own.
      pushes: Whether it gossips on a graph that is only column-stochastic.
    """

    phases: tuple[int, ...]
    periods: tuple[int, ...] = (1,)
    branches: bool = False
    is_traced: bool = False
    chosen: Chosen = {}  # noqa: RUF012 (it is never changed)
    pushes: bool = False


class LaterStepError(ValueError):
    """An update fails for the number of a step after the first."""


def counted_steps(settings: Settings) -> int:
    """Returns the length of a cycle for something that does not repeat within the run."""
    return min(settings.steps, MAX_PERIOD)


def find(
    trace: Callable[[int, Any], None], settings: Settings, limit: int, *, hides_text: bool = False
) -> tuple[int, ...] | None:
    """Returns `Pattern.phases`, or None if that would take more than `limit` programs.

    `trace(step, phase)` traces the update of a step, with a placeholder for its number as `phase`.
    If its text needs too many programs, the search is repeated with `hides_text`.
    """
    count = max(counted_steps(settings), LEAST_STEPS)
    programs = np.full(count, -1, np.int32)
    firsts: list[int] = []
    rounds = {id(settings.topology): settings.rounds}
    has_text = False

    def watched(step: int, phase: Any) -> None:
        nonlocal has_text
        trace(step, phase)
        has_text |= has_become_text(phase)

    while programs[step := int(programs.argmin())] < 0:
        of_step = functools.partial(watched, step)
        alike = steps_like(of_step, np.arange(count), step, rounds, hides_text=hides_text)
        if alike is None:
            _trace_with_int(trace, step)  # This raises a fault of the update itself.
        if alike is None or len(firsts) == limit:
            if not has_text:
                return None
            warn(
                "the optimizer turns phase into text, but compiling each step separately would "
                "exceed max_executables, so the text does not show the current step; look values "
                "up with jnp.take, and print the keyword step with jax.debug.print"
            )
            return find(trace, settings, limit, hides_text=True)
        programs[alike & (programs < 0)] = len(firsts)
        firsts.append(step)
        if has_text:  # A traced phase is no substitute, so steps after the run's end do not count.
            count = counted_steps(settings)
            programs = programs[:count]
    length = _period(programs) or counted_steps(settings)
    return tuple(np.take(firsts, programs[:length]).tolist())


def _trace_with_int(trace: Callable[[int, Any], None], step: int) -> None:
    try:
        trace(step, step)
    except MISMATCHES as error:
        if step == 0:
            raise
        raise LaterStepError(
            f"the optimizer works with phase=0, but fails with phase={step} ({error!r}); phase is "
            "the number of the step, so use phase % gossip.topology.period for its round"
        ) from error


def _period(sequence: np.ndarray) -> int | None:
    """Returns the shortest period of small integers, or None unless it occurs at least twice.

    >>> _period(np.array([0, 0, 1, 0, 0, 1, 0])), _period(np.array([0, 0, 1, 1, 1, 1]))
    (3, None)
    """
    text = sequence.astype("<u4").tobytes().decode("utf-32-le")  # Its search takes linear time.
    period = text.find(text[: (len(text) + 1) // 2], 1)
    return period if period > 0 and text[period:] == text[:-period] else None
