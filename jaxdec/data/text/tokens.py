"""Cuts token streams into sequences for language modelling."""

from collections.abc import Sequence

import numpy as np

from jaxdec.data.dataset import Batch, IndexableSplit


class TokenShards:
    """Several token arrays, indexed as if they were concatenated. They stay on disk.

    >>> TokenShards([np.array([5, 6]), np.array([7])])[np.array([2, 0])].tolist()
    [7, 5]
    """

    def __init__(self, arrays: Sequence[np.ndarray]):
        self._arrays = arrays
        self.ends = np.cumsum([len(array) for array in arrays])

    def __getitem__(self, positions: np.ndarray) -> np.ndarray:
        tokens = np.empty(positions.shape, np.int32)
        shards = np.searchsorted(self.ends, positions, side="right")
        for shard in np.unique(shards):
            inside = shards == shard
            tokens[inside] = self._arrays[shard][positions[inside] - self.ends[shard]]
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
        self._tokens = tokens
        self._span = np.arange(context + 1)
        self._starts = np.repeat(begins, counts) + within * context
        self.groups = np.repeat(np.arange(len(ends)), counts)

    def __len__(self) -> int:
        return len(self._starts)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        del rng  # text is not augmented
        window = self._tokens[self._starts[indices][:, None] + self._span].astype(np.int32)
        return {"inputs": window[:, :-1], "labels": window[:, 1:]}
