"""The harness of these studies: it times new processes and laps, and keeps the results."""

import json
import os
import pathlib
import resource
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

FOLDER = pathlib.Path(__file__).parent
UNCACHED = {"JAX_ENABLE_COMPILATION_CACHE": "false"}


class Finished(NamedTuple):
    """What a process has printed, its time by the clock, and the CPU time of all its threads."""

    output: str
    seconds: float
    cpu_seconds: float


def run(
    *arguments: object, python: Sequence[object] = (sys.executable,), **variables: str
) -> Finished:
    """Runs Python on the CPU, with further environment variables, in a new process."""
    environment = {name: x for name, x in os.environ.items() if "COMPILATION_CACHE" not in name}
    environment |= {"JAX_PLATFORMS": "cpu"} | variables
    began, used = time.perf_counter(), _children_seconds()
    output = subprocess.check_output([*map(str, (*python, *arguments))], env=environment, text=True)
    return Finished(output, time.perf_counter() - began, _children_seconds() - used)


def measured(module: str, *arguments: object, **options: Any) -> Any:
    """Runs a module of this folder like `run`, and returns the JSON that it prints."""
    return json.loads(run("-m", f"experiments.cost.{module}", *arguments, **options).output)


def _children_seconds() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


class Laps:
    """Notes the process's CPU time whenever it is called with the number of a finished step."""

    def __init__(self) -> None:
        self._marks: dict[int, float] = {}

    def __call__(self, step: int) -> None:
        self._marks[step] = time.process_time()

    def result(self, began: float = 0.0) -> dict[str, float]:
        """Returns the seconds of a step in the quickest later lap, and all others as start-up."""
        steps, seconds = np.array(list(self._marks.items())).T
        step = float(np.min(np.diff(seconds) / np.diff(steps)))
        return {"start": float(seconds[-1] - began - steps[-1] * step), "step": step}


def read(name: str) -> list[dict[str, Any]]:
    """Returns the stored results of a study."""
    return [*map(json.loads, (FOLDER / "results" / f"{name}.jsonl").read_text().splitlines())]


def write(name: str, lines: Iterable[Mapping[str, Any]]) -> None:
    """Replaces the stored results of a study."""
    text = "".join(json.dumps(line) + "\n" for line in lines)
    (FOLDER / "results" / f"{name}.jsonl").write_text(text)
