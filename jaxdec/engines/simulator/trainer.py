"""Trains a run on the virtual clock, with checkpoints and callbacks."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec._arrays import is_key
from jaxdec.config.settings import Settings
from jaxdec.engines import spmd
from jaxdec.engines.asynchronous import build, shared_data
from jaxdec.engines.asynchronous.reporter import means
from jaxdec.engines.simulator import event_buffer, methods
from jaxdec.engines.simulator.ad_psgd import AdPsgd, Applied
from jaxdec.engines.simulator.check import apply_preset
from jaxdec.engines.simulator.statistics import GradientStatistics
from jaxdec.engines.simulator.wait_free import WaitFree
from jaxdec.errors import ConfigError, TrainingInterruptedError, setting
from jaxdec.loop.device_data import DeviceData
from jaxdec.loop.divergence import DivergenceTracker
from jaxdec.loop.lifecycle import start_run
from jaxdec.loop.reporter import Reporter, due
from jaxdec.loop.resuming import restore
from jaxdec.loop.run_context import RunContext
from jaxdec.loop.store import Store
from jaxdec.run import execution, logged_loss
from jaxdec.run.run import Run
from jaxdec.workdir import remedies, stored
from jaxdec.workdir.array_names import named_leaves
from jaxdec.workdir.checkpoint import Checkpoints
from jaxdec.workdir.state import TrainState

ORIGIN = "origin"  # The folder of a workdir with the state from which the simulation began.
# These metrics would describe the machine that simulates.
_OF_REAL_TIME = ("examples_per_second", "tokens_per_second", "mfu", "data_wait")


def train_run(run: Run, folder: storage.Path | None) -> Store:
    """Trains a run on the virtual clock unless it has finished, and returns its store."""
    if run.processes.count > 1:
        raise ConfigError(
            f"clock= simulates all nodes in one process, but this job has {run.processes.count}; "
            "start one process, or remove it"
        )
    config, store = apply_preset(run.config), Store(run, folder)
    if config.clock.method in ("parameter_server", "wait_free") and run.data.draws_in_order:
        raise ConfigError(
            f"{setting('clock.method')}={config.clock.method!r} does not support train as an "
            "iterator shared by all nodes; pass arrays, an indexable dataset, or "
            "jaxdec.each_node(load)"
        )
    if config.clock.model_bytes is None:
        config.clock.model_bytes = build.model_bytes(run.program)
    with start_run(store) as context:
        if context is not None:
            context.log.note(f"time is virtual, for clock.method={config.clock.method!r}")
            is_synchronous = config.clock.method in ("allreduce", "dpsgd")
            train = _train_synchronous if is_synchronous else _train_asynchronous
            throughput = GradientStatistics(config.nodes)
            measured = train(context, config, throughput)
            store.measured = {
                "method": config.clock.method,
                "steps_per_second": throughput.gradients / config.nodes / throughput.seconds,
                **measured,
                **throughput.summary(measured.get("exchanges")),
                "bytes_per_gradient": measured["bytes_sent"] / throughput.gradients,
            }
    return store


def _checked_steps(
    method: methods.ReadySimulation,
    throughput: GradientStatistics,
    failures: DivergenceTracker,
    first: int,
    settings: Settings,
) -> Iterator[tuple[int, list[Applied]]]:
    """Runs a simulation from step `first`. Yields each step, and the gradients since the last log.

    Buffered gradients are computed and checked when the run next logs, evaluates or saves.

    Raises:
      TrainingDivergedError: See `DivergenceTracker`.
    """
    window: list[Applied] = []
    unchecked: list[Applied] = []
    for step, gradients in enumerate(throughput.steps(method.events), first + 1):
        unchecked += gradients
        if method.buffer is None or any(due(settings, step)):
            if method.buffer is not None:
                method.buffer.flush()
            for each in unchecked:
                when = f"virtual second {each.seconds:.6g}"
                failures.check(each.metrics, f"worker {each.worker}", when)
            unchecked = []
        if failures.needs_state:
            failures.check_state(method.state(), step)
        window += gradients
        yield step, window
        if step % settings.log_every == 0:
            window = []


def _training_metrics(method: methods.ReadySimulation, window: Sequence[Applied]) -> dict[str, Any]:
    """Returns the training metrics of the gradients since the last log."""
    found = means(window, method.cluster.workers)
    if isinstance(method.events, AdPsgd):
        found["averages_per_step"] = np.mean([each.own_staleness for each in window])
    return found


def _origin(context: RunContext) -> TrainState:
    """Returns the state at virtual time 0. The workdir keeps a copy, to resume from."""
    run, state = context.run, context.state
    folder = context.folder / ORIGIN if context.folder else None
    if context.checkpoints.latest_step() is None:
        if folder is not None:
            if folder.exists():  # An earlier start has ended before its first checkpoint.
                epath.Path(folder).rmtree()
            with Checkpoints(folder) as copy:
                copy.save(int(state.step), state, [])
        return state
    if folder is not None and folder.exists():
        saved = stored.latest(folder, str(folder))
        saved.verify()
        return restore.resumed_state(
            run.program, saved.restore, saved.step, saved.nodes, lambda note: None
        )
    store = Store(run, None)
    with store.open():
        return store.start(lambda note: None).state


def _train_synchronous(
    context: RunContext, config: ConfigDict, throughput: GradientStatistics
) -> dict[str, Any]:
    """Runs the usual training loop, whose results do not depend on time, and dates its records."""
    first = 0 if config.restore is None else int(_origin(context).step)
    method = methods.make(config, None)
    steps, earlier = throughput.steps(method.events), _seconds_until(context, first)

    def seconds_at(step: int) -> float:
        while throughput.gradients < (step - first) * config.nodes:
            next(steps)
        return throughput.seconds

    def dated(step: int, metrics: Mapping[str, Any]) -> dict[str, Any]:
        kept = {name: x for name, x in metrics.items() if name not in _OF_REAL_TIME}
        return kept | {"virtual_seconds": earlier + seconds_at(step)}

    seconds_at(int(context.state.step))  # A resumed run may have nothing left to record.
    context.log.amend = dated
    measured = spmd.train(context).measured(0)
    return method.summary() | {
        x: measured[x] for x in ("bytes_sent_per_node_per_step", "execution")
    }


def _train_asynchronous(
    context: RunContext, config: ConfigDict, throughput: GradientStatistics
) -> dict[str, Any]:
    """Runs the simulation of AD-PSGD, of a parameter server, or of wait-free workers.

    A checkpoint lacks the gradients and messages that were under way. To reach the same result, a
    resumed run therefore repeats its earlier steps, without reporting them.
    """
    run, n, origin = context.run, config.nodes, _origin(context)
    first, resumed = int(origin.step), int(context.state.step)
    if resumed > first:
        context.log.note(f"repeating the simulation up to step {resumed}")
    method, reporter = methods.make(config, run, origin), Reporter(context)
    DeviceData().move_tests(run, reporter.evaluation, event_buffer.reserved_bytes)
    begun = _seconds_until(context, first)
    context.log.amend = lambda step, x: {**x, "virtual_seconds": begun + throughput.seconds}
    size = build.model_bytes(run.program)  # `clock.model_bytes` only sets times.
    earlier = _earlier_bytes(context, method.events) if resumed == first else 0
    follow = logged_loss.follower(run.program) if logged_loss.is_followed(run.program) else None
    for step, window in _checked_steps(method, throughput, reporter.failures, first, run.settings):
        if follow is not None and step % config.log_every == 0:  # Also in repeated steps.
            method.follow(follow, means(window, n)["train/loss"])
        sent = _bytes(method, throughput, size) / throughput.gradients
        total = method.events.sent / n if isinstance(method.events, WaitFree) else sent * step
        stops = context.terminated.is_set()
        if step == resumed:
            _check_repeated(_state_of_nodes(method, n, step), context)
            earlier = _earlier_bytes(context, method.events)
            reporter.catch_up(earlier + total)
        elif step > resumed:
            reporter.advance()
            reporter.check_timer()
            if reporter.due.logs:
                context.log.record(step, _training_metrics(method, window))
            if reporter.due.saves or reporter.due.evaluates or stops:
                reporter.save_and_evaluate(_state_of_nodes(method, n, step), earlier + total, stops)
        if stops:
            raise TrainingInterruptedError(reporter.step)
        if reporter.is_stopped or step == config.steps:  # Later exchanges are in no result.
            break
    if not shared_data.rotates(run.data):
        shared_data.warn_if_unequal(throughput.shares)
    if context.folder is not None:
        method.save_mixing(context.folder)
    how = dataclasses.asdict(execution.choose_for_workers(method.buffer is not None))
    return method.summary() | {"bytes_sent_per_node_per_step": sent, "execution": how}


def _seconds_until(context: RunContext, first: int) -> float:
    """Returns the virtual time of the restored run whose history the log begins with, or 0."""
    earlier = (x.get("virtual_seconds", 0.0) for x in context.log.history if x["step"] <= first)
    return max(earlier, default=0.0)


def _check_repeated(repeated: TrainState, context: RunContext) -> None:
    """Refuses to go on unless the repeated steps have led to the checkpoint, up to rounding."""
    assert context.folder is not None
    saved = named_leaves(context.state)
    for name, x in named_leaves(repeated).items():
        if not (is_key(x) or np.allclose(x, saved[name], 1e-4, 1e-6, equal_nan=True)):
            raise ConfigError(
                f"repeating the simulation in {context.folder} does not give its saved {name}; use "
                "its loss, initial weights and order of data, or continue in a new workdir with "
                f"{setting('restore')}={remedies.to_restore(context.folder)}"
            )


def _bytes(method: methods.ReadySimulation, throughput: GradientStatistics, size: int) -> int:
    """Returns the bytes of all messages so far, if a model or gradient takes `size`."""
    if isinstance(method.events, WaitFree):
        return method.events.sent
    if isinstance(method.events, AdPsgd):
        return size * 2 * method.events.exchanges
    return size * 2 * throughput.gradients


def _earlier_bytes(context: RunContext, events: object) -> int:
    """Returns the bytes that wait-free workers sent before a restore.

    `events` must be at the step of `context.state`. Checkpoints then record its count too.
    """
    if not isinstance(events, WaitFree):
        return 0
    until, n = context.run.traffic.bytes_until, context.run.settings.nodes

    def excess(step: int) -> int:  # It is whole, so that a resumed run recovers `earlier` exactly.
        return round(events.sent / n - until(step))

    earlier = -excess(int(context.state.step))
    if isinstance(saver := context.checkpoints, Checkpoints):
        usual, before = saver.describe, context.bytes_offset + earlier
        saver.describe = lambda t: usual(t) | {"bytes_sent": until(t) + before + excess(t)}
    return earlier


def _state_of_nodes(method: methods.ReadySimulation, n: int, step: int) -> TrainState:
    """Returns the state of n workers. With a parameter server, each gets that of the server."""
    state = dataclasses.replace(method.state(), step=jnp.int32(step))
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (n, *x.shape[1:])) if x.ndim else x, state)
