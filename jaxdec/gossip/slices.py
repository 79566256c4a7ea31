"""Global averages with small messages, in which each node averages one slice of every array.

An all-reduce cannot sum encoded messages. Here, a node sends slice j of its array to node j, which
decodes and averages the slices and sends an encoded answer back. As in a ring all-reduce, each node
sends 2 (n − 1)/n times the array, but in the wire format.
"""

import functools

import jax
import jax.numpy as jnp
from jax import lax

from jaxdec.gossip import wire
from jaxdec.gossip.packing import on_own_rows
from jaxdec.xla.scheduling import streams

# An array with fewer entries per node is not worth slicing, and is summed by an all-reduce.
SMALLEST = 16


def bytes_sent(x: jax.ShapeDtypeStruct, form: wire.Format, n: int) -> float:
    """Returns the bytes that each of `n` nodes sends to average an array like `x`."""
    if x.size < SMALLEST * n:
        return wire.all_reduce_bytes(x, n)
    return 2 * (n - 1) * wire.message_bytes(form, jax.ShapeDtypeStruct((-(-x.size // n),), x.dtype))


def delta(x: jax.Array, form: wire.Format, key: jax.Array | None, axis_name: str) -> jax.Array:
    """Returns the mean of q(x) over the nodes minus this node's q(x), where q rounds to `form`.

    The answers are these differences rather than the mean, so their rounding errors are small
    compared with the distance between nodes. A slice's owner takes minus the sum of its rounded
    answers, which preserves the mean over nodes.
    """
    n, me = lax.axis_size(axis_name), lax.axis_index(axis_name)
    messages, decode = encode_rows(split_into_rows(x, n), form, key, 0)
    received = decode(_all_to_all(messages, axis_name))
    received = received - received[me, jnp.newaxis]  # Equal replicas then get exact zeros.
    answers, decode = encode_rows(received.mean(0, keepdims=True) - received, form, key, 1)
    is_own = (jnp.arange(n) == me)[:, jnp.newaxis]
    own = -jnp.where(is_own, 0, decode(answers)).sum(0, keepdims=True)
    return join_rows(jnp.where(is_own, own, decode(_all_to_all(answers, axis_name))), x)


def mean(
    x: jax.Array, form: wire.Format, key: jax.Array | None, axis_name: str
) -> tuple[jax.Array, jax.Array]:
    """Returns the rounded mean of `x`, which is equal on all nodes, and this node's error.

    The mean of the errors is what the rounded mean lacks.
    """
    n, me = lax.axis_size(axis_name), lax.axis_index(axis_name)
    key = None if key is None else jax.random.fold_in(key, me)
    rows = split_into_rows(x, n)
    messages, decode = encode_rows(rows, form, key, 0)
    exact = decode(_all_to_all(messages, axis_name)).mean(0, keepdims=True)
    answer, _ = encode_rows(exact, form, key, 1)
    means = decode(_all_to_all(jnp.repeat(answer, n, axis=0), axis_name))
    error = (rows - decode(messages)).at[me].add(n * (exact[0] - means[me]))
    return join_rows(means, x), join_rows(error, x)


def split_into_rows(x: jax.Array, n: int) -> jax.Array:
    """Returns `x` in float32 or wider, as `n` rows that are padded with zeros."""
    flat = x.astype(wire.sum_dtype(x.dtype)).reshape(-1)
    return jnp.pad(flat, (0, -x.size % n)).reshape(n, -1)


def join_rows(rows: jax.Array, like: jax.Array) -> jax.Array:
    """Undoes `split_into_rows(like, n)`."""
    return rows.reshape(-1)[: like.size].reshape(like.shape)


def encode_rows(
    rows: jax.Array, form: wire.Format, key: jax.Array | None = None, hop: int = 0
) -> tuple[jax.Array, wire.Decode]:
    """Encodes each row as a message, and returns a function that decodes rows of messages."""
    keys = None if key is None else jax.random.split(jax.random.fold_in(key, hop), len(rows))
    messages = jax.vmap(lambda row, key: form.encode(row, key)[0])(rows, keys)
    return messages, jax.vmap(form.encode(rows[0], key)[1])


def _all_to_all(rows: jax.Array, axis_name: str) -> jax.Array:
    """Sends row j to node j, and returns the array whose row j came from node j."""
    if rows.dtype.itemsize == 2:  # XLA on CPU would widen 16-bit floats to 32 bits.
        bits = _swap_rows(lax.bitcast_convert_type(rows, jnp.uint16), axis_name)
        return lax.bitcast_convert_type(bits, rows.dtype)
    return _swap_rows(rows, axis_name)


def _swap_rows(rows: jax.Array, axis_name: str) -> jax.Array:
    def swap(x: jax.Array, axis: int) -> jax.Array:
        with streams.between_nodes():
            return lax.all_to_all(x, axis_name, axis, axis, tiled=True)

    mesh = jax.sharding.get_abstract_mesh()
    if axis_name in mesh.manual_axes and mesh.auto_axes:
        return on_own_rows(functools.partial(swap, axis=1), rows.T).T
    return swap(rows, 0)
