"""Seconds of steps from a trace of `jax.profiler`."""

import json
import pathlib
import re
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import numpy as np

from jaxdec.errors import ConfigError
from jaxdec.tools.audit.hlo import COLLECTIVES
from jaxdec.topology import text_files

_COLLECTIVE = re.compile("|".join(COLLECTIVES))


def step_seconds(folder: pathlib.Path) -> np.ndarray:
    """Seconds of each execution of the program that took most of a trace: [executions].

    They are those in which any operation ran that is no collective.

    Args:
      folder: a workdir of a run with config.profile_steps, or what `jax.profiler` wrote; the newest
        trace below it is read.

    Raises:
      ConfigError: it holds no trace of programs.
    """
    traces = sorted(folder.expanduser().rglob("*.trace.json.gz"))
    if not traces:
        raise ConfigError(
            f"--trace={folder} holds no trace; write one with --config.profile_steps=20"
        )
    try:
        found = _executions(json.loads(text_files.read(traces[-1]))["traceEvents"])
        if not all(np.isfinite(seconds).all() for seconds in found.values()):
            raise ValueError("a time is no number")
    except (AttributeError, KeyError, OSError, OverflowError, TypeError, ValueError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(
            f"--trace={folder}: {traces[-1].name} is damaged ({reason}); trace again"
        ) from error
    if not found:
        raise ConfigError(f"--trace={folder}: no program runs in {traces[-1].name}; trace a run's")
    return max(found.values(), key=sum)


def _executions(events: Iterable[dict[str, Any]]) -> dict[str, np.ndarray]:
    """Seconds of each execution, by program."""
    spans: defaultdict[str, defaultdict[str, list[tuple[float, float]]]]
    spans = defaultdict(lambda: defaultdict(list))
    for event in events:
        args = event.get("args", {})
        if event.get("ph") == "X" and "hlo_op" in args and not _COLLECTIVE.match(args["hlo_op"]):
            execution = spans[args["hlo_module"]][args.get("run_id", "")]
            execution.append((event["ts"], event["ts"] + event["dur"]))
    return {
        name: np.array([_covered(each) for each in executions.values()]) / 1e6
        for name, executions in spans.items()
    }


def _covered(spans: list[tuple[float, float]]) -> float:
    """The length of the union of time spans.

    >>> _covered([(0.0, 2.0), (1.0, 3.0), (5.0, 6.0)])
    4.0
    """
    covered, until = 0.0, -np.inf
    for start, end in sorted(spans):
        covered += max(0.0, end - max(start, until))
        until = max(until, end)
    return covered
