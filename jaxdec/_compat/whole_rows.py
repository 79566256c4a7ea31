"""The rows that commit 640ccc7 made of "conversations", to tell whether a correction changed them.

It kept conversations whole, began only the first row of a text with the begin token, and let
quotation marks join the lines of any TSV file. Nothing is trained on these rows.
"""

import pathlib
from collections.abc import Iterator
from typing import Any

from jaxdec.data import record_readers
from jaxdec.data.chats import conversations, tokenized
from jaxdec.data.chats.chat_tokenizer import ChatTokenizer
from jaxdec.data.chats.record_forms import Forms
from jaxdec.errors import DataError


class _Reader(tokenized.Reader):
    def read(self, path: pathlib.Path) -> tokenized.File:
        return self._tokenize(path, lambda _: None)  # The cache is for today's tokens.

    def _records(self, path: pathlib.Path) -> Iterator[record_readers.Record]:
        return record_readers.read(path, self._forms.is_record, trusts_quotes=True)


def load(given: conversations.Arguments) -> list[Any]:
    """Returns the training and the test rows, or nothing if that commit rejected the files."""
    tokenizer = ChatTokenizer(given.repository)
    forms = Forms(given.columns, has_template=bool(tokenizer.templates))
    reader = _Reader(tokenizer, forms, given.variables, pathlib.Path(), splits=False)
    given = given._replace(former_splits=True)
    try:
        dataset = conversations.packed(given, tokenizer, reader, begin=())
    except DataError:
        return []
    return [dataset.train, dataset.test]
