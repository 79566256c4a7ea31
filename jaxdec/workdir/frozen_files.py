"""Reads the frozen parameters of a workdir without needing its model."""

from typing import Any

import jax
import numpy as np

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.storage import retried
from jaxdec.workdir import array_names, base_model
from jaxdec.workdir.stored_arrays import open_tree

with lazy_imports():
    import orbax.checkpoint as ocp

FROZEN = "frozen"  # The subfolder with the parameters that are not trained.


def has_frozen(folder: storage.Path) -> bool:
    """Returns whether a run's frozen parameters are saved completely, or are published ones."""
    if (reference := base_model.read(folder)) and reference.has_frozen:
        return True
    path = storage.strict(folder / FROZEN)  # In a bucket, a killed run can leave it unfinished.
    return retried(
        f"reading {path}", lambda: path.exists() and ocp.utils.is_checkpoint_finalized(path)
    )


def read_frozen(folder: storage.Path) -> Any:
    """Returns a run's frozen parameters as nested dicts of NumPy arrays, or None if it has none."""
    return jax.tree.map(lambda x: x.read(), open_frozen(folder))


def open_frozen(folder: storage.Path) -> Any:
    """Returns lazy handles to the frozen parameters saved in a workdir, or None if it has none."""
    if (reference := base_model.read(folder)) and reference.has_frozen:
        return reference.frozen()
    return open_tree([folder / FROZEN]) if has_frozen(folder) else None


def stacked_frozen(folder: storage.Path, nodes: int) -> dict[str, np.ndarray]:
    """Returns the frozen parameters saved in the workdir `folder`, keyed by name.

    Each array is repeated along a new leading axis of length `nodes`.
    """
    arrays = array_names.named_leaves(read_frozen(folder))
    return {name: np.broadcast_to(x, (nodes, *x.shape)) for name, x in arrays.items()}
