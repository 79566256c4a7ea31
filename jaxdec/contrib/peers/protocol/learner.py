"""What the loop of a peer needs from a model, and from the program around it."""

from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np

from jaxdec.contrib.peers.protocol.dense import DenseCodec, Mean
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import HistoryEntry

Arrays = Sequence[np.ndarray]
# Of a state. All members have the same "common" arrays once they have applied the same rounds. A
# joiner also needs the "outer" ones, and can start the "inner" ones afresh.
Part = Literal["common", "outer", "inner"]
PARTS: tuple[Part, ...] = ("common", "outer", "inner")


class Encoded(NamedTuple):
    """The norm of one fragment's update, and the hash of the anchor from which it starts."""

    size: float
    digest: str


class OuterStep(NamedTuple):
    """What an exact average applies to one fragment.

    Attributes:
      mean: The round's mean update.
      start: The entry at which the fragment begins in it.
      momentum: The outer momentum.
      is_last: Whether just the mean is subtracted, so that the run ends with the mean model.
    """

    mean: Mean
    start: int
    momentum: float
    is_last: bool = False


class Learner(Protocol):
    """A model with parameters x, its inner optimizer, and an outer optimizer with the anchor z."""

    def warm_up(self) -> None:
        """Compiles everything, so that nobody waits for it later. The state stays as it is."""

    def train(self, node: int, index: int, step: int, scale: float) -> None:
        """Takes a local step on batch `index` of the simulated `node`, at the run's step `step`.

        The change of x is multiplied by `scale`.
        """

    def metrics(self) -> dict[str, float]:
        """Returns the mean metrics of the latest steps."""

    def update_size(self, fragment: int) -> float:
        """Returns the norm of z − x on a fragment."""

    def settle(self, fragment: int) -> None:
        """Adds z − x₀ to x, with the values that z and x had when the exchange started."""

    def settle_all(self) -> None:
        """Settles every exchange and forgets it, as `load_state` of the own state would."""

    def state_parts(self) -> Sequence[Part]:
        """Returns the part to which each array of `state` belongs."""

    def state(self, parts: Collection[Part] = PARTS) -> Iterable[Any]:
        """Returns those parts of all that a joiner needs, as if every exchange were settled."""

    def load_state(self, arrays: Arrays) -> None:
        """Replaces the state by one that `state` has returned."""

    def load_outer_state(self, arrays: Arrays) -> None:
        """Takes the "common" and "outer" parts of a state, sets x to z, and resets the rest."""

    def model(self) -> Iterable[Any]:
        """Returns the arrays that are averaged to the final model."""

    def statistics(self) -> Iterable[Any]:
        """Returns the arrays at the end of `model` that are not parameters."""


class GossipLearner(Learner, Protocol):
    """A learner with an outer optimizer of its own, whose anchor it averages with a partner's."""

    def outer_rates(self, plan: Plan) -> tuple[float, float]:
        """Returns the outer learning rate and momentum for the timing of `plan`."""

    def start_exchange(self, round_: int, fragment: int, momentum: float) -> Iterable[Any]:
        """Takes the outer step on a fragment, and returns the new z in the wire format."""

    def late_update(self, round_: int, fragment: int) -> Iterable[Any]:
        """Returns x − z in the wire format."""

    def distance(self, fragment: int, own: Arrays, theirs: Arrays) -> float:
        """Returns the norm of the difference between two messages."""

    def mix(self, fragment: int, own: Arrays, theirs: Arrays, weight: float) -> None:
        """Adds weight × (theirs − own) to x and z.

        With a weight of 1, it also clears the outer momentum, which belongs to the replaced model.
        """


class SparseLearner(Learner, Protocol):
    """A learner for SparseLoCo, with the error buffer e."""

    def start_exchange(self, round_: int, fragment: int) -> Iterable[Any]:
        """Sets e ← μ e + z − x, and moves the largest entries of e into one vector of bytes."""

    def update_bytes(self, fragment: int) -> int:
        """Returns the length of an update."""

    def check_update(self, fragment: int, update: np.ndarray) -> None:
        """Raises `MessageError` unless an update's values are finite."""

    def apply_updates(self, fragment: int, counted: Arrays, weights: Sequence[float]) -> None:
        """Subtracts η times the weighted mean of `counted` from x and z."""

    def anchor_digest(self, fragment: int) -> str:
        """Returns a hexadecimal hash of z."""


class DenseLearner(Learner, Protocol):
    """A learner for DiLoCo, with a buffer e of what it has not sent.

    It does its arithmetic in a thread beside the steps, in the order of the calls, and completes
    its futures there.
    """

    codec: DenseCodec

    def update_bytes(self, fragment: int) -> int:
        """Returns the length of an update."""

    def send(self, round_: int, fragments: Sequence[int], path: str) -> Future[list[Encoded]]:
        """Copies x, and starts to write z − x + e to a file. e becomes the rounding error.

        Only the last round has several fragments. Some of those may be settled at once.
        """

    def settle(self, fragment: int, is_counted: bool = True) -> None:
        """Adds z₀ − x₀ of the latest update to x. Unless that counts, it also sets e to 0."""

    def take_back(self, fragment: int, path: str) -> None:
        """Settles the update in a file, and adds it to e."""

    def add_unsent(self, fragment: int, parts: Iterable[tuple[int, np.ndarray]]) -> None:
        """Adds arrays to e, each from a given entry of an update on."""

    def preparer(self, fragment: int) -> Callable[[OuterStep, bool], Future[None]]:
        """Returns a function for any thread, which readies the fragment's next `apply_mean`.

        Its second argument says whether `settle` will come right before that. It changes no state.
        """

    def apply_mean(self, fragment: int, step: OuterStep) -> None:
        """Takes the outer step on both x and z."""

    def outer_rates(self, plan: Plan) -> tuple[float, float]:
        """Returns the outer learning rate and momentum for the timing of `plan`."""

    def anchor_digest(self, fragment: int) -> str:
        """Returns a hexadecimal hash of z."""


class Observer(Protocol):
    """Shows and keeps what happens in a peer's loop."""

    def should_leave(self) -> bool:
        """Returns whether the peer was asked to leave the run."""

    def note(self, text: str) -> None:
        """Shows a message."""

    def warn(self, text: str) -> None:
        """Shows a message even if other output is turned off."""

    def journal(self, event: str, **fields: Any) -> None:
        """Records something that changed or copied the model."""

    def log(self, entry: HistoryEntry) -> None:
        """Receives the next entry of the run's history."""

    def reached(self, step: int) -> bool:
        """Evaluates or saves the model at the run's step. Returns whether the run should end."""
