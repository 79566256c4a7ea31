"""Batches rows of packed sentence pairs, which all have one shape."""

import functools
from collections.abc import Sequence
from typing import SupportsIndex

import jax
import numpy as np

from jaxdec.data.dataset import Batch, Dealt, Reshuffled, abstract_batch
from jaxdec.data.parallel_text.packed_pairs import Packer, PairRows
from jaxdec.data.ranges import Ranges


class PackedNodeBatches:
    """Like `BucketedNodeBatches`, but a node cycles through the rows that its pairs fill.

    A node takes the number of rows that is nearest to its `tokens`, among the multiples of
    `accumulate`. The pairs are packed only once a batch or a count needs their rows.

    Raises:
      ValueError: that number is 0.
    """

    distinct_shapes = 1

    def __init__(
        self,
        packer: Packer,
        parts: Sequence[np.ndarray],
        tokens: int,
        seed: int,
        steps: int,
        nodes: Sequence[int] | None = None,
        accumulate: int = 1,
    ):
        least = accumulate * packer.length
        self._size = (2 * tokens + least) // (2 * least) * accumulate  # A half is rounded up.
        if self._size == 0:
            raise ValueError(
                f"batch_size gives each node {tokens} tokens, but a node needs {accumulate} × "
                f"data.pack={packer.length}, a row for each microbatch and device; set batch_size="
                f"{least * len(parts)}"
            )
        self.padded_tokens = self._size * packer.length  # In a node's batch, per language.
        self._packer = packer
        self._seed = seed
        self._steps = steps
        self._nodes = np.array(range(len(parts)) if nodes is None else nodes)
        self._all_nodes = len(parts)
        self._parts = parts
        self._offset = 0  # See `deal`.
        self._left_out: Ranges = ()

    def __len__(self) -> int:
        return self._steps

    def __getitem__(self, step: SupportsIndex) -> Batch:
        rows, order = self._order
        chosen = order.take(int(step) * self._size, self._size)
        batch = self._packer.take(rows, chosen.ravel())
        return jax.tree.map(lambda x: x.reshape(*chosen.shape, -1), batch)

    def abstract(self, shape: int = 0) -> Batch:
        del shape
        one_pair = PairRows(members=np.array([0]), edges=np.array([0, 1]), parts=[])
        return abstract_batch(self._packer.take(one_pair, np.array([0])), self._size)

    def rows_before(self, step: int) -> tuple[int, ...]:
        """Like `NodeBatches.rows_before`."""
        return (self._offset + step * self._all_nodes * self._size,)

    def deal(
        self,
        parts: Sequence[np.ndarray],
        step: int,
        rows: Sequence[int],
        left_out: Sequence[Ranges] = ((),),
    ) -> None:
        """Like `NodeBatches.deal`. The rows are those that the pairs of `parts` fill."""
        self._offset += rows[0] - self.rows_before(step)[0]
        self._parts = parts
        self._left_out = left_out[0]
        vars(self).pop("_order", None)

    @property
    def steps_per_epoch(self) -> float:
        rows, _ = self._order
        return sum(map(len, rows.parts)) / (self._all_nodes * self._size)

    @property
    def real_tokens(self) -> float:
        """The tokens without padding in a node's batch, averaged over steps and both languages."""
        rows, _ = self._order
        pairs = (rows.members[rows.edges[x.start] : rows.edges[x.stop]] for x in rows.parts)
        tokens = np.array([self._packer.sizes(each).sum() / 2 for each in pairs])
        return self._size * float(np.mean(tokens / [len(x) for x in rows.parts]))

    @functools.cached_property
    def _order(self) -> tuple[PairRows, Dealt]:
        rows = self._packer.rows(self._parts)
        streams = [Reshuffled(np.array(x), (self._seed, i)) for i, x in enumerate(rows.parts)]
        offsets = self._offset + self._nodes[:, np.newaxis]
        return rows, Dealt(streams, offsets, self._all_nodes, self._left_out)
