"""Random data with the shapes and dtypes of a built-in dataset, for trying a recipe without files.

The examples of a split are overlapping views of one short random array, so they take little memory.
"""

import contextlib
import contextvars
import dataclasses
import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxdec.data import huggingface, packing
from jaxdec.data.dataset import ArrayExamples, Batch, Dataset
from jaxdec.data.packing import Tokens
from jaxdec.data.parallel_text.sentence_pairs import END, SentencePairs, Texts
from jaxdec.data.parallel_text.translation import LONGEST, Translation
from jaxdec.data.placeholders import Outline, PackedOutline, PairsOutline
from jaxdec.data.vision.images import ImageExamples
from jaxdec.errors import DataError

REPORT = "synthetic (random examples), so the loss and all scores mean nothing"
_FILES = 1000  # Text pretends to come from this many files, for non-IID partitions.
_TRAINING_PAIRS = 200_000  # These are enough to give batches of the usual shapes.
_TEST_PAIRS = 64  # Beam search is slow, and an untrained model never ends a sentence.
_SENTENCES = 4096  # All sentences are suffixes of this many random ones.

_replaces = contextvars.ContextVar("synthetic", default=False)


@contextlib.contextmanager
def replace_datasets(is_on: bool) -> Iterator[None]:
    """Makes `jaxdec.data.load` return synthetic data within the context, if `is_on`."""
    token = _replaces.set(is_on)
    try:
        yield
    finally:
        _replaces.reset(token)


def is_replacing() -> bool:
    """Returns whether `replace_datasets` is in effect."""
    return _replaces.get()


def is_synthetic(examples: Any) -> bool:
    """Returns whether `examples` are a training split that `like` made, or a subset of one."""
    return getattr(examples, "report", None) == REPORT


def like(outline: Outline | PairsOutline | PackedOutline, **fields: Any) -> Dataset:
    """Returns random data like an outline with the options `fields`, the same each time.

    Raises:
      DataError: A size is missing or invalid.

    >>> from jaxdec.data.placeholders import OUTLINES
    >>> like(OUTLINES["tokens"], vocabulary=50, context=8).train.take(np.arange(2))["inputs"].shape
    (2, 8)
    """
    for field in ("context", "vocabulary", "crop"):
        if fields.get(field, 1) < 1:
            raise DataError(f"data.{field}={fields[field]} must be at least 1")
    rng = np.random.default_rng(0)
    if isinstance(outline, PairsOutline):
        return _translation(outline, rng)
    if isinstance(outline, PackedOutline):
        return _conversations(outline, fields, rng)
    if outline.vocabulary is None:
        return _images(outline, fields, rng)
    return _text(outline, fields, rng)


class _Pixels(ArrayExamples):
    report = REPORT
    is_table = True  # See `indexed.ArraySource`.
    as_test: "_Pixels"


class _Images(ImageExamples):
    report = REPORT
    as_test: "_Images"  # Only a cropped split has it. See `Dataset.with_validation`.

    @property
    def pixels(self) -> _Pixels:
        """The same examples as uint8."""
        pixels = _Pixels(self.images, self.groups)
        if hasattr(self, "as_test"):
            pixels.as_test = self.as_test.pixels
        return pixels


def _images(outline: Outline, fields: dict[str, Any], rng: np.random.Generator) -> Dataset:
    def split(count: int, shape: tuple[int, ...]) -> _Images:
        size = math.prod(shape)
        pixels = rng.integers(256, size=count + size - 1, dtype=np.uint8)
        images = sliding_window_view(pixels, size).reshape(count, *shape)
        return _Images(images, rng.integers(outline.groups, size=count), [0.5], [0.29])

    crop = fields.get("crop")
    cropped = outline.shape if crop is None else (crop, crop, *outline.shape[2:])
    train, test = split(outline.train, cropped), split(outline.test, outline.shape)
    if cropped != outline.shape:
        train.as_test = split(outline.train, outline.shape)
    return Dataset(train, test, outline.shape, outline.groups, is_cropped=outline.is_cropped)


class _SyntheticText(ArrayExamples):
    """Its inputs hold one more token, and its labels are the numbers of files."""

    report = REPORT

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        tokens = super().take(indices)["inputs"]
        return {"inputs": tokens[:, :-1], "labels": tokens[:, 1:]}


def _text(outline: Outline, fields: dict[str, Any], rng: np.random.Generator) -> Dataset:
    context = fields.get("context", outline.shape[0])
    vocabulary = outline.vocabulary or fields.get("vocabulary")
    if vocabulary is None:
        raise DataError("data.synthetic=True needs data.vocabulary; set it to the number of tokens")

    def split(count: int) -> _SyntheticText:
        tokens = rng.integers(vocabulary, size=count + context, dtype=np.int32)
        return _SyntheticText(sliding_window_view(tokens, context + 1), np.arange(count) % _FILES)

    return Dataset(split(outline.train), split(outline.test), (context,), vocabulary)


def _conversations(
    outline: PackedOutline, fields: dict[str, Any], rng: np.random.Generator
) -> Dataset:
    repository = huggingface.resolve(
        fields["pretrained"], fields.get("revision"), fields.get("base")
    )
    vocabulary = repository.json("config.json")["vocab_size"]
    longest = packing.MAX_DEFAULT_CONTEXT
    context = fields.get("context") or packing.default_context(repository, longest)

    def split(count: int) -> packing.PackedExamples:
        tokens = rng.integers(vocabulary, size=(count, context + 1), dtype=np.int32)
        learned = np.ones(context + 1, bool)
        rows = packing.pack([[Tokens(ids, learned)] for ids in tokens], context)
        rows.report = REPORT
        return rows

    return Dataset(split(outline.train), split(outline.test), (context,), vocabulary)


class _Suffixes(Texts):
    """Its tokens are sentences of `LONGEST` tokens, and each text is the end of one of them."""

    @functools.cached_property
    def starts(self) -> np.ndarray:
        return (np.arange(len(self.lengths)) % _SENTENCES + 1) * LONGEST - self.lengths


class _SyntheticPairs(SentencePairs):
    report = REPORT


class _Numerals:
    """A tokenizer whose words are the tokens' ids."""

    def decode(self, tokens: Sequence[int]) -> str:
        return " ".join(map(str, tokens))


def _translation(outline: PairsOutline, rng: np.random.Generator) -> Translation:
    def texts(blank: Texts) -> Texts:
        tokens = rng.integers(END + 1, outline.vocabulary, (_SENTENCES, LONGEST), np.uint16)
        tokens[:, -1] = END
        return _Suffixes(tokens.ravel(), blank.lengths)

    count = min(outline.train, _TRAINING_PAIRS)
    blank = dataclasses.replace(outline, train=count, test=_TEST_PAIRS).dataset()
    shape = (
        max(blank.train.shape[0], blank.test.shape[0]),
        max(blank.train.shape[1], blank.test.shape[1]),
    )
    train, test = (
        _SyntheticPairs(texts(split.sources), texts(split.targets), shape)
        for split in (blank.train, blank.test)
    )
    tokenizer = _Numerals()
    references = [tokenizer.decode(test.targets[i][:-1].tolist()) for i in range(len(test))]
    return Translation(
        train=train,
        test=test,
        valid=test,
        input_shape=shape,
        classes=outline.vocabulary,
        references={"valid": references, "test": references},
        tokenizer=tokenizer,
    )
