"""The event log (trace) of an asynchronous run, from which `jaxdec replay` repeats it."""

import contextlib
import dataclasses
import functools
import hashlib
import io
import json
import os
import pathlib
import platform
import re
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import permissions, serialization
from jaxdec.engines.asynchronous.replica import Events
from jaxdec.engines.node import NodeModel
from jaxdec.migration import runs as migration
from jaxdec.models.adapters.base import is_key
from jaxdec.storage import as_checkpoint_error


@dataclasses.dataclass(frozen=True)
class Machine:
    """The hardware and the compiler, which determine how a computation rounds."""

    platform: str  # "cpu", "gpu" or "tpu".
    device: str  # The model of the accelerator or processor.
    jax: str  # The version of JAX.


@functools.cache
def this_machine() -> Machine:
    """Describes the default device of this process."""
    device = jax.local_devices()[0]
    kind = device.device_kind
    if device.platform == "cpu":
        kind = platform.machine()
        with contextlib.suppress(OSError):
            text = pathlib.Path("/proc/cpuinfo").read_text()
            if found := re.search(r"(?:model name|CPU part)\s*: (.+)", text):
                kind = found[1]
    return Machine(device.platform, kind, jax.__version__)


@dataclasses.dataclass(frozen=True)
class Mark:
    """The hashes of all workers' models at a checkpoint, which a replay of the run must match."""

    step: int  # The step of the checkpoint that was made from it.
    cut: int  # The number of the snapshot.
    hashes: list[str]  # The `digest` of each worker's model, or "" if the worker is lost.


@dataclasses.dataclass(frozen=True)
class Trace:
    """A log of every read and change of the workers' models, from which a run can be replayed.

    It covers one segment of the run. Each resume starts a new segment with its own file.

    Attributes:
      config: The run's config, as JSON.
      start: The step at which the segment starts.
      gradients: The number of gradients that each worker had applied at the start.
      events: The events of each worker.
      marks: The hashes of the workers' models at each checkpoint, in order.
      lost: The lost workers whose last events are unknown.
      machine: Where the segment was recorded. None if that is unknown.
      rotates: Whether the workers took turns on all parts of the data.
      sets_schedules: Whether the schedules of an optax transform followed `asynchronous.schedule`.
    """

    config: dict[str, Any]
    start: int
    gradients: list[int]
    events: Sequence[Events]
    marks: list[Mark]
    lost: list[int]
    machine: Machine | None = dataclasses.field(default_factory=this_machine)
    rotates: bool = False
    sets_schedules: bool = False

    def save(self, folder: storage.Path) -> None:
        """Writes this event log atomically to `folder`/trace_N.npz, where N is its first step."""
        TraceWriter(folder).append(self)

    def encode(self, earlier: int) -> bytes:
        """Returns the content of a file whose events follow those of `earlier` other files."""
        head = {
            "config": self.config,
            "start": self.start,
            "taken": self.gradients,
            "marks": [dataclasses.astuple(mark) for mark in self.marks],
            "lost": self.lost,
            "machine": self.machine and dataclasses.astuple(self.machine),
            "rotates": self.rotates,
            "sets_schedules": self.sets_schedules,
            "earlier": earlier,
        }
        columns: Any = {
            f"{name}_{worker}": np.array(column)  # A view would keep the log from growing.
            for worker, events in enumerate(self.events)
            for name, column in zip(_COLUMNS, events.columns, strict=True)
        }
        file = io.BytesIO()
        np.savez_compressed(file, head=np.array(json.dumps(head)), **columns)
        return file.getvalue()


class TraceWriter:
    """Writes a segment's trace in pieces, so that a checkpoint's cost does not grow with the run.

    The newest piece is trace_N.npz. It records how many earlier ones are in the folder traces/.
    """

    def __init__(self, folder: storage.Path):
        self._folder = folder
        self._count = 0
        self._newest = b""

    def take_over(self, start: int, worker: int, own: Events) -> Trace | None:
        """Continues the trace of a writer that has died, and returns what that has written.

        Returns None if this disk has no such trace. A file is recognized by `own`, the events of
        `worker`, because an earlier attempt from step `start` may have left one too.
        """
        path = _newest_path(self._folder, start)
        try:
            written, (_, earlier) = load(path), _load_piece(path)
        except ValueError:
            return None
        times = written.events[worker].times if worker < len(written.events) else ()
        if not times or times != own.times[: len(times)]:
            return None
        with as_checkpoint_error(f"reading {path}"):
            self._count, self._newest = earlier + 1, path.read_bytes()
        return written

    def append(self, piece: Trace) -> None:
        """Atomically adds a piece, which has the events and marks since the previous one."""
        path = _newest_path(self._folder, piece.start)
        content = piece.encode(self._count)
        mode = permissions.for_source(piece.config.get("task", {}).get("source"), path)
        with as_checkpoint_error(f"writing {path}"):
            if self._count:
                previous = _piece_path(self._folder, piece.start, self._count - 1)
                previous.parent.mkdir(exist_ok=True)
                storage.write_atomically(previous, self._newest, mode=mode)
            storage.write_atomically(path, content, mode=mode)
        self._count += 1
        self._newest = content


def _newest_path(folder: storage.Path, start: int) -> storage.Path:
    return folder / f"trace_{start:08d}.npz"


def _piece_path(folder: storage.Path, start: int, index: int) -> storage.Path:
    return folder / "traces" / f"{start:08d}_{index}.npz"


_COLUMNS = ("kinds", "numbers", "steps", "times")


def load(path: str | os.PathLike[str]) -> Trace:
    """Reads a trace file, the event log from which an asynchronous run can be replayed.

    Raises:
      ValueError: The file or one of its earlier pieces cannot be read, or is not a trace.
    """
    newest, earlier = _load_piece(path)
    folder = storage.path(path, "TRACE").parent
    paths = [_piece_path(folder, newest.start, i) for i in range(earlier)]
    if missing := [each for each in paths if not each.exists()]:
        raise ValueError(f"{path} continues {missing[0]}, which is missing; copy traces/ with it")
    events = [Events() for _ in newest.events]
    marks = []
    for piece in [*(_load_piece(each)[0] for each in paths), newest]:
        marks += piece.marks
        for own, more in zip(events, piece.events, strict=True):
            own.extend(more)
    return dataclasses.replace(newest, events=events, marks=marks)


def _load_piece(path: str | os.PathLike[str]) -> tuple[Trace, int]:
    """Returns the content of one file, and the number of pieces before it."""
    try:
        with storage.path(path, "TRACE").open("rb") as file, np.load(file) as arrays:
            head = migration.trace_head(json.loads(str(arrays["head"])))
            events = [
                Events(*(arrays[f"{name}_{worker}"].tolist() for name in _COLUMNS))
                for worker in range(len(head["taken"]))
            ]
            marks = [Mark(*mark) for mark in head["marks"]]
            machine = Machine(*head["machine"]) if head["machine"] else None
            piece = Trace(
                head["config"],
                head["start"],
                head["taken"],
                events,
                marks,
                head["lost"],
                machine,
                head["rotates"],
                head["sets_schedules"],
            )
            return piece, head["earlier"]
    except Exception as error:  # zipfile and NumPy raise many different types.
        reason = " ".join(str(error).split())
        raise ValueError(
            f"{path} is not a trace of an asynchronous run: {reason}; pass one of the trace_N.npz "
            "event logs in the run's workdir"
        ) from error


def config_of(trace: Trace) -> ConfigDict:
    """Returns the config stored in a run's event log. Fields that it lacks get their defaults.

    Raises:
      ValueError: A newer version of jaxdec wrote the trace.
    """
    return serialization.to_config(trace.config)


def digest(model: NodeModel) -> str:
    """Returns the SHA-256 of a model's parameters, optimizer state and batch statistics."""
    found = hashlib.sha256()
    for leaf in jax.tree.leaves(model):
        values = jax.random.key_data(leaf) if is_key(leaf) else leaf
        found.update(np.ascontiguousarray(values).tobytes())
    return found.hexdigest()
