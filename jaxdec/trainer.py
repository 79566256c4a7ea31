"""The trainer: `fit`, and a run of a config, from its start to what it leaves behind."""

import contextlib
import functools
import gc
import importlib.util
import os
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from ml_collections import ConfigDict
from rich.console import Console

from jaxdec import algorithms, engines, errors, storage
from jaxdec.distributed import hosts, script
from jaxdec.distributed.world import World
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.training import consistency
from jaxdec.training.algorithm import own_algorithm
from jaxdec.training.build import Run, build
from jaxdec.training.checkpointing import fingerprint, frozen, restore, workdir
from jaxdec.training.checkpointing.checkpoint import Checkpoints, InMemory, check_locks, is_saved
from jaxdec.training.configuration import elastic, factories, validate
from jaxdec.training.configuration.defaults import default_config
from jaxdec.training.reporting.console import screen
from jaxdec.training.reporting.metrics import RunLog, read_records, summary_table, with_null
from jaxdec.training.results.result import Result
from jaxdec.training.run_context import (
    RunContext,
    Sigterm,
    Trace,
    no_gc_of_existing_objects,
    wandb_board,
)
from jaxdec.training.tasks.task import OBJECTS, Task

# Fields of a config that `fit` has arguments for.
REPLACED = ("label_smoothing", "mode", "model", "task")
OF_DATA = ("partition", "alpha")


def fit(
    model: Any,
    loss: Callable[..., Any],
    *,
    train: Any,
    test: Any = None,
    optimizer: Any = None,
    trainable: Any = None,
    workdir: storage.PathLike | None = None,
    **fields: Any,
) -> Result:
    """Train a model on several nodes, each with its own copy, that average with a few neighbours.

    After `jaxdec.initialize()`, all processes of a job train one run together. Each of them must
    make the same call, and each gets the result.

    Args:
      model: an `nnx.Module` or a Linen module, any pytree of arrays and NNX modules, or a
        `jaxdec.Stateful`. It is not changed.
      loss: `loss(model, batch)` of one node: a scalar, or (a scalar, a dict of metrics). One whose
        signature names `train` or `key` is given them. See `jaxdec.Task`.
      train: a dict of arrays; a source with a length and an index; an iterator of batches; or
        `jaxdec.each_node(load)`.
      test: likewise, but for the last; None: nothing is tested.
      optimizer: an optax transform, which is decentralized; the name of an algorithm; or a function
        of a `Gossip`. None: accumulated Adam.
      trainable: an NNX filter of what is trained, such as `nnx.LoRAParam`; None: all parameters.
      workdir: A folder or `gs://` URL for metrics, plots and checkpoints. The same call resumes an
        interrupted run, and `jaxdec.load` returns its result again. If None, nothing is written.
        A call with another loss, optimizer or data is refused, unless `check_workdir=False`.
      **fields: of `jaxdec.default_config()`: nodes, steps, batch_size (of all nodes), topology,
        seed, ...; a group by its name, `topology="ring"`, or as a dict.

    Returns:
      The mean model and every node's, the history of all metrics, and a summary.

    Raises:
      ConfigError: something does not fit; it says what to write.
      TrainingDivergedError: a loss or gradient is not finite.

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
    task = Task(model, loss, train, test, trainable=trainable)
    try:
        config, own = _config(optimizer, {"engine": script.default_engine()} | fields)
        folder = None if workdir is None else storage.path(workdir)
        with script.training(config.engine, config.watchdog_seconds) as world:
            config = elastic.fit_to_job(config, world)
            make_run = functools.partial(build, config, task, own)
            result = _result(
                _train(consistency.built(config, make_run, world), folder, world), world
            )
    except ConfigError as error:
        raise ConfigError(re.sub(r"(--)?config\.(?!json)|--(?=workdir)", "", str(error))) from error
    _release_memory()
    return result


def _release_memory() -> None:
    """Frees a finished run, whose compiled functions hold the model and data in reference cycles.

    Python would rarely do so by itself, because it does not count memory held by arrays.
    """
    gc.collect()


def _plain(value: Any) -> Any:
    """Converts NumPy and JAX numbers and paths, also in containers, to the types of a config."""
    if isinstance(value, np.generic | np.ndarray | jax.Array) and value.ndim <= 1:
        value = value.tolist()
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return tuple(map(_plain, value))
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _config(optimizer: Any, fields: Mapping[str, Any]) -> tuple[ConfigDict, Any]:
    """The config that arguments of `fit` stand for, and the user's own optimizer, if it is one."""
    config, own = default_config(), None
    config.task.file = OBJECTS
    for name, value in _plain(fields).items():
        if name not in config or name in REPLACED:
            raise ConfigError(f"{name}={value!r} is no field; {_remedy(config, name, value)}")
        if not isinstance(config[name], ConfigDict):
            value = {name: value}
        elif isinstance(value, str):
            value = {name: {"name": value}}
        else:
            value = {name: dict(value)}
        try:
            config.lock().update(value)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            said = " ".join(str(error).replace("\\n", " ").split())
            raise ConfigError(f"{name}={fields[name]!r}: {said}") from error
    for name in fields.get("data", {}):
        if name not in OF_DATA:
            raise ConfigError(f"data.{name} is replaced by train and test; leave it out")
    if isinstance(optimizer, str):
        validate.check_choice("optimizer", optimizer, algorithms.NAMES)
        config.algorithm.name = optimizer
    elif optimizer is not None:
        for name in ("algorithm", "schedule"):
            given = fields.get(name, {})
            if isinstance(given, str) or set(given) - {"order"}:
                raise ConfigError(
                    f"{name}={given!r} is replaced by the optimizer, which has its own; leave it "
                    "out"
                )
        config.algorithm.name, own = own_algorithm(optimizer, config.algorithm.order)
    return config, own


def evaluate_checkpoint(config: ConfigDict, folder: storage.PathLike) -> dict[str, Any]:
    """Evaluate the newest checkpoint of a run, of this model and algorithm; writes nothing.

    Returns:
      "step" and the scores, as `Evaluation` gives them.

    Raises:
      ConfigError: no such run is there, or it has no checkpoint or another number of nodes.
      CheckpointError: the checkpoint cannot be read.
    """
    folder = storage.path(folder)
    run = frozen.restored(consistency.build_alike(config), folder)
    theirs = workdir.num_nodes_of(folder, config, field="--workdir")
    if theirs != config.nodes and not config.elastic:
        raise ConfigError(f"--workdir={folder} is a run of config.nodes={theirs}; write it")
    like = run.abstract_state()
    checkpoints, step = restore.open_latest(folder, f"--workdir={folder}", config, like)
    source = restore.Source(folder, step, checkpoints.num_nodes(step))
    state, _ = restore.load_resized(source, like, run.placement, "mean")
    evaluation = run.evaluation()
    scores = evaluation(state.params, state.statistics) | run.final_scores(evaluation, state)
    return {"step": step} | {name: np.asarray(v).tolist() for name, v in scores.items()}


def train_and_evaluate(
    config: ConfigDict, folder: storage.PathLike, world: World | None = None
) -> dict[str, Any]:
    """Run a config and write its outputs; with config.mode "evaluate", `evaluate_checkpoint`.

    Args:
      config: a complete config, see `jaxdec.default_config`.
      folder: gets config.json, metrics.jsonl, TensorBoard events, checkpoints/, plots/ and
        summary.json. One that holds this very run is continued from its newest checkpoint; once
        finished, it is left as it is.
      world: of asynchronous workers in processes of their own.

    Returns:
      The summary; nothing, of a world's process that does not write it.

    Raises:
      ConfigError: the config cannot run, or the folder holds another run.
      CheckpointError: a checkpoint could not be written or read.
      TrainingDivergedError: a loss or gradient is not finite; the checkpoints before it are kept.
      TrainingInterruptedError: SIGTERM came; the same call continues the run.
    """
    folder = storage.path(folder)
    if config.mode == "evaluate":
        scores = evaluate_checkpoint(config, folder)
        _console(world).print(summary_table(scores))
        return scores
    summary = _train(consistency.build_alike(config, world), folder, world).summary
    # Of a world, whoever writes has it: the first process may be lost by now.
    console = _console(None) if world is None else screen(quiet=not summary)
    console.print(summary_table(summary))
    return summary


def _remedy(config: ConfigDict, name: str, value: Any) -> str:
    groups = [group for group, fields in config.items() if isinstance(fields, ConfigDict)]
    for group in groups:
        if group not in REPLACED and name in config[group]:
            return f"write {group}={{{name!r}: {value!r}}}"
    return errors.suggestion(name, [field for field in config if field not in REPLACED])


class _Trained(NamedTuple):
    """What a run left: where it is written, or in this process."""

    run: Run
    summary: dict[str, Any]
    records: list[dict[str, Any]]
    checkpoints: Checkpoints | InMemory


def _console(world: World | None) -> Console:
    is_first = jax.process_index() == 0 if world is None else world.rank == 0
    return screen(quiet=not is_first)


def _train(run: Run, folder: storage.Path | None, world: World | None = None) -> _Trained:
    """Train a run to its end, from its newest checkpoint where the folder has one."""
    config, console = run.config, _console(world)
    _check(config, world, folder)
    like, source = run.abstract_state(), None
    # A run that has a checkpoint of its own needs no other's, which may be gone by now.
    if config.restore is not None and not (folder is not None and is_saved(folder)):
        source = restore.locate_source(config, like)
        run = frozen.restored(run, source.folder)
    if folder is None:
        return _go_on(run, None, InMemory(), source, console, world)
    on_process_0 = (world or hosts).on_process_0
    finished = on_process_0(lambda: workdir.create_or_resume(folder, config), ConfigError)
    workdir.check_shared(folder)
    if finished is not None:
        fingerprint.check_or_record(run, folder, world, finished=True)
        console.print(f"{folder} holds this run, finished; nothing to do", soft_wrap=True)
        checkpoints = Checkpoints(folder, read_only=True)
        return _Trained(frozen.restored(run, folder), finished, read_records(folder), checkpoints)
    on_process_0(lambda: check_locks(folder), ConfigError)
    with contextlib.nullcontext() if console.quiet else workdir.locked(folder):
        fingerprint.check_or_record(run, folder, world, finished=False)
        on_process_0(lambda: workdir.record_size(folder, config), CheckpointError)
        if world is None:
            frozen.save(run, folder)
        else:
            world.on_process_0(lambda: frozen.save(run, folder), CheckpointError)
        run = frozen.restored(run, folder)
        checkpoints = Checkpoints(folder, clean=world is None or world.rank == 0)
        return _go_on(run, folder, checkpoints, source, console, world)


def _go_on(
    run: Run,
    folder: storage.Path | None,
    checkpoints: Checkpoints | InMemory,
    source: restore.Source | None,
    console: Console,
    world: World | None,
) -> _Trained:
    """Train from the newest checkpoint, from another run's, or from the beginning."""
    config = run.config
    note = functools.partial(console.print, soft_wrap=True)
    note(
        f"{config.algorithm.name} on {run.topology.name}: {config.nodes} nodes, lift "
        f"{factories.lift_of(config)}, {run.executables} executables, "
        f"{sum(x.size for x in jax.tree.leaves(run.model.params)):,} parameters a node"
        + ("" if folder is None else f" → {folder}")
    )
    if hint := run.hint:
        note(hint)
    window: list[dict[str, list[float]]] = []
    # A bucket has no lock that would keep other processes out.
    is_alone = world is None and jax.process_count() == 1 and not storage.is_remote(folder or "")
    resumed = restore.resume(checkpoints, run.abstract_state(), note, is_alone=is_alone, run=run)
    if resumed is not None:
        state, window = resumed
        if run.draws_in_order:
            note(f"the first {int(state.step)} batches of train are taken again, and left out")
    elif source is not None:
        like = run.abstract_state()
        state, how = restore.load_resized(source, like, run.placement, config.restore_rule)
        note(f"starting at step {source.step} from {source.folder}: {how}")
    else:
        state = run.initial_state()
    start = int(state.step)
    board = None
    if config.wandb is not None and folder is not None and not console.quiet:
        board = wandb_board(config.wandb, folder, config.to_dict())
    with (
        Sigterm() as terminated,
        checkpoints,
        Trace(folder, start + run.first_steps, config.profile_steps) as trace,
        RunLog(folder, config.steps, console, start, board, quiet=console.quiet) as log,
        no_gc_of_existing_objects(),
    ):
        session = RunContext(run, folder, state, window, checkpoints, log, trace, terminated)
        del state, resumed  # the first step takes over their memory
        measured = engines.find(config, world)(session, world)
        if measured is None:
            return _Trained(run, {}, [], checkpoints)
    summary = _summary(run, measured, log, 1 if world is None else world.size)
    if folder is not None and not log.quiet:
        from jaxdec.training.reporting import plots

        plots.save_run(folder / "plots", run.topology, log.history)
        workdir.write_json(folder / "summary.json", with_null(summary))
    return _Trained(run, summary, log.history, checkpoints)


def _summary(run: Run, measured: dict[str, Any], log: RunLog, workers: int) -> dict[str, Any]:
    config = run.config
    return {
        "algorithm": config.algorithm.name,
        "topology": config.topology.name,
        "nodes": config.nodes,
        "lift": factories.lift_of(config),
        "steps": config.steps,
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
    engines.find(config, world)  # or it cannot start
    if config.wandb is not None and importlib.util.find_spec("wandb") is None:
        raise ConfigError(
            f"config.wandb={config.wandb!r} needs the package wandb: pip install 'jaxdec[wandb]'; "
            "or leave the field None"
        )
    for field in ("wandb", "profile_steps"):
        if config[field] and folder is None:
            raise ConfigError(f"config.{field}={config[field]!r} needs a workdir; write one")


def _result(trained: _Trained, world: World | None) -> Result:
    """Returns the result of a finished run, on every process."""

    def collect() -> tuple[Any, ...]:
        return *_final_models(trained), trained.records, trained.summary

    # With MPI, only the leader has the models and metrics of all nodes.
    parts = collect() if world is None else world.broadcast(collect)
    return Result(trained.run.model, *parts)


def _final_models(trained: _Trained) -> tuple[Any, Any]:
    """Returns the stacked models of all nodes and the mean model, in host memory."""
    run, checkpoints = trained.run, trained.checkpoints
    latest = checkpoints.latest_step()
    assert latest is not None
    state = restore.as_saved(checkpoints, latest, run.abstract_state())
    stacked = state.params, state.statistics
    return jax.tree.map(run.placement.fetch, (stacked, run.evaluation().mean_model(*stacked)))
