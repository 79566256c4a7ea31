"""Tells by which metrics `KeepBest` and `EarlyStopping` have decided a run's result."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from jaxdec import storage
from jaxdec.errors import warn
from jaxdec.loop.callbacks import Callback, EarlyStopping, KeepBest, watched
from jaxdec.loop.reporting import callback_record
from jaxdec.workdir import best


class Decisions(NamedTuple):
    """What the built-in callbacks of a finished run have done.

    Attributes:
      kept_step: The step of `Result.best`, or None if no model was kept.
      kept_by: The metrics that chose it. It is empty if they are unknown, as for a user's callback.
      stopped_by: The metrics by which `EarlyStopping` asked to stop.
    """

    kept_step: int | None = None
    kept_by: Sequence[str] = ()
    stopped_by: Sequence[str] = ()


def read(folder: storage.Path) -> Decisions:
    """Returns the decisions that the workdir of a finished run has recorded."""
    entries = callback_record.read(folder).get("callbacks", [])

    def metrics(deciding: list[dict], kind: type) -> list[str]:
        if any(entry["name"] != kind.__name__ for entry in deciding):
            return []
        names = {name for entry in deciding for name in entry["reads"]}
        return sorted(names - {"consensus_distance"} or names)  # They count evaluations by it.

    keeping = [entry for entry in entries if entry["keeps"]]
    stopping = [entry for entry in entries if entry["stopped_at"] is not None]
    return Decisions(
        best.final_step(folder), metrics(keeping, KeepBest), metrics(stopping, EarlyStopping)
    )


def of_callbacks(
    callbacks: Sequence[Callback], recorded: Collection[str], kept: best.Best | None
) -> Decisions:
    """Like `read`, for a run without a workdir, which has the `recorded` metrics."""

    def metrics(kind: type[KeepBest | EarlyStopping]) -> list[str]:
        return sorted({watched(x.metric, recorded) for x in callbacks if isinstance(x, kind)})

    return Decisions(None if kept is None else kept.step, metrics(KeepBest), metrics(EarlyStopping))


def warn_if_outdated(
    folder: storage.Path, callbacks: Sequence[Callback], recorded: Collection[str]
) -> None:
    """Warns if other metrics decided a stored run than its callbacks watch now."""
    stored, now = read(folder), of_callbacks(callbacks, recorded, None)
    for name, before, metrics in (
        (KeepBest.__name__, stored.kept_by, now.kept_by),
        (EarlyStopping.__name__, stored.stopped_by, now.stopped_by),
    ):
        if metrics and (others := [x for x in before if x not in metrics]):
            warn(
                f"{name} watches {metrics[0]} now, but has decided the run in {folder} by "
                f"{others[0]}; use another workdir to decide anew"
            )
