"""One worker's model, which gradients and averages change at the same time."""

import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.pairing import PLAIN, PairwiseAverage
from jaxdec.errors import NotFiniteError
from jaxdec.training.configuration.factories import UPDATES

# (gradient, optimizer state, parameters, step) → (parameters, optimizer state).
Update = Callable[[PyTree, PyTree, PyTree, int], tuple[PyTree, PyTree]]

PATIENCE = 60.0  # seconds that one thread of a worker waits for a cut of the other
MODES = UPDATES
KINDS = ("read", "apply", "snapshot", "average", "abandon", "cut", "lend", "join")


class Model(NamedTuple):
    """The parameters, optimizer state and batch statistics of a worker."""

    params: PyTree
    opt_state: PyTree
    statistics: PyTree  # of batches; they stay with the worker


class Snapshot(NamedTuple):
    """The parameters of a replica when an exchange began."""

    params: PyTree  # what was sent of it
    version: int  # of the replica then
    held: PyTree = None  # the parameters themselves


class Event(NamedTuple):
    """A change or a read of a replica."""

    kind: str  # one of `KINDS`
    number: int  # of the gradient, the exchange, the cut or the joining
    step: int = 0  # at which a gradient was applied


class Events(Sequence[Event]):
    """The events of a replica in their order, with their times; 25 bytes each."""

    def __init__(self, kinds: Any = (), numbers: Any = (), steps: Any = (), times: Any = ()):
        self.kinds = array("B", kinds)  # indices of `KINDS`
        self.numbers = array("q", numbers)
        self.steps = array("q", steps)
        self.times = array("d", times)  # seconds of the host's monotonic clock

    def add(self, kind: str, number: int, step: int = 0) -> None:
        """Record an event that happens now."""
        self.kinds.append(KINDS.index(kind))
        self.numbers.append(number)
        self.steps.append(step)
        self.times.append(time.monotonic())

    def since(self, first: int) -> "Events":
        """The events from this index on."""
        return Events(*(each[first:] for each in self.columns))

    def extend(self, others: "Events") -> None:
        """Append the events of another sequence."""
        for own, more in zip(self.columns, others.columns, strict=True):
            own.extend(more)

    @property
    def columns(self) -> tuple[array, array, array, array]:
        return self.kinds, self.numbers, self.steps, self.times

    def __len__(self) -> int:
        return len(self.times)  # which is added to last: another thread may be adding

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[i] for i in range(*index.indices(len(self)))]
        return Event(KINDS[self.kinds[index]], self.numbers[index], self.steps[index])

    def __iter__(self) -> Iterator[Event]:
        return (self[i] for i in range(len(self)))


class Cut(NamedTuple):
    """A worker's part of a consistent cut: no exchange is on one side of it for one of its ends."""

    model: Model
    gradients: int  # applied before
    events: Events  # since the cut before, this one included


@jax.jit
def moved(params: PyTree, snapshot: PyTree, mean: PyTree) -> PyTree:
    """Keep what gradients did since the snapshot: x + (m − s)."""
    return jax.tree.map(lambda x, s, m: x + (m - s), params, snapshot, mean)


class ModelCopy(NamedTuple):
    """A copy of a model, from which a failed worker restarts."""

    model: Model
    cut: int  # the newest that it lies behind


class Replica:
    """A model and its optimizer state, with what every change does to them.

    A gradient is applied to the model as it is then, not as it was read. An average of snapshots s
    (own) and p (a neighbour's) makes m = (s + p)/2 of a model that did not change meanwhile, and
    x + (m − s) of one that did, so that pure gossip keeps the sum of all models.

    Args:
      model: on the worker's device.
      update: applies a gradient; compiled, and without donated arguments.
      mode: "delta": gradients are applied while an exchange is under way; "strict": they wait for
        its end, and the exchange is atomic, as in the paper.
      gradients: how many were applied before.
      pairing: what is sent, and made of what comes.
    """

    def __init__(
        self,
        model: Model,
        update: Update,
        mode: str = "delta",
        gradients: int = 0,
        pairing: PairwiseAverage = PLAIN,
    ):
        if mode not in MODES:
            raise ValueError(f"{mode=} is none of {', '.join(MODES)}")
        self._model, self._update = model, update
        self._is_strict = mode == "strict"
        self._pairing = pairing
        self._version, self._gradients = 0, gradients
        self._exchanging = False
        self._cut, self._cut_at = 0, 0  # the newest, and how many events there were then
        self._changed = threading.Condition()
        self.events = Events()

    @property
    def gradients(self) -> int:
        """The number of gradients applied, those before the run included."""
        return self._gradients

    @property
    def model(self) -> Model:
        """The current model; its arrays are never changed in place."""
        with self._changed:
            return self._model

    def compile(self, grads: PyTree) -> None:
        """Compile the functions that change the model, which stays as it is."""
        params, opt_state, _ = self.model
        updated = self._update(grads, opt_state, params, 0)
        sent = self._pairing.message(params, 0)
        mean = moved(params, params, self._pairing.mean(params, sent, sent))
        jax.block_until_ready((updated, mean, self._pairing.is_finite(params, sent)))

    def like_sent(self) -> PyTree:
        """A message like those that are sent, for its shapes, dtypes and device."""
        return self._pairing.message(self.model.params, 0)

    def read(self, number: int) -> Model:
        """Read the model for the gradient of this number."""
        with self._changed:
            self.events.add("read", number)
            return self._model

    def apply(self, grads: PyTree, statistics: PyTree, number: int, step: int = 0) -> None:
        """Apply a gradient to the model as it is now.

        Args:
          grads: like the parameters.
          statistics: of batches, as the gradient left them.
          number: that the model was read for.
          step: of a learning-rate schedule that all workers share.
        """
        with self._changed:
            self._changed.wait_for(lambda: not (self._is_strict and self._exchanging))
            self.events.add("apply", number, step)
            params, opt_state, _ = self._model
            self._model = Model(*self._update(grads, opt_state, params, step), statistics)
            self._version += 1
            self._gradients += 1

    def cut(self, number: int) -> Cut:
        """Make this replica's part of a consistent cut."""
        with self._changed:
            self.events.add("cut", number)
            events = self.events.since(self._cut_at)
            self._cut, self._cut_at = number, len(self.events)
            self._changed.notify_all()
            return Cut(self._model, self._gradients, events)

    def lend(self, joining: int) -> ModelCopy:
        """Copy the model for a worker that failed."""
        with self._changed:
            self.events.add("lend", joining)
            return ModelCopy(self._model, self._cut)

    def join(self, joining: int, lent: ModelCopy) -> None:
        """Restart from another worker's model, once this replica has made all cuts before the copy.

        Its optimizer state and batch statistics come with it.

        Raises:
          TimeoutError: this one's other thread makes no such cut.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: self._cut >= lent.cut, PATIENCE):
                raise TimeoutError(f"cut {lent.cut} was not made within {PATIENCE:g} s")
            self.events.add("join", joining)
            place = jax.tree.leaves(self._model)[0].sharding
            self._model = jax.device_put(lent.model, place)
            self._version += 1

    def snapshot(self, exchange: int) -> Snapshot:
        """The model to send in an exchange; one `average` or `abandon` ends it."""
        with self._changed:
            self.events.add("snapshot", exchange)
            self._exchanging = True
            held, version = self._model.params, self._version
        return Snapshot(self._pairing.message(held, exchange), version, held)

    def average(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        """Average with what a neighbour sent.

        Raises:
          NotFiniteError: it is not finite; the exchange is abandoned.
        """
        if not self._pairing.is_finite(own.held, other):
            self.abandon(exchange)
            raise NotFiniteError(f"exchange {exchange}: the neighbour's model is not finite")
        mean = self._pairing.mean(own.held, own.params, other)
        with self._changed:
            self.events.add("average", exchange)
            if self._version != own.version:
                mean = moved(self._model.params, own.held, mean)
            self._model = self._model._replace(params=mean)
            self._version += 1
            self._end()

    def abandon(self, exchange: int) -> None:
        """End an exchange without an average."""
        with self._changed:
            self.events.add("abandon", exchange)
            self._end()

    def _end(self) -> None:
        self._exchanging = False
        self._changed.notify_all()
