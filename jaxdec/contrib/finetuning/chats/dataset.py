"""Makes the dataset "conversations" from files: its packed rows, its test split and its report."""

import hashlib
import itertools
import pathlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdec.contrib.finetuning.chats import tokenized
from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer
from jaxdec.contrib.finetuning.chats.record_forms import Forms
from jaxdec.data import huggingface, packing, record_files, record_readers
from jaxdec.data.dataset import Dataset
from jaxdec.data.packing import Tokens
from jaxdec.errors import DataError, first_few, warn
from jaxdec.files import tables

TEST_SHARE, MAX_TEST_RECORDS = 0.05, 1000

_SHOWN = 12  # remarks in a report
_SHOWN_FILES = 3


class _ConversationRecord(NamedTuple):
    key: bytes  # A hash of the content, which decides whether the record is held out.
    pieces: list[Tokens]  # Each fits into a row.


class Arguments(NamedTuple):
    """What a dataset is made from. See `jaxdec.data.conversations.load`."""

    repository: huggingface.Repository
    files: record_files.Files
    test_files: record_files.Files | None
    context: int | None
    columns: str | Mapping[str, str] | None
    variables: dict[str, Any]


Split = list[list[_ConversationRecord]]  # The records of each file.
Notes = dict[str, tuple[int, str]]  # How many records a remark applies to, and where the first is.


def make(given: Arguments, cache: pathlib.Path, *, splits: bool) -> Dataset:
    """Returns the dataset. With `splits`, an answer may become an example of its own."""
    tokenizer = ChatTokenizer(given.repository)
    forms = Forms(given.columns, has_template=bool(tokenizer.templates))
    reader = tokenized.Reader(tokenizer, forms, given.variables, cache, splits=splits)
    return packed(given, tokenizer, reader, tokenizer.begin_tokens())


def packed(
    given: Arguments, tokenizer: ChatTokenizer, reader: tokenized.Reader, begin: Collection[int]
) -> Dataset:
    """Reads the files, holds out test records, and packs both splits.

    If a text begins with one of the tokens `begin`, so does each of its rows.
    """
    repository, files, test_files, context, *_ = given
    found = record_files.find(files, test_files)
    if found.warning:
        warn(found.warning)
    read, found = _read(reader, found)
    width = context or packing.default_context(
        repository, max(x.lengths.max(initial=2) for x in read.values())
    )

    notes: Notes = {}
    records = {path: list(_records(path, file, width, begin, notes)) for path, file in read.items()}
    train, test = ([records[path] for path in paths] for paths in (found.train, found.test))
    if not found.test:
        train, test = _hold_out(train)
    elif found.test != found.train:
        seen = {record.key for file in train for record in file}
        for path in found.test:
            count = sum(record.key in seen for record in records[path])
            _note(notes, "test records that are also training records", count, str(path))
    counts = [sum(map(len, split)) for split in (train, test)]
    report = f"{counts[0]:,} training and {counts[1]:,} test records in rows of {width} tokens"
    if len(found.train) > 1:
        report += f"; the training records are from {first_few(found.train, _SHOWN_FILES)}"
    if found.test and test_files is None:
        report += f"; the test records are from {first_few(found.test, _SHOWN_FILES)}"
    if found.skipped:
        report += f"; not read: {first_few(found.skipped, _SHOWN_FILES)}"
    report += _growth(read.values())
    for what, (count, place) in list(notes.items())[:_SHOWN]:
        report += f"; {count:,} {what} (first: {place})"
    report += f"; and {len(notes) - _SHOWN} more remarks" * (len(notes) > _SHOWN)
    if 0 in counts:
        raise DataError(f"data.files={files} gives {report}; {_advice(counts, notes, found)}")

    rows, test_rows = (
        packing.pack([[piece for x in file for piece in x.pieces] for file in split], width)
        for split in (train, test)
    )
    rows.report, rows.added_tokens = report, tokenizer.added
    rows.arguments = test_rows.arguments = given
    # A tokenizer may have tokens that the model lacks, which is harmless until the data has them.
    known = min(tokenizer.vocabulary, repository.json("config.json").get("vocab_size", np.inf))
    used = max(int(file.ids.max(initial=0)) for file in read.values()) + 1
    return Dataset(rows, test_rows, (width,), max(known, used))


def _read(
    reader: tokenized.Reader, found: record_files.Found
) -> tuple[dict[pathlib.Path, tokenized.TokenizedFile], record_files.Found]:
    """Reads the files, and moves those without records to the skipped ones."""
    read, paths = {}, dict.fromkeys(found.train + found.test)
    has_others = any(record_readers.kind(path) != "table" for path in found.train)
    for path in paths:
        try:
            if len((file := reader.read(path)).keys) or file.notes:
                read[path] = file
        except tables.NoHeaderError as error:
            # Beside JSON or Parquet, a table may be a list of sources or scores.
            if not has_others:
                raise DataError(
                    f"{error}; name a prompt and a completion, or set data.columns, as in "
                    "'Frage=prompt,Antwort=completion'"
                ) from error
    train, test = ([path for path in each if path in read] for each in found[:2])
    if not train or (found.test and not test):
        empty = first_few(found.test if train else found.train, _SHOWN_FILES)
        raise DataError(f"{empty} has no records; check data.files and data.test_files")
    return read, record_files.Found(
        train, test, [x for x in paths if x not in read] + found.skipped
    )


def _growth(files: Collection[tokenized.TokenizedFile]) -> str:
    """Returns the part of the report on conversations that were split, if there are any."""
    if not (count := sum(np.count_nonzero(x.parts) for x in files)):
        return ""
    before = sum(x.whole_lengths.sum() for x in files)
    after = sum(x.lengths.sum() for x in files)
    return (
        f"; {count:,} with answers as examples of their own, to follow the prompts of generation, "
        f"which makes {after:,} tokens of {before:,} ({after / before - 1:+.0%}), unless you set "
        "data.whole_conversations=True"
    )


def _records(
    path: pathlib.Path,
    file: tokenized.TokenizedFile,
    context: int,
    begin: Collection[int],
    notes: Notes,
) -> Iterator[_ConversationRecord]:
    """Truncates each conversation to one row, and cuts each text into as many rows as it needs."""
    stops = np.cumsum(file.lengths)
    bounds = zip((stops - file.lengths).tolist(), stops.tolist(), strict=True)
    is_empty, is_cut = np.zeros((2, len(file.keys)), bool)
    columns = (x.tolist() for x in (file.parts, file.keys, file.is_text))
    is_learned = file.learned.tobytes()  # Searching bytes is faster than many calls of NumPy.
    for i, (parts, key, is_text) in enumerate(zip(*columns, strict=True)):
        pieces = []
        for first, stop in itertools.islice(bounds, parts or 1):
            end = min(first + context + 1, stop)
            if is_learned.find(1, first + 1, end) >= 0:  # Nothing predicts the first token.
                pieces.append(Tokens(file.ids[first:end], file.learned[first:end]))
            if end < stop and is_text:
                text = Tokens(file.ids[first:stop], file.learned[first:stop])
                pieces += _further_rows(text, context, begin)
            elif end < stop:
                is_cut[i] = True
        if not pieces:
            is_empty[i] = True
        elif file.places[i]:
            yield _ConversationRecord(key, pieces)
        else:  # A file that is one document has to provide test records too.
            yield from (
                _ConversationRecord(hashlib.sha256(x.ids.data).digest(), [x]) for x in pieces
            )
    for what, chosen in (("truncated", is_cut), ("left out with no token to learn", is_empty)):
        for place in file.places[chosen][:1]:
            _note(notes, what, int(chosen.sum()), tokenized.where(path, place.decode()))
    for what, (count, place) in file.notes.items():
        _note(notes, what, count, tokenized.where(path, place))


def _further_rows(text: Tokens, context: int, begin: Collection[int]) -> Iterator[Tokens]:
    """Yields the rows of a text after its first. Each repeats the last token of the one before."""
    has_begin = int(text.ids[0]) in begin and context > 1
    step = context - has_begin
    for start in range(context, len(text.ids) - 1, step):
        ids, learned = (x[start : start + step + 1] for x in text)
        if has_begin:
            ids = np.concatenate([text.ids[:1], ids])
            learned = np.concatenate([[False, False], learned[1:]])
        if learned[1:].any():
            yield Tokens(ids, learned)


def _note(notes: Notes, what: str, count: int, place: str) -> None:
    if count:
        before, first = notes.get(what, (0, place))
        notes[what] = before + count, first


def _hold_out(files: Split) -> tuple[Split, Split]:
    """Splits the records of each file into training and test records."""
    keys = sorted({record.key for records in files for record in records})
    held = set(keys[: min(max(1, round(TEST_SHARE * len(keys))), MAX_TEST_RECORDS)])
    return (
        [[record for record in records if record.key not in held] for records in files],
        [[record for record in records if record.key in held] for records in files],
    )


def _advice(counts: Sequence[int], notes: Notes, found: record_files.Found) -> str:
    """Returns the remedy for a split without records."""
    if any("the chat template leaves out" in what for what in notes):
        return "use a model whose chat template has a place for these parts"
    if "truncated" in notes and "left out with no token to learn" in notes:
        return "raise data.context, so that the answers fit"
    if counts[1] and not found.test:
        return "one distinct record is held out for testing, so add more, or set data.test_files"
    return "add test records" if counts[0] else "add records with something to learn"
