"""Tokenized sentence pairs, and their conversion to padded batches."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import numpy as np

from jaxdec.data.dataset import IndexableSplit

PAD, UNKNOWN, BEGIN, END = range(4)


@dataclasses.dataclass(frozen=True)
class Texts:
    """Token sequences of varying length, concatenated in one array.

    >>> texts = Texts.of([[5, 6, 3], [7, 3]])
    >>> texts.padded(np.array([1, 0]), 4, fill=0).tolist()
    [[7, 3, 0, 0], [5, 6, 3, 0]]
    """

    tokens: np.ndarray  # uint16
    lengths: np.ndarray  # int [texts]

    @classmethod
    def of(cls, texts: Sequence[Sequence[int]]) -> "Texts":
        lengths = np.array([len(text) for text in texts], np.int64)
        tokens = np.fromiter((token for text in texts for token in text), np.uint16, lengths.sum())
        return cls(tokens, lengths)

    @functools.cached_property
    def starts(self) -> np.ndarray:
        return np.cumsum(self.lengths) - self.lengths

    def __getitem__(self, index: int) -> np.ndarray:
        return self.tokens[self.starts[index] :][: self.lengths[index]].astype(np.int32)

    def padded(self, indices: np.ndarray, length: int, fill: int) -> np.ndarray:
        """Returns the sequences at `indices` as int32 [len(indices), length], padded by `fill`."""
        columns = np.arange(length)
        inside = columns < self.lengths[indices, np.newaxis]
        places = np.where(inside, self.starts[indices, np.newaxis] + columns, 0)
        return np.where(inside, self.tokens[places], np.int32(fill))


@dataclasses.dataclass(frozen=True)
class SentencePairs(IndexableSplit):
    """One split of a translation dataset. Each sentence ends with the END token.

    In the example, the ids 0, 2 and 3 are PAD, BEGIN and END. `shape` holds the padded source and
    target lengths, and the label -1 marks padding.

    >>> pairs = SentencePairs(Texts.of([[5, 3]]), Texts.of([[6, 7, 3]]), shape=(3, 4))
    >>> batch = pairs.take(np.array([0]))
    >>> batch["inputs"]["source"].tolist(), batch["inputs"]["target"].tolist()
    ([[5, 3, 0]], [[2, 6, 7, 0]])
    >>> batch["labels"].tolist()
    [[6, 7, 3, -1]]
    """

    sources: Texts
    targets: Texts
    shape: tuple[int, int]  # the default padded lengths of the source and the target

    def __len__(self) -> int:
        return len(self.sources.lengths)

    @property
    def groups(self) -> np.ndarray:
        """The length of each source sentence. Non-IID partitioning groups examples by length."""
        return self.sources.lengths

    def take(
        self,
        indices: np.ndarray,
        rng: np.random.Generator | None = None,
        shape: tuple[int, int] | None = None,
    ) -> dict[str, Any]:
        """Returns the examples at `indices`, padded to `shape`.

        Args:
          indices: int [k].
          rng: unused; nothing is augmented.
          shape: the padded source and target lengths (S, T), which must fit these examples.

        Returns:
          A dict. "inputs" is {"source": int32 [k, S], "target": int32 [k, T]}, padded with PAD; the
          target starts with BEGIN. "labels" is int32 [k, T], the next target token at each
          position, or −1 for padding.
        """
        del rng
        source_length, target_length = shape or self.shape
        labels = self.targets.padded(indices, target_length, fill=-1)
        begin = np.full((len(indices), 1), BEGIN, np.int32)
        target = np.where(labels < 0, np.int32(PAD), np.hstack([begin, labels[:, :-1]]))
        source = self.sources.padded(indices, source_length, fill=PAD)
        return {"inputs": {"source": source, "target": target}, "labels": labels}


class HeldOutPairs(SentencePairs):
    """A split whose sentences may exceed `shape`. Only the batches that hold those are longer.

    Their length is doubled until they fit, so that few shapes have to be compiled.
    """

    varies_in_shape = True  # A resumed run does not compare the padding.

    def take(
        self,
        indices: np.ndarray,
        rng: np.random.Generator | None = None,
        shape: tuple[int, int] | None = None,
    ) -> dict[str, Any]:
        def fitting(texts: Texts, length: int) -> int:
            while length < texts.lengths[indices].max(initial=0):
                length = min(2 * length, int(texts.lengths.max()))
            return length

        source, target = shape or self.shape
        shape = fitting(self.sources, source), fitting(self.targets, target)
        return super().take(indices, rng, shape)
