"""Computes the updates of wait-free workers, either one at a time or from a buffer."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.extend import core

from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.algorithms.keywords import STEP
from jaxdec.engines.asynchronous import build
from jaxdec.engines.node import NodeModel, make_pure_gradient, stack_models, update_keywords
from jaxdec.engines.simulator import event_buffer
from jaxdec.engines.simulator.ad_psgd import Gradient
from jaxdec.engines.simulator.event_buffer import put, take
from jaxdec.engines.simulator.mailboxes import EMPTY, Mailbox, MailboxCall, MailboxGossip, refuse
from jaxdec.run import execution, plateau, schedules
from jaxdec.run.logged_loss import Follow, is_followed
from jaxdec.run.node_step import shared_key
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.workdir.state import TrainState
from jaxdec.xla import internals
from jaxdec.xla.calls import determinism
from jaxdec.xla.tracing.jaxprs import is_collective, walk

# (worker, its count of updates, the run's step) → whether each call of gossip sends.
_Due = Callable[[int, int, int], Sequence[bool]]


def make(run: Run, start: TrainState, gradient: Callable[[], Gradient]) -> "Workers":
    """Returns workers that begin with `start`. Only those without a buffer create a `gradient`."""
    program, n = run.program, run.settings.nodes
    build.warn_of_unknown_schedules(program)
    models = NodeModel(start.params, start.opt_state, start.statistics)
    one = jax.eval_shape(take, models, 0)
    calls = _calls_of(program, one.opt_state)
    mailboxes = [(_zeros(x.arrays, x.slots), np.zeros(x.slots, np.int32)) for x in calls]
    applied = determinism.jit(functools.partial(_applied, program, calls))
    others = program.model.frozen, *[jax.ShapeDtypeStruct((), np.int32)] * 3
    fits = n * tree_bytes(mailboxes) <= execution.MAX_COPIED_BYTES
    chosen = execution.choose(program, run.data, applied, (one, mailboxes), *others, may_loop=fits)
    if chosen.steps == "tape":
        traced = applied.trace((one, mailboxes), program.batches[0], *others)
        if due := _due(traced, n):
            play = functools.partial(_play, applied, calls, traced.out_info[-1])
            return Buffered(run, models, calls, event_buffer.jit(play, program, traced), due)
    return OneByOne(program, models, calls, gradient())


class OneByOne:
    """Workers that take two calls for each update. Their messages are in the host's memory."""

    def __init__(
        self, program: Program, models: NodeModel, calls: list[MailboxCall], gradient: Gradient
    ):
        self.calls, self._gradient = calls, gradient
        self._models = [take(models, i) for i in range(program.settings.nodes)]
        self._update = determinism.jit(functools.partial(_updated, program, calls))
        self._messages = [{EMPTY: _zeros(call.arrays, 1)} for call in calls]

    def update(
        self, worker: int, count: int, step: int, reads: list[list[int]], writes: list[int]
    ) -> tuple[PyTree, Sequence[bool]]:
        """Computes a worker's gradient, and runs the method.

        Args:
          worker: The worker.
          count: The number of its earlier updates.
          step: The run's step.
          reads: For each call of gossip, the entry of the message in each slot of its mailbox.
          writes: For each call, the entry under which to keep the new message.

        Returns:
          The gradient's metrics, and whether each call sends its message.
        """
        model = self._models[worker]
        metrics, grads, statistics = self._gradient(worker, model, count)
        mailboxes = [self._mailbox(worker, *each) for each in enumerate(reads)]
        *new, posted = self._update(worker, count, step, grads, *model[:2], mailboxes)
        self._models[worker] = NodeModel(new[0], new[1], statistics)
        is_due, arrays = jax.device_get(posted)
        for messages, entry, message in zip(self._messages, writes, arrays, strict=True):
            messages[entry] = message
        return metrics, is_due

    def _mailbox(self, worker: int, number: int, entries: list[int]) -> Mailbox:
        call = self.calls[number]
        arrays = _zeros(call.arrays, call.slots)
        for slot, (entry, row) in enumerate(zip(entries, call.rows[worker], strict=True)):
            for array, x in zip(arrays, self._messages[number][entry], strict=True):
                array[slot] = x[row % len(x)]
        return arrays, np.array(entries, np.int32)

    def follow(self, follow: Follow, loss: float) -> None:
        """Gives all workers' schedules a logged loss."""
        self._models = [x._replace(opt_state=follow(x.opt_state, loss)) for x in self._models]

    def state(self) -> TrainState:
        """Returns the current state of all workers."""
        return stack_models(self._models, 0)


class Buffered(event_buffer.EventBuffer):
    """Workers that note their updates. Each call's messages are rows of arrays on the device."""

    def __init__(
        self,
        run: Run,
        models: NodeModel,
        calls: list[MailboxCall],
        play: Callable[..., Any],
        due: _Due,
    ):
        super().__init__(run, 3 + sum(1 + call.slots for call in calls))
        self.calls, self._play, self._due = calls, play, due
        self._models = _copied(models)
        self._size = 4 * run.settings.nodes  # It suffices unless many messages are under way.
        self._messages = [
            [np.zeros((self._size, *x.shape), x.dtype) for x in call.arrays] for call in calls
        ]

    def update(
        self, worker: int, count: int, step: int, reads: list[list[int]], writes: list[int]
    ) -> tuple[PyTree, Sequence[bool]]:
        """Like `OneByOne.update`, but the metrics are empty until `play`."""
        if self._size in writes:
            self.flush()  # Which program computes an update must not depend on when the run logs.
            self._messages = jax.tree.map(lambda x: jnp.concatenate([x, x]), self._messages)
            self._size *= 2
        metrics: dict[str, float] = {}
        self.add_update(metrics, worker, count, step, *writes, *(x for y in reads for x in y))
        return metrics, self._due(worker, count, step)

    def flush(self) -> None:
        if self._updates:
            held = self._models, self._messages
            (self._models, self._messages), found = self._play(held, *self._inputs())
            self._fill_in(found)

    def follow(self, follow: Follow, loss: float) -> None:
        self._models = self._models._replace(opt_state=follow(self._models.opt_state, loss))

    def state(self) -> TrainState:
        self.flush()
        params, opt_state, statistics = _copied(self._models)
        return TrainState(jnp.int32(0), params, statistics, opt_state)


Workers = OneByOne | Buffered
_copied = determinism.jit(functools.partial(jax.tree.map, jnp.copy))


def _zeros(arrays: list[Any], rows: int) -> list[np.ndarray]:
    return [np.zeros((rows, *x.shape[1:]), x.dtype) for x in arrays]


def _play(
    applied: Callable[..., Any], calls: list[MailboxCall], metrics: PyTree, held: Any, *inputs: Any
) -> Any:
    """Computes the updates of a buffer. `held` is the models and messages of all workers."""
    frozen, batches, updates, count = inputs
    ends = np.cumsum([3, len(calls), *(call.slots for call in calls)])[:-1]

    def prepared(i: Any, models: NodeModel, messages: PyTree) -> Any:
        (worker, *_), _, *reads = jnp.split(updates[i], ends)
        mailboxes = []
        for call, arrays, entries in zip(calls, messages, reads, strict=True):
            rows = jnp.asarray(call.rows)[worker]
            mailboxes.append(([x[entries, rows % x.shape[1]] for x in arrays], entries))
        return (models, messages), (take(models, worker), mailboxes)

    # XLA would copy the arrays of all workers if an iteration read them before it wrote them.
    def body(i: jax.Array, carry: Any) -> Any:
        ((models, messages), read), found = carry
        counters, writes, *_ = jnp.split(updates[i], ends)
        _, posted, model, metrics = applied(read, take(batches, i), frozen, *counters)
        messages = list(map(put, messages, writes, posted))
        return prepared(i + 1, put(models, counters[0], model), messages), put(found, i, metrics)

    found = jax.tree.map(lambda x: jnp.zeros(len(updates), x.dtype), metrics)
    (held, _), found = lax.fori_loop(0, count, body, (prepared(0, *held), found))
    return held, found


def _applied(program: Program, calls: list[MailboxCall], *given: Any) -> Any:
    """Returns whether each call sends, their messages, a worker's next model, and its metrics."""
    (model, mailboxes), batch, frozen, worker, count, step = given
    metrics, grads, statistics = make_pure_gradient(program)(
        model.params, model.statistics, frozen, batch, worker, count
    )
    params, opt_state, posted = _updated(
        program, calls, worker, count, step, grads, *model[:2], mailboxes
    )
    return *posted, NodeModel(params, opt_state, statistics), metrics


def _due(traced: jax.stages.Traced, n: int) -> _Due | None:
    """Extracts from `_applied` which calls send. Returns None if that may depend on the models."""
    whole, flags = traced.jaxpr, len(traced.out_info[0])
    part = internals.replace_jaxpr(whole.jaxpr, outvars=whole.jaxpr.outvars[:flags])
    *by_others, _, by_count, by_step = internals.dce_jaxpr(part)[1]
    part, _ = internals.dce_jaxpr(part, [*by_others, True, True, True])
    if any(by_others) or part.effects:
        return None
    of_worker = core.jaxpr_as_fun(core.ClosedJaxpr(part, whole.consts))
    of_all = determinism.jit(jax.vmap(of_worker, (0, None, None)))

    @functools.lru_cache(maxsize=1024)
    def table(count: int, step: int) -> np.ndarray:
        found = of_all(np.arange(n, dtype=np.int32), np.int32(count), np.int32(step))
        return np.array(found, bool).reshape(flags, n).T

    return lambda worker, count, step: table(count * by_count, step * by_step)[worker]


def _updated(program: Program, calls: list[MailboxCall], worker: jax.Array, *given: Any) -> PyTree:
    """Runs `_step` where `axis_index` is `worker`. Only what depends on that is batched.

    In place of its weights, each of the mailboxes has the entries of its messages.
    """
    count, step, grads, params, state, mailboxes = given
    grads, extra = grads if update_keywords(program) else (grads, {})
    mailboxes = [
        (arrays, jnp.where(entries == EMPTY, 0, jnp.asarray(call.weights)[worker]))
        for call, (arrays, entries) in zip(calls, mailboxes, strict=True)
    ]

    def update() -> PyTree:
        *new, made = _step(program, mailboxes, extra, grads, state, params, step, count)
        return *new, ([call.is_due for call in made], [call.arrays for call in made])

    every = jax.vmap(update, axis_name=program.gossip.axis_name, axis_size=program.settings.nodes)()
    return take(every, worker)


def _step(program: Program, mailboxes: list[Mailbox] | None, extra: Any, *given: Any) -> Any:
    """Returns a worker's next parameters and optimizer state, and its calls of gossip."""
    grads, state, params, step, count = given  # The run's step, and the worker's own.
    gossip = program.gossip._copy_as(MailboxGossip, mailboxes=mailboxes)
    # The pattern that was found could make `step` the phase.
    algorithm = dataclasses.replace(program.algorithm, found=None)
    if program.settings.asynchronous.schedule == "global":
        algorithm = schedules.with_step_schedule(algorithm, step, count)
    else:
        step = count
    tx = algorithm.with_schedule(lambda _: program.settings.schedule(step))(gossip)
    extra = extra | {STEP: step} if STEP in algorithm.extra_args else extra
    key = shared_key(program.settings.seed, count, program.settings.nodes)
    update = plateau.held(tx.update) if is_followed(program) else tx.update
    updates, state = update(grads, state, params, phase=count, key=key, **extra)
    return optax.apply_updates(params, updates), state, gossip.calls


def _calls_of(program: Program, state: PyTree) -> list[MailboxCall]:
    """Traces the method, and returns its calls. Only the shapes of their arrays may be used."""
    if program.algorithm.evaluates_loss:
        refuse("an optimizer that needs value_fn", "pass another")
    if program.objective.spans_nodes:
        refuse("axis_name='node' in the model or loss", "use axis_name=None")
    calls = []

    def update(state: PyTree, params: PyTree, step: jax.Array) -> None:
        extra = program.algorithm.example_args(params)
        calls.extend(_step(program, None, extra, params, state, params, step, step)[2])

    try:
        axes = [(program.gossip.axis_name, program.settings.nodes)]
        jaxpr = jax.make_jaxpr(update, axis_env=axes)(state, program.model.params, 0)
    except (jax.errors.ConcretizationTypeError, jax.errors.TracerIntegerConversionError):
        refuse("phase as a Python int", "use gossip(..., every=K), or jnp.where on phase")
    if any(call.topology is not program.gossip.topology for call in calls):
        refuse("gossip.on", "use the run's graph")
    for each in filter(is_collective, walk(jaxpr.eqns)):
        what = f"collectives, or gossip inside a loop, condition or jit ({each.primitive.name})"
        refuse(what, "call gossip, neighbours or send directly in update")
    return calls
