"""Cuts token streams into sequences for language modelling."""

import functools
from collections.abc import Sequence

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxdec.data.dataset import Batch, IndexableSplit

_PIECE = 2**27  # The tokens that are read from a file at a time, on their way to a device.


class TokenShards:
    """Several token arrays, indexed as if they were concatenated. They stay on disk.

    >>> TokenShards([np.array([5, 6]), np.array([7])])[np.array([2, 0])].tolist()
    [7, 5]
    """

    def __init__(self, arrays: Sequence[np.ndarray]):
        self.arrays = arrays
        self.ends = np.cumsum([len(array) for array in arrays])

    def __getitem__(self, positions: np.ndarray) -> np.ndarray:
        tokens = np.empty(positions.shape, np.int32)
        shards = np.searchsorted(self.ends, positions, side="right")
        for shard in np.unique(shards):
            inside = shards == shard
            tokens[inside] = self.arrays[shard][positions[inside] - self.ends[shard]]
        return tokens


class Windows(IndexableSplit):
    """Fixed-length sequences from a token stream.

    The attribute `groups` holds the index of each sequence's source file. Non-IID partitions use it
    to assign sequences to nodes.

    The inputs are `context` tokens, and the labels are the next token at each position. Sequences
    neither overlap nor cross file boundaries, so nodes with different files share no text. The
    remainder at the end of each file is dropped.

    Args:
      tokens: the concatenated tokens of all files.
      ends: the end offset of each file in `tokens`.
      context: the sequence length.

    >>> windows = Windows(np.arange(10), ends=np.array([5, 10]), context=2)
    >>> windows.groups
    array([0, 0, 1, 1])
    >>> windows.take(np.array([3]))
    {'inputs': array([[7, 8]], dtype=int32), 'labels': array([[8, 9]], dtype=int32)}
    """

    report = ""  # A line for the start of a run.

    def __init__(self, tokens: np.ndarray | TokenShards, ends: np.ndarray, context: int):
        begins = np.concatenate([[0], ends[:-1]])
        counts = np.maximum(ends - begins - 1, 0) // context
        within = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)
        self._tokens, self._ends = tokens, ends
        self._span = np.arange(context + 1)
        self._starts = np.repeat(begins, counts) + within * context
        self.groups = np.repeat(np.arange(len(ends)), counts)

    def __len__(self) -> int:
        return len(self._starts)

    @functools.cached_property
    def pieces(self) -> list[np.ndarray]:
        """All sequences in order, as views of the files with the shape [some, context + 1]."""
        tokens, length = self._tokens, len(self._span)
        if isinstance(tokens, TokenShards):
            files = tokens.arrays
        else:
            files = np.split(tokens, self._ends[:-1])
        rows = (sliding_window_view(x, length)[:: length - 1] for x in files if len(x) >= length)
        most = max(1, _PIECE // length)
        return [x[first : first + most] for x in rows for first in range(0, len(x), most)]

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        del rng  # text is not augmented
        window = self._tokens[self._starts[indices][:, None] + self._span].astype(np.int32)
        return {"inputs": window[:, :-1], "labels": window[:, 1:]}
