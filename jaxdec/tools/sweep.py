"""Run a config's `sweep(add)`: jaxdec sweep --config=configs/NAME.py --workdir=DIR.

Runs that differ only in seed and learning rate train together, in one program. A run's line in
DIR/results.jsonl is written once it is done; the same command does what is missing.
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
import jax.numpy as jnp
import numpy as np
from ml_collections import ConfigDict
from rich.progress import track
from rich.table import Table

from jaxdec import data, nodes, storage
from jaxdec.errors import ConfigError
from jaxdec.training.build import build
from jaxdec.training.checkpointing.workdir import locked, write_whole
from jaxdec.training.configuration import factories, recipes, serialization, validate
from jaxdec.training.configuration.settings import resolve, resolve_data
from jaxdec.training.reporting.console import screen
from jaxdec.training.reporting.metrics import WEIGHTS, weighted_mean
from jaxdec.training.run_context import keep_compiled
from jaxdec.training.state import AXES, TrainState
from jaxdec.training.step import make_node_step
from jaxdec.training.tasks import task

Overrides = dict[str, Any]


def read(path: str) -> list[tuple[Overrides, ConfigDict]]:
    """Read the runs of a config file or recipe: the overrides and the config of each.

    The file's `sweep(add)` calls `add(*arguments_of_get_config, **overrides)` for each run.

    Raises:
      ConfigError: no such file, one without `sweep`, or a run that cannot be.
    """
    try:
        path = recipes.find(path)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    spec = importlib.util.spec_from_file_location("swept", path)
    if spec is None or spec.loader is None:
        raise ConfigError(f"--config={path} is no config file")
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
    """The configs of runs that override fields of one config.

    Args:
      get_config: makes it.
      added: what each run overrides.
      path: of its file, which may define a task.

    Raises:
      ConfigError: one of them cannot run.
    """
    found = []
    for overrides in added:
        try:
            config = get_config().lock()
            serialization.complete(config)
            if path is not None:
                task.record_file(config, path)
            config.update_from_flattened_dict(overrides)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ConfigError(f"sweep adds {overrides}: {error}") from error
        validate.validate(config)
        found.append((overrides, config))
    return found


def groups(runs: Sequence[tuple[Overrides, ConfigDict]], most: int) -> list[list[int]]:
    """Indices of the runs that train together: alike but for seed and learning rate.

    At most `most` of them at a time. Where batches differ in shape, so do those of two seeds, and
    each seed is apart.

    >>> from configs import quickstart
    >>> def run(**overrides):
    ...     config = quickstart.get_config()
    ...     config.update(overrides)
    ...     return overrides, config
    >>> groups([run(seed=0), run(seed=1, steps=9), run(seed=1)], most=8)
    [[0, 2], [1]]
    """
    alike: dict[str, list[int]] = {}
    for index, (_, config) in enumerate(runs):
        common = json.loads(config.to_json())
        common["algorithm"]["learning_rate"] = None
        if config.task.file or resolve_data(config, resolve(config)).batch_shapes == 1:
            common["seed"] = None
        alike.setdefault(json.dumps(common, sort_keys=True), []).append(index)
    return [
        members[first : first + most]
        for members in alike.values()
        for first in range(0, len(members), most)
    ]


class AlikeRuns:
    """Runs that are alike but for seed and learning rate, trained by one program on one device.

    `nodes.simulate` with the learning rate as an argument, under a further `vmap` over runs; where
    each node is a program of its own, the runs take turns.

    Args:
      members: their configs.
    """

    def __init__(self, members: Sequence[ConfigDict]):
        self._runs = []
        for config in members:
            config.lift = "simulate"
            self._runs.append(build(config))
        run = self._runs[0]
        self._config = run.config
        self._rates = jnp.asarray([c.algorithm.learning_rate for c in members], jnp.float32)
        self._seeds = jnp.asarray([c.seed for c in members], jnp.int32)

        def step(
            state: TrainState,
            batch: data.Batch,
            frozen: Any,
            rate: jax.Array,
            seed: jax.Array,
            *,
            phase: int,
        ) -> Any:
            shape = factories.make_schedule(self._config, peak=1.0)
            tx = factories.make_algorithm(self._config, run.gossip, lambda t: rate * shape(t))
            accumulate = self._config.accumulate
            node_step = make_node_step(
                run.objective,
                tx,
                accumulate=accumulate,
                seed=seed,
                extra_args=run.algorithm.extra_args,
            )
            return node_step(state, batch, frozen, phase=phase)

        one = nodes.simulate(step, (AXES, 0, None, None, None), (AXES, 0))

        @functools.partial(
            jax.jit,
            static_argnames="phase",
            donate_argnums=0,
            compiler_options=run.placement.compiler_options,
        )
        def every(state: Any, batch: Any, frozen: Any, rate: Any, seed: Any, *, phase: int) -> Any:
            each = jax.vmap(functools.partial(one, phase=phase), (0, 0, None, 0, 0))
            return each(state, batch, frozen, rate, seed)

        self._step, self._one = every, one

    def train(self, *, quiet: bool = False) -> tuple[list[TrainState], list[dict[str, jax.Array]]]:
        """Every run's state of all nodes after its steps, and the metrics of its last step."""
        run, config = self._runs[0], self._config
        frozen = jax.device_put(run.model.frozen)
        states = [each.initial_state() for each in self._runs]
        drawn = zip(*(each.batches() for each in self._runs), strict=True)
        own = list(zip(self._rates, self._seeds, strict=True))
        first = next(drawn)
        one = states[0], first[0], frozen, *own[0]
        takes_turns = not self._one.is_one_program(*one, phase=run.phases[0])
        state: Any = states if takes_turns else _stacked(states)
        metrics: Any = []
        steps = track(range(config.steps), f"{len(own)} runs", transient=True, disable=quiet)
        for step, batches in zip(steps, itertools.chain([first], drawn), strict=False):
            phase = run.phases[step % len(run.phases)]
            before = metrics
            if takes_turns:
                found = [
                    self._one(state, batch, frozen, rate, seed, phase=phase)
                    for state, batch, (rate, seed) in zip(state, batches, own, strict=True)
                ]
                state, metrics = map(list, zip(*found, strict=True))
            else:
                given = state, _stacked(batches), frozen, self._rates, self._seeds
                state, metrics = self._step(*given, phase=phase)
            jax.block_until_ready(before)
        if takes_turns:
            return state, metrics
        each = [jax.tree.map(lambda x, i=i: x[i], (state, metrics)) for i in range(len(own))]
        return [state for state, _ in each], [metrics for _, metrics in each]

    def results(self, *, quiet: bool = False) -> Iterator[dict[str, Any]]:
        """Train, and give each run's scores: those of its summary.json, and its last losses."""
        config, evaluation = self._config, self._runs[0].evaluation()
        for run, state, metrics in zip(self._runs, *self.train(quiet=quiet), strict=True):
            losses = np.asarray(metrics["train/loss_nodes"], np.float64)
            scores = evaluation(state.params, state.statistics)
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


def _stacked(trees: Sequence[Any]) -> Any:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *trees)


def sweep(
    runs: Sequence[tuple[Overrides, ConfigDict]],
    folder: storage.Path,
    most: int = 8,
    jobs: int = 1,
) -> list[dict[str, Any]]:
    """Train the runs that folder/results.jsonl lacks.

    Args:
      runs: what each overrides, and its config.
      folder: gets results.jsonl.
      most: runs in a program.
      jobs: programs at a time, each in a process of its own with its share of the CPU's cores.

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
    """Each program's number and results, as they are done."""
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
            for future in track(as_completed(started), "programs", len(started), transient=True):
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
    """The finished runs; a line that was cut short is of one that was not."""
    found = {}
    for text in path.read_text().splitlines() if path.exists() else ():
        try:
            line = json.loads(text)
        except json.JSONDecodeError:
            continue
        found[line["key"]] = line
    return found


def table(lines: Sequence[Mapping[str, Any]]) -> Table:
    """The table of the runs' overrides and final scores."""
    names = list(dict.fromkeys(name for line in lines for name in line["overrides"]))
    scores = [name for name in ("eval/loss", "eval/accuracy") if name in lines[0]]
    found = Table(*(name.rpartition(".")[2] for name in names), *scores, "consensus")
    for line in lines:
        values = [str(line["overrides"].get(name, "")) for name in names]
        found.add_row(*values, *(f"{line[name]:.4g}" for name in (*scores, "consensus_distance")))
    return found


def main(argv: list[str] | None = None) -> int:
    """Run the command. Returns 2, after one line on stderr, where it could not."""
    parser = argparse.ArgumentParser(prog="jaxdec sweep", description=__doc__)
    parser.add_argument("--config", required=True, help="a file or recipe with sweep(add)")
    parser.add_argument("--workdir", required=True, help="gets results.jsonl")
    parser.add_argument("--together", type=int, default=8, help="most runs in one program")
    parser.add_argument("--jobs", type=int, default=1, help="programs at a time, on a CPU")
    arguments = parser.parse_args(argv)
    keep_compiled()
    try:
        runs = read(arguments.config)
        folder = storage.path(arguments.workdir)
        with locked(folder):
            lines = sweep(runs, folder, arguments.together, arguments.jobs)
    except BrokenProcessPool:
        print(
            f"error: one of --jobs={arguments.jobs} died, perhaps for want of memory; the same "
            "command does what is missing",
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
