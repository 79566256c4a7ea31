"""Saves the mean model's recalibrated batch statistics, which a checkpoint's nodes do not have."""

from collections.abc import Collection, Mapping

import numpy as np
from flax import serialization

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.workdir import array_names


def write(
    folder: storage.Path, step: int, arrays: Mapping[str, np.ndarray], checkpoints: Collection[int]
) -> None:
    """Saves the named arrays of `step`, and removes those of steps without a checkpoint."""
    path = _path(folder, step)
    with storage.as_checkpoint_error(f"writing {path}"):
        storage.write_atomically(path, serialization.msgpack_serialize(dict(arrays)))
        kept = {_path(folder, each).name for each in (step, *checkpoints)}
        for other in storage.strict(folder).glob(_path(folder, "*").name):
            if other.name not in kept:
                other.unlink()


def read(folder: storage.Path, step: int, statistics: PyTree) -> PyTree:
    """Returns `statistics` with the arrays that were saved at `step`, if there are any."""
    if (content := storage.read_if_exists(path := _path(folder, step))) is None:
        return statistics
    try:
        arrays = serialization.msgpack_restore(content)
    except ValueError as error:
        raise CheckpointError(f"{path} is damaged ({error}); remove it") from error
    return array_names.map_named(arrays.get, statistics)


def is_saved(folder: storage.Path, step: int) -> bool:
    """Returns whether the workdir has the statistics of `step`."""
    return storage.read_if_exists(_path(folder, step)) is not None


def check_saved(folder: storage.Path, step: int, batches: int) -> None:
    """Refuses a checkpoint of `fit` that lacks the statistics of `recalibrate_batches`."""
    if batches and not is_saved(folder, step):
        raise ConfigError(
            f"workdir={folder} has recalibrate_batches={batches}, but no recalibrated statistics "
            f"of step {step}; repeat the jaxdec.fit(...) call with this workdir, and use its result"
        )


def _path(folder: storage.Path, step: int | str) -> storage.Path:
    return folder / f"statistics.{step}.msgpack"
