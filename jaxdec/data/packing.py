"""Packs tokenized examples into rows of equal length (sequence packing)."""

import bisect
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdec.data import huggingface
from jaxdec.data.dataset import Subset
from jaxdec.data.indexed import ArraySource

MAX_DEFAULT_CONTEXT = 2048


class Tokens(NamedTuple):
    """A tokenized example."""

    ids: np.ndarray  # int32
    learned: np.ndarray  # bool; whether the loss covers the token


class PackedExamples(ArraySource):
    """Packed examples.

    Attributes:
      report: A line about where they come from, which a run prints when it starts.
      added_tokens: The text of the tokenizer's special and added tokens, by id.
      arguments: What the dataset "conversations" made the rows from.
    """

    report = ""
    added_tokens: Mapping[int, str] = {}
    arguments: tuple[Any, ...] = ()


def rows_of(examples: Any) -> PackedExamples | None:
    """Returns the rows of the dataset "conversations" that `examples` are, or are a subset of."""
    while isinstance(examples, Subset):
        examples = examples.whole
    return examples if isinstance(examples, PackedExamples) and examples.arguments else None


def default_context(repository: huggingface.Repository, longest: int) -> int:
    """Returns the length of a row for records of up to `longest` tokens."""
    config = repository.json("config.json")
    limit = config.get("max_position_embeddings") or config.get("n_positions")
    return int(min(-(-(longest - 1) // 128) * 128, MAX_DEFAULT_CONTEXT, limit or np.inf))


def pack(files: Sequence[Sequence[Tokens]], context: int) -> PackedExamples:
    """Packs examples of 2 to `context` + 1 tokens into rows. No example is split.

    Args:
      files: The examples of each file. A row holds examples of one file, which is its group in
        non-IID partitions.
      context: The length of a row.

    Returns:
      Rows with four int32 arrays. "inputs" has the token ids, and "labels" the next token, or −1
      where it is not learned. "segments" numbers the examples of a row from 1, and is 0 for
      padding. "scored" is shorter, and lists distinct positions that include all those with a
      label, so that a loss can skip the logits of the others.

    Examples:
      >>> example = Tokens(np.array([7, 8, 9]), np.array([False, False, True]))
      >>> for name, x in pack([[example, example]], 5).take(np.array([0])).items():
      ...     print(name, x)
      inputs [[7 8 7 8 0]]
      labels [[-1  9 -1  9 -1]]
      scored [[1 3]]
      segments [[1 1 2 2 0]]
    """
    rows = [(group, row) for group, each in enumerate(files) for row in _best_fit(each, context)]
    inputs, labels, segments = (np.full((len(rows), context), x, np.int32) for x in (0, -1, 0))
    for i, (_, row) in enumerate(rows):
        end = 0
        for number, (ids, learned) in enumerate(row, 1):
            at = i, slice(end, end := end + len(ids) - 1)
            inputs[at], labels[at] = ids[:-1], np.where(learned, ids, -1)[1:]
            segments[at] = number
    most = (labels >= 0).sum(axis=1).max()
    scored = np.argsort(labels < 0, axis=1, kind="stable")[:, :most].astype(np.int32)
    packed = PackedExamples(
        dict(inputs=inputs, labels=labels, scored=scored, segments=segments), "rows"
    )
    packed.groups = np.array([group for group, _ in rows])
    return packed


def _best_fit(examples: Sequence[Tokens], context: int) -> list[list[Tokens]]:
    """Puts each example into the fullest row that has room for it.

    Sorting by length first would waste less room, but fill each row with similar examples.
    """
    rows: list[list[Tokens]] = []
    rooms: list[tuple[int, int]] = []  # The free positions and the index of each row, sorted.
    for example in examples:
        size = len(example.ids) - 1
        if (fitting := bisect.bisect_left(rooms, (size, 0))) < len(rooms):
            room, index = rooms.pop(fitting)
        else:
            room, index = context, len(rows)
            rows.append([])
        rows[index].append(example)
        if room > size:
            bisect.insort(rooms, (room - size, index))
    return rows
