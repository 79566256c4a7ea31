"""Train a hyperparameter sweep: jaxdec sweep --config=configs/NAME.py --workdir=DIR.

The config file lists the runs in a function `sweep(add)`, which calls `add` once per run.

Runs that differ only in seed and learning rate are batched into one executable. Each finished run
adds a line to DIR/results.jsonl. Repeating the command trains only the missing runs.
"""

import argparse
import functools
import hashlib
import importlib.util
import inspect
import itertools
import json
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict
from rich.progress import track
from rich.table import Table

from jaxdec import storage
from jaxdec.errors import ConfigError
from jaxdec.training import batched
from jaxdec.training.build import build
from jaxdec.training.checkpointing.workdir import locked, write_whole
from jaxdec.training.configuration import recipes, serialization, validate
from jaxdec.training.configuration.settings import resolve, resolve_data
from jaxdec.training.reporting.console import screen
from jaxdec.training.reporting.metrics import WEIGHTS, weighted_mean
from jaxdec.training.run_context import keep_compiled
from jaxdec.training.state import TrainState
from jaxdec.training.tasks import task

Overrides = dict[str, Any]


def read(path: str) -> list[tuple[Overrides, ConfigDict]]:
    """Returns the overrides and the config of each run in a config file's sweep.

    The file's `sweep(add)` calls `add(*arguments_of_get_config, **overrides)` for each run.

    Raises:
      ConfigError: The file is missing, has no `sweep`, or adds an invalid run.
    """
    try:
        path = recipes.find(path)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    spec = importlib.util.spec_from_file_location("swept", path)
    if spec is None or spec.loader is None:
        raise ConfigError(f"--config={path} is not a Python file; pass a path that ends in .py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    if not hasattr(module, "sweep"):
        raise ConfigError(f"--config={path} has no sweep(add); define it next to get_config")
    found: list[tuple[Overrides, ConfigDict]] = []

    def add(*arguments: str, **overrides: Any) -> None:
        get_config = functools.partial(module.get_config, *arguments)
        [(_, config)] = configured(get_config, [overrides], path)
        variant = zip(inspect.signature(module.get_config).parameters, arguments, strict=False)
        found.append((dict(variant) | overrides, config))

    module.sweep(add)
    return found


def configured(
    get_config: Callable[[], ConfigDict], added: Iterable[Overrides], path: str | None = None
) -> list[tuple[Overrides, ConfigDict]]:
    """Applies each set of overrides to a new config, and returns (overrides, config) pairs.

    Args:
      get_config: Creates the base config.
      added: The overrides of each run.
      path: The config file, which may define its own model, loss and data in `task(config)`.

    Raises:
      ConfigError: One of the configs is invalid.
    """
    found = []
    for overrides in added:
        try:
            config = get_config().lock()
            shadowed = serialization.complete_file(config)
            if path is not None:
                task.record_file(config, path)
            config.update_from_flattened_dict(serialization.moved(overrides, shadowed))
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ConfigError(
                f"sweep adds {overrides}, which the config rejects: {error}"
            ) from error
        validate.validate(config)
        found.append((overrides, config))
    return found


def groups(runs: Sequence[tuple[Overrides, ConfigDict]], most: int) -> list[list[int]]:
    """Groups the indices of runs that differ only in seed and learning rate.

    A group has at most `most` runs. Runs in a group need the same batch shape at every step. For
    some datasets, such as translation, that shape depends on the seed. On those datasets, the runs
    of a group must also share their seed.

    >>> from configs import quickstart
    >>> def run(**overrides):
    ...     config = quickstart.get_config()
    ...     config.update(overrides)
    ...     return overrides, config
    >>> groups([run(seed=0), run(seed=1, steps=9), run(seed=1)], most=8)
    [[0, 2], [1]]
    """
    grouped: dict[str, list[int]] = {}
    for index, (_, config) in enumerate(runs):
        common = json.loads(config.to_json())
        common["algorithm"]["learning_rate"] = None
        if config.task.file or resolve_data(config, resolve(config)).batch_shapes == 1:
            common["seed"] = None
        grouped.setdefault(json.dumps(common, sort_keys=True), []).append(index)
    return [
        members[first : first + most]
        for members in grouped.values()
        for first in range(0, len(members), most)
    ]


class AlikeRuns:
    """Trains several runs as one batch on one device.

    Their configs may differ only in seed and learning rate.
    """

    def __init__(self, members: Sequence[ConfigDict]):
        for config in members:
            config.lift = "simulate"
        self._runs = [build(config) for config in members]

    def train(self, *, quiet: bool = False) -> tuple[list[TrainState], list[dict[str, jax.Array]]]:
        """Returns each run's final state and the metrics of its last step."""
        runs, first = self._runs, self._runs[0]
        states = [run.initial_state() for run in runs]
        rates = [run.config.algorithm.learning_rate for run in runs]
        together = batched.BatchedRuns(runs, states, rates, batched.builtin_at_rate(first))
        del states
        drawn = zip(*(run.batches() for run in runs), strict=True)
        steps = track(drawn, f"{len(runs)} runs", first.config.steps, transient=True, disable=quiet)
        metrics: dict[str, jax.Array] = {}
        for batches, phase in zip(steps, itertools.cycle(first.phases)):
            previous, metrics = metrics, together.step(batches, phase)
            jax.block_until_ready(previous)
        last = [{name: x[i] for name, x in metrics.items()} for i in range(len(runs))]
        return [together.state(i) for i in range(len(runs))], last

    def results(self, *, quiet: bool = False) -> Iterator[dict[str, Any]]:
        """Trains, and yields each run's final test metrics and last training loss."""
        config, evaluations = self._runs[0].config, batched.evaluations(self._runs)
        trained = zip(self._runs, evaluations, *self.train(quiet=quiet), strict=True)
        for run, evaluation, state, metrics in trained:
            losses = np.asarray(metrics["train/loss_nodes"], np.float64)
            scores = evaluation(state.params, state.statistics, int(state.step), state.node_weights)
            scores |= run.final_scores(evaluation, state)
            yield {
                "algorithm": config.algorithm.name,
                "topology": config.topology.name,
                "nodes": config.nodes,
                "steps": config.steps,
                "seed": run.config.seed,
                "train/loss": float(weighted_mean(losses, metrics.get(WEIGHTS, 1))),
                **{name: np.asarray(value).tolist() for name, value in scores.items()},
            }


def sweep(
    runs: Sequence[tuple[Overrides, ConfigDict]],
    folder: storage.Path,
    most: int = 8,
    jobs: int = 1,
) -> list[dict[str, Any]]:
    """Trains the runs that are not yet in folder/results.jsonl.

    Args:
      runs: The overrides and the config of each run.
      folder: The folder for results.jsonl.
      most: The largest number of runs to batch together.
      jobs: The number of worker processes, which divide the CPU cores among them.

    Returns:
      The lines of results.jsonl, in the order of runs.
    """
    folder = storage.path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "results.jsonl"
    done = _lines(path)
    keys = [_key(config) for _, config in runs]
    missing = [index for index, key in enumerate(keys) if key not in done]
    programs = [
        [missing[member] for member in members]
        for members in groups([runs[index] for index in missing], most)
    ]
    for program, results in _trained([[runs[i][1] for i in each] for each in programs], jobs):
        for index, result in zip(programs[program], results, strict=True):
            line = {"key": keys[index], "overrides": runs[index][0]} | result
            done[keys[index]] = line
            write_whole(path, "".join(json.dumps(each) + "\n" for each in done.values()))
    return [done[key] for key in keys]


def _trained(
    programs: Sequence[Sequence[ConfigDict]], jobs: int
) -> Iterator[tuple[int, list[dict[str, Any]]]]:
    """Trains each group of configs in `programs` as one batch, using `jobs` processes.

    Yields (index of the group, final metrics of its runs) as each group finishes.
    """
    if jobs == 1:
        for number, members in enumerate(programs):
            yield number, list(AlikeRuns(members).results())
        return
    context = multiprocessing.get_context("spawn")
    cores = sorted(os.sched_getaffinity(0))
    shares = context.SimpleQueue()
    for job in range(jobs):
        shares.put(cores[job::jobs] or cores)
    with ProcessPoolExecutor(jobs, context, _start_job, (shares,)) as pool:
        started = {pool.submit(_results, list(each)): i for i, each in enumerate(programs)}
        try:
            for future in track(
                as_completed(started), "batches of runs", len(started), transient=True
            ):
                yield started[future], future.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


def _start_job(shares: Any) -> None:
    os.sched_setaffinity(0, shares.get())
    keep_compiled()


def _results(members: list[ConfigDict]) -> list[dict[str, Any]]:
    return list(AlikeRuns(members).results(quiet=True))


def _key(config: ConfigDict) -> str:
    fields = serialization.identity(config)
    del fields["lift"]
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:16]


def _lines(path: storage.Path) -> dict[str, dict[str, Any]]:
    """Reads results.jsonl as {config hash: results of the run}, skipping truncated lines."""
    found = {}
    for text in path.read_text().splitlines() if path.exists() else ():
        try:
            line = json.loads(text)
        except json.JSONDecodeError:
            continue
        found[line["key"]] = line
    return found


def table(lines: Sequence[Mapping[str, Any]]) -> Table:
    """Returns a table of the runs' overrides and final metrics."""
    names = list(dict.fromkeys(name for line in lines for name in line["overrides"]))
    scores = [name for name in ("eval/loss", "eval/accuracy") if name in lines[0]]
    found = Table(*(name.rpartition(".")[2] for name in names), *scores, "consensus")
    for line in lines:
        values = [str(line["overrides"].get(name, "")) for name in names]
        found.add_row(*values, *(f"{line[name]:.4g}" for name in (*scores, "consensus_distance")))
    return found


def main(argv: list[str] | None = None) -> int:
    """Runs the command and returns its exit code."""
    parser = argparse.ArgumentParser(prog="jaxdec sweep", description=__doc__)
    parser.add_argument("--config", required=True, help="a file or recipe with sweep(add)")
    parser.add_argument("--workdir", required=True, help="the folder for results.jsonl")
    parser.add_argument("--together", type=int, default=8, help="the most runs to batch together")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes, on a CPU")
    arguments = parser.parse_args(argv)
    keep_compiled()
    try:
        runs = read(arguments.config)
        folder = storage.path(arguments.workdir)
        with locked(folder):
            lines = sweep(runs, folder, arguments.together, arguments.jobs)
    except BrokenProcessPool:
        print(
            f"error: one of --jobs={arguments.jobs} died, possibly out of memory; run the same "
            "command to train the missing runs",
            file=sys.stderr,
        )
        return 1
    except ConfigError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    screen().print(table(lines))
    return 0


if __name__ == "__main__":
    sys.exit(main())
