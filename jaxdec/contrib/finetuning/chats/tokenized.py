"""Tokenizes a file of records, with a progress bar, and caches the result."""

import collections
import contextlib
import functools
import hashlib
import importlib.metadata
import itertools
import json
import os
import pathlib
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from jaxdec.contrib.finetuning.chats.chat_tokenizer import ChatTokenizer, Rendered, joined
from jaxdec.contrib.finetuning.chats.prompt_tokens import Aligner
from jaxdec.contrib.finetuning.chats.record_forms import Forms, Text
from jaxdec.data import record_readers
from jaxdec.data.packing import Tokens
from jaxdec.data.progress import TaskProgress
from jaxdec.errors import DataError, warn

CACHED_BYTES = 100_000  # Smaller files take no time, and would only fill the cache.
_BATCH = 512  # records that are tokenized together
_CODE = (
    *("chat_template", "chat_tokenizer", "record_forms", "../../../data/record_readers"),
    *("prompt_tokens", "template_sandbox", "tokenized", "../../../data/pieces"),
    *("../../../files/json_files", "../../../files/tables", "../../../files/text"),
)


class TokenizedFile(NamedTuple):
    """The tokenized records of one file."""

    ids: np.ndarray  # int32; of all examples, one after the other
    learned: np.ndarray  # bool; like ids
    lengths: np.ndarray  # [examples]
    parts: np.ndarray  # [records]; the examples that a conversation is split into, or else 0
    whole_lengths: np.ndarray  # [records]; the tokens without splitting
    keys: np.ndarray  # [records]; hashes of the content, which decide what is held out
    places: np.ndarray  # [records]; such as b"line 3"
    is_text: np.ndarray  # [records]; whether the record can continue in further rows
    notes: dict[str, tuple[int, str]]  # How many records a remark applies to, and the first place.


def where(path: pathlib.Path, place: str) -> str:
    """Returns a text such as "chats.jsonl, line 3"."""
    return f"{path}, {place}" if place else str(path)


class Reader:
    """Reads files of records for one model.

    Args:
      tokenizer: The model's tokenizer.
      forms: Converts the records.
      variables: The chat template's variables, where a record does not set them.
      cache: The folder for the tokens of large files.
      splits: Whether answers become examples of their own where the template requires it.
    """

    def __init__(
        self,
        tokenizer: ChatTokenizer,
        forms: Forms,
        variables: Mapping[str, Any],
        cache: pathlib.Path,
        *,
        splits: bool,
    ):
        self._tokenizer, self._forms, self._cache = tokenizer, forms, cache
        self._variables = dict(variables)
        self._splits = splits
        self._aligner = Aligner(tokenizer)

    def read(self, path: pathlib.Path) -> TokenizedFile:
        """Returns the tokens of a file, from the cache if nothing that they depend on has changed.

        Raises:
          DataError: The file or one of its records is invalid.
        """
        try:
            if path.stat().st_size < CACHED_BYTES:
                return self._tokenize(path, lambda _: None)
            with open(path, "rb") as file:
                version = hashlib.file_digest(file, "sha256").hexdigest() + _code_digest()
        except OSError as error:
            raise DataError(f"{path} cannot be read ({error}); check the file") from error
        # An edited file replaces its entry, so that the cache does not grow with every edit.
        name = hashlib.sha256(os.fsencode(path.resolve()) + self._settings).hexdigest()[:32]
        if (found := _load(entry := self._cache / f"{name}.npz", version)) is None:
            with TaskProgress(f"tokenizing {path.name}").showing() as show:
                found = self._tokenize(path, show)
            _save(entry, version, found)
        return found

    @functools.cached_property
    def _settings(self) -> bytes:
        settings = self._tokenizer.digest(), self._forms.columns, self._variables
        return json.dumps(settings if self._splits else [*settings, "whole"]).encode()

    def _tokenize(self, path: pathlib.Path, show: Callable[[float], None]) -> TokenizedFile:
        counts: collections.Counter[str] = collections.Counter()
        first: dict[str, str] = {}
        tokens: list[Tokens] = []
        lengths, parts, whole_lengths, keys, places, is_text = [], [], [], [], [], []
        records = record_readers.read(path, self._forms.is_record)
        while batch := list(itertools.islice(records, _BATCH)):
            examples = []
            for record in batch:
                notes: set[str] = set()
                with _at(path, record.place):
                    found = self._render(record.fields, notes)
                for note in sorted(notes):
                    counts[note] += 1
                    first.setdefault(note, record.place)
                if found is not None:
                    examples.append(found[0])
                    keys.append(found[1])
                    places.append(record.place)
                    is_text.append(found[0].is_plain and found[0].spans[0][0] == 0)
            wholes = self._tokenizer.encode(examples)
            encoded = []
            for whole, split in zip(wholes, self._split(examples, wholes), strict=True):
                encoded += split or [whole]
                parts.append(len(split))
                whole_lengths.append(len(whole.ids))
            lengths += [len(each.ids) for each in encoded]
            tokens.append(joined(encoded))
            show(batch[-1].progress)
        return TokenizedFile(
            *joined(tokens),
            np.array(lengths, int),
            np.array(parts, int),
            np.array(whole_lengths, int),
            np.array(keys, "S32"),
            np.array(places, "S"),
            np.array(is_text, bool),
            {note: (count, first[note]) for note, count in counts.items()},
        )

    def _split(self, examples: list[Rendered], wholes: list[Tokens]) -> Iterator[list[Tokens]]:
        """Yields the examples that replace each record, or none if it is learned as it is."""
        parts = iter(self._tokenizer.encode([x for each in examples for x in each.parts]))
        for example, whole in zip(examples, wholes, strict=True):
            found = [whole]
            if self._splits:
                pairs = [(x, next(parts)) for x in example.parts] or [(example, whole)]
                found = [x for pair in pairs for x in self._aligner.examples(*pair)]
            yield [] if found[0] is whole else found

    def _render(self, record: Any, notes: set[str]) -> tuple[Rendered, bytes] | None:
        """Returns the text of a record and the hash of its content, or None to leave it out."""
        if (example := self._forms.convert(record, notes)) is None:
            return None
        if isinstance(example, Text):
            content, rendered = example._asdict(), self._tokenizer.render_plain(*example)
        else:
            content = {"messages": example.messages, **example.variables}
            own = {name: x for name, x in example.variables.items() if x is not None}
            rendered = self._tokenizer.render_chat(
                example.messages, self._variables | own, notes, splits=self._splits
            )
        text = json.dumps(content, ensure_ascii=False, default=str)
        return rendered, hashlib.sha256(text.encode()).digest()


@contextlib.contextmanager
def _at(path: pathlib.Path, place: str) -> Iterator[None]:
    """Turns the errors of a record into a `DataError` that says where it is."""
    try:
        yield
    except UnicodeEncodeError as error:
        half = error.object[error.start]
        message = f"{half!r} is half of a character; remove it"
        raise DataError(f"{where(path, place)}: {message}") from error
    except (TypeError, ValueError) as error:
        raise DataError(f"{where(path, place)}: {error}") from error


@functools.cache
def _code_digest() -> str:
    """Returns a hash of the code that makes tokens."""
    code = b"".join(
        pathlib.Path(__file__).parent.joinpath(f"{name}.py").read_bytes() for name in _CODE
    )
    versions = [importlib.metadata.version(name) for name in ("jinja2", "tokenizers")]
    return hashlib.sha256(code + str(versions).encode()).hexdigest()


def _load(entry: pathlib.Path, version: str) -> TokenizedFile | None:
    """Returns a cached file, or None if it is missing, outdated or damaged."""
    damage = OSError, ValueError, KeyError, EOFError, NotImplementedError, zipfile.BadZipFile
    with contextlib.suppress(*damage), open(entry, "rb") as file, np.load(file) as arrays:
        if arrays["version"] == version:
            fields = {name: arrays[name] for name in TokenizedFile._fields}
            return TokenizedFile(**fields | {"notes": json.loads(fields["notes"].item())})
    return None


def _save(entry: pathlib.Path, version: str, file: TokenizedFile) -> None:
    arrays: dict[str, Any] = file._asdict() | {"notes": json.dumps(file.notes), "version": version}
    try:
        entry.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="incomplete.", dir=entry.parent) as folder:
            np.savez(partial := pathlib.Path(folder, entry.name), **arrays)
            partial.chmod(0o600)  # The tokens reveal the user's text.
            partial.replace(entry)
    except OSError as error:
        warn(
            f"the tokens cannot be cached in {entry.parent} ({error.strerror}), so the next start "
            "computes them again; set data.data_dir to a folder with room"
        )
