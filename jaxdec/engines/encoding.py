"""Encodes parameters for the wire and mixes the received ones, outside an XLA collective."""

from collections.abc import Iterable, Sequence

import jax

from jaxdec.gossip import difference, wire

Format = wire.Floating | wire.Int8
# The mixing weight of an exchange: as the topology stores it, and its value for this node.
Weight = tuple[float | tuple[float, ...], float]


def encode(
    form: Format, leaves: Iterable[tuple[int, jax.Array]], key: jax.Array
) -> list[jax.Array]:
    """Returns a message for each (index in the model, leaf). The index selects its PRNG key."""
    return [form.encode(leaf, jax.random.fold_in(key, index))[0] for index, leaf in leaves]


def decode(form: Format, leaf: jax.Array, message: jax.Array) -> jax.Array:
    """Decodes the message of an array that has the shape and dtype of `leaf`."""
    return form.encode(leaf, jax.random.key(0))[1](message)  # Decoding does not use the key.


def mixing_delta(
    form: Format, weights: Sequence[Weight], leaf: jax.Array, own: jax.Array, *others: jax.Array
) -> jax.Array:
    """Returns the change that gossip makes to `leaf`, given its message and its neighbours'."""
    received = [
        (decode(form, leaf, other), weight, stored)
        for other, (stored, weight) in zip(others, weights, strict=True)
    ]
    delta = difference(decode(form, leaf, own), received, is_lossy=form.rounds(leaf.dtype))
    return delta.astype(leaf.dtype)
