"""Marks a run's evaluations as outdated if it resumes with another way of scoring."""

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Any

import jax

from jaxdec import storage
from jaxdec.data import sources
from jaxdec.errors import CheckpointError
from jaxdec.training.checkpointing import workdir
from jaxdec.training.reporting.metrics import OUTDATED, read_records, with_null
from jaxdec.training.run import Run


@contextlib.contextmanager
def watched(run: Run, folder: storage.Path, on_each_disk: Callable[..., Any]) -> Iterator[None]:
    """Surrounds the update of fingerprint.json, which must come before that of config.json."""
    before: dict[str, Any] = {}
    on_each_disk(lambda: before.update(_test_and_loss(folder)), CheckpointError)
    yield

    def mark() -> None:
        saved = workdir.read_config(folder, str(folder))
        is_changed = any(saved[field] != run.config[field] for field in fields(run))
        if is_changed or (before and before != _test_and_loss(folder)):
            marked = outdated(read_records(folder))
            text = "".join(json.dumps(with_null(each)) + "\n" for each in marked)
            workdir.write_whole(folder / "metrics.jsonl", text)

    on_each_disk(mark, CheckpointError)


def outdated(records: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns the records of a log, with all evaluations marked."""
    return [x | {OUTDATED: 1} if "consensus_distance" in x else x for x in records]


def fields(run: Run) -> Iterator[str]:
    """Yields the fields that a resume may change, and on which a model's scores depend."""
    yield "eval_examples"
    if jax.tree.leaves(run.model.statistics):
        yield "recalibrate_batches"
        if run.settings.recalibrate_batches:
            yield "nodes"
    if isinstance(run.dataset, sources.UserData) and run.dataset.own_test_sets:
        yield "nodes"


def _test_and_loss(folder: storage.Path) -> dict[str, Any]:
    try:
        saved = json.loads(workdir.read_if_exists(folder / "fingerprint.json") or "{}")
    except ValueError:  # The check of the workdir reports a damaged file.
        return {}
    tests = {name: x for name, x in saved.get("data", {}).items() if name.startswith("test")}
    return tests and tests | {"loss": saved["probes"]["loss or model"]}
