"""The format of dense updates: blocks of 256 entries that can be decoded separately.

Everything here is elementwise NumPy, so that all machines get the same bits.
"""

import dataclasses

import ml_dtypes
import numpy as np

BLOCK = 256
LARGEST = 127  # Of an int8.


@dataclasses.dataclass(frozen=True)
class Codec:
    """Rounds entries to the nearest value of the dtype `wire`. With "int8", each block has a scale.

    >>> codec = Codec("int8")
    >>> message = codec.encode(np.float32([127, 0.4, -2]))
    >>> message.nbytes, codec.decode(message)[:4].tolist()
    (260, [127.0, 0.0, -2.0, 0.0])
    """

    wire: str

    @property
    def wide(self) -> np.dtype:
        """The dtype of decoded values."""
        return np.dtype(np.float64 if self.wire == "float64" else np.float32)

    @property
    def block(self) -> np.dtype:
        """The layout of one block."""
        values = "values", getattr(ml_dtypes, self.wire, self.wire), (BLOCK,)
        return np.dtype([("scale", "<f4"), values] if self.wire == "int8" else [values])

    def entries(self, size: int) -> int:
        """Returns the number of values in a message of `size` bytes."""
        return size // self.block.itemsize * BLOCK

    def encode(self, x: np.ndarray) -> np.ndarray:
        """Returns the bytes of a flat array, which is padded with zeros to whole blocks."""
        rows = np.pad(x.astype(self.wide, copy=False), (0, -x.size % BLOCK)).reshape(-1, BLOCK)
        blocks = np.empty(len(rows), self.block)
        with np.errstate(invalid="ignore", over="ignore"):  # Such a block decodes to NaN or ∞.
            if self.wire == "int8":
                blocks["scale"] = scales = np.abs(rows).max(1) / LARGEST
                rows = np.rint(rows / np.where(scales > 0, scales, 1)[:, np.newaxis])
                rows = np.clip(rows, -LARGEST, LARGEST)
            blocks["values"] = rows
        return blocks.view(np.uint8)

    def decode(self, message: np.ndarray | bytes) -> np.ndarray:
        """Returns the flat array in any number of whole blocks."""
        blocks = np.frombuffer(message, self.block)
        rows = blocks["values"].astype(self.wide)
        if self.wire == "int8":
            with np.errstate(invalid="ignore", over="ignore"):
                rows *= blocks["scale"][:, np.newaxis]
        return rows.reshape(-1)
