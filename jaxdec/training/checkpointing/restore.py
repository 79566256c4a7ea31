"""Resumes a run or starts it from another run's checkpoint, possibly with another node count."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from ml_collections import ConfigDict

from jaxdec import nodes, storage
from jaxdec.errors import ConfigError, DamagedCheckpointError
from jaxdec.training.build import Run
from jaxdec.training.checkpointing import workdir
from jaxdec.training.checkpointing.checkpoint import (
    Checkpoints,
    InMemory,
    Window,
    is_saved,
)
from jaxdec.training.configuration import serialization
from jaxdec.training.configuration.factories import differences
from jaxdec.training.placement import Placement
from jaxdec.training.state import TrainState

# The ways to initialize nodes when their number changes.
RULES = ("mean", "nearest")


@dataclasses.dataclass(frozen=True)
class Source:
    """The checkpoint that a run starts from."""

    folder: storage.Path
    step: int
    nodes: int


def locate_source(config: ConfigDict, like: TrainState) -> Source:
    """Finds the checkpoint that `config.restore` points to, and checks that it is compatible.

    Args:
      config: The config of the new run.
      like: A state with the shapes of the new run.

    Raises:
      ConfigError: There is no checkpoint, it has already reached `config.steps`, or its model,
        algorithm or topology is incompatible.
    """
    folder = storage.path(config.restore, "config.restore")
    theirs = workdir.num_nodes_of(folder, config)
    if config.algorithm.name == "choco":
        _check_choco(config, folder, theirs)
    checkpoints, latest = open_latest(folder, f"config.restore={folder}", config, like)
    if latest >= config.steps:
        raise ConfigError(
            f"config.restore={folder} is at step {latest} already; set config.steps above that"
        )
    return Source(folder, latest, checkpoints.num_nodes(latest))


def _check_rule(config: ConfigDict) -> None:
    if config.algorithm.name == "choco" and config.restore_rule != "mean":
        raise ConfigError(
            f"config.restore_rule={config.restore_rule!r} is not supported by choco, whose state "
            "depends on each node's neighbours; set config.restore_rule='mean'"
        )


def _check_choco(config: ConfigDict, folder: storage.Path, theirs: int) -> None:
    """Rejects a change of topology, which would invalidate CHOCO's running sums over neighbours."""
    if theirs != config.nodes:
        _check_rule(config)
        return
    source = workdir.read_config(folder, f"config.restore={folder}")["topology"]
    ours = serialization.fields_of(config)["topology"]
    found = differences(source, ours, "config.topology.")
    if found:
        raise ConfigError(
            f"config.restore={folder} has a different topology ({'; '.join(found)}), but choco's "
            "state depends on each node's neighbours; use the same topology"
        )


def open_latest(
    folder: storage.Path, named: str, config: ConfigDict, like: TrainState
) -> tuple[Checkpoints, int]:
    """Opens a workdir's checkpoints read-only, and returns them with the newest step.

    Args:
      folder: The workdir.
      named: How error messages refer to the workdir.
      config: The config of the run that reads the checkpoint.
      like: A state of that run, with any number of nodes.

    Raises:
      ConfigError: There is no checkpoint, or its arrays do not match `like`.
      CheckpointError: The checkpoint cannot be read.
    """
    if not is_saved(folder):
        raise ConfigError(f"{named} holds no checkpoint yet; wait until that run has saved one")
    checkpoints = Checkpoints(folder, read_only=True)
    latest = checkpoints.latest_step()
    assert latest is not None
    if checkpoints.difference(latest, like):
        source, own = workdir.read_config(folder, named), serialization.fields_of(config)
        fields = ("algorithm", "data")
        found = differences({f: source[f] for f in fields}, {f: own[f] for f in fields})
        raise ConfigError(
            f"{named} holds arrays that do not match this run's state; use the saved run's model "
            f"and optimizer settings (differences: {'; '.join(found) or 'none in the config'})"
        )
    return checkpoints, latest


def resume(
    checkpoints: Checkpoints | InMemory,
    like: TrainState,
    note: Callable[[str], None],
    *,
    is_alone: bool,
    run: Run | None = None,
) -> tuple[TrainState, Window] | None:
    """Returns the newest readable state and its unlogged metrics, or None without a checkpoint.

    Args:
      checkpoints: The run's checkpoints.
      like: A state with the target shapes, dtypes and shardings.
      note: A function that logs progress messages.
      is_alone: Whether this is the only reader. If so, a damaged checkpoint is moved aside and the
        previous one is used.
      run: The run, which is needed to resize a checkpoint with another number of nodes.

    Raises:
      CheckpointError: No checkpoint can be read by all processes.
    """
    if isinstance(checkpoints, InMemory):
        return None
    while (latest := checkpoints.latest_step()) is not None:
        try:
            if run is not None and checkpoints.num_nodes(latest) != run.config.nodes:
                # The metrics that were not logged yet belong to the former nodes.
                return _resume_resized(checkpoints, latest, like, run, note), []
            found = checkpoints.restore(latest, like)
        except DamagedCheckpointError as error:
            if len(checkpoints.steps()) == 1 or not is_alone:
                raise
            aside = checkpoints.set_aside(latest)
            note(f"the checkpoint of step {latest} is damaged and was moved to {aside}: {error}")
            continue
        note(f"continuing from the checkpoint of step {latest}")
        return found
    return None


def _resume_resized(
    checkpoints: Checkpoints, step: int, like: TrainState, run: Run, note: Callable[[str], None]
) -> TrainState:
    config = run.config
    _check_rule(config)
    state, how = _restore_resized(checkpoints, step, like, run.placement, config.restore_rule)
    note(
        f"elastic: resuming from step {step} with {config.nodes} nodes instead of "
        f"{checkpoints.num_nodes(step)}, and batch_size={config.batch_size}: {how}"
    )
    return state


def load_resized(
    source: Source, like: TrainState, placement: Placement, rule: str
) -> tuple[TrainState, str]:
    """Restores another run's checkpoint for the nodes of this run.

    Args:
      source: The result of `locate_source`.
      like: A state with the target shapes, dtypes and shardings.
      placement: The placement of this run's nodes.
      rule: How to go from m saved nodes to n. With "mean", every node gets the mean model and mean
        optimizer state. With "nearest", node i gets the state of node ⌊i · m/n⌋.

    Returns:
      The state, and a description of the applied rule for the log.
    """
    with Checkpoints(source.folder, read_only=True) as checkpoints:
        return _restore_resized(checkpoints, source.step, like, placement, rule)


def _restore_resized(
    checkpoints: Checkpoints, step: int, like: TrainState, placement: Placement, rule: str
) -> tuple[TrainState, str]:
    state = as_saved(checkpoints, step, like)
    before = _num_nodes(state)
    if before == placement.n:
        return state, "every node keeps its own state"
    how = (
        f"all {placement.n} nodes start from the mean state of the {before} saved nodes"
        if rule == "mean"
        else f"each of {placement.n} nodes starts from the nearest of the {before} saved nodes"
    )
    return placement.put_like(resized(state, placement.n, rule), like), how


def as_saved(checkpoints: Checkpoints | InMemory, step: int, like: TrainState) -> TrainState:
    """Restores all nodes of a checkpoint: to host memory if `like` has another number of them."""
    if isinstance(checkpoints, Checkpoints):
        saved_nodes = checkpoints.num_nodes(step)
        if saved_nodes != _num_nodes(like):
            like = _of_nodes(like, saved_nodes)
    return checkpoints.restore(step, like)[0]


def _num_nodes(state: TrainState) -> int:
    return jax.tree.leaves(state.params)[0].shape[0]


def resized(state: TrainState, n: int, rule: str = "mean") -> TrainState:
    """Resizes a state in host memory to `n` nodes. See `load_resized` for the rules.

    Integer counters are equal on all nodes, so they are copied rather than averaged.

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
    """Returns host placeholders with the shapes and dtypes of `state` for `n` nodes."""

    def leaf(x: jax.Array) -> Any:
        return np.broadcast_to(np.zeros([], x.dtype), (n, *x.shape[1:]))

    step: Any = np.zeros([], state.step.dtype)
    return dataclasses.replace(_map_stacked(leaf, state), step=step)


def _map_stacked(leaf: Any, state: TrainState) -> TrainState:
    stacked = (state.params, state.statistics, state.opt_state)
    return TrainState(state.step, *jax.tree.map(leaf, stacked))
