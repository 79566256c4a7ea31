"""Encodes a node's parameters for sending, and averages them with those of its neighbours.

This module is used with `engine="host"` and `engine="async"`.
"""

from collections.abc import Iterable, Sequence

import jax

from jaxdec.gossip import difference, wire

Format = wire.WireFormat
# The mixing weight of an exchange: as the topology stores it, and its value for this node.
Weight = tuple[float | tuple[float, ...], float]


def encode(
    form: Format, leaves: Iterable[tuple[int, jax.Array]], key: jax.Array
) -> list[jax.Array]:
    """Encodes parameter arrays in the wire format `form`, and returns them as a list.

    `leaves` holds (index, array) pairs. The index is the array's position in the flattened model,
    and is folded into `key` for stochastic rounding.
    """
    return [form.encode(leaf, jax.random.fold_in(key, index))[0] for index, leaf in leaves]


def decode(form: Format, leaf: jax.Array, message: jax.Array) -> jax.Array:
    """Decodes `message` from the wire format `form`.

    `leaf` is an array with the shape and dtype of the one that was encoded.
    """
    return form.encode(leaf, jax.random.key(0))[1](message)  # Decoding does not use the key.


def mixing_delta(
    form: Format, weights: Sequence[Weight], leaf: jax.Array, own: jax.Array, *others: jax.Array
) -> jax.Array:
    """Returns the change that averaging with the neighbours makes to the parameter array `leaf`.

    `own` is `leaf` encoded in the wire format `form`. `others` holds one encoded array per
    neighbour, and `weights` holds one mixing weight per neighbour.
    """
    received = [
        (decode(form, leaf, other), weight, stored)
        for other, (stored, weight) in zip(others, weights, strict=True)
    ]
    delta = difference(decode(form, leaf, own), received, is_lossy=form.rounds(leaf.dtype))
    return delta.astype(leaf.dtype)
