"""Locates prepared datasets, writes them atomically, and reports missing or damaged ones."""

import contextlib
import errno
import os
import pathlib
import shlex
import tempfile
from collections.abc import Iterator
from typing import NamedTuple

from jaxdec.errors import DataError, system_errno

SOURCE = "jaxdec_source_path.txt"  # In a prepared folder, the --source that it came from.
_REMEDIES = {
    errno.EACCES: "ask its owner for permission to read it",
    errno.EAGAIN: "raise the limit of processes (ulimit -u), or lower data.workers",
    errno.EMFILE: "raise the hard limit of open files (ulimit -Hn)",
    errno.ENOENT: "restore that file, or prepare the dataset in another --data_dir",
    errno.ENOMEM: "free some memory, or lower data.workers",
}


class OtherSourceError(DataError):
    """A dataset has already been prepared from other data than the given source."""


class PreparedMeanwhileError(DataError):
    """Another process has finished preparing a dataset first."""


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
    return f"jaxdec data prepare {shlex.quote(name)} --data_dir={shlex.quote(str(data_dir))}"


def missing_error(name: str, data_dir: pathlib.Path) -> DataError:
    """Returns the error for a dataset that has not been prepared."""
    return DataError(
        f"data.name={name!r} is not prepared in {data_dir}; run: {command(name, data_dir)}"
    )


def damaged_error(
    name: str, folder: pathlib.Path, data_dir: pathlib.Path, reason: object
) -> DataError:
    """Returns the error for a dataset that could not be read.

    If `reason` is an error of the operating system, the data may be intact, so the message does not
    advise deleting it.
    """
    text = " ".join(str(reason).split()) or repr(reason)
    if code := system_errno(reason):
        remedy = _REMEDIES.get(code, "check the file system, and try again")
        return DataError(f"data.name={name!r} in {folder} cannot be read ({text}); {remedy}")
    again = command(name, data_dir)
    if source := source_of(folder):
        again += f" --source={shlex.quote(str(source))}"
    return DataError(
        f"data.name={name!r} in {folder} is damaged ({text}); prepare it "
        f"again: rm -r {shlex.quote(str(folder))} && {again}"
    )


def note_source(folder: pathlib.Path, source: pathlib.Path) -> None:
    """Records where the dataset in `folder` came from."""
    (folder / SOURCE).write_bytes(os.fsencode(source.expanduser().absolute()))


def source_of(folder: pathlib.Path) -> pathlib.Path | None:
    """Returns where the dataset in `folder` came from, if that is recorded."""
    path = folder / SOURCE
    return pathlib.Path(os.fsdecode(path.read_bytes())) if path.exists() else None


@contextlib.contextmanager
def atomic_folder(
    folder: pathlib.Path, within: pathlib.Path | None = None
) -> Iterator[pathlib.Path]:
    """Yields a temporary folder, and renames it to `folder` when the block succeeds.

    An interrupted write therefore never looks like a prepared dataset. The temporary folder is
    below `within`, by default the parent of `folder`.
    """
    folder = folder.expanduser()
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="incomplete.", dir=within or folder.parent) as parent:
        partial = pathlib.Path(parent, folder.name)
        partial.mkdir()
        yield partial
        try:
            partial.rename(folder)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
            raise PreparedMeanwhileError(
                f"{folder} exists already; remove it, or use another --data_dir"
            ) from error
