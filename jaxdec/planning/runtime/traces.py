"""Extracts step times from a `jax.profiler` trace."""

import pathlib
import re
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import numpy as np

from jaxdec.errors import ConfigError, system_errno
from jaxdec.files import json_files
from jaxdec.xla.compiled.hlo import COLLECTIVES

_COLLECTIVE = re.compile("|".join(COLLECTIVES))


def step_seconds(folder: pathlib.Path) -> np.ndarray:
    """Returns the compute time in seconds of each training step in a `jax.profiler` trace.

    The executable with the largest total time is taken to be the step. Time in which only
    collectives run is not counted.

    Args:
      folder: the workdir of a run with config.profile_steps, or a `jax.profiler` output folder. The
        newest trace in it is used.

    Raises:
      ConfigError: there is no readable trace that contains XLA operations.
    """
    traces = sorted(folder.expanduser().rglob("*.trace.json.gz"))
    if not traces:
        raise ConfigError(
            f"--trace={folder} holds no trace; record one with --config.profile_steps=20"
        )
    try:
        found = _executions(json_files.document(traces[-1])["traceEvents"])
        if not all(np.isfinite(seconds).all() for seconds in found.values()):
            raise ValueError("a timestamp in the profiler trace is not finite")
    except (AttributeError, KeyError, OSError, OverflowError, TypeError, ValueError) as error:
        reason = " ".join(str(error).split())
        if system_errno(error):
            raise ConfigError(
                f"--trace={folder} cannot be read ({reason}); check its permissions and its disk"
            ) from error
        raise ConfigError(
            f"--trace={folder}: {traces[-1].name} is damaged ({reason}); trace again"
        ) from error
    if not found:
        raise ConfigError(
            f"--trace={folder}: {traces[-1].name} contains no XLA operations; trace a training run"
        )
    return max(found.values(), key=sum)


def _executions(events: Iterable[dict[str, Any]]) -> dict[str, np.ndarray]:
    """Returns {executable name: compute seconds of each of its runs}."""
    spans: defaultdict[str, defaultdict[str, list[tuple[float, float]]]]
    spans = defaultdict(lambda: defaultdict(list))
    for event in events:
        args = event.get("args", {})
        if event.get("ph") == "X" and "hlo_op" in args and not _COLLECTIVE.match(args["hlo_op"]):
            execution = spans[args["hlo_module"]][args.get("run_id", "")]
            execution.append((event["ts"], event["ts"] + event["dur"]))
    return {
        name: np.array([_union_length(each) for each in executions.values()]) / 1e6
        for name, executions in spans.items()
    }


def _union_length(spans: list[tuple[float, float]]) -> float:
    """Returns the total length of the union of (start, end) intervals.

    >>> _union_length([(0.0, 2.0), (1.0, 3.0), (5.0, 6.0)])
    4.0
    """
    covered, until = 0.0, -np.inf
    for start, end in sorted(spans):
        covered += max(0.0, end - max(start, until))
        until = max(until, end)
    return covered
