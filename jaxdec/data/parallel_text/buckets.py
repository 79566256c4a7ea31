"""Batches sentence pairs by length, to limit both padding and the number of compiled shapes."""

from collections.abc import Sequence
from typing import NamedTuple, SupportsIndex

import jax
import numpy as np

from jaxdec.data.dataset import Batch, Dealt, Redealt, Reshuffled, abstract_batch
from jaxdec.data.parallel_text.sentence_pairs import SentencePairs
from jaxdec.data.ranges import Ranges


class BatchShape(NamedTuple):
    """The shape of one node's batch: its number of sentence pairs and their padded lengths."""

    rows: int
    source: int  # padded length in tokens
    target: int


class BucketedNodeBatches:
    """Maps a step number to a length-bucketed batch with a leading node axis.

    Each batch is a pure function of (seed, step), so there is no state to checkpoint. Sentence
    pairs are bucketed by the length of their longer sentence, with boundaries that minimize
    padding. In each step all nodes use the same bucket, and therefore the same entry of `shapes`.

    An epoch has `steps_per_epoch` steps, which visit the buckets in random order. A bucket of e
    examples gets ⌈e / b⌉ of these steps, where b is its batch size in pairs, summed over all nodes.
    Within a bucket, a node cycles through its own examples and reshuffles after each pass; a batch
    may span two passes. A node sees each example about once per epoch, or more often if it holds
    few examples of that bucket. If `parts` is a `Redealt`, the nodes take turns on all examples of
    a bucket.

    Args:
      examples: the training split.
      parts: one array of example indices per node.
      tokens: the token budget of one node's batch: the number of pairs times the padded source or
        target length, whichever is longer.
      seed: the shuffle seed.
      steps: the number of batches.
      buckets: the maximum number of batch shapes. The training step is compiled once for each
        combination of batch shape and mixing matrix.
      nodes: the nodes to make batches for; None means all.
      accumulate: the number of microbatches. The number of sentence pairs in a node's batch is a
        multiple of `accumulate`.

    Raises:
      ValueError: the longest example exceeds `tokens`, or a node has no examples in some bucket.

    >>> from jaxdec.data.parallel_text.sentence_pairs import Texts
    >>> texts = Texts.of([[5, 3], [5, 6, 3], [5, 3], [5, 6, 5, 6, 5, 6, 3]] * 10)
    >>> pairs = SentencePairs(texts, texts, shape=(7, 7))
    >>> parts = [np.arange(20), np.arange(20, 40)]
    >>> batches = BucketedNodeBatches(pairs, parts, tokens=15, seed=0, steps=100, buckets=2)
    >>> batches.shapes
    (BatchShape(rows=5, source=3, target=3), BatchShape(rows=2, source=7, target=7))
    >>> batches.bucket(0), batches[0]["labels"].shape
    (1, (2, 2, 7))
    >>> batches.steps_per_epoch, f"{batches.real_tokens / batches.padded_tokens:.3f}"
    (6, '0.885')
    """

    def __init__(
        self,
        examples: SentencePairs,
        parts: Sequence[np.ndarray],
        tokens: int,
        seed: int,
        steps: int,
        buckets: int = 4,
        nodes: Sequence[int] | None = None,
        accumulate: int = 1,
    ):
        self._examples = examples
        self._seed = seed
        self._steps = steps
        self._nodes = range(len(parts)) if nodes is None else nodes
        self._all_nodes = len(parts)
        used = np.concatenate(parts)
        sources, targets = examples.sources.lengths, examples.targets.lengths
        longer = np.maximum(sources, targets)
        bounds = least_padding(longer[used], buckets)
        if tokens < accumulate * bounds[-1]:
            parts_of = f" in each of {accumulate=} microbatches" if accumulate > 1 else ""
            raise ValueError(
                f"the limit {tokens=} per node is too low for the longest example{parts_of}; "
                f"increase batch_size so that each node has at least {accumulate * bounds[-1]} "
                "tokens"
            )
        bucket = np.full(len(examples), -1)
        bucket[used] = np.searchsorted(bounds, longer[used])
        members = [np.flatnonzero(bucket == b) for b in range(len(bounds))]
        self.shapes = tuple(
            BatchShape(
                tokens // (accumulate * bound) * accumulate,
                int(sources[chosen].max()),
                int(targets[chosen].max()),
            )
            for bound, chosen in zip(bounds, members, strict=True)
        )
        self._bucket_of = bucket
        self._offsets = np.zeros(len(bounds), int)  # See `deal`.
        by_bucket = self._streams_of(parts)
        self._streams: Sequence[Sequence[Reshuffled | Dealt]] = by_bucket
        for bound, streams in zip(bounds, by_bucket, strict=True):
            for node, stream in enumerate(streams):
                if len(stream.pool) == 0:
                    raise ValueError(
                        f"node {node} has no example for the bucket of up to {bound} tokens; use "
                        f"fewer buckets (now {buckets=}), or set data.partition='iid'"
                    )
        self._bucket_steps = [
            -(-len(chosen) // (len(parts) * shape.rows))
            for chosen, shape in zip(members, self.shapes, strict=True)
        ]
        self._means = [float((sources[chosen] + targets[chosen]).mean()) for chosen in members]
        self._order: tuple[int, np.ndarray] = (-1, np.empty(0, int))  # cached for one epoch
        if isinstance(parts, Redealt):
            self.deal(parts, step=0, rows=[0] * len(bounds))

    def __len__(self) -> int:
        return self._steps

    def __getitem__(self, step: SupportsIndex) -> Batch:
        bucket, visits = self._locate(int(step))
        rows, *shape = self.shapes[bucket]
        streams = [self._streams[bucket][node] for node in self._nodes]
        chosen = [stream.take(int(visits[bucket]) * rows, rows) for stream in streams]
        batch = self._examples.take(np.concatenate(chosen), shape=(shape[0], shape[1]))
        return jax.tree.map(lambda x: x.reshape(len(chosen), rows, *x.shape[1:]), batch)

    @property
    def distinct_shapes(self) -> int:
        return len(self.shapes)

    def abstract(self, shape: int = 0) -> Batch:
        rows, source, target = self.shapes[shape]
        none = self._examples.take(np.empty(0, int), shape=(source, target))
        return abstract_batch(none, rows)

    def rows_before(self, step: int) -> tuple[int, ...]:
        """Returns, per bucket, the rows that all nodes take before the batch of `step`."""
        per_step = [self._all_nodes * shape.rows for shape in self.shapes]
        return tuple((self._offsets + self._locate(step)[1] * per_step).tolist())

    def deal(
        self,
        parts: Sequence[np.ndarray],
        step: int,
        rows: Sequence[int],
        left_out: Sequence[Ranges] = (),
    ) -> None:
        """Like `NodeBatches.deal`."""
        nodes = self._all_nodes
        self._offsets += np.subtract(rows, self.rows_before(step))
        left_out = left_out or [()] * len(rows)
        self._streams = [
            [Dealt(streams, self._offsets[b] + node, nodes, left_out[b]) for node in range(nodes)]
            for b, streams in enumerate(self._streams_of(parts))
        ]

    def _streams_of(self, parts: Sequence[np.ndarray]) -> list[list[Reshuffled]]:
        """Returns, for each bucket, the sequence of each part's examples."""
        if isinstance(parts, Redealt):
            parts = [parts.stream.pool]
        return [
            [
                Reshuffled(np.sort(part[self._bucket_of[part] == b]), (self._seed, b, node))
                for node, part in enumerate(parts)
            ]
            for b in range(len(self.shapes))
        ]

    def bucket(self, step: int) -> int:
        """Returns the index in `shapes` of the batch for `step`."""
        return self._locate(step)[0]

    @property
    def steps_per_epoch(self) -> int:
        return sum(self._bucket_steps)

    @property
    def padded_tokens(self) -> float:
        """Like `real_tokens`, with the padding."""
        padded = np.dot(self._rows, [shape.source + shape.target for shape in self.shapes])
        return float(padded / (2 * self.steps_per_epoch))

    @property
    def real_tokens(self) -> float:
        """The tokens without padding in a node's batch, averaged over steps and both languages."""
        return float(np.dot(self._rows, self._means) / (2 * self.steps_per_epoch))

    @property
    def _rows(self) -> list[int]:
        """The number of sentence pairs that a node takes from each bucket in an epoch."""
        return [n * shape.rows for n, shape in zip(self._bucket_steps, self.shapes, strict=True)]

    def _locate(self, step: int) -> tuple[int, np.ndarray]:
        """Returns the bucket used at `step`, and how many earlier steps used each bucket."""
        epoch, within = divmod(step, self.steps_per_epoch)
        cached, order = self._order  # Another prefetching thread may replace it.
        if cached != epoch:
            every = np.repeat(np.arange(len(self.shapes)), self._bucket_steps)
            order = np.random.default_rng([self._seed, epoch]).permutation(every)
            self._order = epoch, order
        visits = np.bincount(order[:within], minlength=len(self.shapes))
        return int(order[within]), epoch * np.array(self._bucket_steps) + visits


def least_padding(lengths: np.ndarray, buckets: int) -> list[int]:
    """Groups `lengths` into at most `buckets` buckets, so that the total padding is smallest.

    Returns the largest length in each bucket.

    >>> least_padding(np.array([2, 2, 2, 3, 9, 9, 10]), 2)
    [3, 10]
    """
    values, counts = np.unique(lengths, return_counts=True)
    until = np.concatenate([[0], np.cumsum(counts)])
    # Dynamic programming: cost[j] is the padded size of all texts with one of the j shortest
    # lengths. Each iteration adds a bucket, and `cuts` records its best start for each j.
    cost = np.concatenate([[0.0], until[1:] * values])
    cuts = []
    for _ in range(min(buckets, len(values)) - 1):
        added = (until[1:] - until[:-1, np.newaxis]) * values
        start = np.arange(len(values))
        total = np.where(start[:, np.newaxis] <= start, cost[:-1, np.newaxis] + added, np.inf)
        cuts.append(total.argmin(axis=0))
        cost = np.concatenate([[0.0], total.min(axis=0)])
    bounds = [len(values)]
    for cut in reversed(cuts):
        if bounds[-1] > 0:
            bounds.append(int(cut[bounds[-1] - 1]))
    return [int(values[bound - 1]) for bound in reversed(bounds) if bound > 0]
