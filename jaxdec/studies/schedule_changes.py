"""Finds out whether a restored run is the longer experiment, or has changed its schedule."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import factories
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.identity import descriptions
from jaxdec.identity import saved as fingerprint
from jaxdec.loop.reporting.learning_rate import share_of_peak
from jaxdec.workdir import stored, workdir

# {"changes": [{"step": ..., "what": ...}, ...]}. A study writes it, as the source may be deleted.
FILE = "schedule_changes.json"
Change = Mapping[str, Any]
_SAMPLES = 256
_RATE, _OWN, _UNKNOWN = "learning rate schedule", "optimizer or schedule", "unknown"


def find(
    config: ConfigDict,
    folder: storage.Path | None,
    own_optimizers: Callable[[], Mapping[str, Any]] | None = None,
) -> list[Change]:
    """Returns where a run, or one that it continues, has left the schedule of its earlier steps.

    `own_optimizers` describes the user's optimizers. By default, `folder` has that description.
    """
    if not config.get("restore"):
        return []
    if folder is not None and (known := workdir.read_or_empty(folder / FILE)):
        return known["changes"]
    try:
        source, step = workdir.split_path(storage.path(config.restore))
        before = ConfigDict(workdir.read_config(source, str(source)))
        step = step or max(stored.steps(source), default=before.steps)
    except (ConfigError, CheckpointError):
        return [{"step": None, "what": _UNKNOWN}]
    changes = [x for x in find(before, source) if (x["step"] or 0) < step]
    names = {each.algorithm.name for each in (before, config)}
    if names.isdisjoint(factories.CUSTOM_ALGORITHMS):
        what, differs = _RATE, not np.allclose(_rates(before, step), _rates(config, step), atol=0)
    else:  # An optax transform holds its schedule, which its description includes.
        old, new = _optimizers(source), own_optimizers() if own_optimizers else _optimizers(folder)
        have_one = "optimizer" in old and "optimizer" in new
        is_same = have_one and not descriptions.change(old["optimizer"], new["optimizer"])
        what, differs = _OWN, not is_same
    return [*changes, {"step": step, "what": what}] if differs else changes


def save(folder: storage.Path, changes: Sequence[Change]) -> None:
    """Keeps the result of `find` in a run's workdir."""
    is_known = all(each["what"] != _UNKNOWN for each in changes)
    if is_known and not (folder / FILE).exists():
        workdir.write_json(folder / FILE, {"changes": changes})


def sentence(change: Change) -> str:
    """Returns what a table's footer says about a change, without the full stop."""
    if change["what"] == _UNKNOWN:
        return "Extended from runs that are gone, so the schedule may have changed"
    return (
        f"Extended at step {change['step']:,} with another {change['what']}, unlike one longer run"
    )


def _rates(config: ConfigDict, steps: int) -> list[float]:
    counts = np.linspace(0, steps - 1, min(steps, _SAMPLES)).astype(int).tolist()
    return [config.algorithm.learning_rate * share_of_peak(config, count) for count in counts]


def _optimizers(folder: storage.Path | None) -> Mapping[str, Any]:
    record = {} if folder is None else workdir.read_or_empty(folder / fingerprint.FILE)
    return (record.get("code") or {}).get("training", {})
