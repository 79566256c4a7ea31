"""The trace file of an asynchronous run: its events, from which replay repeats it to the bit."""

import dataclasses
import hashlib
import io
import json
import os
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.engines.asynchronous.replica import Events, Model
from jaxdec.training.configuration import serialization


@dataclasses.dataclass(frozen=True)
class Mark:
    """A consistent cut with the hashes of its models."""

    step: int  # of the checkpoint there
    cut: int  # its number
    hashes: list[str]  # of the workers' models


@dataclasses.dataclass(frozen=True)
class Trace:
    """A leg of a run, from where it was started or continued; later legs have files of their own.

    Attributes:
      config: of the run.
      start: steps taken before.
      gradients: how many each worker had applied before.
      events: of each worker.
      marks: in their order.
      lost: the workers whose last events are not known.
    """

    config: dict[str, Any]
    start: int
    gradients: list[int]
    events: Sequence[Events]
    marks: list[Mark]
    lost: list[int]

    def save(self, folder: storage.Path) -> None:
        """Write trace_START.npz, whole or not at all."""
        head = {
            "config": self.config,
            "start": self.start,
            "taken": self.gradients,
            "marks": [dataclasses.astuple(mark) for mark in self.marks],
            "lost": self.lost,
        }
        columns: Any = {
            f"{name}_{worker}": np.asarray(column)
            for worker, events in enumerate(self.events)
            for name, column in zip(_COLUMNS, events.columns, strict=True)
        }
        file = io.BytesIO()
        np.savez_compressed(file, head=np.array(json.dumps(head)), **columns)
        storage.write_atomically(folder / f"trace_{self.start:08d}.npz", file.getvalue())


_COLUMNS = ("kinds", "numbers", "steps", "times")


def load(path: str | os.PathLike[str]) -> Trace:
    """Read a trace file.

    Raises:
      ValueError: it is none.
    """
    try:
        with storage.path(path, "TRACE").open("rb") as file, np.load(file) as arrays:
            head = json.loads(str(arrays["head"]))
            events = [
                Events(*(arrays[f"{name}_{worker}"].tolist() for name in _COLUMNS))
                for worker in range(len(head["taken"]))
            ]
            marks = [Mark(*mark) for mark in head["marks"]]
            return Trace(head["config"], head["start"], head["taken"], events, marks, head["lost"])
    except Exception as error:  # each part of zip files and NumPy raises another type
        reason = " ".join(str(error).split())
        raise ValueError(f"{path} is no trace of an asynchronous run: {reason}") from error


def config_of(trace: Trace) -> ConfigDict:
    """The config of the run, with every field of this version.

    Raises:
      ValueError: a newer version wrote it.
    """
    return ConfigDict(serialization.read(trace.config))


def digest(model: Model) -> str:
    """The SHA-256 of a model's bits, optimizer state and batch statistics included."""
    found = hashlib.sha256()
    for leaf in jax.tree.leaves(model):
        found.update(np.ascontiguousarray(leaf).tobytes())
    return found.hexdigest()
