"""Packs sentence pairs into rows of one length, so that little of a batch is padding."""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jaxdec.data.dataset import Batch, Redealt
from jaxdec.data.parallel_text.sentence_pairs import PAD, SentencePairs

_CHUNK = 2**15  # This many pairs are packed at a time, so that the time is linear in their number.
_ROWS_PER_PAIR = 8  # One turn deals a pair to the emptiest eighth of the rows.


class PairRows(NamedTuple):
    """Says which pairs share a row."""

    members: np.ndarray  # int [pairs]; their indices, row after row
    edges: np.ndarray  # int [rows + 1]; row r holds members[edges[r] : edges[r + 1]]
    parts: list[range]  # the rows of each part of the data


class Packer:
    """Packs a split into rows that have `length` tokens for each language.

    Raises:
      ValueError: a sentence is longer than a row.

    >>> from jaxdec.data.parallel_text.sentence_pairs import Texts
    >>> pairs = SentencePairs(Texts.of([[5, 6, 3], [7, 3]]), Texts.of([[8, 3], [9, 3]]), (3, 2))
    >>> packer = Packer(pairs, length=6)
    >>> batch = packer.take(packer.rows([np.arange(2)]), np.array([0]))
    >>> batch["inputs"]["source"].tolist(), batch["inputs"]["source_segments"].tolist()
    ([[5, 6, 3, 7, 3, 0]], [[1, 1, 1, 2, 2, 0]])
    >>> batch["inputs"]["target"].tolist(), batch["labels"].tolist()
    ([[2, 8, 2, 9, 0, 0]], [[8, 3, 9, 3, -1, -1]])
    """

    def __init__(self, pairs: SentencePairs, length: int):
        longest = max(pairs.sources.lengths.max(), pairs.targets.lengths.max())
        if length < longest:
            raise ValueError(
                f"data.pack={length} is too short for the longest training sentence; set it to "
                f"{longest} or more"
            )
        self.length = length
        self._pairs = pairs
        self._latest: tuple[Sequence[np.ndarray], PairRows] | None = None

    def rows(self, parts: Sequence[np.ndarray]) -> PairRows:
        """Packs each node's pairs separately, or all together if `parts` is a `Redealt`."""
        latest = self._latest  # A run asks many times for the rows of the same parts.
        if latest is None or latest[0] is not parts:
            pools = [parts.stream.pool] if isinstance(parts, Redealt) else parts
            self._latest = latest = parts, self._packed(pools)
        return latest[1]

    def sizes(self, indices: np.ndarray) -> np.ndarray:
        """Returns the source and target lengths of the pairs at `indices`, [pairs, 2]."""
        sides = self._pairs.sources, self._pairs.targets
        return np.stack([side.lengths[indices] for side in sides], axis=1)

    def take(self, rows: PairRows, chosen: np.ndarray) -> Batch:
        """Like `SentencePairs.take`, for the rows with the numbers `chosen`.

        The inputs also have "source_segments" and "target_segments". They number the pairs of a row
        from 1, and are 0 on padding.
        """
        members = [rows.members[rows.edges[row] : rows.edges[row + 1]] for row in chosen]
        counts = np.array([len(each) for each in members])
        firsts = np.cumsum(counts) - counts
        numbers = 1 + np.arange(counts.sum()) - np.repeat(firsts, counts)
        indices = np.concatenate(members)
        sources, targets = self.sizes(indices).T
        apart = self._pairs.take(indices, shape=(sources.max(), targets.max()))

        def joined(padded: np.ndarray, lengths: np.ndarray, fill: int) -> np.ndarray:
            return in_rows(padded[_is_token(lengths, padded.shape[1])], lengths, fill)

        def in_rows(tokens: np.ndarray, lengths: np.ndarray, fill: int) -> np.ndarray:
            packed = np.full((len(chosen), self.length), fill, np.int32)
            packed[_is_token(np.add.reduceat(lengths, firsts), self.length)] = tokens
            return packed

        inputs = {
            "source": joined(apart["inputs"]["source"], sources, PAD),
            "target": joined(apart["inputs"]["target"], targets, PAD),
            "source_segments": in_rows(np.repeat(numbers, sources), sources, 0),
            "target_segments": in_rows(np.repeat(numbers, targets), targets, 0),
        }
        return {"inputs": inputs, "labels": joined(apart["labels"], targets, -1)}

    def _packed(self, pools: Sequence[np.ndarray]) -> PairRows:
        members, counts, ends = [], [], [0]
        for pool in pools:
            ends.append(ends[-1])
            chunks = -(-len(pool) // _CHUNK)
            # With a stride, each chunk has all lengths, even if the pool is sorted by them.
            for chunk in (pool[first::chunks] for first in range(chunks)):
                row_of = _assign_rows(self.sizes(chunk), self.length)
                members.append(chunk[np.argsort(row_of, kind="stable")])
                counts.append(np.bincount(row_of))
                ends[-1] += len(counts[-1])
        edges = np.cumsum(np.concatenate([[0], *counts]))
        return PairRows(
            np.concatenate(members), edges, [range(*x) for x in itertools.pairwise(ends)]
        )


def _is_token(lengths: np.ndarray, width: int) -> np.ndarray:
    return np.arange(width) < lengths[:, np.newaxis]


def _assign_rows(sizes_Px2: np.ndarray, length: int) -> np.ndarray:
    """Returns the row of each pair, given its source and target lengths.

    Each pass opens as many rows as the waiting pairs could fill, and deals these pairs, longest
    first, to the emptiest rows. A pair that does not fit waits for the next pass.
    """
    row_of = np.full(len(sizes_Px2), -1)
    waiting = np.argsort(-sizes_Px2.max(axis=1), kind="stable")
    while len(waiting):
        first_row = row_of.max() + 1
        count = -(-sizes_Px2[waiting].sum(axis=0).max() // length)
        used_Rx2 = np.zeros((count, 2), int)
        per_turn = max(1, count // _ROWS_PER_PAIR)
        for pairs in np.split(waiting, range(per_turn, len(waiting), per_turn)):
            rows = np.argsort(np.maximum(*used_Rx2.T), kind="stable")[: len(pairs)]
            # To fill both languages, a row with more source tokens gets a pair with fewer.
            rows = rows[np.argsort(np.subtract(*used_Rx2[rows].T), kind="stable")]
            pairs = pairs[np.argsort(-np.subtract(*sizes_Px2[pairs].T), kind="stable")]
            fits = (used_Rx2[rows] + sizes_Px2[pairs]).max(axis=1) <= length
            used_Rx2[rows[fits]] += sizes_Px2[pairs[fits]]
            row_of[pairs[fits]] = first_row + rows[fits]
        waiting = waiting[row_of[waiting] < 0]
    return row_of
