"""Lists the files below a folder, through links, and finds those that have several names."""

import os
import pathlib
from collections.abc import Callable, Hashable, Iterator, Mapping

from jaxdec.errors import DataError


def is_hidden(name: str) -> bool:
    """Returns whether a file or folder is one that tools leave beside a user's own."""
    return name.startswith(".") or name.upper().startswith("__MACOSX")


def walk(folder: pathlib.Path, ignores: Callable[[str], bool] = is_hidden) -> Iterator[str]:
    """Yields the relative paths of the files in a folder and its subfolders, and follows links.

    What cannot be entered is yielded like a file, so that the caller names it as left out: a broken
    link, a subfolder without permission, or a link to a folder that contains the link.

    Args:
      folder: The folder.
      ignores: Tells by its name whether a file or subfolder is passed over.
    """

    def below(chain: tuple[pathlib.Path, ...]) -> Iterator[str]:
        for entry in sorted(os.scandir(chain[-1]), key=lambda entry: entry.name):
            if ignores(entry.name):
                continue
            if not (os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()):
                yield entry.name
            elif (real := pathlib.Path(entry).resolve()) in chain:
                continue  # Its files are being listed already.
            elif any(x.is_relative_to(real) for x in chain) or not os.access(real, os.R_OK):
                yield entry.name
            else:
                yield from (f"{entry.name}/{name}" for name in below((*chain, real)))

    return below((folder.resolve(),))


def identity(path: str | pathlib.Path) -> Hashable:
    """Returns a value that is equal for all names of a file, be they symbolic or hard links."""
    try:
        status = os.stat(path)
    except OSError:  # Reading the file reports that.
        return path
    # Caches that store files by their content make all empty ones the same file.
    return (status.st_dev, status.st_ino) if status.st_size else os.path.abspath(path)


def repeats[Path: (str, pathlib.Path)](uses: Mapping[Path, str]) -> set[Path]:
    """Returns the paths that lead to the same file as an earlier one.

    Args:
      uses: What each path would be read as, such as "training data".

    Raises:
      DataError: Two paths of one file have different uses.
    """
    first: dict[Hashable, Path] = {}
    for path, use in uses.items():
        if uses[other := first.setdefault(identity(path), path)] != use:
            raise DataError(
                f"{other} and {path} are the same file, which would be both {uses[other]} and "
                f"{use}; remove one of them, or the link that leads to it"
            )
    return uses.keys() - first.values()
