"""Prepares a run's workdir and state before training, and collects its outputs afterwards."""

import contextlib
import dataclasses
import functools
import importlib.util
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
from ml_collections import ConfigDict
from rich.console import Console

from jaxdec import storage
from jaxdec.distributed import hosts
from jaxdec.distributed.world import World
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.models.gpt import Gpt
from jaxdec.training.build import Run
from jaxdec.training.callbacks import Callback
from jaxdec.training.checkpointing import best, fingerprint, frozen, restore, stored, workdir
from jaxdec.training.checkpointing.checkpoint import Checkpoints, InMemory, Window, check_locks
from jaxdec.training.mpi import recovery
from jaxdec.training.mpi import result as mpi_result
from jaxdec.training.mpi.checkpoints import NodeCheckpoints, SavedNodes, find_latest
from jaxdec.training.mpi.disks import Disks
from jaxdec.training.mpi.start import share_best, share_records, starting_state
from jaxdec.training.reporting.callback_runner import CallbackRunner
from jaxdec.training.reporting.console import screen
from jaxdec.training.reporting.metrics import RunLog, history_of, read_records, with_null
from jaxdec.training.results import model_files
from jaxdec.training.results.collect import collect_result
from jaxdec.training.results.result import Result, with_best
from jaxdec.training.run_context import (
    RunContext,
    Trace,
    no_gc_of_existing_objects,
    stop_requests,
    wandb_board,
)
from jaxdec.training.state import TrainState


@dataclasses.dataclass
class OpenRun:
    """A run whose workdir has been prepared for training, as yielded by `open_run`.

    `summary` and `records` are filled in when that context manager exits.

    Attributes:
      run: The run. If the workdir holds frozen (non-trainable) parameters, the run uses those.
      summary: The summary, which is empty until the run has finished.
      records: The logged metrics.
      checkpoints: The run's checkpoints.
      folder: The workdir, if there is one.
      context: The starting state and output writers for the training loop, or None if the run had
        already finished.
      measured: The throughput and traffic figures that the training loop returned. Setting them
        marks the run as finished.
    """

    run: Run
    summary: dict[str, Any]
    records: list[dict[str, Any]]
    checkpoints: Checkpoints | InMemory
    folder: storage.Path | None
    context: RunContext | None = None
    measured: dict[str, Any] | None = None


def console_for(world: World | None) -> Console:
    """Returns a console that prints only on the first process. `world` is None without MPI."""
    is_first = jax.process_index() == 0 if world is None else world.rank == world.members[0]
    return screen(quiet=not is_first)


@contextlib.contextmanager
def open_run(
    run: Run,
    folder: storage.Path | None,
    world: World | None,
    callbacks: Sequence[Callback] = (),
    snapshots: recovery.Snapshots | None = None,
) -> Iterator[OpenRun]:
    """Checks and locks a run's workdir, and yields the run in its initial or resumed state.

    `world` holds the MPI processes, if any. `snapshots` holds in-memory copies of the training
    state, from which the run continues after a process has died.
    """
    config, console = run.config, console_for(world)
    _check(config, folder)
    saved = source = None
    if world is not None and folder is not None:
        strict = not (snapshots and snapshots.states)
        saved = find_latest(world, folder, strict=strict, elastic=config.elastic)
    # Once a run has its own checkpoint, the source of `config.restore` may have been deleted.
    if config.restore is not None and not (saved if world else folder and stored.steps(folder)):
        source = restore.locate_source(config, run.abstract_state())
        restore.conversion_from(source, run)  # Raises before the workdir is created.
        run = frozen.restored(run, source.folder)
    if folder is None:
        start = _start(run, None, None, saved, source, snapshots)
        yield from _running(run, None, start, not console.quiet, callbacks, snapshots)
        return
    disks = None if world is None else Disks(world, folder)
    on_each_disk = hosts.on_process_0 if disks is None else disks.on_each
    if disks is not None:  # A refused run must not write its config to an empty disk.
        disks.on_each(lambda: workdir.check(folder, config), ConfigError)
    finished = on_each_disk(lambda: workdir.create_or_resume(folder, config), ConfigError)
    workdir.check_shared(folder)
    if finished is not None:
        fingerprint.check_or_record(run, folder, world, finished=True)
        console.print(f"the run in {folder} has already finished; nothing to do", soft_wrap=True)
        run, checkpoints = frozen.restored(run, folder), Checkpoints(folder, read_only=True)
        yield OpenRun(run, finished, read_records(folder), checkpoints, folder)
        return
    on_each_disk(lambda: check_locks(folder), ConfigError)
    is_owner = not console.quiet if disks is None else disks.is_owner
    with workdir.locked(folder) if is_owner else contextlib.nullcontext():
        if not (snapshots and snapshots.states):
            fingerprint.check_or_record(run, folder, world, finished=False)
        on_each_disk(lambda: workdir.record_size(folder, config), CheckpointError)
        if disks is None:
            frozen.save(run, folder)
        else:
            disks.on_each(lambda: frozen.save(run, folder), CheckpointError)
            share_records(disks, folder)
        run = frozen.restored(run, folder)
        start = _start(run, folder, disks, saved, source, snapshots)
        # Of asynchronous workers, only the leader knows all metrics.
        writes = is_owner if run.settings.traits.is_synchronous else not console.quiet
        yield from _running(run, folder, start, writes, callbacks, snapshots)


class _Start(NamedTuple):
    """The point from which a run trains."""

    state: TrainState
    window: Window  # The restored metrics that are not logged yet.
    checkpoints: Checkpoints | InMemory
    bytes_sent: float | None  # Per node so far, unless the checkpoint does not say.
    source: restore.Source | None  # The checkpoint of another run that `state` comes from.
    disks: Disks | None


def _start(
    run: Run,
    folder: storage.Path | None,
    disks: Disks | None,
    saved: SavedNodes | None,
    source: restore.Source | None,
    snapshots: recovery.Snapshots | None,
) -> _Start:
    """Restores or initializes the run's state, and opens its checkpoints.

    The state comes from the first of these that is available:

    1. `snapshots`: in-memory copies of the state, used after another process has died.
    2. This run's newest checkpoint. Under MPI, the caller provides it in `saved`.
    3. `source`: the checkpoint of another run, named by `config.restore`.
    4. A newly initialized model.

    `folder` is the workdir. `disks` tells which MPI processes share a file system.
    """
    world, console = run.world, console_for(run.world)
    config = run.config
    note = functools.partial(console.print, soft_wrap=True)
    placed = {"simulate": "simulated", "mesh": "on a mesh"}[run.settings.lift]
    placed = f"engine {config.engine}" if run.settings.traits.uses_mpi else placed
    graph = f" on {run.topology.name}" if run.settings.algorithm.gossips else ""
    note(
        f"{config.algorithm.name}{graph}: {config.nodes} nodes, {placed}, "
        f"{sum(x.size for x in jax.tree.leaves(run.model.params)):,} parameters per node"
        + ("" if folder is None else f" → {folder}")
    )
    if sync := run.settings.sync:
        note(
            f"{sync.every} local steps per exchange: outer optimizer {config.outer.name}, "
            f"delay={sync.delay}, fragments={sync.fragments}"
        )
    if isinstance(run.task.model, Gpt):
        note(run.task.model.describe_attention())
    if hint := run.hint:
        note(hint)
    if world is not None:
        other = None if source is None else find_latest(world, source.folder)
        state, window = starting_state(run, snapshots, saved, other, note)
        step, sent = int(state.step), None
        if snapshots is not None and snapshots.states and snapshots.bytes_sent is not None:
            sent, source = snapshots.bytes_sent(step), None
        elif (read := saved or other) is not None:
            sent = read.log().get("bytes_sent")
        if disks is None or folder is None:
            return _Start(state, window, InMemory(), sent, source, None)
        is_saved = saved is not None and saved.step == step
        writer = NodeCheckpoints(world, disks, folder, step, is_saved)
        return _Start(state, window, writer, sent, source, disks)
    checkpoints, like = InMemory() if folder is None else Checkpoints(folder), run.abstract_state()
    # A bucket has no lock that would keep other processes out.
    is_alone = jax.process_count() == 1 and not storage.is_remote(folder or "")
    if resumed := restore.resume(checkpoints, like, note, is_alone=is_alone, run=run):
        assert folder is not None
        state, window = resumed
        return _Start(state, window, checkpoints, _bytes_sent(folder, int(state.step)), None, None)
    if source is None:
        return _Start(run.initial_state(), [], checkpoints, None, None, None)
    state, line = restore.restored_state(source, run)
    note(line)
    return _Start(state, [], checkpoints, _bytes_sent(source.folder, source.step), source, None)


def _bytes_sent(folder: storage.Path, step: int) -> float | None:
    return stored.StoredState(folder, step).log().get("bytes_sent")


def _running(
    run: Run,
    folder: storage.Path | None,
    started: _Start,
    writes: bool,
    callbacks: Sequence[Callback],
    snapshots: recovery.Snapshots | None,
) -> Iterator[OpenRun]:
    """Opens a run's logs, and yields the run, ready for the caller to train.

    If `writes` is true, this process writes the logs and, after training, the summary and plots.
    """
    config, world, console = run.config, run.world, console_for(run.world)
    state, window, checkpoints = started[:3]
    start = int(state.step)
    if start and run.draws_in_order and not (snapshots and snapshots.lost):
        skipped = f"skipping the first {start} batches of train, which were already used"
        console.print(skipped, soft_wrap=True)
    if not console.quiet:
        _warn_if_never_exchanged(run, config.steps)
    # Steps before a restore or a resize may have sent more or fewer bytes than this run's.
    offset = 0 if started.bytes_sent is None else round(started.bytes_sent - run.bytes_until(start))

    def bytes_sent(step: int) -> float:
        return run.bytes_until(step) + offset

    if isinstance(checkpoints, Checkpoints):
        paths = model_files.ambiguous_paths(run.model)
        checkpoints.describe = lambda step: {"bytes_sent": bytes_sent(step), "paths": paths}
    board, finishing = None, contextlib.ExitStack()
    if config.wandb is not None and folder is not None and not console.quiet:
        board = wandb_board(config.wandb, folder, config.to_dict(), finishing)
    with (
        finishing,
        stop_requests(run, checkpoints) as terminated,
        checkpoints,
        Trace(folder, start + run.first_steps, config.profile_steps) as trace,
        RunLog(folder, config.steps, console, start, board, quiet=not writes) as log,
        no_gc_of_existing_objects(),
    ):
        runner = (
            CallbackRunner(callbacks, run, folder, log, checkpoints.steps) if callbacks else None
        )
        if folder is not None:
            _rewind(run, folder, started, log)
        if snapshots is not None:
            snapshots.bytes_sent = bytes_sent
            if folder is None:
                snapshots.carry_over(start, log, runner)
        if runner is not None and started.source is not None:
            runner.inherit_best(started.source.folder, start)
        context = RunContext(
            run,
            folder,
            state,
            window,
            checkpoints,
            log,
            trace,
            terminated,
            runner,
            snapshots,
            offset,
        )
        opened = OpenRun(run, {}, [], checkpoints, folder, context)
        yield opened
    opened.records = log.history
    if opened.measured is None:
        return
    opened.summary = _summary(run, opened.measured, log, 1 if world is None else world.size)
    if opened.summary["steps"] < config.steps and not console.quiet:
        _warn_if_never_exchanged(run, opened.summary["steps"])
    if folder is not None and not log.quiet:
        from jaxdec.training.reporting import plots

        best.finish(folder)
        plots.save_run(folder / "plots", run.topology, log.history)
        workdir.write_json(folder / "summary.json", with_null(opened.summary))


def _rewind(run: Run, folder: storage.Path, started: _Start, log: RunLog) -> None:
    """Makes the model that was best at the starting step the workdir's best model again."""
    step = int(started.state.step)
    if run.config.restore_rule == "nearest" and _has_other_size(
        log.history, step, run.config.nodes
    ):
        # Other nodes have another mean model, so this step is evaluated again.
        log.history = [x for x in log.history if x["step"] < step or "consensus_distance" not in x]
        step -= 1
    if started.disks is not None:
        share_best(started.disks, folder, step)
    elif not log.quiet:
        best.rewind(folder, step)


def _has_other_size(records: list[dict[str, Any]], step: int, nodes: int) -> bool:
    """Returns whether the latest evaluation at `step`, if any, was of another number of nodes."""
    history = history_of(record for record in records if record["step"] == step)
    scores = (x[step] for name, x in history.items() if name.startswith("eval/"))
    return any(isinstance(score, list) and len(score) != nodes for score in scores)


def _warn_if_never_exchanged(run: Run, steps: int) -> None:
    """Warns if some parameters are never exchanged in a run of `steps` steps."""
    sync = run.settings.sync
    if sync is None or run.config.nodes == 1 or steps >= sync.every + sync.delay:
        return
    which = "some parameters" if steps > sync.offsets[0] + sync.delay else "their models"
    warnings.warn(
        f"the run ends at step {steps}, before the nodes have exchanged {which}, which takes "
        f"{sync.every + sync.delay} steps with local_steps={sync.every} and delay={sync.delay}; "
        "train for longer, or take fewer local steps",
        stacklevel=2,
    )


def _summary(run: Run, measured: dict[str, Any], log: RunLog, workers: int) -> dict[str, Any]:
    config = run.config
    return {
        "algorithm": config.algorithm.name,
        "topology": config.topology.name,
        "nodes": config.nodes,
        "lift": run.settings.lift,
        "steps": log.history[-1]["step"],  # A callback may have stopped the run early.
        "seed": config.seed,
        **measured,
        "examples_per_second": measured["steps_per_second"] * config.batch_size,
        **log.last_evaluation(),
        "executables": run.executables,
        "processes": max(jax.process_count(), workers),
        "device": jax.devices()[0].device_kind,
        "jax": jax.__version__,
    }


def _check(config: ConfigDict, folder: storage.Path | None) -> None:
    if config.wandb is not None and importlib.util.find_spec("wandb") is None:
        raise ConfigError(
            f"config.wandb={config.wandb!r} needs the package wandb: pip install 'jaxdec[wandb]'; "
            "or leave the field None"
        )
    for field in ("wandb", "profile_steps"):
        if config[field] and folder is None:
            raise ConfigError(f"config.{field}={config[field]!r} needs a workdir; pass one")


def result_of(trained: OpenRun, world: World | None) -> Result:
    """Returns the result of a finished run, on every process."""
    if world is None:
        result = collect_result(trained.run, trained.checkpoints, trained.records, trained.summary)
        return with_best(result, _kept_model(trained))
    source = trained.checkpoints if trained.folder is None else trained.folder
    assert not isinstance(source, Checkpoints)
    result = mpi_result.collect_result(trained.run, world, source, trained.records, trained.summary)
    kept = world.broadcast(lambda: _kept_model(trained))
    return with_best(result, None if kept is None else best.Best(*kept))


def _kept_model(trained: OpenRun) -> best.Best | None:
    """Returns the mean model that a callback such as `KeepBest` selected, or None.

    It is read from the workdir if the run has one, and otherwise from memory.
    """
    if trained.folder is not None:
        return best.read(trained.folder)
    assert trained.context is not None
    return None if trained.context.callbacks is None else trained.context.callbacks.best
