"""A byte-level text corpus made from Python's standard library, which needs no download.

`SPLIT.bin` holds the concatenated files of one split. The corpus depends on the Python version;
metadata.json records that version, where each file ends, and the SHA-256 hash of each split.
"""

import hashlib
import itertools
import json
import pathlib
import platform
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from rich.progress import track

from jaxdec.data import prepared
from jaxdec.data.dataset import Dataset
from jaxdec.data.text import texts, tokens
from jaxdec.errors import DataError, first_few, print_warning
from jaxdec.files import folders

NEEDS = (
    "nothing: Python's own source files; or --source=FOLDER containing .txt, .jsonl or .py files"
)
FOLDER = "jaxdec_stdlib"
METADATA = "metadata.json"
TEST_SHARE = 0.08  # of the bytes
# Folders to skip: tests, demo programs, the bundled pip, and third-party packages.
SKIPPED = {
    "__pycache__",
    "dist-packages",
    "ensurepip",
    "idle_test",
    "idlelib",
    "site-packages",
    "test",
    "tests",
    "turtledemo",
}


def source_paths(folder: pathlib.Path) -> dict[str, pathlib.Path]:
    """Returns {relative path: path} for the non-empty Python files under `folder`.

    Subfolders whose names are in `SKIPPED` are ignored.

    Python's own build settings (_sysconfigdata) are left out: they differ between machines.
    """
    folder = folder.expanduser()
    names = folders.walk(folder, lambda x: x in SKIPPED or x.startswith("_sysconfigdata"))
    paths = {name: folder / name for name in sorted(names) if name.endswith(".py")}
    return _each_once({name: x for name, x in paths.items() if x.is_file() and x.stat().st_size})


def _each_once(paths: Mapping[str, pathlib.Path]) -> dict[str, pathlib.Path]:
    further = folders.repeats(dict.fromkeys(paths.values(), "text"))
    return {name: path for name, path in paths.items() if path not in further}


def source_files(folder: pathlib.Path) -> dict[str, np.ndarray]:
    """Reads the corpus's Python files in `folder`, each into a uint8 array of its bytes."""
    return dict(_contents(source_paths(folder)))


def _contents(paths: Mapping[str, pathlib.Path]) -> Iterator[tuple[str, np.ndarray]]:
    for name, path in paths.items():
        yield name, np.frombuffer(path.read_bytes(), np.uint8)


def divide(sizes: np.ndarray) -> np.ndarray:
    """Chooses the files of the test split, given the size of every file in bytes.

    Returns a deterministic boolean mask. The chosen files hold at most 8% of all bytes.

    >>> divide(np.full(25, 10)).sum()
    np.int64(2)
    """
    test = np.zeros(len(sizes), bool)
    room = TEST_SHARE * sizes.sum()
    for file in np.random.default_rng(0).permutation(len(sizes)):
        if sizes[file] <= room:
            test[file] = True
            room -= sizes[file]
    return test


def prepare(data_dir: pathlib.Path, source: pathlib.Path | None) -> None:
    """Builds a byte-level text dataset, and writes it to a subfolder of `data_dir`.

    The text comes from the folder `source`. If `source` is None, it comes from the standard library
    of the running Python interpreter.

    If `source` has both text files and Python files, only the kind with more bytes in total is
    used.
    """
    is_own = source is not None
    listed = texts.listed(source) if source else {}
    prose = _each_once({name: path for name, path in listed.items() if texts.is_text(path)})
    source = source or pathlib.Path(sysconfig.get_path("stdlib"))
    check_source(data_dir, source)
    code = source_paths(source) if source.expanduser().is_dir() else {}
    paths = max(code, prose, key=lambda found: sum(p.stat().st_size for p in found.values()))
    read = _contents if paths is code else texts.sections
    test = divide(np.array([len(content) for _, content in read(paths)], int))
    if not test.any():
        raise DataError(
            f"stdlib: {source} holds {len(code)} Python files and {len(prose)} .txt or .jsonl "
            f"files, too few to hold out {TEST_SHARE:.0%} of the text as a test set; set --source "
            "to a folder with more text"
        )
    if others := [name for name in listed if name not in paths]:
        print_warning(
            f"only the {'Python' if paths is code else '.txt and .jsonl'} files in {source} are "
            f"read, each once; left out: {first_few(others, 10)}"
        )
    files = {
        split: track(itertools.compress(read(paths), chosen), split, int(chosen.sum()))
        for split, chosen in (("train", ~test), ("test", test))
    }
    if splits(data_dir) is not None:
        if is_own and not all(_is_stored(data_dir, split, files[split]) for split in files):
            raise prepared.OtherSourceError(
                f"--source={source} now gives other text than {data_dir / FOLDER} holds; to read "
                "the new text, remove that folder or use another --data_dir"
            )
        return
    with prepared.atomic_folder(data_dir / FOLDER) as folder:
        metadata = {
            "python": platform.python_version(),
            "source": str(source.expanduser().absolute()),
            "splits": {split: _write(folder / f"{split}.bin", files[split]) for split in files},
        }
        (folder / METADATA).write_text(json.dumps(metadata, indent=1))


def _write(path: pathlib.Path, files: Iterable[tuple[str, np.ndarray]]) -> dict[str, Any]:
    """Concatenates the (name, bytes) pairs of a split, and returns its entry in metadata.json."""
    names, ends, digest = [], [], hashlib.sha256()
    with open(path, "wb") as stream:
        for name, content in files:
            stream.write(content.data)
            digest.update(content.data)
            names.append(name)
            ends.append(stream.tell())
    return {"dtype": "uint8", "sha256": digest.hexdigest(), "files": names, "ends": ends}


def _metadata(data_dir: pathlib.Path, key: str) -> Any:
    folder = data_dir.expanduser() / FOLDER
    try:
        return json.loads((folder / METADATA).read_text())[key]
    except (OSError, ValueError, KeyError) as error:
        raise prepared.damaged_error("stdlib", folder, data_dir, error) from error


def _is_stored(data_dir: pathlib.Path, split: str, files: Iterable[tuple[str, np.ndarray]]) -> bool:
    digest = hashlib.sha256()
    for _, content in files:
        digest.update(content.tobytes())
    return digest.hexdigest() == _metadata(data_dir, "splits")[split]["sha256"]


def check_source(data_dir: pathlib.Path, source: pathlib.Path) -> None:
    """Raises DataError if `data_dir` already holds a corpus from another source."""
    if splits(data_dir) is None:
        return
    before = _metadata(data_dir, "source")
    if pathlib.Path(before).expanduser().resolve() != source.expanduser().resolve():
        raise prepared.OtherSourceError(
            f"--source={source}: {data_dir / FOLDER} already holds the corpus of another source, "
            f"{before}; remove {data_dir / FOLDER}, or use another --data_dir"
        )


def splits(data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Returns the name and size of each split on disk, or None if `prepare` has not run."""
    if not (data_dir.expanduser() / FOLDER).is_dir():
        return None
    return [
        prepared.Split(split, f"{len(set(about['files'])):,} files", _bytes(about))
        for split, about in _metadata(data_dir, "splits").items()
    ]


def load(data_dir: pathlib.Path, context: int = 256) -> Dataset:
    """Loads the corpus for next-byte prediction.

    Non-IID partitioning splits the sequences by the file that they come from.

    Args:
      data_dir: the folder of prepared datasets.
      context: the sequence length in bytes.

    Raises:
      DataError: the corpus is missing or damaged, or every file is shorter than the context.
    """
    if context < 1:
        raise DataError(f"data.context={context} must be at least 1")
    folder = data_dir.expanduser() / FOLDER
    if not folder.is_dir():
        raise prepared.missing_error("stdlib", data_dir)
    about = _metadata(data_dir, "splits")
    windows = {}
    for split in ("train", "test"):
        try:
            stream = _stream(folder / f"{split}.bin", about[split])
        except (OSError, ValueError) as error:
            raise prepared.damaged_error("stdlib", folder, data_dir, error) from error
        ends = np.array(about[split]["ends"])
        windows[split] = tokens.Windows(stream, ends, context)
        if len(windows[split]) == 0:
            longest = np.diff(ends, prepend=0).max() - 1
            raise DataError(
                f"data.context={context} is longer than every {split} file of 'stdlib'; set it to "
                f"at most {longest}"
            )
    return Dataset(windows["train"], windows["test"], input_shape=(context,), classes=256)


def _bytes(about: Mapping[str, Any]) -> int:
    return about["ends"][-1] * np.dtype(about["dtype"]).itemsize


def _stream(path: pathlib.Path, about: Mapping[str, Any]) -> np.ndarray:
    """Verifies the size and checksum of a token file, and memory-maps it.

    `about` is the file's entry in metadata.json, which holds the expected values.
    """
    size = path.stat().st_size
    if size != _bytes(about):
        raise ValueError(f"{path.name} has {size:,} bytes instead of {_bytes(about):,}")
    with open(path, "rb") as stream:
        if hashlib.file_digest(stream, "sha256").hexdigest() != about["sha256"]:
            raise ValueError(f"{path.name} does not match its checksum")
    return np.memmap(path, about["dtype"], mode="r")
