"""Saves and restores frozen parameters, which are written only once per workdir."""

import dataclasses
from typing import Any

import jax
import numpy as np

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec._typing import PyTree
from jaxdec.distributed import hosts
from jaxdec.errors import CheckpointError
from jaxdec.models.adapters.base import is_key
from jaxdec.models.gpt import Origin
from jaxdec.models.stored_weights import StoredWeight
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.storage import as_checkpoint_error
from jaxdec.workdir import array_names, base_model, empty_arrays, workdir
from jaxdec.workdir.checkpoint import is_saved
from jaxdec.workdir.frozen_files import FROZEN, has_frozen, open_frozen
from jaxdec.workdir.stored_arrays import place

with lazy_imports():
    import orbax.checkpoint as ocp

    from jaxdec.contrib.finetuning.models import pretrained


def save(program: Program, folder: storage.Path) -> None:
    """Writes the frozen parameters to `folder`, the run's workdir.

    All JAX processes must call this. Nothing is written if `folder` already holds both frozen
    parameters and a checkpoint. The unchanged weights of a published model are only referred to.

    Raises:
      CheckpointError: The parameters cannot be written.
    """
    path = storage.strict(folder / FROZEN)
    origin, has_any = program.origin, bool(jax.tree.leaves(program.model.frozen))

    def is_done() -> bool:
        return (not has_any or has_frozen(folder)) and is_saved(folder)

    if hosts.on_process_0(is_done, CheckpointError):
        return
    refers = origin is not None and not hosts.any_process(not _is_published(program, origin))

    def refer() -> None:
        if origin is not None:
            base_model.write(folder, base_model.Reference(origin, refers))
        elif workdir.read_if_exists(stale := folder / base_model.FILE) is not None:
            with as_checkpoint_error(f"removing {stale}"):  # Left by a run without a checkpoint.
                stale.unlink()

    hosts.on_process_0(refer, CheckpointError)
    if has_any and not refers:
        with as_checkpoint_error(f"writing {path}"), ocp.StandardCheckpointer() as checkpointer:
            arrays = program.placement.replicate(program.model.frozen, program.frozen_specs)
            checkpointer.save(path, empty_arrays.replace_empty(arrays), force=True)


def needs_files(program: Program, folder: storage.Path | None) -> bool:
    """Returns whether the run has frozen parameters that `folder` holds, or would have to hold."""
    if not jax.tree.leaves(program.model.frozen):
        return False
    if reference := folder and base_model.read(folder):
        return not (reference.has_frozen and _is_published(program, reference.origin))
    return program.origin is None or not _is_published(program, program.origin)


def _is_published(program: Program, origin: Origin) -> bool:
    """Returns whether `program` freezes the parameters of the published model `origin`."""
    if program.origin is None or not origin.lora_rank:
        return False
    # A run with the dtype "auto" may resume on another kind of device.
    dtype = origin.dtype if program.settings.config.model.dtype == "auto" else program.origin.dtype
    if dataclasses.replace(program.origin, dtype=dtype) != origin:
        return False
    # Only a user's code can have changed the weights after loading them.
    return bool(program.settings.model_name) or pretrained.is_published(
        program.model.frozen, origin
    )


def read(like: PyTree, folder: storage.Path) -> PyTree:
    """Returns the frozen parameters saved in a workdir.

    Args:
      like: A pytree with the structure that the result should have. If no frozen parameters were
        saved, `like` itself is returned.
      folder: The workdir.

    Where `like` has only shapes, the weights of a published model stay on disk.

    Raises:
      CheckpointError: The parameters cannot be read, or do not match `like`.
    """
    saved = open_frozen(folder)
    if saved is None:
        return like
    arrays = array_names.named_leaves(saved)

    def restore(name: str, x: Any) -> Any:
        if name not in arrays or arrays[name].shape != array_names.stored_shape(x):
            raise CheckpointError(
                f"{folder / FROZEN} has no {name} of shape {x.shape} among its frozen parameters; "
                "pass the same model and trainable= filter as the run that saved them"
            )
        stored = arrays[name]
        if (
            isinstance(stored, StoredWeight)
            and isinstance(x, jax.ShapeDtypeStruct)
            and x.dtype == stored.dtype
        ):
            return stored  # The export of an adapter never reads it.
        if _holds(x, stored):
            return x  # A second copy would double the memory.
        if isinstance(x, jax.Array) or is_key(x):
            return place(stored.read, x)
        return stored.read().astype(x.dtype, copy=False)

    return array_names.map_named(restore, like)


def _holds(x: Any, stored: Any) -> bool:
    """Returns whether `x` is an array on this process's devices that has the stored values."""
    if not isinstance(x, jax.Array) or is_key(x) or not x.is_fully_addressable:
        return False
    return np.array_equal(x, stored.read())


def with_saved_frozen(run: Run, folder: storage.Path) -> Run:
    """Returns a copy of `run` that uses the frozen parameters saved in `folder`."""
    frozen = run.program.model.frozen
    reference = run.program.origin and base_model.read(folder)
    if reference and reference.has_frozen and _is_published(run.program, reference.origin):
        return run  # A second copy would double the memory.
    return run.with_frozen(read(frozen, folder)) if jax.tree.leaves(frozen) else run
