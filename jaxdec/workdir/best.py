"""Saves and loads the best model so far, as selected by a callback such as `KeepBest`.

A run that resumes repeats the steps since its checkpoint, possibly with other results. Until it has
finished, it therefore also keeps the models that were best at its checkpoints, named by step.
"""

import io
import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from flax import serialization

from jaxdec import storage
from jaxdec.errors import CheckpointError
from jaxdec.storage import as_checkpoint_error, retried
from jaxdec.workdir.workdir import read_if_exists

FILE = "best.msgpack"
# Flax sorts the keys, so the file ends with this key and its integer, within this many bytes.
_STEP, _ENDING = b"\xa4step", 14


class Best(NamedTuple):
    """The best model so far, as selected by a callback such as `KeepBest`.

    `arrays` holds the model's arrays by name, averaged over the nodes at training step `step`.
    """

    step: int
    arrays: dict[str, np.ndarray]


def write(folder: storage.Path, best: Best, checkpoints: Iterable[int] = ()) -> None:
    """Atomically saves a new best model in the workdir.

    The previous one stays, and so do those that were best at the steps `checkpoints`, before and
    after those steps' evaluations.
    """
    path = _path(folder, best.step)
    with as_checkpoint_error(f"writing {path}"):
        storage.write_atomically(path, serialization.msgpack_serialize(best._asdict()))
    steps = _steps(folder)
    limits = [step - before for step in (best.step, *checkpoints) for before in (0, 1)]
    needed = {_latest(steps, min(limit, best.step)) for limit in limits}
    _remove(folder, set(steps) - needed)


def read(folder: storage.Path, until: float = math.inf) -> Best | None:
    """Returns the latest model that was kept in the workdir up to step `until`, or None."""
    step = _latest(_steps(folder), until)
    found = _read(folder / FILE), None if step is None else _read(_path(folder, step))
    return max((x for x in found if x and x.step <= until), key=lambda x: x.step, default=None)


def final_step(folder: storage.Path) -> int | None:
    """Returns the step of the model that a finished run has kept, without reading its arrays."""
    path = folder / FILE

    def ending() -> bytes | None:
        if not storage.strict(path).exists():
            return None
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, io.SEEK_END) - _ENDING))
            return file.read()

    if (content := retried(f"reading {path}", ending)) is None:
        return None
    try:
        return int(serialization.msgpack_restore(content.rpartition(_STEP)[2]))
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"{path} is damaged ({error}); remove it") from error


def rewind(folder: storage.Path, step: int) -> int | None:
    """Deletes the models that were kept after `step`, and returns the step of the latest other."""
    if (final := _read(folder / FILE)) is not None:
        _rename(folder / FILE, _path(folder, final.step))
    steps = _steps(folder)
    for path in (_path(folder, each) for each in steps if each > step):
        with as_checkpoint_error(f"removing {path}"):  # It would pass for the best model.
            path.unlink()
    return _latest(steps, step)


def finish(folder: storage.Path) -> None:
    """Leaves only the latest model of a run that has finished, as `FILE`."""
    if steps := _steps(folder):
        _remove(folder, steps[:-1])
        _rename(_path(folder, steps[-1]), folder / FILE)


def _path(folder: storage.Path, step: int) -> storage.Path:
    return folder / f"best.{step}.msgpack"


def _steps(folder: storage.Path) -> list[int]:
    paths = retried(
        f"listing {folder}", lambda: list(storage.strict(folder).glob("best.*.msgpack"))
    )
    steps = (path.name.split(".")[1] for path in paths)
    return sorted(int(step) for step in steps if step.isdecimal())


def _latest(steps: Iterable[int], until: float) -> int | None:
    return max((step for step in steps if step <= until), default=None)


def _read(path: storage.Path) -> Best | None:
    content = read_if_exists(path)
    try:
        return None if content is None else Best(**serialization.msgpack_restore(content))
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"{path} is damaged ({error}); remove it") from error


def _rename(source: storage.Path, target: storage.Path) -> None:
    with as_checkpoint_error(f"writing {target}"):
        storage.check_may_write(target)
        source.replace(target)


def _remove(folder: storage.Path, steps: Iterable[int]) -> None:
    for step in steps:
        with storage.deleting(_path(folder, step)):
            storage.check_may_write(folder)
            _path(folder, step).unlink()
