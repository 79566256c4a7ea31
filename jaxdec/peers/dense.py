"""The format of dense updates: blocks of 256 entries that can be decoded separately.

Decoding is elementwise NumPy, so that all machines get the same bits.
"""

import dataclasses

import ml_dtypes
import numpy as np

from jaxdec._two_levels import two_levels

BLOCK = 256
LARGEST = 127  # Of an int8.
_LEVELS = {"int8": LARGEST, "int4": 7}
_SHIFTS = np.array([[0], [2], [4], [6]], np.uint8)


@dataclasses.dataclass(frozen=True)
class Codec:
    """Rounds entries to the nearest value of the dtype `wire`. Blocks of integers have a scale.

    In "int2", an entry is a sign and one of its block's two magnitudes, as in `jaxdec.wire.Int2`.

    >>> codec = Codec("int8")
    >>> message = codec.encode(np.float32([127, 0.4, -2]))
    >>> message.nbytes, codec.decode(message)[:4].tolist()
    (260, [127.0, 0.0, -2.0, 0.0])
    >>> Codec("int4").block.itemsize
    132
    """

    wire: str

    @property
    def wide(self) -> np.dtype:
        """The dtype of decoded values."""
        return np.dtype(np.float64 if self.wire == "float64" else np.float32)

    @property
    def is_lossy(self) -> bool:
        """Whether encoding rounds values."""
        return self.wire != self.wide.name

    @property
    def block(self) -> np.dtype:
        """The layout of one block."""
        if self.wire == "int2":  # Byte i holds the entries i, i + 64, i + 128 and i + 192.
            magnitudes = "magnitudes", ml_dtypes.bfloat16, (2,)
            return np.dtype([magnitudes, ("values", "uint8", (BLOCK // 4,))])
        values = "values", getattr(ml_dtypes, self.wire, self.wire), (BLOCK,)
        if self.wire == "int4":  # Byte i holds the entries i and i + 128, each with 8 added.
            values = "values", "uint8", (BLOCK // 2,)
        return np.dtype([("scale", "<f4"), values] if self.wire in _LEVELS else [values])

    def entries(self, size: int) -> int:
        """Returns the number of values in a message of `size` bytes."""
        return size // self.block.itemsize * BLOCK

    def encode(self, x: np.ndarray) -> np.ndarray:
        """Returns the bytes of a flat array, which is padded with zeros to whole blocks."""
        rows = np.pad(x.astype(self.wide, copy=False), (0, -x.size % BLOCK)).reshape(-1, BLOCK)
        blocks = np.empty(len(rows), self.block)
        with np.errstate(invalid="ignore", over="ignore"):  # Such a block decodes to NaN or ∞.
            if largest := _LEVELS.get(self.wire):
                blocks["scale"] = scales = np.abs(rows).max(1) / largest
                rows = np.rint(rows / np.where(scales > 0, scales, 1)[:, np.newaxis])
                rows = np.clip(rows, -largest, largest)
            if self.wire == "int4":
                rows = rows[:, : BLOCK // 2] + 8 + 16 * (rows[:, BLOCK // 2 :] + 8)
            elif self.wire == "int2":
                is_large, blocks["magnitudes"] = two_levels(rows, x.size)
                codes = ((rows < 0).view(np.uint8) << 1 | is_large).reshape(-1, 4, BLOCK // 4)
                rows = (codes << _SHIFTS).sum(1, np.uint8)
            blocks["values"] = rows
        return blocks.view(np.uint8)

    def decode(self, message: np.ndarray | bytes) -> np.ndarray:
        """Returns the flat array in any number of whole blocks."""
        blocks = np.frombuffer(message, self.block)
        values = blocks["values"]
        if self.wire == "int4":
            values = np.hstack([values & 15, values >> 4]).view(np.int8) - 8
        elif self.wire == "int2":
            codes = (values[:, np.newaxis] >> _SHIFTS).reshape(-1, BLOCK) & 3
            magnitudes = blocks["magnitudes"].astype(self.wide)
            values = np.take_along_axis(np.hstack([magnitudes, -magnitudes]), codes, 1)
        rows = values.astype(self.wide)
        if self.wire in _LEVELS:
            with np.errstate(invalid="ignore", over="ignore"):
                rows *= blocks["scale"][:, np.newaxis]
        return rows.reshape(-1)
