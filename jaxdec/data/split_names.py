"""Tells from the names of files and folders which split each file of a corpus belongs to.

A word such as "test" may also be part of a title. The rest of the name and the names beside it
decide, so that one folder's names never affect another folder.
"""

import collections
import os
import pathlib
import re
from collections.abc import Hashable, Mapping
from typing import NamedTuple

from jaxdec.data import record_readers

# The words by which the Hugging Face Hub recognizes a split in a path.
SPLITS = {
    "test": {"test", "testing", "testset", "eval", "evaluation"},
    "validation": {"validation", "valid", "val", "dev", "devset"},
    "train": {"train", "training", "trainset"},
}
_GENERIC = {"data", "dataset", "set", "split", "part", "shard", "chunk", "raw", "v"}
_WHOLE = {"all", "full", "combined", "merged"}  # These name a file that has all splits.
_PROSE = {"a", "an", "and", "for", "in", "of", "on", "the", "to", "with"}
# Such a name is a document's title, except for .txt files of several splits side by side.
_HEADING = re.compile(r"[\W\d_]*([A-Z][a-z]+|testing|training|evaluation)\.(txt|md|markdown)")
_SHARD = re.compile(r"\d+[-_]of[-_]\d+(-[0-9a-f]{8,})?")
_SUFFIX = re.compile(
    r"\.(txt|md|markdown|tokens|jsonl?|ndjson|[ct]sv|parquet|[gx]z|bz2|zstd?)\b.*", re.I
)


class Label(NamedTuple):
    """What the names say about a file."""

    split: str  # A key of `SPLITS`, "other" if they say nothing, or "rest" if splits exclude it.
    part: Hashable = None  # It is equal for the splits of one part of the corpus.


class _Name(NamedTuple):
    split: str | None  # The split that one of its words may denote.
    subject: tuple[str, ...] = ()  # Its other words.
    is_plain: bool = False  # Whether it cannot be a title, as in test_0 or wiki.test.
    is_affix: bool = False  # Whether the word is only attached to the subject, as in chats_test.


def labels(roots: Mapping[pathlib.Path, pathlib.Path]) -> dict[pathlib.Path, Label]:
    """Labels files, given the folder in which each was looked for.

    Only the names below the common parent of those folders count.

    >>> names = "a/wiki.test.raw", "a/the-turing-test.txt", "val/0.csv"
    >>> found = labels({pathlib.Path(name): pathlib.Path() for name in names})
    >>> [label.split for label in found.values()]
    ['test', 'other', 'validation']
    """
    common = len(_parts(os.path.commonpath(list(map(os.path.abspath, roots.values())))))
    folders: dict[tuple[str, ...], _Folder] = collections.defaultdict(_Folder)
    for parts in map(_parts, roots):
        for depth in range(common, len(parts)):
            folders[parts[:depth]].add(parts[depth], is_file=depth == len(parts) - 1)
    found = {}
    for path, root in roots.items():
        parts, label = _parts(path), Label("other")
        for depth in range(common, len(parts) - 1):
            folder, name = folders[parts[:depth]], parts[depth]
            # Such a folder may just be where the user works.
            is_doubtful = name == "dev" or depth < len(_parts(root)) - 1
            if folder.has_train or not is_doubtful:
                label = folder.label(name) or label
            if folder.has_train and label.split in ("test", "validation"):
                break  # Exporters call every file "train", whatever its folder.
        else:
            has_records = label.split == "other" and record_readers.kind(path) != "text"
            label = folders[parts[:-1]].label(parts[-1], has_records=has_records) or label
        found[path] = label
    return found


class _Folder:
    """The names of the files and folders in one folder."""

    def __init__(self) -> None:
        self.has_train = False
        self._names: dict[str, _Name] = {}
        self._splits: dict[tuple[str, ...], set[str | None]] = collections.defaultdict(set)
        self._training_files: set[tuple[str, ...]] = set()  # Their subjects.

    def add(self, text: str, *, is_file: bool) -> None:
        if text not in self._names:
            name = self._names[text] = _parsed(text)
            self._splits[name.subject].add(name.split)
            self.has_train |= name.split == "train" and name.is_plain
            if name.split == "train" and is_file:
                self._training_files.add(name.subject)

    def label(self, text: str, *, has_records: bool = False) -> Label | None:
        """Returns what a name says, if anything. A file that `has_records` rarely has a title."""
        name = self._names[text]
        if name.split is None:  # As on the Hub, a file called "train" excludes those beside it.
            has_splits = self.has_train or bool(self._training_files)
            is_whole = has_splits and not _WHOLE.isdisjoint(name.subject)
            is_rest = is_whole or self._training_files & {(), name.subject}
            return Label("rest") if has_records and is_rest else None
        has_counterpart = len(self._splits[name.subject]) > 1
        if name.is_plain or has_counterpart or (name.is_affix and (has_records or self.has_train)):
            return Label(name.split, (self, name.subject if has_counterpart else ()))
        return None


def _parsed(text: str) -> _Name:
    stem, shards = _SHARD.subn("", _SUFFIX.sub("", text))
    words = [word.lower() for word in re.findall(r"[A-Z]?[^\W\d_A-Z]+|[A-Z]+", stem)]
    words = [word for word in words if word not in _GENERIC]
    for split, names in SPLITS.items():
        if not names.isdisjoint(words):
            if heading := _HEADING.fullmatch(text):
                return _Name(split) if heading[2] == "txt" else _Name(None, tuple(words))
            subject = tuple(word for word in words if word not in names)
            is_plain = not subject or shards > 0 or not names.isdisjoint(stem.split("."))
            is_affix = not names.isdisjoint([words[0], words[-1]]) and _PROSE.isdisjoint(words)
            return _Name(split, subject, is_plain, is_affix)
    return _Name(None, tuple(words))


def _parts(path: str | pathlib.Path) -> tuple[str, ...]:
    return pathlib.Path(os.path.abspath(path)).parts
