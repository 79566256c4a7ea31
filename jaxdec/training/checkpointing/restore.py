"""A run's start from another run's checkpoint, with as many nodes as it has itself."""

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

# How nodes of another number start.
RULES = ("mean", "nearest")


@dataclasses.dataclass(frozen=True)
class Source:
    """The checkpoint that a run starts from."""

    folder: storage.Path
    step: int
    nodes: int


def locate_source(config: ConfigDict, like: TrainState) -> Source:
    """What config.restore names, once it is known to fit. Nothing is written.

    Args:
      config: of this run.
      like: a state of this run, for its shapes.

    Raises:
      ConfigError: no run is there, one of another model or algorithm, one without checkpoints, or
        one that is past config.steps; or a state that the graph of this run does not continue.
    """
    folder = storage.path(config.restore, "config.restore")
    theirs = workdir.num_nodes_of(folder, config)
    if config.algorithm.name == "choco":
        _check_choco(config, folder, theirs)
    checkpoints, latest = open_latest(folder, f"config.restore={folder}", config, like)
    if latest >= config.steps:
        raise ConfigError(
            f"config.restore={folder} is at step {latest} already; write config.steps above it"
        )
    return Source(folder, latest, checkpoints.num_nodes(latest))


def _check_rule(config: ConfigDict) -> None:
    if config.algorithm.name == "choco" and config.restore_rule != "mean":
        raise ConfigError(
            f"config.restore_rule={config.restore_rule!r} does not fit choco, whose nodes keep "
            "sums over their neighbours; write config.restore_rule='mean'"
        )


def _check_choco(config: ConfigDict, folder: storage.Path, theirs: int) -> None:
    """Refuse what would leave (W − I) x̂ that of another W for good."""
    if theirs != config.nodes:
        _check_rule(config)
        return
    source = workdir.read_config(folder, f"config.restore={folder}")["topology"]
    ours = serialization.fields_of(config)["topology"]
    found = differences(source, ours, "config.topology.")
    if found:
        raise ConfigError(
            f"config.restore={folder} has another graph, {'; '.join(found)}, and choco's nodes "
            "keep sums over their neighbours; make them equal"
        )


def open_latest(
    folder: storage.Path, named: str, config: ConfigDict, like: TrainState
) -> tuple[Checkpoints, int]:
    """The checkpoints of the run in a folder, read-only, and the step of the newest.

    Args:
      folder: of that run.
      named: what errors call it.
      config: of the run that reads it.
      like: a state of that one, of any number of nodes.

    Raises:
      ConfigError: there is none, or its arrays are others.
      CheckpointError: it cannot be read.
    """
    if not is_saved(folder):
        raise ConfigError(f"{named} holds no checkpoint yet; let that run write one")
    checkpoints = Checkpoints(folder, read_only=True)
    latest = checkpoints.latest_step()
    assert latest is not None
    if checkpoints.difference(latest, like):
        source, own = workdir.read_config(folder, named), serialization.fields_of(config)
        fields = ("algorithm", "data")
        found = differences({f: source[f] for f in fields}, {f: own[f] for f in fields})
        raise ConfigError(
            f"{named} has a state of other arrays, and other fields: {'; '.join(found)}; make "
            "those equal that decide what an optimizer keeps"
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
    """The newest state that can be read, and its window; None: there is none.

    Args:
      checkpoints: of the run.
      like: a state of it.
      note: is told which it is.
      is_alone: no other process reads: a damaged one is set aside, and the one before it taken.
      run: The run, which lets a checkpoint with another number of nodes be resized for it.

    Raises:
      CheckpointError: none can be read, or not by all processes.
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
            note(f"the checkpoint of step {latest} is damaged, and now in {aside}: {error}")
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
    """The state of a source, for the nodes of `placement`.

    Args:
      source: from `find`.
      like: a state of this run, for shapes and dtypes.
      placement: of this run's nodes.
      rule: for another number of nodes: "mean", its mean model and mean buffers to all; or
        "nearest", to node i of n that of node ⌊i · m/n⌋ of its m.

    Returns:
      The state, and in words what was done.
    """
    with Checkpoints(source.folder, read_only=True) as checkpoints:
        return _restore_resized(checkpoints, source.step, like, placement, rule)


def _restore_resized(
    checkpoints: Checkpoints, step: int, like: TrainState, placement: Placement, rule: str
) -> tuple[TrainState, str]:
    state = as_saved(checkpoints, step, like)
    before = _num_nodes(state)
    if before == placement.n:
        return state, "every node's own state"
    how = (
        f"its {before} nodes' mean model and mean buffers, to all {placement.n}"
        if rule == "mean"
        else f"each of {placement.n} nodes from the nearest of its {before}"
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
    """The state for another number of nodes.

    Counters, which are equal on all nodes, are taken as they are. All of it stays in host memory;
    one leaf at a time is on a device.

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
    """Shapes and dtypes of the state of another number of nodes, in host memory."""

    def leaf(x: jax.Array) -> Any:
        return np.broadcast_to(np.zeros([], x.dtype), (n, *x.shape[1:]))

    step: Any = np.zeros([], state.step.dtype)
    return dataclasses.replace(_map_stacked(leaf, state), step=step)


def _map_stacked(leaf: Any, state: TrainState) -> TrainState:
    stacked = (state.params, state.statistics, state.opt_state)
    return TrainState(state.step, *jax.tree.map(leaf, stacked))
