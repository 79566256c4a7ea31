"""Seeds many NumPy generators at once, with the same result as `numpy.random.default_rng`.

Seeding takes ten times as long as shuffling a small dataset, which a thousand nodes may each do in
every step. NumPy guarantees that the output of its `SeedSequence` never changes.
"""

import itertools
from collections.abc import Callable, Sequence

import numpy as np
from numpy.random.bit_generator import ISeedSequence


class Seeded(ISeedSequence):
    """A seed for `default_rng` that is already hashed to a row of `states`."""

    def __init__(self, state: np.ndarray):
        self._state = state

    def generate_state(self, n_words: int, dtype: object = None) -> np.ndarray:
        return self._state


def states(prefix: Sequence[int], last: np.ndarray) -> np.ndarray:
    """Returns `SeedSequence([*prefix, x]).generate_state(4, numpy.uint64)` for each x in `last`.

    All numbers must fit 32 bits, and `prefix` holds at most three.

    >>> rng = np.random.default_rng(Seeded(states([7, 1], np.arange(5))[3]))
    >>> rng.random() == np.random.default_rng([7, 1, 3]).random()
    True
    """
    words = np.zeros((4, len(last)), np.uint32)
    words[: len(prefix) + 1] = np.broadcast_arrays(*prefix, last)
    hashed = _hasher(0x43B0D7E5, 0x931E8875)
    pool = list(map(hashed, words))
    for source, target in itertools.permutations(range(4), 2):
        mixed = 0xCA01F9DD * pool[target] - 0x4973F715 * hashed(pool[source])
        pool[target] = mixed ^ mixed >> 16
    halves = np.stack(list(map(_hasher(0x8B51F9DD, 0x58F38DED), pool * 2)), axis=1, dtype="<u4")
    return halves.view("<u8").astype(np.uint64)


def _hasher(constant: int, multiplier: int) -> Callable[[np.ndarray], np.ndarray]:
    def hashed(x: np.ndarray) -> np.ndarray:
        nonlocal constant
        x, constant = x ^ constant, constant * multiplier % 2**32
        x = x * constant
        return x ^ x >> 16

    return hashed
