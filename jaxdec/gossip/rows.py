"""The messages of gossip and of the all-reduce in 2 or 4 bits.

An array is encoded in rows of 256 entries. The rows of all arrays have one width, so a device can
send its shard of a whole model as one message.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import ClassVar

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec._quantizers import BLOCK, LARGEST_INTEGERS, two_levels
from jaxdec._typing import PyTree
from jaxdec.gossip import wire
from jaxdec.gossip.gossip import Gossip, OnShards
from jaxdec.gossip.packing import partition_leaves
from jaxdec.gossip.stages import Stage

Arrays = list[jax.Array]
Axes = tuple[str, ...]


@dataclasses.dataclass(frozen=True)
class RowFormat:
    """A wire format whose message has one row of bytes for every 256 entries.

    With 2 bits, an entry is a sign and one of its row's two magnitudes, as in `wire.Int2`. With 4
    bits, it is the nearest multiple of max |x| / 7. A row with an entry that is not finite decodes
    to values that are not finite.

    Magnitudes and scales are bfloat16. Decoding is therefore exact, and gives the same bits on all
    nodes however the compiler fuses it.

    >>> message, decode = RowFormat(bits=4).encode(jnp.array([-7.0, 0.4, 2.6]), None)
    >>> message.shape, decode(message).tolist()
    ((1, 130), [-7.0, 0.0, 3.0])
    """

    bits: int
    draws: ClassVar[bool] = False

    def encode(self, x: jax.Array, key: jax.Array | None = None) -> tuple[jax.Array, wire.Decode]:
        del key
        return self.encode_all([x]), lambda message: self.decode_all(message, [x])[0]

    def encode_all(self, arrays: Arrays) -> jax.Array:
        """Returns the rows of the arrays' messages, which must have one `wire.sum_dtype`."""
        flat = (x.reshape(-1).astype(wire.sum_dtype(x.dtype)) for x in arrays)
        padded = [jnp.pad(x, (0, -x.size % BLOCK)) for x in flat]
        blocks, sizes = lax.concatenate(padded, 0).reshape(-1, BLOCK), [x.size for x in arrays]
        codes, scales = _in_two_bits(blocks, sizes) if self.bits == 2 else _in_four_bits(blocks)
        pieces = jnp.split(codes.astype(jnp.uint8), 8 // self.bits, axis=1)
        packed = sum(piece << self.bits * i for i, piece in enumerate(pieces))
        scale_bytes = lax.bitcast_convert_type(as_bfloat16(scales), jnp.uint8)
        return jnp.concatenate([packed, lax.collapse(scale_bytes, 1)], axis=1)

    def decode_all(self, message: jax.Array, likes: Arrays) -> Arrays:
        """Undoes `encode_all`, for arrays with the shapes and dtypes of `likes`."""
        dtype = wire.sum_dtype(likes[0].dtype)
        packed, scale_bytes = jnp.split(message, [BLOCK * self.bits // 8], axis=1)
        pieces = [packed >> shift & 2**self.bits - 1 for shift in range(0, 8, self.bits)]
        codes = jnp.concatenate(pieces, axis=1)
        pairs = scale_bytes.reshape(len(message), scale_bytes.shape[1] // 2, 2)
        scales = lax.bitcast_convert_type(pairs, jnp.bfloat16)
        values_of = _from_two_bits if self.bits == 2 else _from_four_bits
        # The barrier keeps XLA from assembling a row's scales again for each of its entries.
        values = values_of(codes, lax.optimization_barrier(scales.astype(dtype)))
        flat = values.reshape(-1)
        starts = np.cumsum([0, *(x.size + -x.size % BLOCK for x in likes)])
        return [
            flat[at : at + x.size].reshape(x.shape) for at, x in zip(starts, likes, strict=False)
        ]


def _in_two_bits(blocks: jax.Array, sizes: list[int]) -> tuple[jax.Array, jax.Array]:
    is_large, magnitudes = two_levels(blocks, *sizes)
    return 2 * (blocks < 0).astype(jnp.uint8) + is_large.astype(jnp.uint8), magnitudes


def _from_two_bits(codes: jax.Array, magnitudes: jax.Array) -> jax.Array:
    values = jnp.where(codes & 1, magnitudes[:, 1:], magnitudes[:, :1])
    return jnp.where(codes & 2, -values, values)


def _in_four_bits(blocks: jax.Array) -> tuple[jax.Array, jax.Array]:
    largest = LARGEST_INTEGERS["int4"]
    sizes = jnp.where(jnp.isnan(blocks), jnp.inf, abs(blocks))  # A maximum may ignore NaN.
    scales = as_bfloat16(sizes.max(axis=1, keepdims=True) * (1 / largest)).astype(blocks.dtype)
    return jnp.round(blocks / jnp.where(scales > 0, scales, 1)) + 8, scales


def _from_four_bits(codes: jax.Array, scales: jax.Array) -> jax.Array:
    return (codes.astype(scales.dtype) - 8) * scales


def as_bfloat16(x: jax.Array) -> jax.Array:
    """Rounds to bfloat16, even where XLA would remove a downcast that is followed by an upcast."""
    return wire.rounded(x, jnp.bfloat16).astype(jnp.bfloat16)


def on_shards(
    gossip: Gossip,
    f: OnShards,
    alone: OnShards,
    scalar: jax.Array | None,
    *trees: PyTree,
    before: Sequence[Stage] = (),
    parts: int = 1,
) -> list[PyTree]:
    """Calls `gossip.map_shards` for trees of one structure, and returns trees like them.

    There is one call for each of about `parts` groups of leaves. Empty leaves are returned as they
    are.
    """
    leaves = [list(map(jnp.asarray, jax.tree.leaves(tree))) for tree in trees]
    prefix = jax.P() if gossip.specs is None else gossip.specs
    specs = jax.tree.leaves(jax.tree.broadcast(prefix, trees[0]))
    filled = [i for i, x in enumerate(leaves[0]) if x.size]
    for part in partition_leaves([leaves[0][i] for i in filled], parts, cuts_leaves=False):
        used = [filled[index] for index, _, _ in part]
        lists = [[each[i] for i in used] for each in leaves]
        found = gossip.map_shards(f, alone, [specs[i] for i in used], scalar, lists, before)
        for each, arrays in zip(leaves, found, strict=True):
            for i, x in zip(used, arrays, strict=True):
                each[i] = x
    return list(map(jax.tree.unflatten, map(jax.tree.structure, trees), leaves))


def send_together(
    send: Callable[[jax.Array], jax.Array], messages: Arrays, spare: Sequence[Axes]
) -> Arrays:
    """Computes `send(message)` for each of `messages`, with a single call.

    Args:
      send: A transfer between nodes, which treats all rows alike.
      messages: Arrays of shape [k, rows, width], which differ only in the number of rows.
      spare: For each message, the manual mesh axes along which the devices of a node all hold it.
        Each of them sends a share of the rows, and they gather what arrives.
    """
    return unpack_messages(send(pack_messages(messages, spare)), messages, spare)


def pack_messages(messages: Arrays, spare: Sequence[Axes]) -> jax.Array:
    """Returns what this device sends in `send_together`."""
    groups = _groups(spare).items()
    return _joined([_share(_joined([messages[i] for i in group]), axes) for axes, group in groups])


def unpack_messages(arrived: jax.Array, likes: Arrays, spare: Sequence[Axes]) -> Arrays:
    """Undoes `pack_messages`, for messages with as many rows as `likes`."""
    groups = _groups(spare)
    rows = {axes: [likes[i].shape[1] for i in group] for axes, group in groups.items()}
    shares = _split(arrived, [-(-sum(rows[axes]) // lax.axis_size(axes)) for axes in groups])
    received: dict[int, jax.Array] = {}
    for (axes, group), share in zip(groups.items(), shares, strict=True):
        whole = lax.all_gather(share, axes, axis=1, tiled=True) if axes else share
        received |= dict(zip(group, _split(whole, rows[axes]), strict=True))
    return [received[i] for i in range(len(likes))]


def _groups(spare: Sequence[Axes]) -> dict[Axes, list[int]]:
    return {axes: [i for i, each in enumerate(spare) if each == axes] for axes in spare}


def _share(message: jax.Array, axes: Axes) -> jax.Array:
    if not axes:
        return message
    devices = lax.axis_size(axes)
    padded = jnp.pad(message, [(0, 0), (0, -message.shape[1] % devices), (0, 0)])
    rows = padded.shape[1] // devices
    return lax.dynamic_slice_in_dim(padded, lax.axis_index(axes) * rows, rows, axis=1)


def _joined(messages: Arrays) -> jax.Array:
    return jnp.concatenate(messages, axis=1)


def _split(joined: jax.Array, rows: Sequence[int]) -> Arrays:
    """Undoes `_joined` for messages with these numbers of rows, and drops any further rows."""
    return jnp.split(joined, np.cumsum(rows), axis=1)[:-1]
