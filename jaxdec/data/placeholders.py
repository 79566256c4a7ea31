"""All-zero placeholder datasets, for compiling a training step without the real data."""

import dataclasses

import numpy as np

from jaxdec.data.dataset import ArrayExamples, Batch, Dataset
from jaxdec.data.packing import MAX_DEFAULT_CONTEXT, Tokens, pack
from jaxdec.data.parallel_text.sentence_pairs import SentencePairs, Texts
from jaxdec.data.parallel_text.translation import LONGEST, PairsDataset


@dataclasses.dataclass(frozen=True)
class Outline:
    """The shapes and sizes of a dataset."""

    train: int  # the number of examples; approximate for text, where it depends on the context
    test: int
    groups: int  # classes, or source files
    shape: tuple[int, ...] = ()  # the image shape, or the default context length for text
    vocabulary: int | None = None  # None for images; 0 means that data.vocabulary sets it
    is_cropped: bool = False  # See `Dataset`.

    def dataset(
        self, context: int | None = None, vocabulary: int | None = None, crop: int | None = None
    ) -> Dataset:
        """Returns an all-zero dataset with the shapes and sizes that this object describes.

        If given, `context` sets the sequence length, and `crop` the side length of training images.
        `vocabulary` is the number of token ids, for a dataset that does not fix that number.
        """
        is_text = self.vocabulary is not None
        shape = self.shape if context is None else (context,)
        classes = self.vocabulary or vocabulary or self.groups
        cropped = shape if crop is None else (crop, crop, *shape[2:])
        train, test = (
            BlankExamples(count, self.groups, each, is_text)
            for count, each in ((self.train, cropped), (self.test, shape))
        )
        return Dataset(train, test, shape, classes, is_cropped=self.is_cropped)


@dataclasses.dataclass(frozen=True)
class PairsOutline:
    """The sizes of a translation dataset, with log-normally distributed sentence lengths."""

    train: int  # pairs
    test: int
    vocabulary: int
    median: int  # the median sentence length in tokens
    spread: float  # the standard deviation of the log of the source length

    def dataset(self) -> PairsDataset:
        """Returns a placeholder dataset with all-zero tokens.

        The sentence lengths are drawn at random with a fixed seed.
        """
        rng = np.random.default_rng(0)
        train, test = (self._pairs(count, rng) for count in (self.train, self.test))
        return PairsDataset(train, test, input_shape=train.shape, classes=self.vocabulary)

    def _pairs(self, count: int, rng: np.random.Generator) -> SentencePairs:
        source = rng.normal(np.log(self.median), self.spread, count)
        target = source + rng.normal(0, 0.2, count)
        sides = [np.exp(log).astype(int).clip(2, LONGEST) for log in (source, target)]
        zeros = [Texts(np.broadcast_to(np.uint16(0), lengths.sum()), lengths) for lengths in sides]
        return SentencePairs(zeros[0], zeros[1], (int(sides[0].max()), int(sides[1].max())))


@dataclasses.dataclass(frozen=True)
class PackedOutline:
    """The numbers of rows in a dataset of packed examples."""

    train: int
    test: int

    def dataset(self, context: int = MAX_DEFAULT_CONTEXT) -> Dataset:
        """Returns a placeholder whose rows each hold one example, with a label at every token."""
        example = Tokens(np.zeros(context + 1, np.int32), np.ones(context + 1, bool))
        train, test = (pack([[example] * rows], context) for rows in (self.train, self.test))
        return Dataset(train, test, input_shape=(context,), classes=1)


OUTLINES: dict[str, Outline | PairsOutline | PackedOutline] = {
    "cifar10": Outline(50_000, 10_000, 10, (32, 32, 3)),
    "conversations": PackedOutline(1_000, 50),
    "digits": Outline(1_437, 360, 10, (8, 8)),
    "fashion_mnist": Outline(60_000, 10_000, 10, (28, 28, 1)),
    "imagenet2012": Outline(1_281_167, 50_000, 1000, (224, 224, 3), is_cropped=True),
    "python_help": Outline(1_700, 150, 70, (256,), vocabulary=256),
    "stdlib": Outline(40_000, 3_500, 500, (256,), vocabulary=256),
    "synthetic_pairs": PairsOutline(4_096, 128, vocabulary=16, median=6, spread=0.0),
    "tokens": Outline(1_000_000, 1_000, 1, (1024,), vocabulary=0),
    "trans_de_en": PairsOutline(15_672, 1_000, vocabulary=1_000, median=17, spread=0.44),
    "wmt14_en_de": PairsOutline(4_500_000, 3_003, vocabulary=37_000, median=24, spread=0.7),
    "wmt14_en_fr": PairsOutline(40_000_000, 3_003, vocabulary=32_000, median=24, spread=0.7),
}


class BlankExamples:
    """A split whose inputs and labels are all zero.

    >>> BlankExamples(4, 2, (8, 8), is_text=False).take(np.array([0, 3]))["inputs"].shape
    (2, 8, 8)
    """

    def __init__(self, count: int, groups: int, shape: tuple[int, ...], is_text: bool):
        self._shape = shape
        self._is_text = is_text
        self.groups = np.arange(count) % groups

    def __len__(self) -> int:
        return len(self.groups)

    @property
    def pixels(self) -> ArrayExamples:
        """The same examples as uint8."""
        return ArrayExamples(np.broadcast_to(np.uint8(0), (len(self), *self._shape)), self.groups)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        del rng
        inputs_shape = (len(indices), *self._shape)
        labels_shape = inputs_shape if self._is_text else inputs_shape[:1]
        inputs = np.zeros(inputs_shape, np.int32 if self._is_text else np.float32)
        return {"inputs": inputs, "labels": np.zeros(labels_shape, np.int32)}
