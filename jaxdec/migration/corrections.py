"""Keeps runs from before a correction of their steps or scores apart from corrected ones."""

from collections.abc import Collection, Sequence

from jaxdec import storage
from jaxdec.config import factories
from jaxdec.errors import ConfigError, print_warning
from jaxdec.migration.former_scores import other_than_means
from jaxdec.migration.runs import predates_descriptions
from jaxdec.run.evaluation.evaluate import logged_prefix
from jaxdec.run.run import Run
from jaxdec.workdir import lock, workdir
from jaxdec.workdir.state import NODE

# A run that a correction concerns writes this file when it begins or first continues. That tells
# a table, which builds no models, about the older runs in the same row.
FILE = "corrections.json"
# This correction came after 0.13, and the others with 0.12. A run that has had it from its first
# step lists it under "from_start".
_MASKS = "the layers' random numbers"
_OF_STEPS = {"unequal shares", "the nodes' noise", _MASKS}  # The others change a model's scores.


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
        "test batches": is_recut and other_than_means(run.evaluator.trace),
        "eval_examples": is_subset or (most and dataset.own_test_sets),
        "the nodes' weights": settings.has_masses and program.masses is not None,
        "unequal shares": has_shares and (named.gossips or named.delayed),
        "recalibration": program.recalibrate_batches and (is_default or not settings.model_name),
        "the nodes' noise": (has_noise and named.is_method) or program.objective.advanced_keys,
        _MASKS: program.objective.draws_from_rngs,
    }
    return [name for name in applies if applies[name]]


def curves(run: Run, rules: int) -> tuple[str, ...]:
    """Names the logged metrics that earlier `rules` got wrong, or with "eval/" all test metrics."""
    program, dataset = run.program, run.data.dataset
    prefixes = map(logged_prefix, (*dataset.test_sets, *dataset.own_test_sets))
    tested = [x + name for x in prefixes for name in other_than_means(run.evaluator.trace)]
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
    lacks_masks = _MASKS in found and _MASKS not in _noted(folder, "from_start")
    if lacks_masks and (folder / "fingerprint.json").exists():  # A new run writes `FILE` first.
        return True
    return workdir.has_begun(folder) and predates_descriptions(folder)


def followed(folder: storage.Path) -> tuple[bool, list[str]]:
    """Returns a value that differs between runs from before and after a correction."""
    is_corrected = not is_old(folder) and bool(set(_noted(folder, "corrected")) - {_MASKS})
    return is_corrected, _noted(folder, "from_start")


def outdated(row: Sequence[storage.Path]) -> dict[storage.Path, set[str]]:
    """Returns the old runs among a row's seeds, each with the corrections of that row."""
    found = {name for x in row for name in _noted(x, "corrected")}
    return {x: found for x in row if found and is_old(x, found)}


def note(found: list[str], folder: storage.Path) -> bool:
    """Writes `FILE`. Returns whether the run's earlier scores have now become outdated."""
    noted = _noted(folder, "corrected")
    if not (new := [name for name in found if name not in noted]):
        return False
    missed = [name for name in new if is_old(folder, [name])]
    from_start = _noted(folder, "from_start") + [x for x in new if x == _MASKS and x not in missed]
    workdir.write_json(folder / FILE, {"corrected": noted + new, "from_start": from_start})
    if missed:
        print_warning(
            f"{folder} began before jaxdec corrected {' and '.join(missed)}, and continues by "
            "today's rules; use another workdir for a run that follows only these"
        )
    return not _OF_STEPS.issuperset(missed)


def _noted(folder: storage.Path, entry: str) -> list[str]:
    return workdir.read_or_empty(folder / FILE).get(entry, [])


def set_aside(folder: storage.Path, found: Collection[str]) -> None:
    """Moves a study's run out of the way if it `is_old`, so that it is trained again."""
    if not is_old(folder, found):
        return
    outdated = f"{folder} began before jaxdec corrected its steps or scores"
    if storage.is_remote(folder):  # A bucket cannot move a folder atomically.
        raise ConfigError(f"{outdated}; move it away, and repeat the command")
    aside = folder.parent / "outdated" / folder.name
    with lock.locked(folder), storage.as_checkpoint_error(f"moving {folder} to {aside}"):
        aside.parent.mkdir(exist_ok=True)
        folder.rename(aside)
    print_warning(f"{outdated}, so it is repeated; the former run is now in {aside}")
