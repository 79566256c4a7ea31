"""One fragment of an exact average on the host: its encoding, and DiLoCo's outer step.

Everything is elementwise NumPy on pieces that fit the cache. A compiler would fuse the outer step
differently for each kind of hardware, and the peers' anchors have to stay equal to the bit.
"""

import itertools
import math
from collections.abc import Iterable, Iterator
from typing import BinaryIO

import numpy as np

from jaxdec._arrays import mapped_zeros
from jaxdec.contrib.peers.engine.replica import sum_of_squares
from jaxdec.contrib.peers.protocol.dense import BLOCK, DenseCodec, chunks
from jaxdec.contrib.peers.protocol.learner import Arrays, OuterStep

_quiet = np.errstate(invalid="ignore", over="ignore")  # An update that is not finite is left out.


class DenseFragment:
    """Holds what a peer has not sent of a fragment, and changes its anchor and momentum in place.

    The arrays that its methods take are laid out like an update, in which every span begins with a
    new block.

    Args:
      codec: The format of updates.
      anchors: A flat view of each span of the anchor z.
      momenta: The same for the outer momentum.
      rate: The outer learning rate.

    Attributes:
      places: The entries of each span in an update.
      entries: The length of an update.
    """

    def __init__(self, codec: DenseCodec, anchors: Arrays, momenta: Arrays, rate: float):
        self._codec = codec
        self._anchors = anchors
        self._momenta = momenta
        self._rate = rate
        self._unsent: np.ndarray | None = None
        sizes = [x.size for x in self._anchors]
        *starts, self.entries = itertools.accumulate((x + -x % BLOCK for x in sizes), initial=0)
        self.places = [slice(at, at + size) for at, size in zip(starts, sizes, strict=True)]

    def _pieces(self) -> Iterator[tuple[slice, np.ndarray, np.ndarray]]:
        """Yields the place in an update, the anchor and the momentum of one piece after another."""
        for place, z, m in zip(self.places, self._anchors, self._momenta, strict=True):
            for at in chunks(z.size):
                yield slice(place.start + at.start, place.start + at.stop), z[at], m[at]

    def _errors(self) -> np.ndarray:
        if self._unsent is None:
            self._unsent = mapped_zeros(self.entries, self._codec.wide)
        return self._unsent

    @_quiet
    def encode(self, x: np.ndarray, file: BinaryIO) -> float:
        """Writes z − x + e, keeps its rounding error as e, and turns `x` into z − x.

        Returns:
          The norm of z − x.
        """
        codec = self._codec
        unsent = self._errors() if codec.is_lossy else self._unsent
        total = 0.0
        for at, z, _ in self._pieces():
            update = np.subtract(z, x[at], out=x[at])
            if not math.isfinite(squares := sum_of_squares(update)):
                np.copyto(update, z, where=np.isinf(update))  # A mask holds ∞, and its anchor 0.
                squares = sum_of_squares(update)
            total += squares
            if unsent is not None:
                update = np.add(unsent[at], update, out=unsent[at])
            file.write((message := codec.encode(update)).data)
            if codec.is_lossy:
                update -= codec.decode(message)[: update.size]
        if not codec.is_lossy:
            self._unsent = None
        return math.sqrt(total)

    def drop_unsent(self) -> None:
        """Sets e to 0."""
        self._unsent = None

    @_quiet
    def add_unsent(self, parts: Iterable[tuple[int, np.ndarray]]) -> None:
        """Adds arrays to e, each from a given entry on."""
        for start, values in parts:
            self._errors()[start : start + values.size] += values

    @_quiet
    def add_change(self, step: OuterStep, x: np.ndarray, sign: int = 1) -> None:
        """Adds to `x` what `take` would add to the anchor before the last round, up to rounding.

        That is −η ((1 + μ) d + μ² m). With `sign=-1`, it is subtracted.
        """
        mu = step.momentum
        for at, _, m in self._pieces():
            d = step.mean.values(step.start + at.start, step.start + at.stop)
            d += mu**2 / (1 + mu) * m
            d *= sign * self._rate * (1 + mu)
            x[at] -= d

    def take(self, step: OuterStep) -> Iterator[np.ndarray]:
        """Takes the outer step, and yields each piece of the anchor while it is in the cache."""
        for at, z, m in self._pieces():
            with np.errstate(invalid="ignore", over="ignore"):
                d = step.mean.values(step.start + at.start, step.start + at.stop)
                m *= step.momentum
                m += d
                if not step.is_last:
                    d += step.momentum * m
                    d *= self._rate
                z -= d
            yield z
