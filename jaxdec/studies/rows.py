"""Reads and writes results.jsonl, which has the final metrics of each run of a sweep.

A row has the run's "key", "overrides" and "workdir". The workdir may be missing, and so may a
"label". A row that may not be the result of the latest command also has "outdated", which gives
the reason.
"""

import json
import math
from collections.abc import Iterable, Sequence
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.loop import introduction
from jaxdec.loop.reporting.metrics import with_nan
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.studies.outcome import BYTES, Outcome
from jaxdec.workdir import workdir

FILE = "results.jsonl"
OUTDATED = "outdated"
Row = dict[str, Any]


def read(folder: storage.Path) -> dict[str, Row]:
    """Returns a sweep's rows by their key, skipping truncated lines."""
    found = {}
    for text in (workdir.read_if_exists(folder / FILE) or b"").splitlines():
        try:
            row = json.loads(text)
        except ValueError:
            continue
        if isinstance(row, dict) and row.keys() >= {"key", "overrides"}:
            found[row["key"]] = row
    return found


def write(folder: storage.Path, rows: Iterable[Row]) -> None:
    """Replaces the rows of a sweep atomically."""
    workdir.write_whole(folder / FILE, "".join(json.dumps(row) + "\n" for row in rows))


def final_metrics(outcome: Outcome, metrics: Sequence[str]) -> Row:
    """Returns the part of a row that a run determines. If it diverged, its `metrics` are NaN."""
    config = outcome.config
    row = {
        "algorithm": config.algorithm.name,
        "topology": introduction.topology(config),
        "nodes": config.nodes,
        "steps": config.steps,
        "seed": config.seed,
        "train/loss": outcome.final("train/loss"),
    }
    if outcome.diverged:
        names = [*(f"eval/{name}" for name in metrics if name != WEIGHT), "consensus_distance"]
        return row | dict.fromkeys(names, math.nan) | {"diverged": outcome.diverged}
    return row | {name: x for name, x in with_nan(outcome.summary).items() if _is_metric(name)}


def as_outcome(row: Row) -> Outcome:
    """Returns what a row tells about its run, which is only the metrics of the last step."""
    steps, seed = row.get("steps", 0), row.get("seed", row["overrides"].get("seed"))
    config = ConfigDict({"steps": steps, "seed": seed})
    if "diverged" in row:
        return Outcome(config, {}, {}, diverged=row["diverged"])
    return Outcome(config, {name: {steps: x} for name, x in row.items() if _is_metric(name)}, row)


def _is_metric(name: str) -> bool:
    return name.startswith(("eval/", "train/")) or name in ("consensus_distance", BYTES)
