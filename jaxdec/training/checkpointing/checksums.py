"""Checksums of checkpoint files, which detect damage by a disk or an incomplete copy.

Each process records the files that it wrote, in `checksums/STEP.PROCESS.json`. Workdirs in a bucket
have no such records, because Cloud Storage checksums its objects itself.
"""

import json
import pathlib
import threading
import zlib
from collections.abc import Iterator

import jax

from jaxdec import storage

FOLDER = "checksums"
_CHUNK = 2**20


def write(workdir: storage.Path, step: int, cancelled: threading.Event | None = None) -> None:
    """Records the checksums of the files that this process wrote for a checkpoint.

    Raises:
      InterruptedError: `cancelled` was set. Nothing is recorded.
    """
    folder = pathlib.Path(workdir, "checkpoints", str(step))
    sums = {str(path.relative_to(folder)): _sum(path, cancelled) for path in _own_files(folder)}
    record = _record(workdir, step)
    record.parent.mkdir(exist_ok=True)
    storage.write_atomically(record, json.dumps(sums).encode())


def damaged(workdir: storage.Path, step: int) -> str | None:
    """Returns the name of a file that is missing or has changed, or None if none is known.

    Raises:
      OSError: A file could not be read, which says nothing about its content.
    """
    for record in _own_records(workdir, f"{step}.*.json"):
        for name, expected in sorted(json.loads(record.read_text()).items()):
            try:
                if _sum(workdir / "checkpoints" / str(step) / name) != expected:
                    return name
            except FileNotFoundError:
                return name
    return None


def is_noted(workdir: storage.Path, step: int) -> bool:
    """Returns whether this process has recorded its checksums for a checkpoint."""
    return _record(workdir, step).exists()


def remove_others(workdir: storage.Path, steps: list[int]) -> None:
    """Removes the records of all checkpoints except those of `steps`."""
    for record in _own_records(workdir, "*.*.json"):
        if int(record.name.partition(".")[0]) not in steps:
            record.unlink(missing_ok=True)


def _record(workdir: storage.Path, step: int) -> storage.Path:
    return workdir / FOLDER / f"{step}.{jax.process_index()}.json"


def _is_own(writer: str) -> bool:
    """Returns whether this process checks the files of process `writer`, assigned round-robin."""
    return int(writer) % jax.process_count() == jax.process_index()


def _own_records(workdir: storage.Path, pattern: str) -> list[storage.Path]:
    return [path for path in (workdir / FOLDER).glob(pattern) if _is_own(path.name.split(".")[1])]


def _own_files(folder: pathlib.Path) -> Iterator[pathlib.Path]:
    """Yields the files in this process's Orbax subfolder, and on process 0 the shared files too."""
    prefix = "ocdbt.process_"
    for path in sorted(folder.rglob("*")):
        writers = (part.removeprefix(prefix) for part in path.parts if part.startswith(prefix))
        if _is_own(next(writers, "0")) and path.is_file():
            yield path


def _sum(path: storage.Path, cancelled: threading.Event | None = None) -> int:
    found = 0
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK):
            if cancelled is not None and cancelled.is_set():
                raise InterruptedError
            found = zlib.crc32(chunk, found)
    return found
