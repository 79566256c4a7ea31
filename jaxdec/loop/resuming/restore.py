"""Resumes a run or starts it from another run's checkpoint, possibly with another node count."""

import dataclasses
from collections.abc import Callable
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.config import serialization
from jaxdec.config.factories import differences
from jaxdec.data import ranges
from jaxdec.distributed import hosts
from jaxdec.errors import ConfigError, setting
from jaxdec.loop.resuming import conversion, node_labels
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.workdir import remedies, stored, workdir
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored import StoredState

_SETS = ("averaged", "counters")  # Fields of a `Conversion`.


@dataclasses.dataclass(frozen=True)
class SourceCheckpoint:
    """The checkpoint that a run starts from."""

    folder: storage.Path
    step: int
    nodes: int


def locate_source(config: ConfigDict, like: TrainState) -> SourceCheckpoint:
    """Finds the checkpoint that `config.restore` points to, and checks that it is compatible.

    All JAX processes must call this, and only the first reads.

    Args:
      config: The config of the new run.
      like: A state with the shapes of the new run.

    Raises:
      ConfigError: There is no checkpoint, it has already reached `config.steps`, or it has another
        model or algorithm.
    """
    folder, step = workdir.split_path(storage.path(config.restore, setting("restore")))
    found = hosts.on_process_0(lambda: _locate(folder, step, config, like), ConfigError)
    return SourceCheckpoint(folder, *found)


def _locate(
    folder: storage.Path, step: int | None, config: ConfigDict, like: TrainState
) -> tuple[int, int]:
    workdir.num_nodes_of(folder, config, setting("restore"), may_switch=True)
    model = {"params": like.params, "statistics": like.statistics}
    saved = open_compatible(folder, f"{setting('restore')}={folder}", config, model, step)
    if saved.step >= config.steps:
        raise ConfigError(
            f"{setting('restore')}={folder} is at step {saved.step} already; set "
            f"{setting('steps')} above that step to train further"
        )
    # The config has the saved run's own ranges, and the position has those that it inherited.
    named = ranges.parse(workdir.read_config(folder, str(folder))["skip_batches"])
    named += ranges.parse((saved.log().get("data") or {}).get("named"))
    new = (each for each in ranges.parse(config.skip_batches) if each not in named)
    if (skip := min(new, default=None)) and skip[0] < saved.step:
        raise ConfigError(
            f"{setting('skip_batches')}={skip} begins before step {saved.step}, where "
            f"{setting('restore')} starts; name an earlier checkpoint, as in "
            f"{setting('restore')}={remedies.to_restore(folder)}/checkpoints/STEP"
        )
    return saved.step, saved.nodes


def conversion_from(source: SourceCheckpoint, run: Run) -> conversion.Conversion:
    """Returns how to convert the checkpoint `source` of another run to the state of `run`.

    All JAX processes must call this, and only the first reads.

    Raises:
      ConfigError: The checkpoint has the state of another optimizer.
    """
    fields = hosts.on_process_0(lambda: _plan(source, run), ConfigError)
    return conversion.Conversion(
        **fields | {x: set(fields[x]) for x in _SETS} | {"program": run.program}
    )


def _plan(source: SourceCheckpoint, run: Run) -> dict[str, Any]:
    """Returns the fields of the conversion, for JSON."""
    named = f"{setting('restore')}={source.folder}"
    before = workdir.read_config(source.folder, named)
    before["nodes"] = source.nodes
    arrays = StoredState(source.folder, source.step).arrays(run.program.abstract_state())
    if by_label := node_labels.sources(source.folder, source.nodes, run.data):
        before["topology"]["order"] = by_label  # Even the same matrix then links other nodes.
    converting = conversion.for_restore(run.program, before, arrays, source.step)
    converting.by_label = by_label
    if converting.mismatch:
        raise _mismatch(named, converting.mismatch, before, run.config)
    return vars(converting) | {x: list(getattr(converting, x)) for x in _SETS} | {"program": None}


def restored_state(
    source: SourceCheckpoint, run: Run, read: conversion.Reader
) -> tuple[TrainState, str]:
    """Returns the state with which `run` starts from `source`, and a line for the log.

    `read` reads the checkpoint's arrays.
    """
    sources, how = source_nodes(source.nodes, run.settings.nodes, run.settings.restore_rule)
    converting = conversion_from(source, run)
    if converting.needs_mean:
        sources = None
        how = f"all nodes start from the mean state of the {source.nodes} saved nodes"
    elif converting.by_label:
        sources, how = converting.by_label, "every node with a saved label keeps its own state"
    line = "; ".join(
        [f"starting at step {source.step} from {source.folder}: {how}", *converting.notes]
    )
    return converting.state(read, source.step, sources), line


def open_compatible(
    folder: storage.Path, named: str, config: ConfigDict, like: PyTree, step: int | None = None
) -> StoredState:
    """Opens a workdir's checkpoint, and checks that the current run can use it.

    Args:
      folder: The workdir.
      named: How error messages refer to the workdir.
      config: The config of the current run.
      like: A state of the current run, or a dict of some of its fields. Its node count may differ
        from the checkpoint's.
      step: The step of the checkpoint. By default, the newest one is opened.

    Raises:
      ConfigError: There is no checkpoint, or its arrays do not match `like`.
      CheckpointError: The checkpoint cannot be read.
    """
    saved = stored.latest(folder, named, step)
    if difference := saved.difference(like):
        raise _mismatch(named, difference, workdir.read_config(folder, named), config)
    return saved


def _mismatch(named: str, array: str, source: dict[str, Any], config: ConfigDict) -> ConfigError:
    own, fields = serialization.fields_of(config), ("algorithm", "data", "local_steps", "outer")
    found = differences({f: source[f] for f in fields}, {f: own[f] for f in fields})
    return ConfigError(
        f"{named} holds arrays that do not match this run's state ({array}); use the saved run's "
        f"model and optimizer settings (config differences: {'; '.join(found) or 'none found'})"
    )


def resumed_state(
    program: Program,
    read: conversion.Reader,
    step: int,
    nodes: int,
    note: Callable[[str], None],
    like: TrainState | None = None,
) -> TrainState:
    """Reads the run's own checkpoint of `step`, which has `nodes` nodes, and logs how.

    `like` is the state without the arrays that the checkpoint lacks, if it lacks any.
    """
    settings = program.settings
    sources, how = source_nodes(nodes, settings.nodes, settings.restore_rule)
    converting = conversion.for_resume(program, nodes, like)
    state = converting.state(read, step, sources)
    line = f"continuing from the checkpoint of step {step}"
    if nodes != settings.nodes:
        line = (
            f"elastic: resuming from step {step} with {settings.nodes} nodes instead of {nodes}, "
            f"and batch_size={settings.batch_size}: {how}"
        )
    note("; ".join([line, *converting.notes]))
    return state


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
