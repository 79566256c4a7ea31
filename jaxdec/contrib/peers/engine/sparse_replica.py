"""A peer's model with SparseLoCo as its outer optimizer."""

import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec.algorithms import outer
from jaxdec.contrib.peers.engine import states
from jaxdec.contrib.peers.engine.replica import BaseLearner, part, sum_of_squares
from jaxdec.contrib.peers.protocol.learner import Arrays
from jaxdec.contrib.peers.protocol.records import MessageError
from jaxdec.gossip.sparse import SparseCodec
from jaxdec.run.optimizer import infinite_entries
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import determinism


class SparseReplica(BaseLearner):
    """Implements `protocol.learner.SparseLearner`, with the two halves of `outer.sparseloco`.

    The device encodes and decodes updates, one array at a time.
    """

    outer_part = "inner"

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        options = self._outer_options()
        self._rate = options["learning_rate"]
        self._decay = options["momentum"]
        self._codec = SparseCodec(options["keep"])
        self._unsent = states.buffers(self.current.params, self._fragments, outer.SparseLocoState)
        self._sent = dict[int, np.ndarray]()  # The updates on their way, by fragment.

    def _try_exchange(self, fragment: int) -> int:
        self.update_size(fragment)
        (update,) = self.start_exchange(0, fragment)
        self.settle(fragment)
        self.apply_updates(fragment, [update], [1])
        return update.size

    def update_bytes(self, fragment: int) -> int:
        return self._codec.message_bytes(self._fragments[fragment].anchor)

    def check_update(self, fragment: int, update: np.ndarray) -> None:
        if not self._codec.is_finite(self._fragments[fragment].anchor, update):
            raise MessageError("it has values that are not finite")

    def update_size(self, fragment: int) -> float:
        """Includes the error buffer, from which a large update is sent for many rounds."""
        unsent = sum(sum_of_squares(part(self._unsent, span)) for span in self._spans[fragment])
        return math.hypot(super().update_size(fragment), self._decay * math.sqrt(unsent))

    def start_exchange(self, round_: int, fragment: int) -> Iterator[np.ndarray]:
        self._begin("exchange")
        pieces = [np.zeros(0, np.uint8)]
        squares = 0.0
        for array, _, _ in self._spans[fragment]:
            arrays = self._unsent[array], self._anchors[array], self._parameter(array)
            piece, rest, correction = map(np.array, _encode(self._codec, self._decay, *arrays))
            pieces.append(piece)
            np.copyto(self._unsent[array], rest)
            self._corrections[array] = correction
            squares += sum_of_squares(correction.reshape(-1))
        self._distances[fragment] = 4 * squares  # A partner would be twice as far away.
        self._sent[fragment] = np.concatenate(pieces)
        return iter([self._sent[fragment]])

    def settle(self, fragment: int) -> None:
        super().settle(fragment)
        del self._sent[fragment]

    def _forget_exchanges(self) -> None:
        super()._forget_exchanges()
        self._sent.clear()

    def apply_updates(self, fragment: int, counted: Arrays, weights: Sequence[float]) -> None:
        if counted:
            steps = self._decoded(fragment, counted, weights, -self._rate)
            for span, step in zip(self._spans[fragment], steps, strict=True):
                self._anchors[span.array] += step
                self._add(span, step)

    def checkpoint(self, step: int) -> TrainState:
        """Returns the state as if the updates that are on their way did not count."""
        state = super().checkpoint(step)
        fragments = list(state.opt_state.fragments)
        for i, update in self._sent.items():
            old = fragments[i].outer
            unsent, structure = jax.tree.flatten(old.inner)
            sums = jax.tree.unflatten(
                structure, map(np.add, unsent, self._decoded(i, [update], [1], 1.0))
            )
            fragments[i] = fragments[i]._replace(outer=old._replace(inner=sums))
        return states.with_fragments(state, tuple(fragments))

    def _decoded(
        self, fragment: int, updates: Arrays, weights: Sequence[float], scale: float
    ) -> Iterator[np.ndarray]:
        """Yields `scale` times the mean of `updates`, for each array of a fragment."""
        # Empty updates fill up the rows, so that a change of the members compiles nothing.
        count = len(updates) + -len(updates) % self._program.settings.nodes
        start = 0
        shares = np.pad(np.divide(weights, max(weights)), (0, count - len(updates)))
        for span in self._spans[fragment]:
            like = self._parameter(span.array)
            rows = np.zeros((count, size := self._codec.message_bytes(like)), np.uint8)
            rows[: len(updates)] = [each[start : start + size] for each in updates]
            start += size
            yield np.asarray(_decode(self._codec, like, rows, scale, shares))


@functools.partial(determinism.jit, static_argnums=0)
def _encode(codec: SparseCodec, decay: float, unsent: Any, z: Any, x: jax.Array) -> Any:
    gradient = z - infinite_entries.zeroed(x)
    return *codec.encode(decay * unsent + gradient), gradient


@functools.partial(determinism.jit, static_argnums=0)
def _decode(
    codec: SparseCodec, like: jax.Array, updates: jax.Array, scale: float, weights: Any
) -> Any:
    return codec.add(jnp.zeros_like(like), updates, scale, weights)
