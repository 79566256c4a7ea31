"""Averages the models of two workers, which may be quantized for sending."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.engines import encoding
from jaxdec.gossip import wire
from jaxdec.gossip.packing import pack
from jaxdec.run.optimizer import infinite_entries
from jaxdec.xla.calls import determinism


@dataclasses.dataclass(frozen=True)
class PairwiseAverage:
    """Averages two models x and y: x ← x + (q(y) − q(x))/2, and symmetrically for y.

    q rounds a model to the wire format, which is the lower-precision dtype in which it is sent.
    Both workers use the same q(x) and q(y), so the sum of their models is preserved. The remainder
    x − q(x) is not sent, but stays in x for the next exchange. Without a wire format, both workers
    get (x + y)/2, bit for bit.

    Attributes:
      wire_dtype: One of `jaxdec.wire.DTYPES`, or None to send models unchanged.
      seed: The seed for the stochastic rounding of "int8".
      has_infinite: Whether the model has constant infinite entries. They are sent as zeros.

    Here bfloat16 rounds x from 1.001 to 1. The remainder 0.001 stays in x, so the results differ:

    >>> pairing = PairwiseAverage("bfloat16")
    >>> x, y = jnp.float32(1.001), jnp.float32(3.0)
    >>> sent = [pairing.message(model, exchange=0) for model in (x, y)]
    >>> float(pairing.mean(x, *sent)), float(pairing.mean(y, *sent[::-1]))
    (2.000999927520752, 2.0)
    """

    wire_dtype: str | None = None
    seed: int = 0
    has_infinite: bool = False

    def message(self, params: PyTree, exchange: int | jax.Array) -> PyTree:
        """Returns `params` encoded in the wire format, ready to be sent to a neighbour.

        `exchange` is an integer that identifies this averaging of two workers' models. The PRNG key
        for stochastic rounding is derived from it.
        """
        return self._encoded(params, _unsigned(exchange))

    @property
    def is_random(self) -> bool:
        """Whether a message depends on the exchange, because it is rounded stochastically."""
        return self.wire_dtype is not None and self._format.draws

    def mean(self, params: PyTree, own: PyTree, other: PyTree) -> PyTree:
        """Returns this worker's parameters after averaging them with a neighbour's.

        Args:
          params: This worker's parameters at the start of the exchange, before any rounding.
          own: `params` encoded in the wire format, as they were sent.
          other: The encoded parameters that the neighbour sent.
        """
        if self.wire_dtype is None:
            return midpoint(params, other)
        return self._mix(params, own, other)

    def is_finite(self, params: PyTree, message: PyTree) -> jax.Array:
        """Returns whether the encoded parameters in `message` are all finite once decoded.

        `params` provides the shapes and dtypes for decoding.
        """
        if self.wire_dtype is None:
            return is_finite(message)
        return is_finite(self._decode(params, message))

    def nbytes(self, params: PyTree) -> int:
        """Returns the size of `params` in bytes when they are encoded for sending."""
        made = jax.eval_shape(lambda params: self.message(params, 0), params)
        return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(made))

    def _encoded(self, params: PyTree, exchange: Any) -> PyTree:
        if self.has_infinite:
            params = determinism.jit(infinite_entries.zeroed)(params)
        return params if self.wire_dtype is None else self._message(params, exchange)

    @functools.partial(determinism.jit, static_argnums=0)
    def _message(self, params: PyTree, exchange: jax.Array) -> PyTree:
        key = jax.random.fold_in(jax.random.key(self.seed), exchange)
        leaves, structure = jax.tree.flatten(params)
        return jax.tree.unflatten(structure, encoding.encode(self._format, enumerate(leaves), key))

    @functools.partial(determinism.jit, static_argnums=0)
    def _decode(self, params: PyTree, message: PyTree) -> PyTree:
        return jax.tree.map(functools.partial(encoding.decode, self._format), params, message)

    @functools.partial(determinism.jit, static_argnums=0)
    def _mix(self, params: PyTree, own: PyTree, other: PyTree) -> PyTree:
        delta = functools.partial(encoding.mixing_delta, self._format, [(0.5, 0.5)])
        return jax.tree.map(lambda x, *messages: x + delta(x, *messages), params, own, other)

    @property
    def _format(self) -> encoding.Format:
        assert self.wire_dtype is not None
        return wire.wire_format(self.wire_dtype)


@dataclasses.dataclass(frozen=True)
class FlatAverage(PairwiseAverage):
    """A `PairwiseAverage` with the same results, whose messages have one array per dtype.

    On GPUs, a copy between devices or to the host costs the host time for each array.
    """

    def message(self, params: PyTree, exchange: int | jax.Array) -> PyTree:
        return self._joined(params, _unsigned(exchange))

    @functools.partial(determinism.jit, static_argnums=0)
    def mean(self, params: PyTree, own: PyTree, other: PyTree) -> PyTree:
        return super().mean(params, self._split(params, own), self._split(params, other))

    @functools.partial(determinism.jit, static_argnums=0)
    def is_finite(self, params: PyTree, message: PyTree) -> jax.Array:
        return super().is_finite(params, self._split(params, message))

    @functools.partial(determinism.jit, static_argnums=0)
    def _joined(self, params: PyTree, exchange: jax.Array) -> PyTree:
        return pack(self._encoded(params, exchange), buckets=1)[0]

    def _split(self, params: PyTree, message: PyTree) -> PyTree:
        _, unpack = pack(super().message(params, 0), buckets=1)  # Only the shapes are used.
        return unpack(message)


def _unsigned(exchange: int | jax.Array) -> Any:
    return (exchange if isinstance(exchange, jax.Array) else np.int64(exchange)).astype(np.uint32)


PLAIN = PairwiseAverage()  # Sends models unchanged.


@determinism.jit
def midpoint(own: PyTree, other: PyTree) -> PyTree:
    """Returns the mean of this worker's parameters, `own`, and a neighbour's, `other`.

    The neighbour gets bitwise the same result, although its arguments are swapped.
    """
    return jax.tree.map(lambda x, y: (x + y) / 2, own, other)


@determinism.jit
def is_finite(tree: PyTree) -> jax.Array:
    """Returns whether a tree contains no NaN and no infinity."""
    return jnp.all(jnp.array([jnp.all(jnp.isfinite(leaf)) for leaf in jax.tree.leaves(tree)]))
