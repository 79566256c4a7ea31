"""Finds another workdir for a study's run if its own holds a run that cannot be reused.

That run stays where it is. Paths are relative to the folder of the study.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.errors import ConfigError, print_warning
from jaxdec.migration import corrections, momentum
from jaxdec.run.run import Run
from jaxdec.workdir.workdir import has_begun

_PREFIX = "repeated-"  # The name of a sweep's workdir has to end in the run's key.


def current(study: storage.Path, path: str, corrected: Collection[str] = ()) -> str:
    """Returns the workdir of the run that belongs in `path`, given the corrections that apply."""
    while corrections.is_old(study / path, corrected) or (study / _next(path)).exists():
        path = _next(path)
    return path


def for_runs_like(run: Run, study: storage.Path, paths: Sequence[str]) -> dict[str, str]:
    """Maps paths to `current`, with the corrections that concern `run`. All processes call this."""
    has_runs = run.processes.any(any(has_begun(study / path) for path in paths))
    corrected = corrections.of_run(run) if has_runs else []
    return run.processes.on_first(
        lambda: {path: current(study, path, corrected) for path in paths}, ConfigError
    )


def as_begun(study: storage.Path | None, *, warns: bool) -> Callable[[ConfigDict], ConfigDict]:
    """Returns a function that gives a config the defaults with which a study has begun."""
    if study is None or not momentum.study_has_former_default(study):
        return lambda config: config
    if warns:
        print_warning(f"{study} {momentum.KEPT}")
    return momentum.with_former_default


def _next(path: str) -> str:
    parent, _, name = path.rpartition("/")
    return f"{parent}/{_PREFIX}{name}"


def original(path: str) -> str:
    """Undoes `current`.

    >>> original("ring/repeated-seed_0")
    'ring/seed_0'
    """
    return re.sub(f"/({_PREFIX})+(?=[^/]*$)", "/", path)


def tell(study: storage.Path, instead: Mapping[str, str]) -> None:
    """Says in one line which workdirs are left for another, in which no run has begun yet."""
    if unused := [old for old, new in instead.items() if old != new and not has_begun(study / new)]:
        print_warning(
            f"{study} does not reuse {len(unused)} of its runs, such as {min(unused)}, which "
            f"{corrections.WHY_OLD}; they stay where they are, and new runs get other folders"
        )
