"""Marks a run's evaluations as outdated if it resumes with another way of scoring."""

import json
from collections.abc import Iterator
from typing import Any

import jax

from jaxdec import storage
from jaxdec.loop.reporting.metrics import OUTDATED, read_records, with_null
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData
from jaxdec.workdir import workdir


def mark(run: Run, folder: storage.Path, *, scoring_changed: bool) -> None:
    """Marks the log if the test data or loss have changed, or `fields` differ from config.json."""
    saved = workdir.read_config(folder, str(folder))
    if saved["recalibrate_batches"] == run.program.recalibrate_batches:  # It may be the default.
        saved["recalibrate_batches"] = run.config.recalibrate_batches
    if scoring_changed or any(
        saved[field] != run.config[field] for field in fields(run.program, run.data)
    ):
        marked = mark_outdated(read_records(folder))
        text = "".join(json.dumps(with_null(each)) + "\n" for each in marked)
        workdir.write_whole(folder / "metrics.jsonl", text)


def mark_outdated(records: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns the records of a log, with all evaluations marked."""
    return [x | {OUTDATED: 1} if "consensus_distance" in x else x for x in records]


def fields(program: Program, run_data: RunData) -> Iterator[str]:
    """Yields the fields that a resume may change, and on which a model's scores depend."""
    yield "eval_examples"
    if jax.tree.leaves(program.model.statistics):
        yield "recalibrate_batches"
        if program.recalibrate_batches:
            yield "nodes"
    if run_data.dataset.own_test_sets:
        yield "nodes"
