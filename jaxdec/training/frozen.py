"""The parameters that a run does not train: written once to its folder, and read from there."""

import dataclasses
from typing import Any

import jax
import orbax.checkpoint as ocp

from jaxdec import storage
from jaxdec.distributed import hosts
from jaxdec.errors import CheckpointError
from jaxdec.training.build import Run
from jaxdec.training.checkpoint import host_arrays_like, named, retried

PyTree = Any

FOLDER = "frozen"


def save(run: Run, folder: storage.Path) -> None:
    """Writes the frozen parameters unless they are saved already. All JAX processes call it.

    Raises:
      CheckpointError: they cannot be written.
    """
    path = storage.absolute(folder / FOLDER)
    if not jax.tree.leaves(run.model.frozen):
        return
    if not hosts.on_process_0(lambda: _is_saved(path), CheckpointError):
        with named(f"writing {path}"), ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(path, run.placement.replicate(run.model.frozen), force=True)


def _is_saved(path: storage.Path) -> bool:
    """In a bucket, a killed run can leave an unfinished folder under its final name."""
    return retried(
        f"reading {path}", lambda: path.exists() and ocp.utils.is_checkpoint_finalized(path)
    )


def read(like: PyTree, folder: storage.Path) -> PyTree:
    """Those of a folder; a model made anew may have others.

    Args:
      like: of the same model, or None; what is given where the folder has none.
      folder: of the run.

    Raises:
      CheckpointError: they cannot be read.
    """
    path = storage.absolute(folder / FOLDER)

    def restore() -> PyTree:
        with ocp.StandardCheckpointer() as checkpointer:
            if like is not None:
                return checkpointer.restore(path, like)
            # The devices that wrote the arrays need not exist here.
            stored = host_arrays_like(checkpointer.metadata(path).item_metadata.tree)
            return jax.device_put(checkpointer.restore(path, stored))

    return retried(f"reading {path}", restore) if _is_saved(path) else like


def restored(run: Run, folder: storage.Path) -> Run:
    """The run with those of its folder."""
    pure = run.model._replace(frozen=read(run.model.frozen, folder))
    return dataclasses.replace(run, objective=dataclasses.replace(run.objective, pure=pure))
