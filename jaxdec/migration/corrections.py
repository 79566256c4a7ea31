"""Keeps runs from before a correction of their steps or scores apart from corrected ones."""

from collections.abc import Collection, Sequence
from typing import Any

from jaxdec import storage
from jaxdec.config import factories
from jaxdec.errors import print_warning
from jaxdec.migration.runs import began_before
from jaxdec.run.evaluation.evaluate import logged_prefix
from jaxdec.run.run import Run
from jaxdec.workdir import workdir
from jaxdec.workdir.state import NODE

# The store of a run that a correction concerns writes this file when the run begins or first
# continues. That tells a table, which builds no models, about the older runs in the same row.
FILE = "corrections.json"
_MASKS = "the layers' random numbers"  # It came after 0.13.0, and the other corrections with 0.12.
_OF_STEPS = {"unequal shares", "the nodes' noise", _MASKS}  # The others change a model's scores.
WHY_OLD = "began before jaxdec 0.12, or before a correction"  # What `is_old` finds, for messages.


def of_run(run: Run) -> list[str]:
    """Names the corrections that may change a run's steps or scores. All processes call this."""
    program, settings, dataset = run.program, run.settings, run.data.dataset
    named, most = settings.algorithm, settings.eval_examples
    is_subset = most and any(len(x) > most for x in dataset.test_sets.values())
    is_recut = dataset.own_test_sets or not settings.eval_batch or program.objective.spans_nodes
    has_noise = NODE in program.algorithm.extra_args and named.name != factories.OWN
    has_shares = settings.config.node_microbatches is not None
    is_default = not settings.recalibrate_batches and settings.participation == 1
    applies = {
        "test batches": is_recut and any(run.evaluator.other_than_means()),
        "eval_examples": is_subset or (most and dataset.own_test_sets),
        "the nodes' weights": settings.has_masses and program.masses is not None,
        "unequal shares": has_shares and (named.gossips or named.delayed),
        "recalibration": program.recalibrate_batches and (is_default or not settings.model_name),
        "the nodes' noise": (has_noise and named.is_method) or program.objective.advanced_keys,
        _MASKS: program.objective.draws_from_rngs,
    }
    return [name for name in applies if applies[name]]


def curves(run: Run, rules: int, *, is_finished: bool) -> tuple[str, ...]:
    """Names the logged metrics that `rules` may have got wrong, or with "eval/" all test metrics.

    The rules 0 averaged every metric over batches, and the rules 1 some. The rules 2 joined the
    user's batches, and widened what follows an operation that mixes rows. A finished run can tell
    by its final values which of its scores were right, so it checks them all.
    """
    if rules > 2:
        return ()
    program, dataset = run.program, run.data.dataset
    prefixes = list(map(logged_prefix, (*dataset.test_sets, *dataset.own_test_sets)))
    if is_finished:
        has_tests = any(dataset.test_sets.values()) or dataset.own_test_sets
        tested = ["eval/"] if has_tests and not program.objective.has_only_means else []
    else:
        of_sums, others = run.evaluator.other_than_means()
        tested = [x + name for x in prefixes for name in others + of_sums * (rules < 2)]
    if rules:
        return tuple(tested)
    pooling = program.objective.pooling
    trained = [f"train/{name}" for name in (pooling.names if pooling else ())]
    replaced_weights = program.recalibrate_batches and program.objective.without_batches
    if replaced_weights or (dataset.own_test_sets and run.settings.engine == "host"):
        return *trained, "eval/"
    return *trained, *tested


def is_old(folder: storage.Path, found: Collection[str] = ()) -> bool:
    """Returns whether the run in `folder` began before 0.12, or before a correction in `found`."""
    return began_before(folder, (0, 13, 1) if _MASKS in found else (0, 12))


def followed(folder: storage.Path) -> tuple[bool, bool]:
    """Returns a value that differs between runs from before and after a correction."""
    from_start = {name for name in _noted(folder) if not is_old(folder, [name])}
    return bool(from_start - {_MASKS}), _MASKS in from_start


def outdated(study: storage.Path, row: Sequence[str]) -> dict[str, set[str]]:
    """Returns the old runs among a row's relative workdirs, each with the row's corrections."""
    found = {name for x in row for name in _noted(study / x)}
    return {x: found for x in row if found and is_old(study / x, found)}


def continued(found: list[str], folder: storage.Path) -> tuple[dict[str, Any] | None, bool]:
    """Warns once if a run that trains on in `folder` began before the corrections in `found`.

    Returns:
      The content for `FILE` if that changes, and whether the run's scores so far are outdated.
    """
    noted = _noted(folder)
    if not (new := [name for name in found if name not in noted]):
        return None, False
    if missed := [name for name in new if is_old(folder, [name])]:
        print_warning(
            f"{folder} began before jaxdec corrected {' and '.join(missed)}, and continues by "
            "today's rules; use another workdir for a run that follows only these"
        )
    return {"corrected": noted + new}, not _OF_STEPS.issuperset(missed)


def _noted(folder: storage.Path) -> list[str]:
    return workdir.read_or_empty(folder / FILE).get("corrected", [])
