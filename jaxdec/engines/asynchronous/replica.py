"""A worker's model, which one thread updates with gradients while another averages it."""

import functools
import threading
import time
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.config.factories import UPDATES
from jaxdec.engines.asynchronous.averaging import PLAIN, FlatAverage, PairwiseAverage
from jaxdec.engines.node import NodeModel
from jaxdec.errors import NotFiniteError
from jaxdec.models.adapters.base import pick_leaves, replace_leaves
from jaxdec.run.logged_loss import Follow
from jaxdec.xla.calls import determinism

# (gradient, optimizer state, parameters, step[, count]) → (parameters, optimizer state).
Update = Callable[..., tuple[PyTree, PyTree]]

PATIENCE = 60.0  # Seconds that a restarting worker waits for its pending global snapshot.
KINDS = ("read", "apply", "snapshot", "average", "abandon", "cut", "lend", "join", "loss")


class Snapshot(NamedTuple):
    """A worker's parameters as they were at the start of a model exchange with a neighbour."""

    params: PyTree  # The encoded message.
    version: int  # The number of changes to the replica until then.
    held: PyTree = None  # The parameters before encoding.


class Event(NamedTuple):
    """One read or change of a worker's model, recorded so that the run can be replayed."""

    kind: str  # One of `KINDS`.
    number: int  # Identifies the gradient, exchange, global snapshot or restart, or holds a loss.
    step: int = 0  # For "apply": the step of the learning-rate schedule.


class Events(Sequence[Event]):
    """A timestamped log of the reads and changes of a worker's model, in 25 bytes per event."""

    def __init__(self, kinds: Any = (), numbers: Any = (), steps: Any = (), times: Any = ()):
        self.kinds = array("B", kinds)  # Indices into `KINDS`.
        self.numbers = array("q", numbers)
        self.steps = array("q", steps)
        self.times = array("d", times)  # From `time.monotonic`.

    def add(self, kind: str, number: int, step: int = 0) -> None:
        """Logs an operation on the model, such as "read" or "average", with the current time.

        `number` identifies the operation, for example by the index of its gradient. For an
        optimizer update, `step` is the step of the learning-rate schedule.
        """
        self.kinds.append(KINDS.index(kind))
        self.numbers.append(number)
        self.steps.append(step)
        self.times.append(time.monotonic())

    def between(self, first: int, end: int) -> "Events":
        """Returns a copy of the entries with indices in `range(first, end)`."""
        return Events(*(each[first:end] for each in self.columns))

    def extend(self, others: "Events") -> None:
        """Appends all entries of `others`, another log of model reads and updates, to this log."""
        for own, more in zip(self.columns, others.columns, strict=True):
            own.extend(more)

    @property
    def columns(self) -> tuple[array, array, array, array]:
        return self.kinds, self.numbers, self.steps, self.times

    def __len__(self) -> int:
        return len(self.times)  # `add` appends to this column last, perhaps in another thread.

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[i] for i in range(*index.indices(len(self)))]
        return Event(KINDS[self.kinds[index]], self.numbers[index], self.steps[index])

    def __iter__(self) -> Iterator[Event]:
        return (self[i] for i in range(len(self)))


class Cut(NamedTuple):
    """One worker's model, gradient count and recent events, for a checkpoint or evaluation.

    `worker.Cuts` collects one of these from every worker.
    """

    model: NodeModel
    gradients: int  # The number of gradients that the worker has applied.
    events: Events  # Those since the previous global snapshot. The last is this snapshot.
    number: int  # Identifies the global snapshot.
    logged: int  # The number of the worker's events up to this snapshot.


def averaged_part(params: PyTree, statistics: PyTree, shared: Collection[str]) -> PyTree:
    """Returns what workers average: the parameters, and the `shared` state if there is any."""
    return (params, pick_leaves(statistics, shared)) if shared else params


@determinism.jit
def apply_average(params: PyTree, snapshot: PyTree, mean: PyTree) -> PyTree:
    """Applies a pairwise model average without losing gradient updates made in the meantime.

    `params` are the current parameters. `snapshot` holds the earlier ones that were sent to the
    neighbour, and `mean` is the average of `snapshot` and the neighbour's parameters. The result is
    params + (mean − snapshot). Infinite entries stay as they are.
    """
    return jax.tree.map(
        lambda x, s, m: jnp.where(jnp.isinf(s), x, x + (m - s)), params, snapshot, mean
    )


@functools.partial(determinism.jit, static_argnums=0)
def _moved_by_mean(
    pairing: PairwiseAverage, params: PyTree, held: PyTree, sent: PyTree, other: PyTree
) -> PyTree:
    return apply_average(params, held, pairing.mean(held, sent, other))


def apply_gradient(
    update: Update,
    shared: Collection[str],
    model: NodeModel,
    grads: PyTree,
    before: PyTree,
    after: PyTree,
    *counters: Any,
) -> NodeModel:
    """Applies a gradient, whose forward pass changed the statistics from `before` to `after`.

    Exchanges may meanwhile have changed the `shared` ones. `update` also gets the `counters`.
    """
    if shared:
        changed = (pick_leaves(each, shared) for each in (after, before, model.statistics))
        after = replace_leaves(after, apply_average(*changed))
    return NodeModel(*update(grads, model.opt_state, model.params, *counters), after)


def finish_exchange(
    pairing: PairwiseAverage,
    shared: Collection[str],
    model: NodeModel,
    own: Snapshot,
    other: PyTree,
    has_changed: bool,
) -> NodeModel:
    """Ends an exchange. `has_changed` is whether `model` may differ from its snapshot `own`."""
    if has_changed:
        current = averaged_part(model.params, model.statistics, shared)
        mean = _moved_by_mean(pairing, current, own.held, own.params, other)
    else:
        mean = pairing.mean(own.held, own.params, other)
    params, state = mean if shared else (mean, {})
    return model._replace(params=params, statistics=replace_leaves(model.statistics, state))


class ModelCopy(NamedTuple):
    """A copy of a model, from which a failed worker restarts."""

    model: NodeModel
    cut: int  # The number of the latest global snapshot before the copy.


class Replica:
    """A thread-safe model and optimizer state that records every read and change.

    A gradient is applied to the current model, which may differ from the one that it was computed
    for. In an exchange, this worker sends its parameters s to a neighbour, receives the neighbour's
    parameters p, and computes m = (s + p)/2. Gradient updates may meanwhile have changed the
    parameters from s to x. The new parameters are x + (m − s). The neighbour adds the opposite
    amount, m − p, so the sum of all models is preserved.

    Args:
      model: The initial model, on the worker's devices.
      update: A compiled function that applies a gradient. It must not donate its arguments.
      mode: With "delta", gradients are applied during an exchange. With "strict", gradients are
        held back until the exchange ends. This makes the exchange atomic as in the AD-PSGD paper.
      gradients: The number of gradients that were already applied.
      pairing: Encodes and averages the models of an exchange.
      passes_count: Whether `update` also takes the number of gradients applied before.
      shared: The names of the state that is averaged as if it were among the parameters.

    Attributes:
      averages: The number of exchanges that this object has completed.
    """

    def __init__(
        self,
        model: NodeModel,
        update: Update,
        mode: str = "delta",
        gradients: int = 0,
        pairing: PairwiseAverage = PLAIN,
        *,
        passes_count: bool = False,
        shared: Collection[str] = (),
    ):
        if mode not in UPDATES:
            raise ValueError(f"{mode=} must be one of {', '.join(UPDATES)}")
        self._model, self._update = model, update
        self._is_strict = mode == "strict"
        self._pairing = pairing
        self._passes_count = passes_count
        self._shared = shared
        self._as_read = model.statistics  # As the latest forward pass saw it.
        self.averages = 0
        self._version, self._gradients = 0, gradients
        self._exchanging = False
        self._is_computing = False  # Whether the model was read for a gradient that is not applied.
        self._prepared: Snapshot | None = None  # The message for the current parameters.
        self._cut, self._cut_at = 0, 0  # The latest global snapshot, and the event count then.
        self._changed = threading.Condition()
        self.events = Events()

    @property
    def gradients(self) -> int:
        """The number of gradients applied, including those before the run was resumed."""
        return self._gradients

    @property
    def model(self) -> NodeModel:
        """The current model; its arrays are never changed in place."""
        with self._changed:
            return self._model

    def compile(self, grads: PyTree) -> None:
        """Compiles the update and averaging functions, without changing the model."""
        params, opt_state, _ = self.model
        updated = self._update(grads, opt_state, params, 0)
        jax.block_until_ready(updated)
        self._compile_averaging()

    @property
    def _averaged_part(self) -> PyTree:
        return averaged_part(self._model.params, self._model.statistics, self._shared)

    def _compile_averaging(self) -> None:
        params = self._averaged_part
        sent = self._pairing.message(params, 0)
        self._is_finite(params, sent)
        jax.block_until_ready(self._pairing.mean(params, sent, sent))
        jax.block_until_ready(_moved_by_mean(self._pairing, params, params, sent, sent))

    def like_sent(self) -> PyTree:
        """Returns this worker's parameters, encoded in the dtype in which they are sent.

        The result gives the shapes and dtypes of the buffers that receive a neighbour's model.
        """
        return self._message(self._averaged_part, 0)

    def _message(self, params: PyTree, exchange: int) -> PyTree:
        return self._pairing.message(params, exchange)

    def _changed_params(self) -> None:
        """Counts a change, and starts to make the next message. The caller holds the lock.

        If a flat message were made on request, it would queue behind the next gradient, and the
        neighbour of a slow worker would wait for that. An exchange in progress changes the
        parameters again, and stochastic rounding needs the number of the next exchange.
        """
        self._version += 1
        self._prepared = None
        if self._prepares():
            self._prepared = self._snapshot(0)

    def _prepares(self) -> bool:
        is_flat = isinstance(self._pairing, FlatAverage)
        return is_flat and not (self._exchanging or self._pairing.is_random)

    def _snapshot(self, exchange: int) -> Snapshot:
        params = self._averaged_part
        return Snapshot(self._message(params, exchange), self._version, params)

    def read(self, number: int) -> NodeModel:
        """Returns the current model, so that the worker can compute its next gradient.

        The read is logged for replay together with `number`, the index of that gradient.
        """
        with self._changed:
            self.events.add("read", number)
            self._is_computing = True
            self._as_read = self._model.statistics
            return self._model

    def apply(self, grads: PyTree, statistics: PyTree, number: int, step: int = 0) -> None:
        """Applies a gradient to the current model.

        Args:
          grads: The gradient, with the structure of the parameters.
          statistics: The batch statistics after the forward pass.
          number: The index of this gradient among the worker's gradients, as passed to `read`.
          step: The position in the learning-rate schedule, if all workers share that position.
        """
        with self._changed:
            self._changed.wait_for(lambda: not (self._is_strict and self._exchanging))
            self.events.add("apply", number, step)
            self._prepared = None  # Frees its memory before the update needs more.
            counters = [step, self._gradients] if self._passes_count else [step]
            changes = grads, self._as_read, statistics
            self._model = apply_gradient(
                self._update, self._shared, self._model, *changes, *counters
            )
            self._is_computing = False
            self._changed_params()
            self._gradients += 1

    def follow(self, follow: Follow, loss: float) -> None:
        """Gives the optimizer's schedules a mean loss that the run has logged.

        The event holds the bits of that loss. See `run.logged_loss`.
        """
        with self._changed:
            self.events.add("loss", int(np.float32(loss).view(np.int32)))
            self._model = self._model._replace(opt_state=follow(self._model.opt_state, loss))

    def cut(self, number: int) -> Cut:
        """Captures this worker's state for a checkpoint or an evaluation of all workers.

        The result holds the model, the gradient count, and the events logged since the previous
        call. `number` identifies the checkpoint or evaluation.
        """
        with self._changed:
            self.events.add("cut", number)
            events = self.events.between(self._cut_at, len(self.events))
            self._cut, self._cut_at = number, len(self.events)
            self._changed.notify_all()
            return Cut(self._model, self._gradients, events, number, self._cut_at)

    def lend(self, joining: int) -> ModelCopy:
        """Returns a copy of this worker's model, from which a failed neighbour can restart.

        `joining` is an integer that identifies the restart in the run's event log.
        """
        with self._changed:
            self.events.add("lend", joining)
            return ModelCopy(self._model, self._cut)

    def join(self, joining: int, lent: ModelCopy) -> None:
        """Restarts from `lent`, a copy of another worker's model and optimizer state.

        `joining` is an integer that identifies the restart in the run's event log.

        A checkpoint or evaluation may be collecting all workers' models at this time. If `lent` was
        copied after the other worker's model was collected, `lent` is too new to be included. This
        call then waits until this worker's old model has been collected, and only then replaces it.

        Raises:
          TimeoutError: This worker's model was not collected in time.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: self._cut >= lent.cut, PATIENCE):
                raise TimeoutError(
                    "cannot restart a failed worker: its old model must first be copied for "
                    f"checkpoint or evaluation number {lent.cut}, but the communication thread "
                    f"did not copy it within {PATIENCE:g} s"
                )
            self.events.add("join", joining)
            place = jax.tree.leaves(self._model)[0].sharding
            self._model = jax.device_put(lent.model, place)
            self._changed_params()

    def snapshot(self, exchange: int) -> Snapshot:
        """Starts the model exchange with ID `exchange`, and returns the parameters to send.

        Call `average` or `abandon` afterwards to end the exchange.
        """
        with self._changed:
            self.events.add("snapshot", exchange)
            self._exchanging = True
            return self._prepared or self._snapshot(exchange)

    def average(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        """Ends the exchange with ID `exchange` by averaging this model with the neighbour's.

        `own` holds this worker's parameters from the start of the exchange, and `other` the
        neighbour's parameters, still in the format in which they were sent.

        Raises:
          NotFiniteError: `other` contains NaN or infinity. The exchange is abandoned.
        """
        self._check_finite(exchange, own, other)
        self._commit(exchange, own, other)

    def _check_finite(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        if not self._is_finite(own.held, other):
            self.abandon(exchange)
            raise NotFiniteError(f"exchange {exchange}: the neighbour's model is not finite")

    def _commit(self, exchange: int, own: Snapshot, other: PyTree) -> PyTree:
        """Ends an exchange with an average. Returns the averaged arrays, which may not be ready."""
        with self._changed:
            self.events.add("average", exchange)
            has_changed = self._version != own.version
            self._model = finish_exchange(
                self._pairing, self._shared, self._model, own, other, has_changed
            )
            self.averages += 1
            self._end()
            self._changed_params()
            return self._averaged_part

    def _is_finite(self, params: PyTree, message: PyTree) -> bool:
        return bool(self._pairing.is_finite(params, message))

    def abandon(self, exchange: int) -> None:
        """Ends the model exchange with ID `exchange`, and leaves this worker's model unchanged."""
        with self._changed:
            self.events.add("abandon", exchange)
            self._end()

    def _end(self) -> None:
        self._exchanging = False
        self._changed.notify_all()
