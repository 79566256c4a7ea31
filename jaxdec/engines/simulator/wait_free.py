"""Runs a method on workers that wait for nobody, as in SWIFT (arXiv 2210.14026)."""

import dataclasses
from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms.keywords import STEP
from jaxdec.engines.asynchronous.build import model_bytes
from jaxdec.engines.asynchronous.replica import Replica
from jaxdec.engines.node import update_keywords
from jaxdec.engines.simulator.ad_psgd import Asynchronous, Cluster, Gradient, Read
from jaxdec.engines.simulator.mailboxes import Call, Mailbox, MailboxGossip, refuse
from jaxdec.run import schedules
from jaxdec.run.program import Program
from jaxdec.run.step import shared_key
from jaxdec.xla.jaxprs import is_collective, walk

_Link = tuple[int, int, int, int]  # The call of gossip, the sender, the receiver, and its slot.


class WaitFree(Asynchronous):
    """Workers that compute a gradient, call the method's `update` once, and start again.

    Each call of gossip has its own link to each neighbour, with at most one message in the NICs.
    A message that has not begun to leave is replaced by a newer one.

    Attributes:
      replicas: each worker's model and optimizer state, which begin as those of `start`.
      sent: the bytes of all messages that have entered a NIC's queue.
    """

    def __init__(
        self, cluster: Cluster, start: Sequence[Replica], gradient: Gradient, program: Program
    ):
        super().__init__(cluster, gradient, program.settings.steps * cluster.workers)
        self.replicas = [
            Replica(x.model, partial(self._update, i), gradients=x.gradients, passes_count=True)
            for i, x in enumerate(start)
        ]
        self.sent, self._program, self._matrix = 0, program, program.topology.matrix(0)
        self._scale = cluster.model_bytes / model_bytes(program)
        self._calls = _calls_of(program, start[0].model.opt_state)
        self._mailboxes = [list(map(_empty_mailbox, self._calls)) for _ in start]
        self._waiting: dict[_Link, list[np.ndarray]] = {}
        self._busy: set[_Link] = set()
        self._compiled = jax.jit(partial(_on_worker, program))

    def begin(self, worker: int) -> None:
        if (ticket := next(self.tickets, None)) is not None:
            number, replica = self.next_number(worker), self.replicas[worker]
            read = Read(worker, ticket, number, replica.read(number), self.tickets.applied)
            end = self.clock.now + self.cluster.compute.next(worker)
            self.clock.at(end, partial(self._computed, read))

    def _computed(self, read: Read) -> None:
        self.apply(read, self.replicas[read.worker])
        self.begin(read.worker)

    def _update(self, worker: int, grads: PyTree, *given: Any) -> tuple[PyTree, PyTree]:
        """Runs the method on one worker, and posts its messages."""
        grads, extra = grads if update_keywords(self._program) else (grads, {})
        outputs = self._compiled(worker, self._mailboxes[worker], extra, grads, *given)
        params, state, posted = jax.block_until_ready(outputs)  # Arrivals overwrite the mailboxes.
        for call, (is_due, rows) in enumerate(jax.device_get(posted)):
            sources = self._calls[call].sources
            for target, slot in np.argwhere(sources == worker).tolist():
                if is_due and target != worker and self._matrix[target, worker]:
                    link, row = (call, worker, target, slot), np.argmax(sources[worker] == target)
                    self._waiting[link] = [x[row if len(x) > 1 else 0] for x in rows]
                    self._transmit(link)
        return params, state

    def _transmit(self, link: _Link) -> None:
        """Queues a link's waiting message at the sender's NIC, unless the link is busy."""
        if link in self._busy or link not in self._waiting:
            return
        call, source, target, slot = link
        clock, size, message = self.clock, self._calls[call].size, []

        def leave() -> None:
            message.extend(self._waiting.pop(link))

        def passed() -> None:
            clock.at(clock.now + self._program.settings.config.clock.latency, arrive)
            self._busy.remove(link)
            self._transmit(link)

        def arrive() -> None:
            arrays, weights = self._mailboxes[target][call]
            weights[slot] = self._matrix[target, source]
            for array, x in zip(arrays, message, strict=True):
                array[slot] = x

        self._busy.add(link)
        self.sent += size
        begin = self.cluster.network.send(clock, source, target, size * self._scale, passed)
        if begin > clock.now:
            clock.at(begin, leave)
        else:
            leave()


def _empty_mailbox(call: Call) -> Mailbox:
    slots = call.sources.shape[1]
    return [np.zeros((slots, *x.shape[1:]), x.dtype) for x in call.rows], np.zeros(slots)


def _step(program: Program, mailboxes: list[Mailbox] | None, extra: Any, *given: Any) -> Any:
    """Returns a worker's next parameters and optimizer state, and its calls of gossip."""
    grads, state, params, step, count = given  # The run's step, and the worker's own.
    gossip = program.gossip._copy_as(MailboxGossip, mailboxes=mailboxes)
    # The pattern that was found could make `step` the phase.
    algorithm = dataclasses.replace(program.algorithm, found=None)
    if program.settings.asynchronous.schedule == "global":
        algorithm = schedules.following(algorithm, step, count)
    else:
        step = count
    tx = algorithm(gossip, lambda _: program.settings.schedule(step))
    extra = extra | {STEP: step} if STEP in algorithm.extra_args else extra
    key = shared_key(program.settings.seed, count, program.settings.nodes)
    updates, state = tx.update(grads, state, params, phase=count, key=key, **extra)
    return optax.apply_updates(params, updates), state, gossip.calls


def _on_worker(program: Program, worker: jax.Array, *given: Any) -> PyTree:
    """Runs `_step` where `axis_index` is `worker`. Only what depends on that is batched."""

    def update() -> PyTree:
        params, state, calls = _step(program, *given)
        return params, state, [(call.is_due, call.rows) for call in calls]

    every = jax.vmap(update, axis_name=program.gossip.axis_name, axis_size=program.settings.nodes)()
    return jax.tree.map(lambda x: x[worker], every)


def _calls_of(program: Program, state: PyTree) -> list[Call]:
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
