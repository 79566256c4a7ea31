"""Recognizes runs and studies up to 0.13, whose `epochs` also counted the held-out rows."""

from collections.abc import Mapping
from typing import Any

from jaxdec import storage
from jaxdec.workdir import workdir

KEY = "counts_held_out"  # In a study's comparison.json.


def has_steps(folder: storage.Path, steps: int) -> bool:
    """Returns whether a workdir holds a run of `steps` steps."""
    return workdir.read_or_empty(folder / "config.json").get("steps") == steps


def of_study(index: Mapping[str, Any]) -> bool:
    """Returns whether the study with this comparison.json counts them, also in its new runs."""
    entries = index["runs"] if index.get("format") == 2 else []
    return index.get(KEY, any("data.validation_split" in x["settings"] for x in entries))
