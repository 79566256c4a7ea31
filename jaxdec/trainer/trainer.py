"""Trains a run from start to finish, for `fit` and for config files."""

import contextlib
import gc
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec import engines, storage
from jaxdec.config import factories, ignored
from jaxdec.config.completion import complete_config, with_overrides
from jaxdec.config.task import Data, Lines, Loss, Model, Trainable
from jaxdec.console import screen, silenced
from jaxdec.data.sources import EachNode
from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError, as_keyword, flag, setting, spelling
from jaxdec.identity.processes import check_same_checkpoint
from jaxdec.loop import rescoring
from jaxdec.loop.callbacks import Callback
from jaxdec.loop.lifecycle import console_for
from jaxdec.loop.reporting import decisions
from jaxdec.loop.reporting.metrics import summary_table
from jaxdec.loop.results.collect import collect_result
from jaxdec.loop.results.result import Result
from jaxdec.loop.resuming import frozen, restore
from jaxdec.loop.run_context import keeping_compiled
from jaxdec.run import device_memory
from jaxdec.run.optimizer.own_optimizer import Optimizer
from jaxdec.run.processes import Processes
from jaxdec.run.run import Run
from jaxdec.trainer import arguments
from jaxdec.trainer.experiment import Experiment
from jaxdec.trainer.open_fields import config_for_workdir
from jaxdec.workdir import lock, stored, workdir
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import determinism, meshless


@meshless.entry_point
def fit(
    model: Model,
    loss: Loss,
    *,
    train: Data | EachNode,
    test: Data | None = None,
    scores: Callable[[Any], dict[str, Any]] | None = None,
    optimizer: Optimizer | str | None = None,
    trainable: Trainable = None,
    workdir: storage.PathLike | None = None,
    nodes: int | None = None,
    topology: arguments.Graph | None = None,
    participation: float = 1.0,
    weight_nodes: str = "equal",
    algorithm: str | Mapping[str, object] | None = None,
    learned_state: Literal["shared", "local"] | None = None,
    local_steps: int | Literal["auto"] | None = None,
    outer: Optimizer | str | Mapping[str, object] | None = None,
    delay: int = 0,
    fragments: int = 1,
    steps: int | None = None,
    epochs: float | None = None,
    batch_size: int = 128,
    accumulate: int = 1,
    seed: int = 0,
    mesh: Mapping[str, int] | None = None,
    clock: Mapping[str, object] | None = None,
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

    Compiled programs are kept in `$XDG_CACHE_HOME/jaxdec` or else `~/.cache/jaxdec`, unless JAX's
    compilation cache has another folder or is turned off. Several processes use it only on equal
    GPUs that share that folder.

    Args:
      model: An `nnx.Module`, a Linen module, a `jaxdec.Stateful`, or any pytree of arrays and NNX
        modules. It is not modified. You can also pass a function that takes `rngs` or `key` and
        returns the model. A sharded model can then be initialized directly in its shards.
        `jaxdec.each_node(make)` starts node i from the weights of the model `make(i)`.
      loss: A function `loss(model, batch)` that returns the loss on one node's batch, or a pair of
        the loss and a dict of metrics. The function may also declare the arguments `train` (the
        training flag), `key` (a PRNG key) and `step` (the step number). `step` is passed only if it
        has no default. See `jaxdec.Task`.
      train: The training data: a dict of arrays, an indexable dataset, an iterable of batches,
        `jaxdec.each_node(load)` or `jaxdec.split_by(table, column)`.
      test: The evaluation data, in any format of `train`, or a dict of named test sets. If None,
        the model is not evaluated.
      scores: A function that takes the final mean model, and returns a dict of metrics that are no
        averages over batches, such as an exact F1 score or AUC. They are logged as "eval/NAME".
      optimizer: An optax transform, to which gossip is added; the name of an algorithm; or a
        function that takes a `Gossip` and returns a transform. Defaults to "decentralized_adamw".
      trainable: An NNX filter that selects the parameters to train, such as `nnx.LoRAParam`. If
        None, all parameters are trained.
      workdir: A folder or `gs://` URL for metrics, plots and checkpoints. Repeating the call
        resumes an interrupted run. `jaxdec.load` returns the saved result. If None,
        none are written. With other metrics, test data, `scores` or callbacks, a finished run is
        scored again. Another loss, optimizer or training data is an error, unless
        `check_workdir=False`.
      nodes: The number of model replicas. Defaults to the number of nodes in `topology` if that is
        not a name, to the number of values that `train` is split by, and to 8 otherwise.
      topology: The communication graph: a name, the path of an edge list or of a GraphML or GML
        file, a list of edges, a `Topology`, a NetworkX graph, or a mixing matrix. It may also be a
        function that takes the step, or with `local_steps` the number of the exchange, and returns
        one of the last three. If it has a second parameter `seed` without a default, that gets the
        run's seed. To add options, pass a dict with "name", "file" or "graph". None selects
        "one_peer_exponential", unless the method needs another graph.
      participation: The fraction of the nodes that train and communicate in a round. They are drawn
        at random, and the others keep their model and optimizer state.
      weight_nodes: How much each node's loss counts: "equal", or "examples" for its number of
        training examples, which minimizes the loss of the pooled data.
      algorithm: If `optimizer` names an algorithm, pass a dict of its hyperparameters here. Pass
        "allreduce" to apply the same optimizer to the mean gradient of all nodes, without gossip.
        With `dict(name="allreduce", delayed=True)`, that mean is one step late, as in
        `algorithms.delayed_allreduce`.
      learned_state: For state that the model computes from its batches, and that the training loss
        reads. With "shared", the nodes average it along with the parameters, as a codebook needs.
        With "local", each keeps its own, as a recurrent carry needs. Several nodes need one of the
        two if the model has such state. BatchNorm, FP8 scales, counters and keys need neither.
      local_steps: The number of steps that each node takes between model exchanges, for slow
        networks. If set, `optimizer` runs without communication, and `outer` combines the nodes.
        With "auto", peers measure their steps and links to choose it, `delay`, `fragments` and the
        outer rate and momentum, unless those are given. Other engines take 16 steps.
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
      clock: A simulated cluster, as fields of `config.clock`, such as `{"seconds": 0.2}` per
        gradient. The run then trains reproducibly in one process, and records "virtual_seconds".
        `asynchronous={"slow_factor": 10.0}` makes node 0 a straggler, with any engine.
      log_every: The number of steps between records of the training metrics.
      eval_every: The number of steps between evaluations.
      checkpoint_every: The number of steps between checkpoints.
      callbacks: Functions that receive a `Progress` after each evaluation and can stop the run,
        such as `jaxdec.EarlyStopping()` and `jaxdec.KeepBest()`.
      verbose: Whether to print progress and notes.
      **fields: Other fields of `jaxdec.default_config()`. Pass a group of fields as a dict, or as a
        string to set only its name, as in `schedule="cosine"`. `data={"workers": 8}` reads an
        indexable dataset in eight processes. `mode="evaluate"` only scores the newest checkpoint in
        `workdir`, without callbacks, and writes nothing.

    Returns:
      A `Result` with the mean model, each node's model, the history of all metrics and a summary.

    Raises:
      ConfigError: An argument is invalid, `workdir` holds a different run, or a device runs out of
        memory.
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
    with spelling(as_keyword), silenced(not verbose):
        experiment = arguments.parse(
            model,
            loss,
            train=train,
            test=test,
            scores=scores,
            optimizer=optimizer,
            trainable=trainable,
            nodes=nodes,
            topology=topology,
            participation=participation,
            weight_nodes=weight_nodes,
            algorithm=algorithm,
            learned_state=learned_state,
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
            clock=clock,
            log_every=log_every,
            eval_every=eval_every,
            checkpoint_every=checkpoint_every,
            callbacks=callbacks,
            **fields,
        )
        folder = None if workdir is None else storage.path(workdir)
        if experiment.config.mode == "evaluate":
            return _evaluated_result(experiment, folder)
        with (
            engines.connected(experiment.config, folder) as processes,
            keeping_compiled(),
        ):
            run = _built(experiment, processes, folder)
            result = engines.train(run, folder).result()
        if folder is not None and run.task.callbacks:
            decisions.warn_if_outdated(folder, run.task.callbacks, result.history)
        del run
        release_memory()
    return result


def _built(experiment: Experiment, processes: Processes, folder: storage.Path | None) -> Run:
    """Builds a run. Unless it has begun, it is refused if it would ignore one of its settings."""
    run = experiment.build(processes, folder)
    try:
        ignored.check(run.config)
    except ConfigError:
        if not processes.on_first(lambda: workdir.has_begun(folder), ConfigError):
            raise
    return run


def release_memory() -> None:
    """Runs the garbage collector to free the model and data of a finished run.

    Compiled functions keep the model and data alive through reference cycles. Automatic garbage
    collection would free them late, because it is triggered by object counts and not by array
    sizes.
    """
    gc.collect()


@meshless.entry_point
@factories.sharing_datasets()
def evaluate_checkpoint(config: ConfigDict, folder: storage.PathLike) -> dict[str, Any]:
    """Evaluates the newest checkpoint in a workdir without writing anything.

    Returns:
      The checkpoint's "step" and the test metrics of the mean model and of the nodes' models.

    Raises:
      ConfigError: The folder has no checkpoint with this model, algorithm and number of nodes.
      CheckpointError: The checkpoint cannot be read.
    """
    _, saved, scores = _evaluated(Experiment(config), storage.path(folder))
    return {"step": saved.step} | scores


def _evaluated_result(experiment: Experiment, folder: storage.Path | None) -> Result:
    """Returns the models of a workdir's newest checkpoint, with only their scores as history."""
    if folder is None:
        raise ConfigError("mode='evaluate' scores the checkpoint in a workdir; pass workdir")
    with keeping_compiled():
        run, saved, scores = _evaluated(experiment, folder)
        records, summary = [{"step": saved.step} | scores], {"steps": saved.step} | scores
        with determinism.required(run.config.deterministic):
            return collect_result(run, folder, saved, records, summary)


def _evaluated(
    experiment: Experiment, folder: storage.Path
) -> tuple[Run, stored.StoredState, dict[str, Any]]:
    """Returns the run, the newest checkpoint of its workdir, and the scores of that."""
    check_same_checkpoint(flag("workdir"), str(folder))
    run = frozen.with_saved_frozen(experiment.build(folder=folder), folder)
    config = run.config  # It has the model's revision, and numbers in place of "auto".
    theirs = workdir.num_nodes_of(folder, config, field=flag("workdir"))
    if theirs != config.nodes and not config.elastic:
        raise ConfigError(
            f"{flag('workdir')}={folder} was trained on {theirs} nodes; set "
            f"{setting('nodes')}={theirs}"
        )
    named = f"{flag('workdir')}={folder}"
    like = stored.latest(folder, named).as_saved(run.program.abstract_state())
    saved = restore.open_compatible(folder, named, config, like)
    saved.verify()
    sources, _ = restore.source_nodes(saved.nodes, run.program.placement.n, "mean")
    with determinism.required(config.deterministic), device_memory.explaining_state(run.program):
        state: TrainState = jax.block_until_ready(saved.restore(like, sources))
        scores = rescoring.evaluate(run, run.evaluator.create(), state)
    numbers = {
        name: np.asarray(x).tolist() for name, x in scores.items() if not isinstance(x, Lines)
    }
    return run, saved, numbers


@meshless.entry_point
@factories.sharing_datasets()
def train_and_evaluate(
    config: ConfigDict, folder: storage.PathLike, world: World | None = None
) -> dict[str, Any]:
    """Trains the run that a config describes, or only evaluates it if `config.mode` says so.

    Args:
      config: The config. Fields that it lacks have the values of `jaxdec.default_config`.
      folder: The workdir, which receives config.json, metrics.jsonl, TensorBoard events,
        checkpoints/, plots/ and summary.json. If it already holds this run, training resumes from
        the newest checkpoint. A finished run is only scored again, if its scoring has changed.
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
    folder, processes = storage.path(folder), engines.processes_of(world)
    if (config := complete_config(config)).mode == "evaluate":
        scores = evaluate_checkpoint(config, folder)
        console_for(processes).print(summary_table(scores))
        return scores

    def job(_: str, seconds: float) -> contextlib.AbstractContextManager[World | None]:
        return world.watching(seconds) if world else contextlib.nullcontext()

    with engines.connected(config, folder, job) as processes:
        summary = engines.train(_built(Experiment(config), processes, folder), folder).summary
    console_for(processes).print(summary_table(summary))
    return summary


def simulate(config: ConfigDict, folder: storage.PathLike) -> dict[str, Any]:
    """Like `train_and_evaluate`, on the virtual clock. It prints the method first.

    With `config.clock.timing_only`, nothing is trained, and the summary has only times and traffic.
    """
    from jaxdec.engines.simulator import check, timing

    folder, console = storage.path(folder), screen()
    config = with_overrides(complete_config(config), clock={"enabled": True})
    config = check.resolve_config(config_for_workdir(config, folder))
    console.print(f"method: {config.clock.method}, on the virtual clock")
    if not config.clock.timing_only:
        return train_and_evaluate(config, folder)
    if (summary := workdir.finished_summary(folder, config)) is None:
        with lock.locked(folder):
            workdir.create(folder, config)
            workdir.write_json(
                folder / "summary.json", summary := timing.simulate_timing(config, folder)
            )
    console.print(summary_table(summary))
    return summary
