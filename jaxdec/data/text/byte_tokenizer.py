"""A tokenizer whose ids are the bytes of UTF-8. It needs neither a download nor a package."""

import json
from collections.abc import Sequence

END, END_TEXT = 256, "<|endoftext|>"


class ByteTokenizer:
    """The part of `ChatTokenizer` that tokenizes a corpus.

    >>> ByteTokenizer().short_ids("hé<|endoftext|>")
    [104, 195, 169, 256]
    """

    vocabulary = END + 1

    def uncut_ids(self, texts: Sequence[str]) -> list[list[int]]:
        """Returns the ids of each text."""
        return list(map(self.short_ids, texts))

    def short_ids(self, text: str) -> list[int]:
        """Returns the ids of a text, in which the end token may be spelled out."""
        first, *others = text.encode(errors="replace").split(END_TEXT.encode())
        ids = list(first)
        for each in others:
            ids += END, *each
        return ids

    def document_marks(self) -> tuple[list[int], list[int]]:
        """Returns the ids before and after each document."""
        return [], [END]

    def digest(self) -> str:
        """Returns what tells this tokenizer from others."""
        return "bytes"

    def to_json(self) -> str:
        """Returns a tokenizer.json with the same ids: a byte-level BPE without merges."""
        # That format writes the bytes that are not printable in Latin-1 as U+0100 and up.
        hidden = [*range(33), *range(127, 161), 173]
        letters = [chr(256 + hidden.index(i) if i in hidden else i) for i in range(END)]
        level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False}
        end = {"id": END, "content": END_TEXT, "special": True}
        end |= dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
        vocabulary = {letter: i for i, letter in enumerate([*letters, END_TEXT])}
        model = {"type": "BPE", "vocab": vocabulary, "merges": []}
        parts = {"added_tokens": [end], "pre_tokenizer": level, "decoder": level, "model": model}
        return json.dumps({"version": "1.0", **parts})
