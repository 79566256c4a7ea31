"""The packed messages of SparseLoCo: the largest entries of an update, with 2-bit values.

Each array is flattened and cut into the fewest chunks of equal length that have at most 4096
entries. The last chunk is padded with zeros. A message lists the chunks of all arrays in order, and
has no header, because its layout follows from the shapes. For a chunk with k kept entries, it has:

| bytes | content |
|---|---|
| 8, or 16 for float64 | the low and the high magnitude, as floats |
| k | the low 8 bits of each entry's position in the chunk |
| 3 ⌈k / 4⌉ | 6 bits per entry: the rest of its position, its sign, and which magnitude it has |

Entries are listed from largest to smallest. If fewer than k are nonzero, the unused places repeat
the position of the first entry, and receivers skip them.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import ArrayLike

from jaxdec._typing import PyTree
from jaxdec.gossip import wire
from jaxdec.gossip.packing import on_own_rows

POSITION_BITS = 12
CHUNK = 1 << POSITION_BITS
NEGATIVE, HIGH = CHUNK, 2 * CHUNK  # The two bits of an entry's code above its position.
MAX_PASSES, ROWS = 32, 16  # A pass over an array takes `ROWS` chunks, or more if it is large.


class _ChunkLayout(NamedTuple):
    """How one array is divided into chunks."""

    chunks: int
    length: int  # The entries of a chunk.
    kept: int  # The entries of a chunk that are sent.
    dtype: np.dtype  # The dtype of the magnitudes and of all arithmetic.

    @property
    def chunk_bytes(self) -> int:
        return 2 * self.dtype.itemsize + self.kept + 3 * -(-self.kept // 4)


@dataclasses.dataclass(frozen=True)
class SparseCodec:
    """Packs the largest entries of a pytree into bytes, and averages such messages.

    Of each chunk of up to 4096 entries, those of largest magnitude are kept. A kept entry is *high*
    if its magnitude is above the mean of the kept ones, and otherwise *low*. It is decoded as its
    sign times the mean magnitude of its class. Zeros are never sent. An entry that is not finite
    is always kept, and makes the decoded values of its class not finite.

    The methods do not communicate, and work inside and outside `jax.jit`. If a jitted caller
    donates the tree, they overwrite it, and copy only the arrays that need padding.

    Args:
      keep: The fraction of entries to send, in (0, 1]. At least one entry of each chunk is sent.

    Raises:
      ValueError: If `keep` is out of range.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.gossip.sparse import SparseCodec
      >>> codec, x = SparseCodec(keep=0.5), jnp.array([1.0, -2.0, 0.0, 9.0, 4.0, 0.5])
      >>> message, rest = codec.encode(x)
      >>> message.nbytes, rest.tolist()
      (14, [1.0, 1.0, 0.0, 0.0, 1.0, 0.5])
      >>> codec.add(jnp.zeros(6), [message.tobytes()]).tolist()
      [0.0, -3.0, 0.0, 9.0, 3.0, 0.0]
    """

    keep: float

    def __post_init__(self) -> None:
        wire.compressor("top_k", self.keep)  # Validates `keep`.

    def message_bytes(self, like: PyTree) -> int:
        """Returns the size of a message, given the arrays or their shapes and dtypes."""
        return sum(each.chunks * each.chunk_bytes for each in self._layouts(like))

    def encode(self, tree: PyTree) -> tuple[jax.Array, PyTree]:
        """Packs the largest entries of a pytree of floating-point arrays.

        Returns:
          The message, a vector of uint8, and the rest: `tree` minus the decoded message, in
          float32 or wider.
        """
        leaves, structure = jax.tree.flatten(tree)
        pairs = list(map(_encode_array, leaves, self._layouts(tree)))
        message = jnp.concatenate([jnp.zeros(0, jnp.uint8), *(piece for piece, _ in pairs)])
        return message, jax.tree.unflatten(structure, [rest for _, rest in pairs])

    def add(
        self,
        tree: PyTree,
        messages: jax.Array | Sequence[Any],
        scale: ArrayLike = 1.0,
        weights: ArrayLike | None = None,
    ) -> PyTree:
        """Decodes messages, and adds `scale` times their mean to a pytree.

        Each entry is averaged over the messages that contain it. The sum follows the order of
        `messages`, so equal arguments give bitwise equal results.

        Args:
          tree: Arrays with the shapes and dtypes of those that were encoded. Floats of up to 32
            bits are interchangeable.
          messages: A matrix with one message per row, or a sequence of uint8 vectors or `bytes`.
          scale: The factor of the mean.
          weights: For each message, the fraction of a whole message as which it counts. An entry's
            weighted sum is divided by the sum of its weights, or by 1 if that is larger.

        Returns:
          The sum, in the dtypes of `tree`.

        Raises:
          ValueError: If there is no message, or one has the wrong size or dtype.
        """
        layouts, (leaves, structure) = self._layouts(tree), jax.tree.flatten(tree)
        stacked = _stack_messages(messages, self.message_bytes(tree))
        ends = list(itertools.accumulate(each.chunks * each.chunk_bytes for each in layouts))
        pieces = jnp.split(stacked, ends[:-1], axis=1)
        add = functools.partial(_add_to_array, scale=scale, weights=weights)
        return jax.tree.unflatten(structure, map(add, leaves, layouts, pieces))

    def is_finite(self, like: PyTree, message: np.ndarray) -> bool:
        """Returns whether a message for these arrays decodes to finite values."""
        layouts = self._layouts(like)
        ends = itertools.accumulate(each.chunks * each.chunk_bytes for each in layouts)
        for layout, piece in zip(layouts, np.split(message, list(ends)), strict=False):
            magnitudes = piece.reshape(-1, layout.chunk_bytes)[:, : 2 * layout.dtype.itemsize]
            if not np.isfinite(magnitudes.copy().view(layout.dtype)).all():
                return False
        return True

    def _layouts(self, like: PyTree) -> list[_ChunkLayout]:
        layouts = []
        for x in jax.tree.leaves(like):
            chunks = -(-x.size // CHUNK)
            length = -(-x.size // max(chunks, 1))
            kept = max(1, round(self.keep * length))
            layouts.append(_ChunkLayout(chunks, length, kept, wire.sum_dtype(x.dtype)))
        return layouts


def _stack_messages(messages: jax.Array | Sequence[Any], size: int) -> jax.Array:
    """Checks that there are messages and that each has `size` bytes, and returns them as rows."""
    if not len(messages):
        raise ValueError("messages is empty; pass at least one message")
    if isinstance(messages, jax.Array):
        found = [(messages.shape[1:], messages.dtype)]
    else:
        messages = [x if hasattr(x, "dtype") else np.frombuffer(x, np.uint8) for x in messages]
        found = [(x.shape, x.dtype) for x in messages]
    for i, (shape, dtype) in enumerate(found):
        if (shape, dtype) != ((size,), np.uint8):
            raise ValueError(
                f"message {i} is {dtype}{list(shape)}, but these arrays need uint8[{size}]; encode "
                "and decode with the same shapes, dtypes and keep"
            )
    return jnp.asarray(messages)


@functools.partial(jax.jit, static_argnums=1)
def _encode_array(x: jax.Array, layout: _ChunkLayout) -> tuple[jax.Array, jax.Array]:
    x = x.astype(layout.dtype)
    if not x.size:
        return jnp.zeros(0, jnp.uint8), x

    def encode(chunk: jax.Array, _: jax.Array) -> tuple[jax.Array, jax.Array]:
        return _encode_chunk(chunk, layout.kept)

    empty = jnp.zeros((layout.chunks, layout.chunk_bytes), jnp.uint8)
    rest, message = _update_chunks(encode, x, empty, layout)
    return message.reshape(-1), rest


@functools.partial(jax.jit, static_argnums=1)
def _add_to_array(
    x: jax.Array, layout: _ChunkLayout, messages: jax.Array, scale: Any, weights: Any
) -> jax.Array:
    if not x.size:
        return x

    def add(chunk: jax.Array, messages: jax.Array) -> tuple[jax.Array, jax.Array]:
        step = jnp.asarray(scale, layout.dtype) * _mean_chunk(messages, layout, weights)
        return (chunk.astype(layout.dtype) + step).astype(chunk.dtype), messages

    by_chunk = messages.reshape(-1, layout.chunks, layout.chunk_bytes).swapaxes(0, 1)
    return _update_chunks(add, x, by_chunk, layout)[0]


def _encode_chunk(x: jax.Array, kept: int) -> tuple[jax.Array, jax.Array]:
    """Returns one chunk minus what its message decodes to, and that message."""
    # Without barriers, XLA on CPU no longer recognizes the top-k, and sorts the whole chunk. One
    # barrier around both results aborts the compiler of JAX 0.10 for a sharded model.
    sizes, positions = map(lax.optimization_barrier, lax.top_k(jnp.abs(x), kept))
    is_sent = sizes != 0

    def mean(members: jax.Array) -> jax.Array:
        return jnp.where(members, sizes, 0).sum() / jnp.maximum(members.sum(dtype=x.dtype), 1)

    is_high = sizes > mean(is_sent)
    magnitudes = jnp.stack([mean(is_sent & ~is_high), mean(is_high)])
    codes = jnp.where(is_sent, positions, positions[0])
    codes |= jnp.where(x[positions] < 0, NEGATIVE, 0) | jnp.where(is_high, HIGH, 0)
    message = jnp.concatenate([wire.to_bytes(magnitudes), _pack(codes)])
    positions, values = _entries(codes, magnitudes)
    return x.at[positions].add(-values, mode="drop"), message


def _mean_chunk(messages: jax.Array, layout: _ChunkLayout, weights: ArrayLike | None) -> jax.Array:
    """Averages one chunk, given its bytes in each message."""

    def add(sums: tuple[jax.Array, jax.Array], row: Any) -> tuple[Any, None]:
        message, weight = row
        magnitudes, packed = jnp.split(message, [2 * layout.dtype.itemsize])
        codes = _unpack(packed, layout.kept)
        positions, values = _entries(codes, wire.from_bytes(magnitudes, layout.dtype))
        total, senders = (each.at[positions] for each in sums)
        values, count = (values, 1) if weight is None else (weight * values, weight)
        return (total.add(values, mode="drop"), senders.add(count, mode="drop")), None

    # One scatter for all messages would add in an arbitrary order on GPUs.
    zeros = jnp.zeros(layout.length, layout.dtype)
    weights = None if weights is None else jnp.asarray(weights, layout.dtype)
    (total, senders), _ = lax.scan(add, (zeros, zeros), (messages, weights))
    return total / jnp.maximum(senders, 1)


def _entries(codes: jax.Array, magnitudes: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the positions and values of a chunk's entries. Unused places point past its end."""
    positions = codes % CHUNK
    sizes = jnp.where(codes & HIGH, magnitudes[1], magnitudes[0])
    is_unused = ((positions == positions[0]) & (jnp.arange(codes.size) > 0)) | (sizes == 0)
    return jnp.where(is_unused, CHUNK, positions), jnp.where(codes & NEGATIVE, -sizes, sizes)


def _pack(codes: jax.Array) -> jax.Array:
    """Packs 14-bit integers. The top 6 bits of the last quarter fill the gaps of the others'."""
    tops = jnp.pad(codes >> 8, (0, -codes.size % 4)).reshape(4, -1)
    shared = jnp.concatenate([tops[i] << 2 | (tops[3] >> 2 * i) & 3 for i in range(3)])
    return jnp.concatenate([codes & 255, shared]).astype(jnp.uint8)


def _unpack(packed: jax.Array, count: int) -> jax.Array:
    bottoms, shared = jnp.split(packed.astype(jnp.int32), [count])
    a, b, c = shared.reshape(3, -1) & 3
    return bottoms | jnp.concatenate([shared >> 2, a | b << 2 | c << 4])[:count] << 8


def _update_chunks(
    f: Callable[..., tuple[jax.Array, jax.Array]],
    x: jax.Array,
    packed: jax.Array,
    layout: _ChunkLayout,
) -> tuple[jax.Array, jax.Array]:
    """Replaces chunk i of `x` and row i of `packed` by `f` of both.

    It works in place and in several passes, so that the temporary arrays are small.
    """

    def in_passes(*arrays: jax.Array) -> Any:
        rows = len(arrays[0])
        passes = min(MAX_PASSES, -(-rows // ROWS))
        if passes == 1:
            return jax.vmap(f)(*arrays)
        size = -(-rows // passes)

        def update(i: jax.Array, arrays: tuple[jax.Array, ...]) -> tuple[jax.Array, ...]:
            start = jnp.minimum(i * size, rows - size)  # The last pass overlaps the one before.
            old = [lax.dynamic_slice_in_dim(each, start, size) for each in arrays]
            is_due = start + jnp.arange(size, dtype=start.dtype) >= i * size
            new = map(functools.partial(jax.vmap(jnp.where), is_due), jax.vmap(f)(*old), old)
            write = functools.partial(lax.dynamic_update_slice_in_dim, start_index=start, axis=0)
            return tuple(map(write, arrays, new))

        return lax.fori_loop(0, -(-rows // size), update, arrays)

    flat = jnp.pad(x.reshape(-1), (0, layout.chunks * layout.length - x.size))
    chunks, packed = on_own_rows(in_passes, flat.reshape(layout.chunks, layout.length), packed)
    return chunks.reshape(-1)[: x.size].reshape(x.shape), packed
