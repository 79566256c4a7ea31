"""A peer's model with an outer optimizer of its own, whose anchor it averages with a partner's."""

import functools
import math
from collections.abc import Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec.algorithms import outer_rates
from jaxdec.contrib.peers.engine import states
from jaxdec.contrib.peers.engine.fragments import ArraySpan
from jaxdec.contrib.peers.engine.replica import BaseLearner, part
from jaxdec.contrib.peers.protocol.dense import chunks
from jaxdec.contrib.peers.protocol.learner import Arrays
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.engines import encoding
from jaxdec.gossip import wire
from jaxdec.xla.calls import determinism


class GossipReplica(BaseLearner):
    """Implements `protocol.learner.GossipLearner`, with `outer.nesterov` or `outer.local_sgd`.

    The host takes the outer step. The device encodes and decodes messages, one array at a time.
    """

    anchor_part = "outer"
    outer_part = "outer"

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        options = self._outer_options()
        self._rate = options["learning_rate"]
        self._momentum = options.get("momentum", 0.0)
        self._momenta = states.buffers(self.current.params, self._fragments, optax.TraceState)

    def _try_exchange(self, fragment: int) -> int:
        self.update_size(fragment)
        message = [*map(np.asarray, self.start_exchange(0, fragment, self._momentum))]
        self.settle(fragment)
        self.distance(fragment, message, message)
        self.mix(fragment, message, message, 0.5)
        return sum(x.nbytes for x in message)

    def _format(self, x: Any) -> encoding.Format:
        return self._program.gossip.format(x.dtype) if x.size else wire.Floating()

    def outer_rates(self, plan: Plan) -> tuple[float, float]:
        if plan.tuning is None or not (plan.tuning.sets_momentum and self._momenta):
            return self._rate, self._momentum
        # Gossip removes the noise of only one partner, however large the group.
        _, momentum = outer_rates.suggested(min(plan.nodes, 2), plan.local_steps, plan.delay)
        return self._rate, momentum

    def start_exchange(self, round_: int, fragment: int, momentum: float) -> Iterator[Any]:
        self._begin("exchange")
        for span in self._spans[fragment]:
            self._corrections[span.array] = self._outer_step(span, momentum)
        return self._encoded(round_, (self._anchors[x.array] for x in self._spans[fragment]))

    def late_update(self, round_: int, fragment: int) -> Iterator[Any]:
        self._begin("exchange")

        def update(span: ArraySpan) -> np.ndarray:
            z = self._anchors[span.array]
            x = self._read(span).reshape(z.shape)
            return np.where(np.isinf(x), z, x) - z  # A mask may hold ∞.

        return self._encoded(round_, map(update, self._spans[fragment]))

    def _encoded(self, round_: int, arrays: Iterable[np.ndarray]) -> Iterator[Any]:
        settings = self._program.settings
        return (
            x
            if settings.wire_dtype is None or not x.size
            else _encode(self._format(x), x, settings.seed, round_ % 2**31, i)
            for i, x in enumerate(arrays)
        )

    def _outer_step(self, span: ArraySpan, momentum: float) -> np.ndarray:
        """Moves the anchor z of an array to v, and returns v − x."""
        x = self._read(span)
        z = part(self._anchors, span)
        correction = np.empty_like(x)
        with np.errstate(invalid="ignore", over="ignore"):  # The partner refuses such a model.
            for at in chunks(span.size):
                finite = np.where(np.isinf(x[at]), 0, x[at])  # A mask may hold ∞.
                step = z[at] - finite
                if self._momenta:
                    m = part(self._momenta, span)
                    m[at] = momentum * m[at] + step
                    step += momentum * m[at]
                z[at] -= self._rate * step
                correction[at] = z[at] - finite
        return correction.reshape(self._anchors[span.array].shape)

    def distance(self, fragment: int, own: Arrays, theirs: Arrays) -> float:
        arrays = [self._parameter(span.array) for span in self._spans[fragment]]
        squares = sum(
            float(_distance(self._format(x), x, *pair))
            for x, *pair in zip(arrays, own, theirs, strict=True)
        )
        if math.isfinite(squares):
            self._distances[fragment] = squares
        return math.sqrt(squares)

    def mix(self, fragment: int, own: Arrays, theirs: Arrays, weight: float) -> None:
        for span, *pair in zip(self._spans[fragment], own, theirs, strict=True):
            x = self._parameter(span.array)
            delta = np.asarray(_delta(self._format(x), weight, x, *pair))
            self._anchors[span.array] += delta
            self._add(span, delta)
            if weight == 1 and self._momenta:
                self._momenta[span.array].fill(0)


@functools.partial(determinism.jit, static_argnums=(0, 2))
def _encode(form: encoding.Format, x: jax.Array, seed: int, round_: int, index: int) -> jax.Array:
    return encoding.encode(form, [(index, x)], jax.random.fold_in(jax.random.key(seed), round_))[0]


@functools.partial(determinism.jit, static_argnums=0)
def _distance(form: encoding.Format, like: jax.Array, own: Any, theirs: Any) -> jax.Array:
    difference = encoding.decode(form, like, theirs) - encoding.decode(form, like, own)
    return jnp.sum(jnp.abs(difference) ** 2)


@functools.partial(determinism.jit, static_argnums=0)
def _delta(form: encoding.Format, weight: float, like: jax.Array, *pair: Any) -> jax.Array:
    return weight * encoding.mixing_delta(form, [(1.0, 1.0)], like, *pair)
