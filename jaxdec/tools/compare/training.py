"""`jaxdec.compare`, which trains several configurations over seeds and learning rates."""

import contextlib
import dataclasses
import itertools
import math
import numbers
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from jaxdec import engines, storage, trainer
from jaxdec.data.sources import EachNode
from jaxdec.distributed import engine_table, script
from jaxdec.errors import ConfigError, TrainingDivergedError
from jaxdec.tools.compare import rates, together, workdirs
from jaxdec.tools.compare.comparison import Comparison
from jaxdec.tools.compare.outcome import Outcome
from jaxdec.tools.compare.variants import VALIDATION, Variant, replayable
from jaxdec.training import arguments, batched, lifecycle
from jaxdec.training.algorithm import Optimizer
from jaxdec.training.build import Run
from jaxdec.training.checkpointing.workdir import write_json
from jaxdec.training.processes import JAX_PROCESSES
from jaxdec.training.reporting.console import ProgressBar, screen, silenced
from jaxdec.training.results.result import Result
from jaxdec.training.store import Store
from jaxdec.training.tasks.task import Data, Loss, Model

# Limits for one batch of runs: their number, and the parameters of all their nodes.
MAX_RUNS, MAX_BYTES = 16, 2**28


def compare(
    model: Model,
    loss: Loss,
    *,
    variants: Mapping[str, Mapping[str, Any]],
    train: Data | EachNode,
    test: Data | None = None,
    validation: Data | None = None,
    optimizer: Optimizer | Callable[..., Optimizer] | str | None = None,
    seeds: int | Sequence[int] = 3,
    learning_rates: Sequence[float] | None = None,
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
        override those of this call.
      train: The training data, as for `fit`.
      test: The test data, as for `fit`.
      validation: The data whose final loss selects each variant's learning rate.
      optimizer: The optimizer, as for `fit`. With `learning_rates`, pass an algorithm's name or a
        function that builds the optimizer. The function takes either `(rate)`, as `optax.adamw`
        does, or `(gossip, rate)`, where `gossip` is the `Gossip` that averages with neighbours.
      seeds: The number of seeds, or a list of them.
      learning_rates: A grid to try for each variant. The best rate is reported, with a warning if
        it lies at the edge of the grid.
      workdir: A folder in which each run gets its own subfolder. Repeat the call to resume an
        interrupted comparison. If you add variants, seeds or rates, only the new runs are trained.
      verbose: Whether to show progress.
      **options: Other arguments of `fit`, such as `nodes` and `steps`.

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
      variant     eval/loss  sent per node  seeds
      ----------  ---------  -------------  -----
      all-reduce  0.01153    60.0 B         1
      ring        0.01153    80.0 B         1
    """
    seeds = _seeds(seeds)
    if not isinstance(variants, Mapping) or not variants:
        raise ConfigError(
            f"variants={variants!r} must be a dict like {{'ring': dict(topology='ring')}}"
        )
    shared = replayable(dict(model=model, loss=loss, train=train, test=test, validation=validation))
    shared |= dict(optimizer=optimizer, learning_rates=learning_rates, **options)
    root = None if workdir is None else storage.path(workdir, "workdir")

    # Check every variant first, so that a mistake in the last one does not appear hours later.
    checked: dict[str, tuple[Variant, Run]] = {}
    for name, overrides in variants.items():
        with _naming(name), silenced(not verbose or bool(checked)):
            variant = Variant(shared, overrides)
            request = variant.request(seeds[0], variant.rates[0])
            if engine_table.row(engine := request.config.engine).uses_hub:
                raise ConfigError(
                    f"engine={engine!r} trains one shared run, but compare trains many; remove "
                    "`engine` to simulate them"
                )
            with engines.connected(request.config) as processes:
                checked[name] = variant, request.build(processes)
    is_first = script.is_first_process()

    study, index = Comparison({}), {}
    for name in variants:
        variant, run = checked.pop(name)
        total = len(variant.rates) * len(seeds) * run.settings.steps
        console = screen(quiet=not (verbose and is_first))
        with _naming(name), ProgressBar(console, str(name), total) as bar, silenced():
            trials = _train_variant(name, variant, run, seeds, root, bar)
        chosen = _choose_rate(name, trials, study)
        study.outcomes[name] = [trial.outcome for trial in chosen]
        study.results[name] = [trial.result for trial in chosen]
        if errors := [trial.outcome.diverged for trial in chosen if trial.outcome.diverged]:
            warnings.warn(f"variant {name!r} diverged: {errors[0]}", stacklevel=2)
        if not bar.is_shown:
            console.print(f"{name}: trained {len(trials)} runs", soft_wrap=True)
        index[name] = [workdirs.index_entry(trial.path, trial.outcome) for trial in chosen]
        if root is not None and is_first:
            write_json(root / workdirs.INDEX, index)
    return study


@dataclasses.dataclass
class _Trial:
    """One run of a compared configuration, with one seed and one learning rate.

    `path` is the run's folder, relative to the comparison's workdir.
    """

    seed: int
    rate: float | None
    path: str
    outcome: Outcome = dataclasses.field(init=False)
    result: Result | None = None

    def folder(self, root: storage.Path | None) -> storage.Path | None:
        return None if root is None else root / self.path

    def finish(self, run: Run, result: Result | TrainingDivergedError) -> None:
        if isinstance(result, Result):
            self.result = result
            self.outcome = Outcome(run.config, result.history, result.summary, self.rate)
        else:
            self.outcome = Outcome(run.config, {}, {}, self.rate, str(result))


def _train_variant(
    name: str,
    variant: Variant,
    example: Run,
    seeds: Sequence[int],
    root: storage.Path | None,
    bar: ProgressBar,
) -> list[_Trial]:
    """Trains one compared configuration with every combination of seed and learning rate.

    Each combination is one run. `example` is one such run, already built. Its model size and node
    count determine how many runs are trained at once.
    """
    trials = [
        _Trial(seed, rate, workdirs.run_path(str(name), seed, rate))
        for rate, seed in itertools.product(variant.rates, seeds)
    ]
    if not batched.can_batch(example):
        for trial in trials:
            _train_alone(variant, trial, root)
            bar.advance(example.settings.steps)
        return trials
    optimizer = variant.traced_optimizer(example)
    most = int(np.clip(MAX_BYTES // (example.model.bytes * example.settings.nodes), 1, MAX_RUNS))
    for _, members in itertools.groupby(trials, lambda trial: None if optimizer else trial.rate):
        while batch := list(itertools.islice(members, most)):
            _train_batch(variant, batch, optimizer, root, bar)
            trainer.release_memory()
    return trials


def _train_alone(variant: Variant, trial: _Trial, root: storage.Path | None) -> None:
    request = variant.request(trial.seed, trial.rate)
    with engines.connected(request.config) as processes:
        run = request.build(processes)
        try:
            trial.finish(run, engines.train(run, trial.folder(root), request.callbacks).result())
        except TrainingDivergedError as error:
            trial.finish(run, error)
    trainer.release_memory()


def _train_batch(
    variant: Variant,
    trials: Sequence[_Trial],
    optimizer: batched.AtRate | None,
    root: storage.Path | None,
    bar: ProgressBar,
) -> None:
    """Trains `trials` together on one device. Each `_Trial` is one run and receives its result.

    `optimizer` creates the optimizer for a learning rate. If it is None, all runs must have the
    same learning rate.
    """
    with contextlib.ExitStack() as stack:
        runs, contexts = [], {}
        for i, trial in enumerate(trials):
            request = variant.request(trial.seed, trial.rate)
            runs.append(Store(request.build(JAX_PROCESSES), trial.folder(root)))
            if context := stack.enter_context(lifecycle.start_run(runs[i], request.callbacks)):
                contexts[i] = context
        first, end = runs[0].run, bar.completed + len(runs) * runs[0].run.settings.steps
        starts = {i: int(context.state.step) for i, context in contexts.items()}
        bar.advance(sum(starts.get(i, first.settings.steps) for i in range(len(runs))))

        def after_step(count: int) -> bool:
            bar.advance(count)
            return any(context.terminated.is_set() for context in contexts.values())

        for start in sorted(set(starts.values())):  # A kill can leave runs at different steps.
            members = [i for i in contexts if starts[i] == start]
            endings = together.train(
                [contexts[i] for i in members],
                [trials[i].rate or 0.0 for i in members],
                optimizer or (lambda _: first.tx),
                after_step,
            )
            for i, ending in zip(members, endings, strict=True):
                if isinstance(ending, TrainingDivergedError):
                    trials[i].finish(runs[i].run, ending)
                else:
                    runs[i].measured = ending
        bar.advance(end - bar.completed)
    for trial, store in zip(trials, runs, strict=True):
        if store.summary:
            trial.finish(store.run, store.result())


def _choose_rate(name: str, trials: Sequence[_Trial], study: Comparison) -> Sequence[_Trial]:
    """Returns the runs in `trials` whose learning rate has the lowest mean final loss over seeds.

    The mean loss of every learning rate is stored in `study.tuning[name]`.
    """
    by_rate = {
        x.rate: [y for y in trials if y.rate == x.rate] for x in trials if x.rate is not None
    }
    if len(by_rate) < 2:
        return trials
    recorded = sorted({key for x in trials for key in x.outcome.history if key.endswith("/loss")})
    validated = [key for key in recorded if key.startswith(f"eval/{VALIDATION}/")]
    metric = [*validated, *recorded, "train/loss"][0]
    means = {
        rate: np.mean([x.outcome.final(metric) for x in runs]) for rate, runs in by_rate.items()
    }
    losses = study.tuning[name] = {
        r: math.inf if np.isnan(x) else float(x) for r, x in means.items()
    }
    best = rates.best(losses)
    if recorded and not validated:
        warnings.warn(
            f"learning rates are chosen by {metric}, which biases it; pass validation data",
            stacklevel=3,
        )
    if rates.is_at_edge(losses):
        warnings.warn(
            f"the best learning rate of {name!r}, {best:g}, is at the edge of the grid; add "
            f"{'smaller' if best == min(losses) else 'larger'} learning_rates",
            stacklevel=3,
        )
    return by_rate[best]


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
        with arguments.keyword_errors():
            yield
    except ConfigError as error:
        raise ConfigError(f"variant {variant!r}: {error}") from error
