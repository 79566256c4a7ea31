"""Words the remedies for a workdir's errors, which differ if its run belongs to a study."""

import contextlib
import contextvars
import shlex
from collections.abc import Iterator

from jaxdec import storage
from jaxdec.errors import flag

STUDY_INDEX = "comparison.json"  # Only the folder of a study has this file.
_is_study = contextvars.ContextVar("is_study", default=False)


@contextlib.contextmanager
def for_study() -> Iterator[None]:
    """Makes the remedies within this block those for a whole study."""
    token = _is_study.set(True)
    try:
        yield
    finally:
        _is_study.reset(token)


def to_restore(workdir: storage.Path) -> storage.Path:
    """Returns the value of `restore` that continues a run: its study if one is being trained."""
    studies = (x for x in workdir.parents if (x / STUDY_INDEX).exists())
    return next(studies, workdir) if _is_study.get() else workdir


def for_other_config(workdir: storage.Path, *, is_of_fit: bool) -> str:
    """Says what to do if a workdir holds a run with another config."""
    if is_of_fit:
        resume = "pass the values before 'vs.' to resume it"
    elif _is_study.get():
        resume = "undo that"
    else:
        path = shlex.quote(str(workdir) if "/" in str(workdir) else f"./{workdir}")  # Not a recipe.
        resume = f"continue it with jaxdec train --config={path} --workdir={path}"
    return (
        f"{resume}, or use another {flag('workdir')} for a new "
        f"{'study' if _is_study.get() else 'run'}"
    )
