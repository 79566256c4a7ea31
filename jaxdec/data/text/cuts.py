"""Moves the cuts in a long document to where they change none of its tokens.

A tokenizer may treat the start of a text specially, for example by adding a space. Each piece is
therefore tokenized after the end of the one before, whose ids are then dropped.
"""

import itertools
import pathlib
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from jaxdec import limits
from jaxdec.data.text.corpus import Piece

_CONTEXT = 256  # A cut is tested with this many characters on each side.
_TRIES = 16  # The places that are tested in a piece, before all of it joins the one before.
# Between any two of letters, white space and punctuation.
_EDGE = re.compile(r"(?<=\w)(?=\W)|(?<=\W)(?=\w)|(?<=\S)(?=\s)|(?<=\s)(?=\S)")

Encode = Callable[[str], list[int]]


class Passage(NamedTuple):
    """A piece that can be tokenized without the rest of its document."""

    piece: Piece
    context: str = ""  # The text before it,
    skipped: int = 0  # and the number of its ids.
    parts: int = 1  # The number of pieces that were joined to make it.


def passages(
    path: pathlib.Path, pieces: Iterable[Piece], encode: Encode, *, merges: bool
) -> Iterator[Passage]:
    """Yields the text of a file's pieces, cut only where no token changes.

    Args:
      path: The file's name in errors.
      pieces: The pieces of whole documents.
      encode: Returns the ids of a short text.
      merges: Whether tokens span several characters, and so depend on where their word began.

    Raises:
      DataError: Too long a text has no place for a cut.
    """
    rest = iter(pieces)
    for first in rest:
        held = Passage(first)
        while not held.piece.is_last:
            piece, text = next(rest), held.piece.text
            tail = (held.context + text[-_CONTEXT:])[-_CONTEXT:]
            if cut := _first_cut(tail, piece, encode, merges=merges):
                at, context, skipped = cut
                yield held._replace(piece=held.piece._replace(text=text + piece.text[:at]))
                held = Passage(piece._replace(text=piece.text[at:]), context, skipped)
            elif len(text) + len(piece.text) > limits.UNCUT.most:
                subject = f"{path}: the text up to {tail[-20:]!r}"
                raise limits.UNCUT.error(subject, "add line breaks, or split the document")
            else:
                joined = held.piece._replace(text=text + piece.text, is_last=piece.is_last)
                held = held._replace(piece=joined, parts=held.parts + 1)
        yield held


def _first_cut(
    tail: str, piece: Piece, encode: Encode, *, merges: bool
) -> tuple[int, str, int] | None:
    """Returns a position in a piece that follows `tail`, the text before it, and its id count."""
    text = tail + piece.text
    edges = (match.start() for match in _EDGE.finditer(text, len(tail)))
    for at in itertools.islice(edges if merges else range(len(tail), len(text)), _TRIES):
        before, after = text[max(at - _CONTEXT, 0) : at], text[at : at + _CONTEXT]
        is_in_view = len(after) == _CONTEXT or piece.is_last
        if is_in_view and (not merges or _EDGE.search(before)):  # The last word begins in `before`.
            ids = encode(before)
            if encode(before + after)[: len(ids)] == ids:
                return at - len(tail), before, len(ids)
    return None
