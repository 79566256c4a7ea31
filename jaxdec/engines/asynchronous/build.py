"""Builds the workers of an asynchronous run: their models, update functions and batches."""

import functools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import optax

from jaxdec import data, errors, topology
from jaxdec._typing import PyTree
from jaxdec.algorithms.keywords import STEP
from jaxdec.config.communication import worker_options
from jaxdec.config.settings import Settings
from jaxdec.data import sources
from jaxdec.data.streams import StreamEndedError
from jaxdec.engines.asynchronous import shared_data
from jaxdec.engines.asynchronous.averaging import FlatAverage, PairwiseAverage
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.replica import Replica, Update, averaged_part
from jaxdec.engines.asynchronous.shardings import Sharding
from jaxdec.engines.asynchronous.worker import Cuts, Endpoint, GradientRecord, Worker
from jaxdec.engines.node import GradientFn, NodeModel, update_keywords
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.loop.reporting.throughput import WorkCounter
from jaxdec.loop.run_context import RunContext
from jaxdec.run import logged_loss, plateau, schedules
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import donation


def replica(
    settings: Settings,
    update: Update,
    state: TrainState,
    worker: int,
    gradients: int,
    sharding: Sharding,
    *,
    is_flat: bool = False,
) -> Replica:
    """Creates the `Replica` that holds one worker's model and optimizer state.

    Args:
      settings: The run's settings.
      update: The function that applies a gradient, from `make_update_fn`.
      state: The training state, with a leading axis of workers.
      worker: The index of the worker along that axis.
      gradients: The number of gradients that the worker has already applied.
      sharding: Where to place the model.
      is_flat: Whether its messages have one array per dtype.
    """
    every = NodeModel(state.params, state.opt_state, state.statistics)
    model = jax.device_put(jax.tree.map(lambda x: x[worker], every), sharding)
    mode, pairing = settings.asynchronous.mode, pairwise_average(settings, is_flat=is_flat)
    return Replica(
        model, update, mode, gradients, pairing, passes_count=True, shared=settings.shared_state
    )


def pairwise_average(settings: Settings, *, is_flat: bool = False) -> PairwiseAverage:
    """Returns a `PairwiseAverage`, which averages two models sent in the run's `wire_dtype`."""
    kind = FlatAverage if is_flat else PairwiseAverage
    return kind(settings.wire_dtype, settings.seed, settings.has_infinite)


def make_update_fn(
    program: Program,
    *,
    donate: bool = False,
    sets_schedules: bool = True,
    is_nested: bool = False,
    follows_loss: bool = False,
) -> Update:
    """Returns a jitted function that applies the run's optimizer to one worker, without gossip.

    With `donate`, the function reuses the memory of the gradient and the optimizer state. With
    `sets_schedules`, the schedules in an optax transform follow `asynchronous.schedule` too. With
    `is_nested`, it is for use inside another jitted function, and has no compiler options. With
    `follows_loss`, only `Replica.follow` advances a schedule that falls on plateaus.
    """
    alone = Gossip(topology.isolated(program.settings.nodes))
    shared = program.settings.schedule
    is_shared = program.settings.asynchronous.schedule == "global"
    sets_schedules = sets_schedules and is_shared
    if sets_schedules:
        warn_of_unknown_schedules(program)
    options = None if is_nested else worker_options(program.settings, program.placement.platform)

    @functools.partial(
        donation.CheckedJit, donate_argnums=(0, 1) if donate else (), compiler_options=options
    )
    def compiled(
        grads: PyTree, opt_state: PyTree, params: PyTree, step: Any, count: Any, extra: Any
    ) -> Any:
        schedule = (lambda _: shared(step)) if is_shared else shared
        algorithm = program.algorithm
        if sets_schedules:
            algorithm = schedules.with_step_schedule(algorithm, step, count)
        tx = algorithm.with_schedule(schedule)(alone)
        if STEP in program.algorithm.extra_args:
            extra = extra | {STEP: step}
        own = plateau.held(tx.update) if follows_loss else tx.update
        updates, opt_state = own(grads, opt_state, params, phase=0, **extra)
        return optax.apply_updates(params, updates), opt_state

    def update(grads: PyTree, opt_state: PyTree, params: PyTree, step: int, count: int = 0) -> Any:
        grads, extra = grads if update_keywords(program) else (grads, {})
        return compiled(grads, opt_state, params, step, count, extra)

    return update


def loss_listener(program: Program, replicas: Sequence[Replica]) -> Callable[[float], None]:
    """Returns a function that passes a logged loss on to the schedules of `replicas`."""
    follow = logged_loss.follower(program)

    def listen(loss: float) -> None:
        for each in replicas:
            each.follow(follow, loss)

    listen(math.nan)  # It changes nothing, but tells a replay how the schedules advance.
    return listen


def warn_of_unknown_schedules(program: Program) -> None:
    """Warns if a schedule of the optimizer should follow the run's step, but may not."""
    is_shared = program.settings.asynchronous.schedule == "global"
    if is_shared and program.processes.is_first and (unknown := schedules.unknown_in(program)):
        errors.warn(
            f"asynchronous.schedule='global' does not reach a schedule in {', '.join(unknown)}, "
            "which counts each worker's own steps; use optax.scale_by_schedule, or 'local'"
        )


def batches(
    run_data: RunData, worker: int, first: int, *, rotates: bool = False
) -> Iterator[data.Batch]:
    """Yields a worker's training batches, starting at batch index `first`.

    All workers together train on steps × nodes batches, and faster workers take more of them. One
    worker might take them all, so every worker's iterator continues up to that total.

    With `rotates`, they come from all nodes' parts of the data, and otherwise from its own part.
    """
    total = run_data.settings.steps * run_data.settings.nodes
    budget = run_data.budget.divided(len(run_data.own_nodes))
    try:
        if rotates:
            drawn = shared_data.Rotation(run_data, worker, total).after(first, budget)
        else:
            drawn = sources.drawn(run_data.node_batches([worker], total), first, budget)
        for batch in drawn:
            yield jax.tree.map(lambda x: x[0], batch)
    except StreamEndedError:
        raise ConfigError(
            f"train({worker}) has run out of batches, and with engine='async' a fast worker takes "
            f"up to steps × nodes = {total}; use a source that repeats"
        ) from None


def first_batch(run_data: RunData) -> data.Batch:
    """Returns an example batch for compilation."""
    [batch] = sources.drawn(run_data.node_batches(run_data.own_nodes[:1], 1))
    return jax.tree.map(lambda x: x[0], batch)


def model_bytes(program: Program) -> int:
    """Returns the number of bytes that a worker sends to transfer its model to one neighbour."""
    sent = averaged_part(
        program.model.params, program.model.statistics, program.settings.shared_state
    )
    return pairwise_average(program.settings).nbytes(sent)


def compile_ahead(context: RunContext, replica: Replica, gradient_fn: GradientFn) -> None:
    """Compiles a worker's gradient, update and averaging functions before training starts.

    Otherwise, its neighbours would have to wait while it compiles.
    """
    _, grads, _ = gradient_fn(0, replica.model, first_batch(context.run.data), 0)
    replica.compile(grads)


def make_worker(
    context: RunContext,
    number: int,
    group: Group,
    cuts: Cuts,
    replica: Replica,
    endpoint: Endpoint,
    gradient_fn: GradientFn,
    record: Callable[[GradientRecord], None],
    warn: Callable[[str], None],
) -> Worker:
    """Creates the `Worker` with index `number`, using the run's training data and seed.

    Worker 0 is slowed down by `config.asynchronous.slow_factor` to emulate a straggler. The
    argument `cuts` collects a snapshot of every worker's model for each checkpoint or evaluation.
    See the attributes of `Worker` for the other arguments.
    """
    settings = context.run.settings
    count_work = WorkCounter(context.run.program)
    first = replica.gradients
    rotates = shared_data.rotates(context.run.data, context.window)
    return Worker(
        number=number,
        group=group,
        replica=replica,
        endpoint=endpoint,
        gradient=functools.partial(gradient_fn, number),
        batches=functools.partial(batches, context.run.data, number, rotates=rotates),
        record=record,
        cuts=cuts,
        first=first,
        hold=_slow(settings.asynchronous.slow_factor if number == 0 else 1.0),
        warn=warn,
        seed=settings.seed,
        count_work=lambda batch: count_work(jax.tree.map(lambda x: x[None], batch)),
    )


def _slow(factor: float) -> Callable[[float], None]:
    """Returns a function that emulates a worker that is `factor` times slower.

    The returned function takes the duration t of a gradient computation in seconds, and sleeps for
    (`factor` − 1) · t.
    """
    return lambda seconds: time.sleep((factor - 1) * seconds)
