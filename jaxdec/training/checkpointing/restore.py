"""Resumes a run or starts it from another run's checkpoint, possibly with another node count."""

import dataclasses
from collections.abc import Callable

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.errors import ConfigError, DamagedCheckpointError
from jaxdec.training.build import Run
from jaxdec.training.checkpointing import stored, workdir
from jaxdec.training.checkpointing.checkpoint import (
    Checkpoints,
    InMemory,
    Window,
)
from jaxdec.training.checkpointing.stored import StoredState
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
    if "choco" in (config.algorithm.name, config.outer.name):
        _check_choco(config, folder, theirs)
    saved = open_compatible(folder, f"config.restore={folder}", config, like)
    if saved.step >= config.steps:
        raise ConfigError(
            f"config.restore={folder} is at step {saved.step} already; set config.steps above that "
            "step to train further"
        )
    return Source(folder, saved.step, saved.nodes)


def _check_rule(config: ConfigDict) -> None:
    if "choco" in (config.algorithm.name, config.outer.name) and config.restore_rule != "mean":
        raise ConfigError(
            f"config.restore_rule={config.restore_rule!r} is not supported by choco, whose state "
            "depends on each node's neighbours; set config.restore_rule='mean'"
        )


def _check_choco(config: ConfigDict, folder: storage.Path, theirs: int) -> None:
    """Rejects restoring a CHOCO-SGD run on a different topology.

    Each node's state holds a sum over its neighbours, which would be wrong for other neighbours.

    `folder` is the workdir to restore from, and `theirs` is its number of nodes.
    """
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


def open_compatible(
    folder: storage.Path, named: str, config: ConfigDict, like: TrainState
) -> StoredState:
    """Opens a workdir's newest checkpoint, and checks that the current run can use it.

    Args:
      folder: The workdir.
      named: How error messages refer to the workdir.
      config: The config of the current run.
      like: A state of the current run. Its node count may differ from the checkpoint's.

    Raises:
      ConfigError: There is no checkpoint, or its arrays do not match `like`.
      CheckpointError: The checkpoint cannot be read.
    """
    saved = stored.latest(folder, named)
    if saved.difference(like):
        source, own = workdir.read_config(folder, named), serialization.fields_of(config)
        fields = ("algorithm", "data", "local_steps", "outer")
        found = differences({f: source[f] for f in fields}, {f: own[f] for f in fields})
        raise ConfigError(
            f"{named} holds arrays that do not match this run's state; use the saved run's model "
            f"and optimizer settings (config differences: {'; '.join(found) or 'none found'})"
        )
    return saved


def resume(
    checkpoints: Checkpoints | InMemory,
    like: TrainState,
    note: Callable[[str], None],
    *,
    is_alone: bool,
    run: Run | None = None,
) -> tuple[TrainState, Window] | None:
    """Restores the newest readable checkpoint, or returns None if there is no checkpoint.

    The result is a pair: the training state, and the metrics that had not been logged yet when the
    checkpoint was saved.

    Args:
      checkpoints: The run's checkpoints.
      like: A state with the target shapes, dtypes and shardings.
      note: A function that logs progress messages.
      is_alone: Whether only this process reads the checkpoints. If so, a damaged checkpoint is
        moved aside and the previous one is used.
      run: The run, which is needed to resize a checkpoint with another number of nodes.

    Raises:
      CheckpointError: No checkpoint can be read by all processes.
    """
    if isinstance(checkpoints, InMemory):
        return None
    newest = max(stored.steps(checkpoints.workdir), default=None)
    if run is not None and newest is not None and newest not in checkpoints.steps():
        return _resume_by_node(StoredState(checkpoints.workdir, newest), like, run, note)
    while (latest := checkpoints.latest_step()) is not None:
        try:
            if run is not None and checkpoints.num_nodes(latest) != run.config.nodes:
                return _resume_by_node(StoredState(checkpoints.workdir, latest), like, run, note)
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


def _resume_by_node(
    saved: StoredState, like: TrainState, run: Run, note: Callable[[str], None]
) -> tuple[TrainState, Window]:
    """Restores the checkpoint `saved` by reading its nodes' states one at a time.

    This is needed if its node count differs from that of `run`, or if MPI processes each saved
    their own node.
    """
    config = run.config
    state, _ = _restore_resized(saved, like, config.nodes, config.restore_rule)
    note(describe_resume(config, saved.step, saved.nodes))
    # After a resize, the metrics that were not logged yet belong to the former nodes.
    return state, saved.log()["window"] if saved.nodes == config.nodes else []


def describe_resume(config: ConfigDict, step: int, nodes: int) -> str:
    """Returns the log line for resuming a checkpoint that has `nodes` nodes.

    Raises:
      ConfigError: `nodes` differs from `config.nodes`, and `config.restore_rule` has a value that
        the algorithm does not support.
    """
    if nodes == config.nodes:
        return f"continuing from the checkpoint of step {step}"
    _check_rule(config)
    _, how = source_nodes(nodes, config.nodes, config.restore_rule)
    return (
        f"elastic: resuming from step {step} with {config.nodes} nodes instead of {nodes}, and "
        f"batch_size={config.batch_size}: {how}"
    )


def load_resized(
    source: Source, like: TrainState, placement: Placement, rule: str
) -> tuple[TrainState, str]:
    """Restores another run's checkpoint for the nodes of this run.

    Args:
      source: The workdir and step of the checkpoint.
      like: A state with the target shapes, dtypes and shardings.
      placement: The placement of this run's nodes.
      rule: How to go from m saved nodes to n. With "mean", every node gets the mean model and mean
        optimizer state. With "nearest", node i gets the state of node ⌊i · m/n⌋.

    Returns:
      The state, and a description of the applied rule for the log.
    """
    return _restore_resized(StoredState(source.folder, source.step), like, placement.n, rule)


def source_nodes(before: int, n: int, rule: str) -> tuple[list[int] | None, str]:
    """Chooses the saved node from which each node of a restored run starts.

    The checkpoint has `before` nodes, and the restored run has `n`.

    Returns the list of saved node indices, and a log line that describes the choice. The list is
    None if the node count changes and `rule` is "mean". All nodes then start from the mean of the
    saved nodes.
    """
    if before == n:
        return list(range(n)), "every node keeps its own state"
    if rule == "mean":
        return None, f"all {n} nodes start from the mean state of the {before} saved nodes"
    nearest = [i * before // n for i in range(n)]
    return nearest, f"each of {n} nodes starts from the nearest of the {before} saved nodes"


def _restore_resized(
    saved: StoredState, like: TrainState, n: int, rule: str
) -> tuple[TrainState, str]:
    sources, how = source_nodes(saved.nodes, n, rule)
    saved.verify()
    return saved.restore(like, sources), how
