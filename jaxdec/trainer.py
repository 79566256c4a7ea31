"""Trains a run from start to finish, for `fit` and for config files."""

import contextlib
import dataclasses
import functools
import gc
import importlib.util
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict
from rich.console import Console

from jaxdec import engines, storage
from jaxdec.data.sources import EachNode
from jaxdec.distributed import hosts, script
from jaxdec.distributed.world import World
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.models.gpt import Gpt
from jaxdec.training import arguments, consistency
from jaxdec.training.algorithm import Optimizer
from jaxdec.training.build import Run
from jaxdec.training.callbacks import Callback
from jaxdec.training.checkpointing import best, fingerprint, frozen, restore, stored, workdir
from jaxdec.training.checkpointing.checkpoint import Checkpoints, InMemory, Window, check_locks
from jaxdec.training.configuration import elastic
from jaxdec.training.mpi import recovery
from jaxdec.training.mpi import result as mpi_result
from jaxdec.training.mpi.checkpoints import NodeCheckpoints, SavedNodes, find_latest
from jaxdec.training.mpi.disks import Disks
from jaxdec.training.mpi.start import share_records, starting_state
from jaxdec.training.reporting.callback_runner import CallbackRunner
from jaxdec.training.reporting.console import screen, silenced
from jaxdec.training.reporting.metrics import RunLog, read_records, summary_table, with_null
from jaxdec.training.results.collect import collect_result
from jaxdec.training.results.result import Result, with_best
from jaxdec.training.run_context import (
    RunContext,
    Sigterm,
    Trace,
    deferred_interrupt,
    no_gc_of_existing_objects,
    wandb_board,
)
from jaxdec.training.state import TrainState
from jaxdec.training.tasks.task import Data, Loss, Model, Trainable


def fit(
    model: Model,
    loss: Loss,
    *,
    train: Data | EachNode,
    test: Data | None = None,
    optimizer: Optimizer | str | None = None,
    trainable: Trainable = None,
    workdir: storage.PathLike | None = None,
    nodes: int | None = None,
    topology: arguments.Graph = "one_peer_exponential",
    algorithm: str | Mapping[str, object] | None = None,
    local_steps: int | None = None,
    outer: Optimizer | str | Mapping[str, object] | None = None,
    delay: int = 0,
    fragments: int = 1,
    steps: int | None = None,
    epochs: float | None = None,
    batch_size: int = 128,
    accumulate: int = 1,
    seed: int = 0,
    mesh: Mapping[str, int] | None = None,
    log_every: int = 10,
    eval_every: int = 100,
    checkpoint_every: int = 500,
    callbacks: Sequence[Callback] = (),
    verbose: bool = True,
    **fields: object,
) -> Result:
    """Trains a model on several nodes, each of which averages its own copy with a few neighbours.

    After `jaxdec.initialize()`, all processes of a job train one run together. Each of them must
    make the same call, and each gets the result.

    Args:
      model: An `nnx.Module`, a Linen module, a `jaxdec.Stateful`, or any pytree of arrays and NNX
        modules. It is not modified. It may also be a function of `rngs` or `key` that builds one,
        which lets a sharded model be initialized directly in its shards.
      loss: A function `loss(model, batch)` that returns the loss on one node's batch, or a pair of
        the loss and a dict of metrics. If it has parameters called `train` or `key`, they receive
        the training flag and a PRNG key. A parameter `step` without a default receives the step
        number. See `jaxdec.Task`.
      train: The training data: a dict of arrays, an indexable dataset, an iterable of batches, or
        `jaxdec.each_node(load)`.
      test: The evaluation data, in any format of `train` except `each_node`, or a dict of named
        test sets. If None, the model is not evaluated.
      optimizer: An optax transform, to which gossip is added; the name of an algorithm; or a
        function that takes a `Gossip` and returns a transform. Defaults to "accumulated_adamw".
      trainable: An NNX filter that selects the parameters to train, such as `nnx.LoRAParam`. If
        None, all parameters are trained.
      workdir: A folder or `gs://` URL for metrics, plots and checkpoints. Repeating the call
        resumes an interrupted run, and `jaxdec.load` returns its result again. If None, nothing is
        written. A call with another loss, optimizer or data is an error, unless
        `check_workdir=False`.
      nodes: The number of model replicas. Defaults to the size of a given graph, or else to 8.
      topology: The communication graph: a name, a dict with "name" and options, a `Topology`, a
        NetworkX graph, or a mixing matrix.
      algorithm: "allreduce" to apply an optax `optimizer` to the mean gradient without gossip,
        or a dict with the hyperparameters of a named algorithm.
      local_steps: The number of steps that each node takes between model exchanges, for slow
        networks. If set, `optimizer` runs without communication, and `outer` combines the nodes.
      outer: With `local_steps`, the optimizer that combines the nodes' models at each exchange.
        Pass it in any form that `optimizer` accepts, or as a dict with "name" and hyperparameters.
        Defaults to "nesterov". See `algorithms.outer`.
      delay: With `local_steps`, the number of steps between starting an exchange and applying its
        result. Training continues in the meantime.
      fragments: With `local_steps`, the number of groups into which the parameters are split. The
        groups are exchanged at different steps, which spreads out the traffic.
      steps: The number of training steps. Defaults to 1000.
      epochs: The number of passes over the training data, as an alternative to `steps`.
      batch_size: The global batch size, which is split evenly across nodes.
      accumulate: The number of microbatches per step, for gradient accumulation.
      seed: The seed for the data partition, the batch order and the PRNG keys of model and loss.
      mesh: The sizes of the device mesh axes. For example, `{"model": 4}` shards each node's
        parameters over four devices.
      log_every: The number of steps between records of the training metrics.
      eval_every: The number of steps between evaluations.
      checkpoint_every: The number of steps between checkpoints.
      callbacks: Functions that receive a `Progress` after each evaluation and can stop the run,
        such as `jaxdec.EarlyStopping()` and `jaxdec.KeepBest()`.
      verbose: Whether to print progress and notes.
      **fields: Other fields of `jaxdec.default_config()`. Pass a group of fields as a dict, or as a
        string to set only its name, as in `schedule="cosine"`.

    Returns:
      A `Result` with the mean model, each node's model, the history of all metrics and a summary.

    Raises:
      ConfigError: An argument is invalid, or `workdir` holds a different run.
      CheckpointError: A checkpoint cannot be written or read.
      TrainingDivergedError: A loss or gradient is not finite.
      TrainingInterruptedError: The process received SIGTERM. The same call resumes the run.
      KeyboardInterrupt: After Ctrl-C. If there is a workdir, a checkpoint is saved first.

    Examples:
      >>> import jax.numpy as jnp, numpy as np, optax, jaxdec
      >>> def loss(line, batch):
      ...     return jnp.mean((line["slope"] * batch["x"] - batch["y"]) ** 2)
      >>> x = np.linspace(-1, 1, 64, dtype=np.float32)
      >>> result = jaxdec.fit(
      ...     {"slope": jnp.zeros(())}, loss, train={"x": x, "y": 3 * x},
      ...     optimizer=optax.sgd(0.3), nodes=4, topology="ring", batch_size=32, steps=60,
      ... )
      optax on ring(4): 4 nodes, ...
      >>> print(f"{result.model['slope']:.2f}")
      3.00
    """
    with arguments.keyword_errors(), silenced(not verbose):
        request = arguments.parse(
            model,
            loss,
            train=train,
            test=test,
            optimizer=optimizer,
            trainable=trainable,
            nodes=nodes,
            topology=topology,
            algorithm=algorithm,
            local_steps=local_steps,
            outer=outer,
            delay=delay,
            fragments=fragments,
            steps=steps,
            epochs=epochs,
            batch_size=batch_size,
            accumulate=accumulate,
            seed=seed,
            mesh=mesh,
            log_every=log_every,
            eval_every=eval_every,
            checkpoint_every=checkpoint_every,
            callbacks=callbacks,
            **fields,
        )
        folder = None if workdir is None else storage.path(workdir)
        with script.training(request.config.engine, request.config.watchdog_seconds) as world:
            result = result_of(
                train_run(request.build(world), folder, world, request.callbacks), world
            )
    release_memory()
    return result


def release_memory() -> None:
    """Runs the garbage collector to free the model and data of a finished run.

    Compiled functions hold them in reference cycles. Python would rarely collect these by itself,
    because it does not count the memory of arrays.
    """
    gc.collect()


def evaluate_checkpoint(config: ConfigDict, folder: storage.PathLike) -> dict[str, Any]:
    """Evaluates the newest checkpoint in a workdir without writing anything.

    Returns:
      The checkpoint's "step" and the metrics that `Evaluation` returns.

    Raises:
      ConfigError: The folder has no checkpoint with this model, algorithm and number of nodes.
      CheckpointError: The checkpoint cannot be read.
    """
    folder = storage.path(folder)
    run = frozen.restored(consistency.build_alike(config), folder)
    theirs = workdir.num_nodes_of(folder, config, field="--workdir")
    if theirs != config.nodes and not config.elastic:
        raise ConfigError(
            f"--workdir={folder} was trained on {theirs} nodes; set config.nodes={theirs}"
        )
    like = run.abstract_state()
    saved = restore.open_compatible(folder, f"--workdir={folder}", config, like)
    source = restore.Source(folder, saved.step, saved.nodes)
    state, _ = restore.load_resized(source, like, run.placement, "mean")
    evaluation = run.evaluation()
    scores = evaluation(
        state.params, state.statistics, int(state.step), state.node_weights
    ) | run.final_scores(evaluation, state)
    return {"step": saved.step} | {name: np.asarray(v).tolist() for name, v in scores.items()}


def train_and_evaluate(
    config: ConfigDict, folder: storage.PathLike, world: World | None = None
) -> dict[str, Any]:
    """Trains the run that a config describes, or only evaluates it if `config.mode` says so.

    Args:
      config: A complete config. See `jaxdec.default_config`.
      folder: The workdir, which receives config.json, metrics.jsonl, TensorBoard events,
        checkpoints/, plots/ and summary.json. If it already holds this run, training resumes from
        the newest checkpoint. A finished run is left unchanged.
      world: The MPI processes, if the engine runs one node per process.

    Returns:
      The run's summary. With asynchronous MPI workers it is empty except on the lowest surviving
      rank.

    Raises:
      ConfigError: The config is invalid, or the folder holds a different run.
      CheckpointError: A checkpoint cannot be written or read.
      TrainingDivergedError: A loss or gradient is not finite. Earlier checkpoints are kept.
      TrainingInterruptedError: The process received SIGTERM. The same call resumes the run.
    """
    folder = storage.path(folder)
    if config.mode == "evaluate":
        scores = evaluate_checkpoint(config, folder)
        _console(world).print(summary_table(scores))
        return scores
    summary = train_run(consistency.build_alike(config, world), folder, world).summary
    _console(world).print(summary_table(summary))
    return summary


@dataclasses.dataclass
class OpenRun:
    """A run whose workdir has been prepared for training, as yielded by `open_run`.

    `summary` and `records` are filled in when that context manager exits.

    Attributes:
      run: The run. Its frozen parameters are those saved in the workdir, if any.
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


def _console(world: World | None) -> Console:
    is_first = jax.process_index() == 0 if world is None else world.rank == world.members[0]
    return screen(quiet=not is_first)


def train_run(
    run: Run, folder: storage.Path | None, world: World | None, callbacks: Sequence[Callback] = ()
) -> OpenRun:
    """Trains a run to its last step, unless it has already finished."""

    def train(snapshots: recovery.Snapshots | None) -> OpenRun:
        current = run
        if snapshots is not None and snapshots.lost:
            current = run.rebuild(elastic.fit_to_job(run.config, world))
        with open_run(current, folder, world, callbacks, snapshots) as opened:
            if opened.context is not None:
                opened.measured = engines.find(run.config, world)(opened.context, world)
        return opened

    if world is None or not (run.config.elastic and run.settings.engine == "host"):
        return train(None)
    if obstacle := recovery.obstacle(run, world):
        _console(world).print(f"the run stops if a worker dies, because {obstacle}", soft_wrap=True)
        return train(None)
    return recovery.train_with_survivors(world, train)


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
    config, console = run.config, _console(world)
    _check(config, world, folder)
    saved = source = None
    if world is not None and folder is not None:
        saved = find_latest(world, folder, strict=not (snapshots and snapshots.states))
    # Once a run has its own checkpoint, the source of `config.restore` may have been deleted.
    if config.restore is not None and not (saved if world else folder and stored.steps(folder)):
        source = restore.locate_source(config, run.abstract_state())
        run = frozen.restored(run, source.folder)
    if folder is None:
        start = _start(run, None, None, saved, source, snapshots)
        yield from _running(run, None, start, not console.quiet, callbacks, snapshots)
        return
    disks = None if world is None else Disks(world, folder)
    on_each_disk = hosts.on_process_0 if disks is None else disks.on_each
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
        writes = not console.quiet if run.settings.engine == "async" else is_owner
        yield from _running(run, folder, start, writes, callbacks, snapshots)


_Start = tuple[TrainState, Window, Checkpoints | InMemory]


def _start(
    run: Run,
    folder: storage.Path | None,
    disks: Disks | None,
    saved: SavedNodes | None,
    source: restore.Source | None,
    snapshots: recovery.Snapshots | None,
) -> _Start:
    """Returns the starting state, any restored metrics not yet logged, and a checkpoint writer.

    After a process has died, the state comes from the in-memory copies in `snapshots`. Otherwise it
    comes from the run's newest checkpoint, which MPI runs pass as `saved`. A run without a
    checkpoint starts from `source`, the checkpoint that `config.restore` names, or else from a
    newly initialized model.
    """
    world, console = run.world, _console(run.world)
    config = run.config
    note = functools.partial(console.print, soft_wrap=True)
    graph = f" on {run.topology.name}" if run.settings.algorithm.gossips else ""
    note(
        f"{config.algorithm.name}{graph}: {config.nodes} nodes, lift "
        f"{run.settings.lift}, {run.executables} executables, "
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
        if disks is None or folder is None:
            return state, window, InMemory()
        step = int(state.step)
        is_saved = saved is not None and saved.step == step
        return state, window, NodeCheckpoints(world, disks, folder, step, is_saved)
    checkpoints, like = InMemory() if folder is None else Checkpoints(folder), run.abstract_state()
    # A bucket has no lock that would keep other processes out.
    is_alone = jax.process_count() == 1 and not storage.is_remote(folder or "")
    if resumed := restore.resume(checkpoints, like, note, is_alone=is_alone, run=run):
        return *resumed, checkpoints
    if source is None:
        return run.initial_state(), [], checkpoints
    state, how = restore.load_resized(source, like, run.placement, config.restore_rule)
    note(f"starting at step {source.step} from {source.folder}: {how}")
    return state, [], checkpoints


def _running(
    run: Run,
    folder: storage.Path | None,
    started: _Start,
    writes: bool,
    callbacks: Sequence[Callback],
    snapshots: recovery.Snapshots | None,
) -> Iterator[OpenRun]:
    """Opens the logs and yields an `OpenRun`, which the caller then trains.

    `started` holds the starting state, its pending metrics and the checkpoint writer. If `writes`
    is true, this process writes the logs and, after training, the summary and plots.
    """
    config, world, console = run.config, run.world, _console(run.world)
    state, window, checkpoints = started
    start = int(state.step)
    if start and run.draws_in_order:
        skipped = f"skipping the first {start} batches of train, which were already used"
        console.print(skipped, soft_wrap=True)
    board = None
    if config.wandb is not None and folder is not None and not console.quiet:
        board = wandb_board(config.wandb, folder, config.to_dict())
    with (
        Sigterm() as terminated,
        contextlib.nullcontext() if folder is None else deferred_interrupt(terminated),
        checkpoints,
        Trace(folder, start + run.first_steps, config.profile_steps) as trace,
        RunLog(folder, config.steps, console, start, board, quiet=not writes) as log,
        no_gc_of_existing_objects(),
    ):
        runner = CallbackRunner(callbacks, run, folder, log) if callbacks else None
        if snapshots is not None and folder is None:
            snapshots.carry_over(start, log, runner)
        context = RunContext(
            run, folder, state, window, checkpoints, log, trace, terminated, runner, snapshots
        )
        opened = OpenRun(run, {}, [], checkpoints, folder, context)
        yield opened
    opened.records = log.history
    if opened.measured is None:
        return
    opened.summary = _summary(run, opened.measured, log, 1 if world is None else world.size)
    if folder is not None and not log.quiet:
        from jaxdec.training.reporting import plots

        plots.save_run(folder / "plots", run.topology, log.history)
        workdir.write_json(folder / "summary.json", with_null(opened.summary))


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


def _check(config: ConfigDict, world: World | None, folder: storage.Path | None) -> None:
    engines.find(config, world)  # Raises if the engine cannot start.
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
