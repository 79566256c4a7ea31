"""The average of two workers' models, and the messages that it takes."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.gossip import difference, wire


@dataclasses.dataclass(frozen=True)
class PairwiseAverage:
    """The average of two workers' models x and y: x ← x + (q(y) − q(x))/2, and y likewise.

    q rounds to the wire's format; both ends round alike, what it draws being of the exchange. So
    the sum of both models is kept whatever q does, and what q takes off a model stays in it for
    the next exchange: its error is fed back. Without a format x ← (x + y)/2, the same to the bit
    at both ends.

    Attributes:
      wire_dtype: one of `jaxdec.wire.DTYPES`; None: models travel as they are.
      seed: of what "int8" draws.

    >>> pairing = PairwiseAverage("bfloat16")
    >>> x, y = jnp.float32(1.001), jnp.float32(3.0)
    >>> sent = [pairing.message(model, exchange=0) for model in (x, y)]
    >>> float(pairing.mean(x, *sent)), float(pairing.mean(y, *sent[::-1]))
    (2.000999927520752, 2.0)
    """

    wire_dtype: str | None = None
    seed: int = 0

    def message(self, params: PyTree, exchange: int) -> PyTree:
        """The message that is sent for a model: a tree of arrays."""
        if self.wire_dtype is None:
            return params
        return self._message(params, np.uint32(exchange % 2**32))

    def mean(self, params: PyTree, own: PyTree, other: PyTree) -> PyTree:
        """The model after an exchange that found it as `params`.

        Args:
          params: as it was.
          own: the message of it.
          other: the neighbour's.
        """
        return midpoint(own, other) if self.wire_dtype is None else self._moved(params, own, other)

    def is_finite(self, params: PyTree, message: PyTree) -> jax.Array:
        """Whether a message for a model like `params` holds no NaN and no infinity."""
        if self.wire_dtype is None:
            return is_finite(message)
        return is_finite(self._read(params, message))

    def nbytes(self, params: PyTree) -> int:
        """Bytes of the message of a model."""
        made = jax.eval_shape(lambda params: self.message(params, 0), params)
        return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(made))

    @functools.partial(jax.jit, static_argnums=0)
    def _message(self, params: PyTree, exchange: jax.Array) -> PyTree:
        key = jax.random.fold_in(jax.random.key(self.seed), exchange)
        leaves, structure = jax.tree.flatten(params)
        keys = [jax.random.fold_in(key, i) for i in range(len(leaves))]
        sent = [self._format.encode(x, own)[0] for x, own in zip(leaves, keys, strict=True)]
        return jax.tree.unflatten(structure, sent)

    @functools.partial(jax.jit, static_argnums=0)
    def _read(self, params: PyTree, message: PyTree) -> PyTree:
        return jax.tree.map(self._decoded, params, message)

    @functools.partial(jax.jit, static_argnums=0)
    def _moved(self, params: PyTree, own: PyTree, other: PyTree) -> PyTree:
        def moved(x: jax.Array, *messages: jax.Array) -> jax.Array:
            mine, theirs = (self._decoded(x, message) for message in messages)
            is_lossy = self._format.rounds(x.dtype)
            delta = difference(mine, [(theirs, 0.5, 0.5)], is_lossy=is_lossy)
            return x + delta.astype(x.dtype)

        return jax.tree.map(moved, params, own, other)

    def _decoded(self, x: jax.Array, message: jax.Array) -> jax.Array:
        # Only what reads a message is used, which no key has part in.
        return self._format.encode(x, jax.random.key(0))[1](message)

    @property
    def _format(self) -> wire.Floating | wire.Int8:
        assert self.wire_dtype is not None
        return wire.wire_format(self.wire_dtype)


PLAIN = PairwiseAverage()  # models travel as they are


@jax.jit
def midpoint(own: PyTree, other: PyTree) -> PyTree:
    """(x + y) / 2, the same to the bit at both ends."""
    return jax.tree.map(lambda x, y: (x + y) / 2, own, other)


@jax.jit
def is_finite(tree: PyTree) -> jax.Array:
    """Whether no entry is a NaN or an infinity."""
    return jnp.all(jnp.array([jnp.all(jnp.isfinite(leaf)) for leaf in jax.tree.leaves(tree)]))
