"""Lossless compression of messages, for links that are slower than the compressor.

A model's weights have similar magnitudes, so their exponents compress well. This saves about 15 %
of the bytes in float32 and 31 % in bfloat16. The Blosc library groups the exponent bytes together
before it compresses them.
"""

import numpy as np

from jaxdec.distributed.transport import chunks


class Compressor:
    """Compresses arrays losslessly to bytes for sending, and decompresses received bytes.

    >>> row = np.random.default_rng(0).normal(size=100_000).astype(np.float32)
    >>> compressor = Compressor()
    >>> message = compressor.compress(row)
    >>> np.array_equal(compressor.restore(message, row), row), round(compressor.share, 2)
    (True, 0.85)
    """

    def __init__(self) -> None:
        import blosc2

        blosc2.set_releasegil(True)  # The communication thread must keep running.
        self._blosc2 = blosc2
        self._raw_bytes, self._compressed_bytes = 0, 0

    @property
    def share(self) -> float:
        """The compressed size of all messages so far, as a fraction of their original size."""
        return self._compressed_bytes / self._raw_bytes if self._raw_bytes else 1.0

    def compress(self, row: np.ndarray) -> np.ndarray:
        """Compresses a flat array, and returns the bytes."""
        frames = [
            self._blosc2.compress2(
                chunk,
                typesize=row.itemsize,
                codec=self._blosc2.Codec.ZSTD,
                clevel=1,
                filters=[self._blosc2.Filter.SHUFFLE],
                nthreads=1,
            )
            for chunk in chunks(row, row.nbytes)  # Blosc's limit is 2 GiB.
        ]
        self._raw_bytes += row.nbytes
        self._compressed_bytes += sum(map(len, frames))
        return np.frombuffer(frames[0] if len(frames) == 1 else b"".join(frames), np.uint8)

    def restore(self, message: np.ndarray, like: np.ndarray) -> np.ndarray:
        """Decompresses the bytes in `message` into an array with the shape and dtype of `like`.

        Any bytes after the end of the compressed data are ignored.
        """
        row = np.empty_like(like)
        for chunk in chunks(row, row.nbytes) if row.size else ():
            self._blosc2.decompress2(message, dst=chunk)
            _, length, _ = self._blosc2.get_cbuffer_sizes(message)
            message = message[length:]
        return row

    def longest(self, row: np.ndarray) -> np.ndarray:
        """Returns a buffer that can hold the compressed form of the array `row`.

        The buffer is large enough even if the data turns out to be incompressible.
        """
        overhead = self._blosc2.MAX_OVERHEAD * len(chunks(row, row.nbytes))
        return np.empty(row.nbytes + overhead, np.uint8)
