"""Cuts a long text into pieces, because a tokenizer needs a hundred times a text's size."""

import re
from collections.abc import Iterable, Iterator

PIECE = 2**15  # The most characters of a piece.
# Tokenizers start a new token at a space between two words, and mostly at the start of a line.
_CUTS = [re.compile(cut, re.DOTALL) for cut in (r".*\S(?= \S)", r".*\n(?=\S)", r".*\S(?=\s)")]


def cut(blocks: Iterable[str], size: int = PIECE) -> Iterator[tuple[str, bool]]:
    """Yields a text in pieces of at most `size` characters, and whether each is the last.

    >>> list(cut(["one two th", "ree"], size=9))
    [('one two', False), (' three', True)]
    """
    rest = ""
    for block in blocks:
        text = rest + block
        start = 0
        while len(text) - start > size:
            found = (each.match(text, start, start + size) for each in _CUTS)
            end = next((each.end() for each in found if each), start + size)
            yield text[start:end], False
            start = end
        rest = text[start:]
    yield rest, True
