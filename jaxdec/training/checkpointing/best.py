"""Saves and loads the best model so far, as selected by a callback such as `KeepBest`."""

from typing import NamedTuple

import numpy as np
from flax import serialization

from jaxdec import storage
from jaxdec.errors import CheckpointError
from jaxdec.training.checkpointing.retries import as_checkpoint_error
from jaxdec.training.checkpointing.workdir import read_if_exists

FILE = "best.msgpack"


class Best(NamedTuple):
    """The best model so far, as selected by a callback such as `KeepBest`.

    `arrays` holds the model's arrays by name, averaged over the nodes at training step `step`.
    """

    step: int
    arrays: dict[str, np.ndarray]


def write(folder: storage.Path, best: Best) -> None:
    """Atomically saves the best model so far in the workdir, replacing the previous one."""
    with as_checkpoint_error(f"writing {folder / FILE}"):
        storage.write_atomically(folder / FILE, serialization.msgpack_serialize(best._asdict()))


def read(folder: storage.Path) -> Best | None:
    """Returns the model that a callback such as `KeepBest` saved in the workdir, or None."""
    content = read_if_exists(folder / FILE)
    try:
        return None if content is None else Best(**serialization.msgpack_restore(content))
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"{folder / FILE} is damaged ({error}); remove it") from error


def remove(folder: storage.Path) -> None:
    """Deletes the best model that a callback such as `KeepBest` saved in the workdir, if any.

    A run that was killed before its first checkpoint restarts from step 0. It must not keep the
    best model of the earlier attempt.
    """
    with as_checkpoint_error(f"removing {folder / FILE}"):
        if (folder / FILE).exists():
            (folder / FILE).unlink()
