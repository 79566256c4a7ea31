"""WMT14 English to German: 4.5 million sentence pairs.

The validation split is newstest2013, and the test split is newstest2014. The data comes from plain
files with one sentence per line, or from TFDS's `wmt14_translate/de-en`. Both languages share a
vocabulary of 37,000, as in "Attention is all you need" (arXiv 1706.03762).
Source: Bojar et al., "Findings of the 2014 workshop on statistical machine translation".
"""

import dataclasses
import hashlib
import importlib
import itertools
import pathlib
from collections.abc import Iterator
from typing import Any

from jaxdec.data import prepared
from jaxdec.data.parallel_text import translation
from jaxdec.data.vision import records
from jaxdec.errors import DataError

NAME = "wmt14_en_de"
LANGUAGES = ("en", "de")
FILES = "train.en, train.de, valid.en, valid.de, test.en, test.de"
NEEDS = (
    "jaxdec[text], and either --source=FOLDER with train, valid and test files (.en and .de, one "
    "sentence per line), or a network and TensorFlow: pip install 'jaxdec[tf]'"
)
TFDS_NAME = "wmt14_translate/de-en"
TFDS_SPLITS = {"train": "train", "valid": "validation", "test": "test"}
_CHUNK = 1000  # records read at a time


@dataclasses.dataclass(frozen=True)
class FilePairs:
    """Iterates over the corresponding lines of a source file and a target file."""

    source: pathlib.Path
    target: pathlib.Path

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return zip(translation.lines(self.source), translation.lines(self.target), strict=True)


@dataclasses.dataclass(frozen=True)
class RecordPairs:
    """Iterates over the sentence pairs of a TFDS split."""

    records: records.Records
    languages: tuple[str, str] = LANGUAGES

    def __iter__(self) -> Iterator[tuple[str, str]]:
        for first in range(0, len(self.records), _CHUNK):
            last = min(first + _CHUNK, len(self.records))
            for record in self.records.take(range(first, last)):
                source, target = (record[each].decode().strip() for each in self.languages)
                yield source, target


def prepare(
    data_dir: pathlib.Path, source: pathlib.Path | None = None, vocabulary: int = 37_000
) -> pathlib.Path:
    """Writes the dataset from the text files in `source`, or from TFDS if `source` is None.

    Raises:
      DataError: a file is missing or empty, the English and German files differ in line count, or
        TFDS or `translation.write` fails.
    """
    return write(NAME, LANGUAGES, TFDS_NAME, data_dir, source, vocabulary)


def write(
    name: str,
    languages: tuple[str, str],
    tfds_name: str,
    data_dir: pathlib.Path,
    source: pathlib.Path | None,
    vocabulary: int,
) -> pathlib.Path:
    """Like `prepare`, from English to any language of WMT14."""
    about, pairs = (
        _from_files(source, languages)
        if source
        else _from_tfds(name, languages, tfds_name, data_dir)
    )
    return translation.write(name, data_dir, languages, pairs, vocabulary, about)


def _from_files(
    folder: pathlib.Path, languages: tuple[str, str]
) -> tuple[dict[str, Any], dict[str, FilePairs]]:
    """Checks the parallel text files, and returns their hashes and the pairs of each split."""
    folder = folder.expanduser()
    paths = {
        split: [folder / f"{split}.{language}" for language in languages]
        for split in translation.SPLITS
    }
    for path in itertools.chain(*paths.values()):
        if not path.is_file() or path.stat().st_size == 0:
            what = "is empty" if path.is_file() else "is missing"
            raise DataError(
                f"{path} {what}; --source needs {_files(languages)}, with one sentence per line"
            )
    for source, target in paths.values():
        counts = [sum(1 for _ in translation.lines(path)) for path in (source, target)]
        if counts[0] != counts[1]:
            raise DataError(
                f"{source} has {counts[0]:,} lines, but {target} has {counts[1]:,}; each line "
                "must translate the same line of the other file"
            )
    digests = {path.name: _sha256(path) for path in itertools.chain(*paths.values())}
    return {"source_sha256": digests}, {split: FilePairs(*paths[split]) for split in paths}


def _files(languages: tuple[str, str]) -> str:
    return FILES.replace(".de", f".{languages[1]}")


def _sha256(path: pathlib.Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _from_tfds(
    name: str, languages: tuple[str, str], tfds_name: str, data_dir: pathlib.Path
) -> tuple[dict[str, Any], dict[str, RecordPairs]]:
    """Returns the TFDS version and the pairs of each split, downloading them if necessary."""
    if records.usable(tfds_name, data_dir) is None:
        importlib.import_module("tensorflow_datasets.translate.wmt14")  # registers the builder
        try:
            records.prepare(tfds_name, data_dir)
        except DataError as error:
            raise DataError(
                f"{error}; or pass --source=FOLDER containing {_files(languages)}"
            ) from error
    version = records.newest(tfds_name, data_dir)
    pairs = {
        split: RecordPairs(records.Records(name, tfds_name, data_dir, theirs), languages)
        for split, theirs in TFDS_SPLITS.items()
    }
    return {"tfds": f"{tfds_name}/{version.name if version else None}"}, pairs


def splits(data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Describes the prepared splits, or returns None if the dataset is not prepared."""
    return translation.splits(NAME, data_dir)


def load(data_dir: pathlib.Path) -> translation.Translation:
    """Loads all splits into memory, which takes about a gigabyte."""
    return translation.load(NAME, data_dir, LANGUAGES)
