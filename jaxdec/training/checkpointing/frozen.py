"""Saves and restores frozen parameters, which are written only once per workdir."""

from typing import Any

import jax
import orbax.checkpoint as ocp

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.distributed import hosts
from jaxdec.errors import CheckpointError
from jaxdec.models.adapters.base import is_key
from jaxdec.training.build import Run
from jaxdec.training.checkpointing import empty_arrays, migration
from jaxdec.training.checkpointing.checkpoint import is_saved
from jaxdec.training.checkpointing.frozen_files import FROZEN, has_frozen, open_frozen
from jaxdec.training.checkpointing.retries import as_checkpoint_error
from jaxdec.training.checkpointing.stored_arrays import StoredArray, place

FOLDER = FROZEN


def save(run: Run, folder: storage.Path) -> None:
    """Writes the frozen parameters to `folder`, the run's workdir.

    All JAX processes must call this. Nothing is written if `folder` already holds both frozen
    parameters and a checkpoint.

    Raises:
      CheckpointError: The parameters cannot be written.
    """
    path = storage.absolute(folder / FOLDER)
    if not jax.tree.leaves(run.model.frozen):
        return
    if not hosts.on_process_0(lambda: has_frozen(folder) and is_saved(folder), CheckpointError):
        with as_checkpoint_error(f"writing {path}"), ocp.StandardCheckpointer() as checkpointer:
            arrays = run.placement.replicate(run.model.frozen, run.frozen_specs)
            checkpointer.save(path, empty_arrays.padded(arrays), force=True)


def read(like: PyTree, folder: storage.Path) -> PyTree:
    """Returns the frozen parameters saved in a workdir.

    Args:
      like: A pytree with the structure that the result should have, or None to get nested dicts. If
        no frozen parameters were saved, `like` itself is returned.
      folder: The workdir.

    Raises:
      CheckpointError: The parameters cannot be read, or do not match `like`.
    """
    stored = open_frozen(folder)
    if stored is None:
        return like
    if like is None:
        return jax.device_put(jax.tree.map(StoredArray.read, stored))
    arrays = migration.named_leaves(stored)

    def restore(name: str, x: Any) -> Any:
        if name not in arrays or arrays[name].shape != migration.stored_shape(x):
            raise CheckpointError(
                f"{folder / FOLDER} has no {name} of shape {x.shape} among its frozen parameters; "
                "pass the same model and trainable= filter as the run that saved them"
            )
        if isinstance(x, jax.Array) or is_key(x):
            return place(arrays[name].read, x)
        return arrays[name].read().astype(x.dtype, copy=False)

    return migration.map_named(restore, like)


def restored(run: Run, folder: storage.Path) -> Run:
    """Returns a copy of `run` that uses the frozen parameters saved in `folder`."""
    frozen = run.model.frozen
    return run.with_frozen(read(frozen, folder)) if jax.tree.leaves(frozen) else run
