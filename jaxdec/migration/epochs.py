"""Recognizes runs and studies up to 0.13, whose `epochs` also counted the held-out rows."""

from collections.abc import Mapping
from typing import Any

from jaxdec import storage
from jaxdec.errors import ConfigError, warn
from jaxdec.run.processes import Processes
from jaxdec.trainer.epochs import Rows, batches_in
from jaxdec.workdir import workdir

KEY = "counts_held_out"  # In a study's comparison.json.


def counted_rows(
    epochs: float,
    rows: Rows,
    batch_size: int,
    folder: storage.Path | None,
    processes: Processes,
    *,
    counts_held_out: bool | None,
) -> float:
    """Returns the rows of one epoch. Unless a study has set `counts_held_out`, `folder` decides."""
    steps, more = (batches_in(epochs * x, batch_size) for x in rows)
    if counts_held_out is None and folder is not None and more != steps:
        counts_held_out = processes.on_first(lambda: _steps_in(folder) == more, ConfigError)
    if counts_held_out and more != steps:
        warn(
            f"{epochs=} stays {more} steps, because the workdir also counts the rows of "
            f"data.validation_split; a new workdir gets {steps} steps"
        )
    return rows.given if counts_held_out else rows.trained


def _steps_in(folder: storage.Path) -> int | None:
    return workdir.read_or_empty(folder / "config.json").get("steps")


def of_study(index: Mapping[str, Any]) -> bool:
    """Returns whether the study with this comparison.json counts them, also in its new runs."""
    entries = index["runs"] if index.get("format") == 2 else []
    return index.get(KEY, any("data.validation_split" in x["settings"] for x in entries))
