"""The format of dense updates: blocks of 256 entries that can be decoded separately.

Decoding is elementwise NumPy, so that all machines get the same bits.
"""

import dataclasses
import functools
import zlib
from collections.abc import Iterable, Iterator, Sequence

import ml_dtypes
import numpy as np

from jaxdec._quantizers import BLOCK, LARGEST_INTEGERS, scales_of, two_levels

CHUNK = 2**18  # The entries that are computed at once, so that all temporaries stay in the cache.
_SHIFTS = np.arange(0, 8, 2, dtype=np.uint16).reshape(4, 1, 1)  # Of the entries in a byte of int2.


@dataclasses.dataclass(frozen=True)
class DenseCodec:
    """Rounds entries to the nearest value of the dtype `wire`. Blocks of integers have a scale.

    In "int2", an entry is a sign and one of its block's two magnitudes, as in `jaxdec.wire.Int2`.

    >>> codec = DenseCodec("int8")
    >>> message = codec.encode(np.float32([127, 0.4, -2]))
    >>> message.nbytes, codec.decode(message)[:4].tolist()
    (260, [127.0, 0.0, -2.0, 0.0])
    >>> DenseCodec("int4").block.itemsize
    132
    """

    wire: str

    @functools.cached_property
    def wide(self) -> np.dtype:
        """The dtype of decoded values."""
        return np.dtype(np.float64 if self.wire == "float64" else np.float32)

    @functools.cached_property
    def is_lossy(self) -> bool:
        """Whether encoding rounds values."""
        return self.wire != self.wide.name

    @functools.cached_property
    def block(self) -> np.dtype:
        """The layout of one block."""
        if self.wire == "int2":  # Byte i holds the entries i, i + 64, i + 128 and i + 192.
            magnitudes = "magnitudes", ml_dtypes.bfloat16, (2,)
            return np.dtype([magnitudes, ("values", "uint8", (BLOCK // 4,))])
        values = "values", getattr(ml_dtypes, self.wire, self.wire), (BLOCK,)
        if self.wire == "int4":  # Byte i holds the entries i and i + 128, each with 8 added.
            values = "values", "uint8", (BLOCK // 2,)
        has_scale = self.wire in LARGEST_INTEGERS
        return np.dtype([("scale", "<f4"), values] if has_scale else [values])

    def entries(self, size: int) -> int:
        """Returns the number of values in a message of `size` bytes."""
        return size // self.block.itemsize * BLOCK

    def size(self, entries: int) -> int:
        """Returns the bytes that so many values take, in whole blocks."""
        return -(-entries // BLOCK) * self.block.itemsize

    def encode(self, x: np.ndarray) -> np.ndarray:
        """Returns the bytes of a flat array, which is padded with zeros to whole blocks."""
        padded = np.pad(x, (0, -x.size % BLOCK)) if x.size % BLOCK else x
        rows = padded.astype(self.wide, copy=False).reshape(-1, BLOCK)
        blocks = np.empty(len(rows), self.block)
        with np.errstate(invalid="ignore", over="ignore"):  # Such a block decodes to NaN or ∞.
            if largest := LARGEST_INTEGERS.get(self.wire):
                blocks["scale"], divisors = scales_of(rows, largest)
                rows = np.clip(np.rint(rows / divisors[:, np.newaxis]), -largest, largest)
            if self.wire == "int4":
                rows = rows[:, : BLOCK // 2] + 8 + 16 * (rows[:, BLOCK // 2 :] + 8)
            elif self.wire == "int2":
                is_large, blocks["magnitudes"] = two_levels(rows, x.size)
                rows = _packed(rows < 0, is_large)
            blocks["values"] = rows
        return blocks.view(np.uint8)

    def decode(self, message: np.ndarray | bytes) -> np.ndarray:
        """Returns the flat array in any number of whole blocks."""
        blocks = np.frombuffer(message, self.block)
        values = blocks["values"]
        if self.wire == "int2":
            return _unpacked(values, blocks["magnitudes"]).reshape(-1)
        if self.wire == "int4":
            values = np.hstack([values & 15, values >> 4]).view(np.int8) - 8
        rows = values.astype(self.wide)
        if self.wire in LARGEST_INTEGERS:
            with np.errstate(invalid="ignore", over="ignore"):
                rows *= blocks["scale"][:, np.newaxis]
        return rows.reshape(-1)

    def is_finite(self, message: np.ndarray) -> bool:
        """Returns whether a message decodes to finite values. It reads only what decides that."""
        blocks = np.frombuffer(message, self.block)
        if largest := LARGEST_INTEGERS.get(self.wire):
            with np.errstate(invalid="ignore", over="ignore"):
                return bool(np.isfinite(blocks["scale"] * (largest + 1)).all())
        values = blocks["magnitudes" if self.wire == "int2" else "values"]
        return all(np.isfinite(values[rows]).all() for rows in chunks(len(values), CHUNK // BLOCK))


@dataclasses.dataclass(frozen=True)
class Mean:
    """The weighted mean of encoded updates, which is decoded where it is read.

    >>> codec = DenseCodec("float16")
    >>> mean = Mean(codec, [codec.encode(np.float32([x, 1])) for x in (2, 6)], weights=[3, 1])
    >>> mean.values(0, 2).tolist()
    [3.0, 1.0]
    """

    codec: DenseCodec
    messages: Sequence[np.ndarray]
    weights: Sequence[float] = (1,)

    @functools.cached_property
    def is_finite(self) -> bool:
        return all(map(self.codec.is_finite, self.messages))

    def values(self, start: int, stop: int) -> np.ndarray:
        """Returns the entries from `start`, which is the beginning of a block, until `stop`."""
        codec = self.codec
        count = stop - start
        part = slice(codec.size(start), codec.size(stop))
        if len(self.messages) == 1:
            return codec.decode(self.messages[0][part])[:count]
        total = np.zeros(count, codec.wide)
        with np.errstate(invalid="ignore", over="ignore"):
            for message, weight in zip(self.messages, self.weights, strict=True):
                values = codec.decode(message[part])[:count]
                values *= codec.wide.type(weight / sum(self.weights))
                total += values
        return total


def chunks(count: int, size: int = CHUNK) -> Iterator[slice]:
    """Yields consecutive slices of `count` entries."""
    return (slice(start, min(start + size, count)) for start in range(0, count, size))


def checksum(arrays: Iterable[np.ndarray]) -> str:
    """Returns a hash of flat arrays of floats, which reveals different rounding.

    The words of each chunk are added with odd random factors modulo 2³², so a change of one word
    always shows. That is several times faster than a CRC of all bytes.

    >>> checksum([np.float32([1, 2])]), checksum([np.float32([2, 1])])
    ('b5cd5c1b', 'b4162d1d')
    """
    crc = 0
    for x in arrays:
        for at in chunks(x.size):
            words = x[at].view(np.uint32)
            crc = zlib.crc32(np.einsum("i,i", words, _factors()[: words.size]).tobytes(), crc)
    return f"{crc:08x}"


@functools.cache
def _factors() -> np.ndarray:
    # Unlike those of `default_rng`, these numbers are the same in all versions of NumPy.
    return np.random.RandomState(0).randint(2**32, size=2 * CHUNK, dtype=np.uint32) | 1


def _packed(is_negative: np.ndarray, is_large: np.ndarray) -> np.ndarray:
    """Returns the bytes of int2. Working on words of eight bytes is several times faster."""
    codes = is_negative.view(np.uint64) << 1 | is_large.view(np.uint64)
    quarters = codes.view(f"V{BLOCK // 4}").T.copy()  # Each is copied as one item.
    a, b, c, d = quarters.view(np.uint64)
    return (a | b << 2 | c << 4 | d << 6).view(np.uint8).reshape(-1, BLOCK // 4)


def _unpacked(packed: np.ndarray, magnitudes: np.ndarray) -> np.ndarray:
    """Returns the values of int2. It assembles their bits, because NumPy's lookups are slow."""
    codes = packed.astype(np.uint16) >> _SHIFTS  # [quarters, blocks, entries]
    small, large = magnitudes.view(np.uint16).T[..., np.newaxis]
    bits = codes & 1
    bits *= np.repeat(large - small - 2**14, BLOCK // 4, 1)
    bits += np.repeat(small, BLOCK // 4, 1)
    codes *= 2**14  # The sign of a bfloat16, and the 2¹⁴ that a large entry lacks so far.
    bits += codes
    wide = bits.swapaxes(0, 1).astype(np.uint32, order="C")
    wide <<= 16
    return wide.view(np.float32)
