"""Wire formats and compressors, which encode an array as a message and decode it again.

The wire formats of `Gossip` round every entry. The compressors of `choco` and `deep_squeeze` may
also drop entries. Each message consists of a single array, so sending a model to one neighbour
needs one `ppermute` per leaf. All nodes use the same PRNG key, so equal arrays produce equal
messages.

Formulas in this module write q(x) for the value of x after encoding and decoding.
"""

import abc
import dataclasses
import math
from collections.abc import Callable
from typing import ClassVar, Protocol

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import DTypeLike

from jaxdec import errors
from jaxdec._quantizers import BLOCK, LARGEST_INTEGERS, scales_of, two_levels
from jaxdec._typing import PyTree

__all__ = [
    "DTYPES",
    "Floating",
    "Format",
    "Int2",
    "Int4",
    "Int8",
    "RandomK",
    "TopK",
    "all_reduce_bytes",
    "compressor",
    "message_bytes",
    "sum_dtype",
    "wire_format",
]

DTYPES = ("bfloat16", "float16", "float32", "int8", "int4", "int2")
COMPRESSORS = ("int8", "random_k", "top_k")
LARGEST = LARGEST_INTEGERS["int8"]


# Decodes any node's message for the same leaf and key into q(x), in float32 or wider.
Decode = Callable[[jax.Array], jax.Array]


class Format(Protocol):
    """The interface of wire formats and compressors.

    Attributes:
      draws: Whether `encode` needs a PRNG key.

    Examples:
      >>> import jax, jax.numpy as jnp, jaxdec
      >>> class Sign:
      ...     draws = False
      ...     def encode(self, x, key):
      ...         return jnp.sign(x).astype("int8"), lambda message: message.astype("float32")
      >>> jaxdec.wire.message_bytes(Sign(), jax.ShapeDtypeStruct((100,), "float32"))
      100
    """

    draws: ClassVar[bool]

    def encode(self, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, Decode]:
        """Encodes an array for sending.

        Args:
          x: The array.
          key: A PRNG key, required if the format is randomized (its attribute `draws` is True).

        Returns:
          The message, whose size depends only on the shape and dtype of `x`, and a function that
          decodes such messages.
        """


@dataclasses.dataclass(frozen=True)
class Floating:
    """A wire format that rounds every entry to a floating-point dtype.

    Args:
      dtype: The dtype of the message. None sends the array unchanged.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.gossip.wire import Floating
      >>> message, decode = Floating("bfloat16").encode(jnp.array([1.001]), None)
      >>> message.nbytes, decode(message).tolist()
      (2, [1.0])
    """

    dtype: DTypeLike | None = None
    draws: ClassVar[bool] = False

    def encode(self, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, Decode]:
        del key
        wide = sum_dtype(x.dtype)
        if self.dtype is None or self.dtype == x.dtype:
            return x, rounded
        return rounded(x, self.dtype).astype(self.dtype), lambda message: message.astype(wide)

    def rounds(self, dtype: DTypeLike) -> bool:
        """Returns whether values of `dtype` lose precision in this format."""
        return self.dtype is not None and jnp.finfo(self.dtype).nmant < jnp.finfo(dtype).nmant


class _Integers(abc.ABC):
    """Rounds stochastically to multiples of a scale, of which each block has its own."""

    draws: ClassVar[bool] = True
    _largest: ClassVar[int]

    @abc.abstractmethod
    def _packed(self, integers: jax.Array) -> jax.Array: ...

    @abc.abstractmethod
    def _unpacked(self, packed: jax.Array) -> jax.Array: ...

    def encode(self, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, Decode]:
        assert key is not None
        flat = x.reshape(-1).astype(sum_dtype(x.dtype))
        blocks = jnp.pad(flat, (0, -x.size % BLOCK)).reshape(-1, BLOCK)
        scales, divisors = scales_of(blocks, self._largest)
        noise = jax.random.uniform(key, flat.shape, flat.dtype)

        def by_entry(scales: jax.Array) -> jax.Array:
            return jnp.repeat(rounded(scales.astype(flat.dtype), jnp.float32), BLOCK)[: x.size]

        integers = jnp.floor(flat / by_entry(divisors) + noise)
        # The scale is rounded too, so the largest entry can slightly exceed the range.
        packed = self._packed(jnp.clip(integers, -self._largest, self._largest).astype(jnp.int8))

        def decode(message: jax.Array) -> jax.Array:
            integers, scales = jnp.split(message, [packed.size])
            q = self._unpacked(integers)[: x.size].astype(flat.dtype)
            return (q * by_entry(from_bytes(scales, jnp.float32))).reshape(x.shape)

        return jnp.concatenate([packed, to_bytes(scales)]), decode

    def rounds(self, dtype: DTypeLike) -> bool:
        """Returns True, because values of every dtype lose precision in this format."""
        del dtype
        return True


@dataclasses.dataclass(frozen=True)
class Int8(_Integers):
    """A wire format that quantizes to int8 with unbiased stochastic rounding.

    The flattened array is split into blocks of 256 entries, each with the scale s = max |x| / 127.
    An entry becomes q(x) = s ⌊x/s + u⌋ with u uniform in [0, 1), so |q(x) − x| < s. A non-finite
    entry turns its block into NaN.

    A message holds one byte per entry and one float32 scale per block. For full blocks, that is
    25.4 % of the array's size in float32. In the example, three entries and one scale take 7 bytes.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.gossip.wire import Int8
      >>> message, decode = Int8().encode(jnp.array([0.0, 0.5, 127.0]), jax.random.key(0))
      >>> message.dtype, message.shape
      (dtype('uint8'), (7,))
      >>> float(decode(message)[1]) in (0.0, 1.0)
      True
    """

    _largest = LARGEST

    def _packed(self, integers: jax.Array) -> jax.Array:
        return to_bytes(integers)

    def _unpacked(self, packed: jax.Array) -> jax.Array:
        return from_bytes(packed, jnp.int8)


@dataclasses.dataclass(frozen=True)
class Int4(_Integers):
    """Like `Int8`, with s = max |x| / 7 and two entries per byte.

    It suits the updates of `diloco`, whose rounding errors return, and is too coarse for models.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.gossip.wire import Int4
      >>> message, decode = Int4().encode(jnp.array([-7.0, 3.0, 7.0]), jax.random.key(0))
      >>> message.nbytes, decode(message).tolist()
      (6, [-7.0, 3.0, 7.0])
    """

    _largest = LARGEST_INTEGERS["int4"]

    def _packed(self, integers: jax.Array) -> jax.Array:
        low, high = jnp.split(jnp.pad(to_bytes(integers + 8), (0, integers.size % 2)), 2)
        return low | high << 4

    def _unpacked(self, packed: jax.Array) -> jax.Array:
        return jnp.concatenate([packed & 15, packed >> 4]).astype(jnp.int8) - 8


@dataclasses.dataclass(frozen=True)
class Int2:
    """A wire format that quantizes to 2 bits: an entry's sign, and whether it is small or large.

    Each block of 256 entries has its two magnitudes in bfloat16. Zeros become small values too,
    unless their whole block is zero. A block with a non-finite entry decodes to non-finite values.

    The error is smaller than x in norm: 0.37 times as large for Gaussian entries. That suits only
    the updates of `diloco`, which adds each rounding error to the next update (error feedback).

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.gossip.wire import Int2
      >>> message, decode = Int2().encode(jnp.array([-1.0, 3.0, 5.0, -7.0] * 64), None)
      >>> message.nbytes, decode(message)[:4].tolist()
      (68, [-2.09375, 2.09375, 6.3125, -6.3125])
    """

    draws: ClassVar[bool] = False

    def encode(self, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, Decode]:
        del key
        flat = x.reshape(-1).astype(sum_dtype(x.dtype))
        blocks = jnp.pad(flat, (0, -x.size % BLOCK)).reshape(-1, BLOCK)
        is_large, magnitudes = two_levels(blocks, x.size)
        codes = (2 * (flat < 0) + is_large.reshape(-1)[: x.size]).astype(jnp.uint8)
        shifts = jnp.uint8([[0], [2], [4], [6]])
        packed = (jnp.pad(codes, (0, -x.size % 4)).reshape(4, -1) << shifts).sum(0, jnp.uint8)

        def decode(message: jax.Array) -> jax.Array:
            codes, magnitudes = jnp.split(message, [packed.size])
            codes = (codes[jnp.newaxis] >> shifts).reshape(-1)[: x.size]
            magnitudes = from_bytes(magnitudes, jnp.bfloat16).astype(flat.dtype).reshape(-1, 2)
            small, large = (jnp.repeat(each, BLOCK)[: x.size] for each in magnitudes.T)
            q = jnp.where(codes & 1, large, small)
            return jnp.where(codes & 2, -q, q).reshape(x.shape)

        magnitudes = rounded(magnitudes, jnp.bfloat16).astype(jnp.bfloat16)
        return jnp.concatenate([packed, to_bytes(magnitudes)]), decode

    def rounds(self, dtype: DTypeLike) -> bool:
        """Returns True, because values of every dtype lose precision in this format."""
        del dtype
        return True


WireFormat = Floating | Int8 | Int4 | Int2
_QUANTIZED: dict[str, WireFormat] = {"int8": Int8(), "int4": Int4(), "int2": Int2()}


@dataclasses.dataclass(frozen=True)
class TopK:
    """A compressor that keeps the entries of largest magnitude and sets the others to zero.

    The message holds the kept values in their own dtype, and their int32 indices.

    Args:
      keep: The fraction of entries to keep. At least one entry is kept.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.gossip.wire import TopK
      >>> message, decode = TopK(keep=0.5).encode(jnp.array([1.0, -4.0, 2.0, 3.0]), None)
      >>> message.nbytes, decode(message).tolist()
      (16, [0.0, -4.0, 0.0, 3.0])
    """

    keep: float
    draws: ClassVar[bool] = False

    def encode(self, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, Decode]:
        del key
        k = _num_kept(self.keep, x)
        _, indices = lax.top_k(jnp.abs(x.reshape(-1)), k)
        values = x.reshape(-1)[indices]

        def decode(message: jax.Array) -> jax.Array:
            values, indices = jnp.split(message, [k * x.dtype.itemsize])
            return _scatter_to_dense(from_bytes(values, x.dtype), from_bytes(indices, jnp.int32), x)

        return jnp.concatenate([to_bytes(values), to_bytes(indices.astype(jnp.int32))]), decode


@dataclasses.dataclass(frozen=True)
class RandomK:
    """A compressor that keeps randomly chosen entries and sets the others to zero.

    The message holds only the values, because all nodes derive the same indices from the key.

    Args:
      keep: The fraction of entries to keep. At least one entry is kept.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.gossip.wire import RandomK
      >>> message, decode = RandomK(keep=0.5).encode(jnp.arange(4.0), jax.random.key(1))
      >>> message.nbytes, decode(message).tolist()
      (8, [0.0, 0.0, 2.0, 3.0])
    """

    keep: float
    draws: ClassVar[bool] = True

    def encode(self, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, Decode]:
        assert key is not None
        indices = jax.random.choice(key, x.size, (_num_kept(self.keep, x),), replace=False)
        return x.reshape(-1)[indices], lambda message: _scatter_to_dense(message, indices, x)


def wire_format(dtype: DTypeLike) -> WireFormat:
    """Looks up the wire format for a value of `Gossip.wire_dtype`.

    Args:
      dtype: One of `DTYPES`, as a name or a dtype.

    Returns:
      An `Int8`, `Int4`, `Int2` or `Floating` format.

    Raises:
      ValueError: If the dtype is not supported.

    Examples:
      >>> from jaxdec.gossip.wire import wire_format
      >>> wire_format("bfloat16")
      Floating(dtype='bfloat16')
    """
    try:
        name = jnp.dtype(dtype).name
    except TypeError:
        name = None
    if name not in DTYPES:
        raise ValueError(
            f"wire_dtype={dtype!r} is not a wire format; use one of {', '.join(DTYPES)}, or "
            "None to send parameters in their own dtype"
        )
    return _QUANTIZED.get(name, Floating(dtype))


def compressor(name: str | None, keep: float | None) -> Format:
    """Creates a compressor for `choco` or `deep_squeeze` by name.

    Args:
      name: One of `COMPRESSORS`, or None for no compression.
      keep: The fraction of entries that "top_k" and "random_k" send, in (0, 1]. It must be None for
        the other compressors.

    Returns:
      The compressor.

    Raises:
      ValueError: If the name is unknown, or `keep` is invalid for this compressor.

    Examples:
      >>> from jaxdec.gossip.wire import compressor
      >>> compressor("top_k", 0.1)
      TopK(keep=0.1)
    """
    if name is not None and name not in COMPRESSORS:
        raise ValueError(f"compressor={name!r} is unknown; {errors.suggestion(name, COMPRESSORS)}")
    if name in (None, "int8"):
        if keep is not None:
            raise ValueError(
                f"keep={keep} is set, but compressor={name!r} sends every entry; set "
                "keep=None, or use compressor='top_k' or 'random_k'"
            )
        return Floating() if name is None else Int8()
    if keep is None:
        raise ValueError(
            f"compressor={name!r} needs keep, the fraction of entries to send, such as 0.1"
        )
    if isinstance(keep, jax.core.Tracer):
        raise ValueError(
            "keep must be static because it sets the message size; pass a Python number, or "
            "use optax.inject_hyperparams(..., static_args='keep')"
        )
    if not 0 < keep <= 1:
        raise ValueError(f"keep={keep} must be in (0, 1]: it is the fraction of entries to send")
    return TopK(keep) if name == "top_k" else RandomK(keep)


def message_bytes(form: Format, like: jax.ShapeDtypeStruct) -> int:
    """Computes the size of an encoded array without encoding it.

    Args:
      form: The wire format or compressor.
      like: The shape and dtype of the array.

    Returns:
      The size of the message in bytes.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.gossip.wire import Int8, message_bytes
      >>> message_bytes(Int8(), jax.ShapeDtypeStruct((1000,), jnp.float32))
      1016
    """
    if math.prod(like.shape) == 0:
        return 0
    if type(form) is Floating:  # Tracing each array in each round would slow down a run's start.
        dtype = jnp.dtype(like.dtype if form.dtype is None else form.dtype)
        return math.prod(like.shape) * dtype.itemsize
    key = jax.eval_shape(jax.random.key, 0)
    message = jax.eval_shape(lambda x, key: form.encode(x, key)[0], like, key)
    return message.size * message.dtype.itemsize


def sum_dtype(dtype: DTypeLike) -> jnp.dtype:
    """Chooses the accumulation dtype for a floating-point dtype.

    Args:
      dtype: The dtype of the values to sum.

    Returns:
      `dtype` if it has at least 32 bits, and otherwise float32.

    Examples:
      >>> from jaxdec.gossip.wire import sum_dtype
      >>> sum_dtype("bfloat16"), sum_dtype("float64")
      (dtype('float32'), dtype('float64'))
    """
    return jnp.dtype(dtype if jnp.finfo(dtype).bits >= 32 else jnp.float32)


def rounded(x: jax.Array, dtype: DTypeLike | None = None) -> jax.Array:
    """Returns `x` in float32 or wider, with no more precision than its own dtype and `dtype` have.

    A cast does not round on GPUs, where XLA removes a downcast that is followed by an upcast, even
    through bytes. That includes the downcast with which the caller has computed a 16-bit `x`.

    >>> rounded(jnp.array(1.001), "bfloat16")
    Array(1., dtype=float32)
    """
    wide, own = x.astype(sum_dtype(x.dtype)), jnp.finfo(x.dtype)
    if dtype is not None and (target := jnp.finfo(dtype)).nmant < own.nmant:
        return lax.reduce_precision(wide, target.nexp, target.nmant)
    if wide.dtype == x.dtype:
        return wide
    # The wide exponent keeps the subnormal numbers of `x`.
    return lax.reduce_precision(wide, jnp.finfo(wide.dtype).nexp, own.nmant)


def without_infinities(tree: PyTree) -> PyTree:
    """Returns `tree` with zero in place of its infinite entries, such as those of a mask.

    Gossip subtracts models, and ∞ − ∞ is NaN. A finite update leaves such an entry infinite.

    >>> without_infinities(jnp.array([1, -jnp.inf])).tolist()
    [1.0, 0.0]
    """
    return jax.tree.map(lambda x: jnp.where(jnp.isinf(x), 0, x), tree)


def _num_kept(keep: float, x: jax.Array) -> int:
    return max(1, round(keep * x.size))


def _scatter_to_dense(values: jax.Array, indices: jax.Array, x: jax.Array) -> jax.Array:
    """Returns an array of the shape of `x`, with `values` at flat `indices` and zeros elsewhere."""
    return jnp.zeros(x.size, sum_dtype(x.dtype)).at[indices].set(rounded(values)).reshape(x.shape)


def to_bytes(x: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(x, jnp.uint8).reshape(-1)


def from_bytes(message: jax.Array, dtype: DTypeLike) -> jax.Array:
    width = jnp.dtype(dtype).itemsize
    shaped = message if width == 1 else message.reshape(-1, width)
    return lax.bitcast_convert_type(shaped, dtype)


def all_reduce_bytes(tree: PyTree, n: int) -> float:
    """Counts the bytes that each node sends in a ring all-reduce.

    Args:
      tree: One node's arrays, or their shapes and dtypes.
      n: The number of nodes.

    Returns:
      2 (n − 1)/n times the size of the tree in its accumulation dtype (see `sum_dtype`).

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.gossip.wire import all_reduce_bytes
      >>> all_reduce_bytes(jnp.zeros(100), 8)
      700.0
    """
    sizes = (x.size * sum_dtype(x.dtype).itemsize for x in jax.tree.leaves(tree))
    return 2 * (n - 1) / n * sum(sizes)
