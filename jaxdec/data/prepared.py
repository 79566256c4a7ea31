"""Locates prepared datasets, writes them atomically, and reports missing or damaged ones."""

import contextlib
import os
import pathlib
import shlex
import tempfile
from collections.abc import Iterator
from typing import NamedTuple

from jaxdec.errors import DataError


class Split(NamedTuple):
    """A summary of one dataset split on disk, as the command `jaxdec data` prints it."""

    name: str
    holds: str  # "60,000 images"
    bytes: int


def root(data_dir: str | os.PathLike[str] | None) -> pathlib.Path:
    """Returns the folder of prepared datasets.

    The default is the same as in TFDS: $TFDS_DATA_DIR if set, or else ~/tensorflow_datasets.

    >>> root("data")
    PosixPath('data')
    """
    given = data_dir or os.environ.get("TFDS_DATA_DIR") or "~/tensorflow_datasets"
    return pathlib.Path(given).expanduser()


def command(name: str, data_dir: pathlib.Path) -> str:
    """Returns the shell command that prepares a dataset.

    >>> command("stdlib", pathlib.Path("my data"))
    "jaxdec data prepare stdlib --data_dir='my data'"
    """
    return f"jaxdec data prepare {name} --data_dir={shlex.quote(str(data_dir))}"


def missing(name: str, data_dir: pathlib.Path) -> DataError:
    """Returns the error for a dataset that has not been prepared."""
    return DataError(
        f"data.name={name!r} is not prepared in {data_dir}; run: {command(name, data_dir)}"
    )


def damaged(name: str, folder: pathlib.Path, data_dir: pathlib.Path, reason: object) -> DataError:
    """Returns the error for a dataset whose files are corrupt or incomplete."""
    return DataError(
        f"data.name={name!r} in {folder} is damaged ({' '.join(str(reason).split())}); prepare it "
        f"again: rm -r {shlex.quote(str(folder))} && {command(name, data_dir)}"
    )


@contextlib.contextmanager
def atomic_folder(folder: pathlib.Path) -> Iterator[pathlib.Path]:
    """Yields a temporary folder, and renames it to `folder` when the block succeeds.

    An interrupted write therefore never looks like a prepared dataset.
    """
    folder = folder.expanduser()
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="incomplete.", dir=folder.parent) as parent:
        partial = pathlib.Path(parent, folder.name)
        partial.mkdir()
        yield partial
        partial.rename(folder)
