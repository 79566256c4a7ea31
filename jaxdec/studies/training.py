"""`jaxdec.compare`, which trains several configurations over seeds and learning rates."""

import collections
import contextlib
import functools
import itertools
import numbers
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from jaxdec import engines, storage
from jaxdec.config import ignored, random_graphs
from jaxdec.config.task import Data, Loss, Model
from jaxdec.console import screen, silenced
from jaxdec.data.sources import EachNode
from jaxdec.distributed import engine_table, script
from jaxdec.errors import ConfigError, as_keyword, spelling, warn
from jaxdec.loop.results.result import Result
from jaxdec.migration import epochs
from jaxdec.run.memo import Memo
from jaxdec.run.optimizer.own_optimizer import Optimizer
from jaxdec.studies import criteria, extension, kept_models, repeats, trials, tuning, workdirs
from jaxdec.studies.comparison import Comparison
from jaxdec.studies.conditions import CONDITION
from jaxdec.studies.merging import merge_arguments
from jaxdec.studies.outcome import RATE, SPLIT, Outcome
from jaxdec.studies.variants import Variant, replayable
from jaxdec.workdir import remedies
from jaxdec.workdir.workdir import has_begun, has_ended, read_or_empty
from jaxdec.xla.calls import meshless


@meshless.entry_point
def compare(
    model: Model,
    loss: Loss,
    *,
    variants: Mapping[str, Mapping[str, Any]],
    conditions: Mapping[str, Mapping[str, Any]] | None = None,
    train: Data | EachNode,
    test: Data | None = None,
    validation: Data | None = None,
    optimizer: Optimizer | Callable[..., Optimizer] | str | None = None,
    seeds: int | Sequence[int] = 3,
    learning_rates: Sequence[float] | None = None,
    tune_on: str | None = None,
    workdir: storage.PathLike | None = None,
    verbose: bool = True,
    **options: object,
) -> Comparison:
    """Trains each variant with each seed, and returns their results with a table and a figure.

    Each run equals the matching call of `jaxdec.fit`, up to rounding. For one seed, all variants
    start from the same weights and see the same batches. A run that diverges is reported in the
    table and does not stop the others.

    Args:
      model: The model, as for `fit`. Pass a function that builds it to vary the weights by seed.
      loss: The loss function, as for `fit`.
      variants: The configurations to compare, as {name: arguments of `fit`}. A variant's arguments
        override those of this call. In a group such as `algorithm`, the other fields stay.
      conditions: The circumstances in which every variant is tuned and compared, in the form of
        `variants`. A condition's arguments override those of this call, and a variant's override
        both.
      train: The training data, as for `fit`.
      test: The test data, as for `fit`.
      validation: The data whose final loss selects each variant's learning rate. Without it, the
        mean model's final loss on a sample of the training data does. The test data never does.
        If `KeepBest` watches this data, the kept models are compared in place of the last ones.
      optimizer: The optimizer, as for `fit`. With `learning_rates`, pass an algorithm's name or a
        function that builds the optimizer. The function takes either `(rate)`, as `optax.adamw`
        does, or `(gossip, rate)`, where `gossip` is the `Gossip` that averages with neighbours.
      seeds: The number of seeds, or a list of them.
      learning_rates: A grid to try for each variant. The best rate is reported, with a warning if
        it lies at the edge of the grid.
      tune_on: The metric of the validation data that selects the rate, such as "eval/accuracy", or
        one that a callback logs. Unless it is a loss or an accuracy, prefix "min:" or "max:". The
        default is the mean model's loss. If the validation and test data belong to the nodes, and
        no global average resets their models, it is the mean loss of the nodes' own models.
      workdir: A folder in which each run gets its own subfolder. Repeat the call to resume an
        interrupted comparison. If you add variants, seeds or rates, only the new runs are trained.
        With other metrics, test data, `scores` or callbacks, the finished ones are scored again.
      verbose: Whether to show progress.
      **options: Other arguments of `fit`, such as `nodes` and `steps`. With `clock`, the variants
        run on a simulated cluster, and the figure shows their progress over its time. If
        `restore` is the workdir of a study, each run continues from its counterpart in it.

    Returns:
      A `Comparison`.

    Raises:
      ConfigError: An argument of a variant is invalid, or a run's subfolder holds a different run.

    Examples:
      >>> import numpy as np, optax, jaxdec
      >>> x = np.ones(128, "f")
      >>> study = jaxdec.compare(
      ...     np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), train=x, test=x,
      ...     optimizer=optax.sgd(0.1), nodes=4, steps=10, seeds=1, verbose=False,
      ...     variants={"all-reduce": dict(algorithm="allreduce"), "ring": dict(topology="ring")},
      ... )
      >>> print(study)
      method      test loss  minus first  test loss of nodes  sent per node  seeds
      ----------  ---------  -----------  ------------------  -------------  -----
      all-reduce  0.01153                 0.01153             60.0 B         1
      ring        0.01153    ...          0.01153             80.0 B         1
    """
    seeds = _seeds(seeds)
    _check_named("variants", variants)
    if conditions is not None:
        _check_named("conditions", conditions)
    shared = replayable(dict(model=model, loss=loss, train=train, test=test, validation=validation))
    shared |= dict(optimizer=optimizer, learning_rates=learning_rates, **options)
    root = None if workdir is None else storage.path(workdir, "workdir")
    counts_held_out = root is not None and epochs.of_study(read_or_empty(root / workdirs.INDEX))
    as_begun = repeats.as_begun(root, warns=script.is_first_process())

    # Check every variant first, so that a mistake in the last one does not appear hours later.
    families: dict[str, trials.TrialFamily] = {}
    entries: dict[trials.Trial, workdirs.Entry] = {}
    configs, folders = {}, dict[str, str]()
    bases = {str(k): merge_arguments(shared, replayable(x)) for k, x in (conditions or {}).items()}
    memo, source_of = Memo(), functools.cache(lambda restore: extension.Source(restore, root))
    extended: dict[extension.Source, dict[str, str | None]] = collections.defaultdict(dict)
    for label, overrides in variants.items():
        own = replayable(overrides)
        for condition, base in bases.items() or [(None, shared)]:
            name = label if condition is None else f"{label}, {condition}"
            path = functools.partial(workdirs.run_path, str(label), condition=condition)
            with _naming(name), silenced(not verbose or bool(families)):
                variant = Variant(base, own, counts_held_out=counts_held_out, as_begun=as_begun)
                grid = list(itertools.product(variant.rates, seeds))
                paths = {(rate, seed): path(seed, rate) for rate, seed in grid}
                restores = dict.fromkeys(paths.values(), variant.restore)
                if variant.restore is not None and (source := source_of(variant.restore)).is_study:
                    restores = {each: source.at(each) for each in restores}
                    extended[source] |= restores
                families[name], current = _family(name, variant, root, paths, restores, memo)
                folders |= current
                configs[name] = variant.experiment(seeds[0], variant.rates[0]).config
                split = configs[name].data.validation_split
                criterion = _criterion(tune_on, variant, split)
            for trial, (rate, seed) in zip(families[name].trials, grid, strict=True):
                entry = _entry(label, condition, seed, rate, split)
                entries[trial] = entry | {"folder": folders.get(paths[rate, seed])} | criterion
    with spelling(as_keyword):
        for source, restores in extended.items():
            source.check(restores.values())
            extension.warn_of_new([path for path, x in restores.items() if x is None])
    for name, config in configs.items():
        if not any(has_begun(trial.folder) for trial in families[name].trials):
            with _naming(name):
                ignored.check(config, list(configs.values()))
    is_first = script.is_first_process()
    console = screen(quiet=not (verbose and is_first))

    is_ongoing = not all(has_ended(trial.folder) for trial in entries)
    for trial in entries:
        trial.is_ongoing = is_ongoing

    def write_index() -> None:
        if root is not None and is_first:
            with storage.as_checkpoint_error(f"creating {root}"):
                root.mkdir(parents=True, exist_ok=True)
            workdirs.write_index(root, list(entries.values()), **{epochs.KEY: counts_held_out})

    if root is not None and is_first:
        repeats.tell(root, folders)
    write_index()
    labels = {str(label): label for label in variants}
    results: dict[str, dict[str, list[Result | None]]] = {name: {} for name in families}
    for ended in trials.train(list(families.values()), console):
        for trial in ended:
            trial.outcome = workdirs.as_listed(entries[trial], trial.outcome)
            if trial.outcome.diverged:
                entries[trial]["diverged"] = trial.outcome.diverged
                write_index()
        for name in [name for name, family in families.items() if family.has_ended]:
            tried = families.pop(name).trials
            results[name] = _reported_results(labels[entries[tried[0]]["label"]], tried)
            if not (console.is_terminal or console.is_jupyter):
                console.print(f"{name}: trained {len(tried)} runs", soft_wrap=True)
    outcomes: dict[str, list[Outcome]] = {name: [] for name in variants}
    for trial, entry in entries.items():
        outcomes[labels[entry["label"]]].append(trial.outcome)
    return Comparison(outcomes, {k: x for each in results.values() for k, x in each.items()})


def _check_named(argument: str, given: object) -> None:
    if not isinstance(given, Mapping) or not given:
        raise ConfigError(
            f"{argument}={given!r} must be a dict like {{'ring': dict(topology='ring')}}"
        )
    for name, each in given.items():
        if not isinstance(each, Mapping):
            raise ConfigError(
                f"{argument}[{name!r}]={each!r} must be a dict of arguments for fit, "
                "as in dict(nodes=4)"
            )


def _criterion(tune_on: str | None, variant: Variant, split: float | None) -> workdirs.Entry:
    """Returns what a variant's entries say about its tuning."""
    if tune_on is None or len(variant.rates) == 1:
        return {}
    criteria.check(tune_on)
    if split is None and not variant.has_validation:
        raise ConfigError(f"{tune_on=} needs validation data; pass the argument validation")
    return {"tune_on": tune_on}


def _entry(
    label: str, condition: str | None, seed: int, rate: float | None, split: float | None
) -> workdirs.Entry:
    values = {CONDITION: condition, RATE: rate, SPLIT: split}
    settings = {field: x for field, x in values.items() if x is not None}
    return {"label": str(label), "seed": seed, "settings": settings}


def _family(
    name: str,
    variant: Variant,
    root: storage.Path | None,
    paths: Mapping[tuple[float | None, int], str],
    restores: Mapping[str, Any],
    memo: Memo,
) -> tuple[trials.TrialFamily, dict[str, str]]:
    """Checks a variant by building one of its runs, and returns all of them.

    `paths` has the relative workdir of each rate and seed, and `restores` the `restore` of each.
    The second result is that of `repeats.for_runs_like`.
    """
    experiments = {
        path: functools.partial(variant.experiment, seed, rate, restore=restores[path])
        for (rate, seed), path in paths.items()
    }
    first = trials.Trial(next(iter(experiments.values())), memo)
    experiment = first.experiment()
    if engine_table.row(engine := experiment.config.engine).uses_hub:
        raise ConfigError(
            f"engine={engine!r} trains one shared run, but compare trains many; remove `engine` to "
            "simulate them"
        )
    with engines.connected(experiment.config) as processes:
        example = first.build(processes, experiment)
        folders = {} if root is None else repeats.for_runs_like(example, root, list(restores))
    if len(paths) > len(variant.rates) and example.settings.algorithm.gossips:
        random_graphs.warn_if_shared(experiment.config, f"variant {name!r}")
    members = [
        trials.Trial(
            experiments[path],
            memo,
            None if root is None else root / folders[path],
            rate,
            keeps_result=True,
            is_scored=len(variant.rates) > 1 and not variant.has_validation,
        )
        for (rate, _), path in paths.items()
    ]
    family = trials.TrialFamily(
        members,
        example,
        variant.with_rate,
        functools.partial(_naming, name),
        code_may_differ=variant.builds_model,
    )
    return family, folders


def _reported_results(label: str, tried: Sequence[trials.Trial]) -> dict[str, list[Result | None]]:
    """Returns the results of a variant's rows, and frees the models of its other rates."""
    outcomes = kept_models.select([trial.outcome for trial in tried])
    results = {id(run): trial.result for run, trial in zip(outcomes, tried, strict=True)}
    for trial in tried:
        trial.result = None
    rows = tuning.rows(label, outcomes)
    for name, row in rows.items():
        if errors := [run.diverged for run in row.runs if run.diverged]:
            warn(f"variant {name!r} diverged: {errors[0]}")
        if row.edges:
            is_smallest = row.best == row.scores[0][0]
            warn(
                f"the best learning rate of {name!r}, {row.best[RATE]:g}, is at the edge of the "
                f"grid; add {'smaller' if is_smallest else 'larger'} learning_rates"
            )
    reported = {title: [results[id(run)] for run in row.runs] for title, row in rows.items()}
    return {title: [None if x is None else x() for x in each] for title, each in reported.items()}


def _seeds(seeds: Any) -> list[int]:
    listed = np.arange(int(seeds)) if isinstance(seeds, numbers.Integral) else np.asarray(seeds)
    if listed.ndim != 1 or listed.dtype.kind not in "iu" or not 0 < len(listed) == len(set(listed)):
        raise ConfigError(
            f"seeds={seeds!r} must be a positive count or a list of distinct integers"
        )
    return listed.tolist()


@contextlib.contextmanager
def _naming(variant: str) -> Iterator[None]:
    """Prefixes a `ConfigError` with `variant`, the name of the compared configuration."""
    try:
        with spelling(as_keyword), remedies.for_study():
            yield
    except ConfigError as error:
        raise type(error)(f"variant {variant!r}: {error}") from error
