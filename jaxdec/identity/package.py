"""Identifies jaxdec's own source, which a fork may edit without changing the version."""

import contextlib
import functools
import hashlib
import pathlib
import subprocess
from typing import Any

import jaxdec
from jaxdec.errors import first_few, print_warning

# It has the "version", the "digest" of the source, the digests of its "files" in one string, and in
# a git checkout the "revision" and whether the package "is_modified".
Package = dict[str, Any]

_ROOT = pathlib.Path(jaxdec.__file__).parent
_GIT_SECONDS = 5
_SHOWN = 3


def describe() -> Package:
    """Returns the record of the package as this process first found it."""
    files = "".join(_files().values())
    return {"version": jaxdec.__version__, "digest": digest(), "files": files} | _checkout()


@functools.cache
def digest() -> str:
    """Returns a hash of all of the package's Python files."""
    return hashlib.sha256(repr(_files()).encode()).hexdigest()[:16]


def is_edited(old: Package | None, new: Package | None) -> bool:
    """Returns whether two records have other source under one version number."""
    if old is None or new is None:
        return False
    return old["version"] == new["version"] and old["digest"] != new["digest"]


def tell_edit(old: Package | None, outcome: str) -> None:
    """Names the files that were edited since a record, once for all runs that have it."""
    if old is not None and is_edited(old, describe()):
        _tell(old["files"], outcome)


@functools.cache
def _tell(before: str, outcome: str) -> None:
    known = {before[i : i + 8] for i in range(0, len(before), 8)}
    edited = [name for name, x in _files().items() if x not in known] or ["a removed file"]
    print_warning(
        f"jaxdec was edited since a run was saved ({first_few(edited, _SHOWN)}); {outcome}"
    )


@functools.cache
def _files() -> dict[str, str]:
    """Returns a hash of each file with its path, in eight digits."""
    found = {}
    for folder, _, names in _ROOT.walk():
        prefix = "".join(f"{part}/" for part in folder.relative_to(_ROOT).parts)
        for name in (x for x in names if x.endswith(".py") and not x.startswith(".")):
            content = f"{prefix}{name}\0".encode() + (folder / name).read_bytes()
            found[prefix + name] = hashlib.sha256(content).hexdigest()[:8]
    return dict(sorted(found.items()))


@functools.cache
def _checkout() -> dict[str, Any]:
    """Asks git about the package, unless it is installed or git cannot answer."""
    if _ROOT.parent.name.endswith("-packages"):  # The environment may lie in the user's repository.
        return {}
    command = [
        "git",
        "--no-optional-locks",
        "status",
        "--porcelain=v2",
        "--branch",
        "-unormal",
        ".",
    ]
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        printed = subprocess.check_output(
            command,
            cwd=_ROOT,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=_GIT_SECONDS,
        )
        first, *others = printed.decode(errors="replace").splitlines()
        is_modified = not all(line.startswith("#") for line in others)
        return {"revision": first.removeprefix("# branch.oid "), "is_modified": is_modified}
    return {}
