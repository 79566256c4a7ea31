"""The version 0.1 checkpoint functions, which hold all nodes in memory at once."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax.traverse_util import flatten_dict
from ml_collections import ConfigDict

from jaxdec import nodes, storage
from jaxdec.training.checkpointing import restore, stored
from jaxdec.training.checkpointing.checkpoint import Checkpoints, InMemory
from jaxdec.training.results.arrays import model_arrays
from jaxdec.training.state import TrainState

Flat = dict[tuple[str, ...], np.ndarray]


def open_latest(
    folder: storage.Path, named: str, config: ConfigDict, like: TrainState
) -> tuple[Checkpoints, int]:
    """Opens the checkpoints in the run directory `folder` for reading.

    Returns a `Checkpoints` object and the step of the newest checkpoint, whose shapes must match
    those of the template state `like`. `named` is the directory's name in error messages.
    """
    step = restore.open_compatible(folder, named, config, like).step
    return Checkpoints(folder, read_only=True), step


def read_nodes(folder: storage.Path) -> tuple[int, Flat, Flat]:
    """Reads the newest checkpoint in the workdir `folder`.

    Returns its step, and its parameters and batch statistics keyed by pytree path. Each array has a
    leading node axis.
    """
    saved = stored.latest(folder)
    saved.verify(models_only=True)
    params, statistics = jax.tree.map(lambda x: np.stack(list(x.rows())), model_arrays(saved))
    return saved.step, flatten_dict(params), flatten_dict(statistics)


def as_saved(checkpoints: Checkpoints | InMemory, step: int, like: TrainState) -> TrainState:
    """Restores a checkpoint with as many nodes as it was saved with.

    If the template state `like` has that many nodes, its shardings are used. Otherwise, the result
    is in host memory.
    """
    if isinstance(checkpoints, Checkpoints):
        saved_nodes = checkpoints.num_nodes(step)
        if saved_nodes != _num_nodes(like):
            like = _of_nodes(like, saved_nodes)
    return checkpoints.restore(step, like)[0]


def _num_nodes(state: TrainState) -> int:
    return jax.tree.leaves(state.params)[0].shape[0]


def resized(state: TrainState, n: int, rule: str = "mean") -> TrainState:
    """Resizes a state in host memory from m nodes to `n`.

    With the rule "mean", every node gets the mean state. With "nearest", node i gets the state of
    node ⌊i · m/n⌋.

    Integer counters are equal on all nodes, so they are copied rather than averaged.

    The example's state has two nodes. Its fields are the step, the parameters, the batch statistics
    (an empty array) and the optimizer state (a counter).

    Examples:
      >>> one = np.zeros((2, 0), np.float32)
      >>> state = TrainState(np.int32(3), np.float32([[1], [3]]), one, np.array([7, 7]))
      >>> resized(state, 3).params.tolist(), resized(state, 3).opt_state.tolist()
      ([[2.0], [2.0], [2.0]], [7, 7, 7])
      >>> resized(state, 4, "nearest").params.tolist()
      [[1.0], [1.0], [3.0], [3.0]]
    """

    def leaf(x: np.ndarray) -> np.ndarray:
        if rule == "nearest":
            return x[np.arange(n) * len(x) // n]
        one = np.asarray(nodes.mean(x)) if jnp.issubdtype(x.dtype, jnp.floating) else x[0]
        return np.broadcast_to(one, (n, *one.shape))

    return _map_stacked(leaf, state)


def _of_nodes(state: TrainState, n: int) -> TrainState:
    """Returns a template of `state` in which the leading node axis has length `n`.

    Its arrays are NumPy zeros with the original dtypes.
    """

    def leaf(x: jax.Array) -> Any:
        return np.broadcast_to(np.zeros([], x.dtype), (n, *x.shape[1:]))

    step: Any = np.zeros([], state.step.dtype)
    return dataclasses.replace(_map_stacked(leaf, state), step=step)


def _map_stacked(leaf: Any, state: TrainState) -> TrainState:
    stacked = (state.params, state.statistics, state.opt_state)
    return TrainState(state.step, *jax.tree.map(leaf, stacked))
