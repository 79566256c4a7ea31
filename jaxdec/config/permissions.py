"""Chooses the mode of a file that holds a copy of the user's source."""

import os
import pathlib
import stat

from jaxdec import storage

PRIVATE = 0o600
originals: dict[str, str] = {}  # The file from which this process has read each source.


def for_source(source: str | None, copy: storage.Path) -> int:
    """Returns the mode for a file with `source` in it. A source of unknown origin is private."""
    if source is None:
        return storage.USUAL_MODE
    return for_copy(originals[source], copy) if source in originals else PRIVATE


def for_copy(original: storage.PathLike, copy: storage.Path) -> int:
    """Returns a mode with which only those who can read `original` can read `copy`.

    A file may also be private because of a folder above it, unless that protects the copy too.
    """
    if storage.is_remote(original) or storage.is_remote(copy):
        return PRIVATE
    file, target = pathlib.Path(original).resolve(), pathlib.Path(copy).resolve()
    try:
        needed = [(x.stat(), stat.S_IXOTH) for x in file.parents if x not in target.parents]
        needed.append((file.stat(), stat.S_IROTH))
        group = _group_of_new_files(target.parent)
    except OSError:
        return PRIVATE
    if not all(x.st_mode & bit << 3 for x, bit in needed):  # These are the bits of the group.
        return PRIVATE
    groups = {x.st_gid for x, bit in needed if not x.st_mode & bit}
    return storage.USUAL_MODE if not groups else 0o660 if groups == {group} else PRIVATE


def _group_of_new_files(folder: pathlib.Path) -> int | None:
    """Returns the group that a file in `folder` gets, or None if that depends on the system."""
    status = folder.stat()
    is_known = status.st_mode & stat.S_ISGID or status.st_gid == os.getegid()
    return status.st_gid if is_known else None
