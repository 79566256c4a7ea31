"""Checksums of checkpoint files, which detect damage by a disk or an incomplete copy.

Each process records the files that it wrote, in `checksums/STEP.PROCESS.json`. Workdirs in a gs://
bucket have no such records, because Cloud Storage checksums its objects itself.

Orbax packs many arrays into each file. Each stored chunk of a model's arrays therefore has its own
checksum too, so that models can be verified without reading the optimizer state. These checksums
are recorded under the name `STORE#KEY`, where STORE is the path of Orbax's key-value store and KEY
is the chunk's key in that store.
"""

import functools
import json
import pathlib
import threading
import zlib
from collections.abc import Iterator

import jax

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.errors import DamagedCheckpointError
from jaxdec.storage import retried
from jaxdec.workdir.stored_arrays import kvstore_spec

with lazy_imports():
    import tensorstore as ts

FOLDER = "checksums"
_CHUNK = 2**20


def write(workdir: storage.Path, step: int, cancelled: threading.Event | None = None) -> None:
    """Records the checksums of the files that this process wrote for a checkpoint.

    Raises:
      InterruptedError: `cancelled` was set. Nothing is recorded.
    """
    folder = pathlib.Path(workdir, "checkpoints", str(step))
    sums = {str(path.relative_to(folder)): _sum(path, cancelled) for path in _own_files(folder)}
    for store in folder.glob("state/ocdbt.process_*"):
        if _is_own(store.name.rpartition("_")[2]):
            chunks = _model_sums(store, cancelled)
            sums |= {f"{store.relative_to(folder)}#{key}": crc for key, crc in chunks.items()}
    record = _record(workdir, step)
    record.parent.mkdir(exist_ok=True)
    storage.write_atomically(record, json.dumps(sums).encode())


def verify(
    workdir: storage.Path, step: int, *, models_only: bool = False, alone: bool = False
) -> None:
    """Verifies a checkpoint's checksums, and raises `DamagedCheckpointError` on a mismatch.

    Before raising, it reads the files again, in case a faulty read caused the mismatch. With
    `models_only`, the optimizer state is not verified. The processes divide the files among them,
    unless this one is `alone`.
    """
    folder = workdir / "checkpoints"

    def attempt() -> None:
        if (name := damaged_file(workdir, step, models_only=models_only, alone=alone)) is not None:
            raise DamagedCheckpointError(
                f"{folder / str(step)} is damaged: {name} does not match its checksum; to use the "
                f"previous checkpoint, move that folder out of {folder} and rerun the command"
            )

    retried(f"verifying the checkpoint of step {step} in {folder}", attempt)


def damaged_file(
    workdir: storage.Path, step: int, *, models_only: bool = False, alone: bool = False
) -> str | None:
    """Returns the name of a checkpoint file that is missing or fails its checksum, or else None.

    With `models_only`, the optimizer state is skipped if the models have their own checksums.

    Raises:
      OSError: A file could not be read. This does not mean that the file is damaged.
    """
    folder, model_sums = workdir / "checkpoints" / str(step), functools.cache(_model_sums)
    for record in _own_records(workdir, f"{step}.*.json", alone):
        sums = json.loads(record.read_text())
        chunks = {name for name in sums if "#" in name}
        for name in sorted(chunks if models_only and chunks else sums.keys() - chunks):
            path, _, key = name.partition("#")
            try:
                found = model_sums(folder / path).get(key) if key else _sum(folder / path)
                if found != sums[name]:
                    return name
            except FileNotFoundError:
                return name
    return None


def is_noted(workdir: storage.Path, step: int) -> bool:
    """Returns whether this process has recorded its checksums for a checkpoint."""
    return _record(workdir, step).exists()


def remove_others(workdir: storage.Path, steps: list[int], *, alone: bool = False) -> None:
    """Deletes the checksum files of all checkpoints except those of `steps`."""
    for record in _own_records(workdir, "*.*.json", alone):
        if int(record.name.partition(".")[0]) not in steps:
            with storage.deleting(record):
                record.unlink()


def _record(workdir: storage.Path, step: int) -> storage.Path:
    return workdir / FOLDER / f"{step}.{jax.process_index()}.json"


def _is_own(writer: str) -> bool:
    """Returns whether this process handles the checksums of the files that process `writer` saved.

    A checkpoint may have been saved by more processes than are running now, so the responsible
    process is `writer` modulo the current process count.
    """
    return int(writer) % jax.process_count() == jax.process_index()


def _own_records(workdir: storage.Path, pattern: str, alone: bool) -> list[storage.Path]:
    records = (workdir / FOLDER).glob(pattern)
    return [path for path in records if alone or _is_own(path.name.split(".")[1])]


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


def _model_sums(folder: storage.Path, cancelled: threading.Event | None = None) -> dict[str, int]:
    """Returns checksums of the parameters and batch statistics in an Orbax subfolder.

    Orbax stores arrays as chunks in a key-value store. The result maps each key to a CRC32.
    """
    store, sums = ts.KvStore.open(kvstore_spec(folder)).result(), {}
    for key in store.list().result():
        if cancelled is not None and cancelled.is_set():
            raise InterruptedError
        if key.startswith((b"params", b"statistics")):
            sums[key.decode()] = zlib.crc32(store[key])
    return sums
