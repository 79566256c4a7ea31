"""Shared code of the studies: learning rate tuning, error bars and README tables."""

import dataclasses
import json
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from ml_collections import ConfigDict

from jaxdec.loop.run_context import keep_compiled
from jaxdec.studies import rates, rows
from jaxdec.tools import sweep


class Cell(NamedTuple):
    """One configuration in a study, with its candidate learning rates."""

    overrides: dict[str, Any]
    rates: Sequence[float]

    def at(self, rate: float, seed: int) -> dict[str, Any]:
        """Returns the config overrides for a learning rate and seed."""
        return self.overrides | {"algorithm.learning_rate": rate, "seed": seed}


class Outcome(NamedTuple):
    """The results of a cell at its best learning rate."""

    rate: float
    at_edge: bool  # Whether the rate is the smallest or largest one tried.
    lines: list[dict[str, Any]]  # One record of results.jsonl per seed.

    def values(self, name: str) -> np.ndarray:
        """Returns a metric's value for each seed."""
        return np.array([line[name] for line in self.lines], float)


def bits(outcome: Outcome) -> np.ndarray:
    """Returns the test loss in bits for each seed."""
    return outcome.values("eval/loss") / np.log(2)


@dataclasses.dataclass(frozen=True)
class Study:
    """A set of configurations whose learning rates are all tuned in the same way.

    The first seed selects the learning rate, and the other seeds are reported. A cell with a single
    learning rate skips the first seed.

    Args:
      folder: The directory of results.jsonl. Runs recorded there are skipped.
      get_config: Returns the base config.
      cells: The configurations, by name.
      score: The metric to maximize, or to minimize if its name ends in "loss".
      seeds: The tuning seed, followed by the reported seeds.
      tuning: Extra overrides for tuning runs, such as a validation split.
      outward: Whether to start with the three middle rates and extend the range until the best is
        inside it. Otherwise all rates are tried.
    """

    folder: pathlib.Path
    get_config: Callable[[], ConfigDict]
    cells: Mapping[str, Cell]
    score: str = "eval/accuracy"
    seeds: Sequence[int] = (0, 1, 2, 3)
    tuning: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    outward: bool = False

    def run(self, most: int = 8, jobs: int = 1) -> dict[str, Outcome]:
        """Trains the missing runs, vmapping up to `most` in each of `jobs` processes."""
        keep_compiled()
        return self.run_by(lambda added: self._train(added, most, jobs))

    def _train(self, added: list[dict[str, Any]], most: int, jobs: int) -> None:
        """Adds the missing runs to results.jsonl. Their workdirs are kept only until then."""
        recorded = rows.read(self.folder)
        runs = sweep.configured(self.get_config, added)
        if missing := [run for run in runs if sweep.key(run[1]) not in recorded]:
            for line in sweep.sweep(missing, self.folder / "unfinished", most, jobs):
                recorded[line["key"]] = {k: x for k, x in line.items() if k != "workdir"}
            rows.write(self.folder, recorded.values())
            shutil.rmtree(self.folder / "unfinished")

    def run_by(self, do: Callable[[list[dict[str, Any]]], None]) -> dict[str, Outcome]:
        """Runs the study with `do`, which takes a list of overrides and trains the missing ones."""
        tuned = [cell for cell in self.cells.values() if len(cell.rates) > 1]
        while runs := [self._trial(cell, rate) for cell in tuned for rate in self._to_try(cell)]:
            do(runs)
            if not self.outward:
                break
        results = Results(self.folder)
        best = [(cell, rates.best(self._losses(cell, results))) for cell in self.cells.values()]
        do([cell.at(rate, seed) for cell, rate in best for seed in self.seeds[1:]])
        return self.outcomes()

    def outcomes(self) -> dict[str, Outcome]:
        """Returns the stored outcome of every cell."""
        results, found = Results(self.folder), {}
        for name, cell in self.cells.items():
            rate = rates.best(losses := self._losses(cell, results))
            lines = [results.line(cell.at(rate, seed)) for seed in self.seeds[1:]]
            found[name] = Outcome(rate, rates.is_at_edge(losses), lines)
        return found

    def _trial(self, cell: Cell, rate: float) -> dict[str, Any]:
        """Returns the overrides of a tuning run."""
        return cell.at(rate, self.seeds[0]) | self.tuning

    def _losses(self, cell: Cell, results: "Results") -> dict[float, float]:
        """Returns the loss, or the negated score, of each rate among which the best is chosen."""
        if len(cell.rates) == 1:
            return {cell.rates[0]: 0.0}
        sign = 1 if self.score.endswith("loss") else -1
        return {
            rate: sign * results.line(self._trial(cell, rate))[self.score]
            for rate in cell.rates
            if not self.outward or self._trial(cell, rate) in results
        }

    def _to_try(self, cell: Cell) -> Sequence[float]:
        """Returns the learning rates to try next, or none if tuning is complete."""
        if not self.outward:
            return cell.rates
        return rates.to_try(sorted(cell.rates), self._losses(cell, Results(self.folder)))


class Results:
    """The records of results.jsonl, indexed by each run's config overrides."""

    def __init__(self, folder: pathlib.Path):
        self._folder = folder
        lines = read_lines(folder) if (folder / "results.jsonl").exists() else []
        self._lines = {self._key(line["overrides"]): line for line in lines}

    def __contains__(self, overrides: dict[str, Any]) -> bool:
        return self._key(overrides) in self._lines

    def line(self, overrides: dict[str, Any]) -> dict[str, Any]:
        """Returns the record of a run.

        Raises:
          LookupError: If the run has no record.
        """
        if overrides not in self:
            raise LookupError(f"{self._folder}/results.jsonl lacks {overrides}; run the study")
        return self._lines[self._key(overrides)]

    @staticmethod
    def _key(overrides: dict[str, Any]) -> str:
        return json.dumps(overrides, sort_keys=True)


def read_lines(folder: pathlib.Path, name: str = "results.jsonl") -> list[dict[str, Any]]:
    """Reads a study's results from a JSON Lines file."""
    return [json.loads(line) for line in (folder / name).read_text().splitlines()]


def in_new_process(module: str, *arguments: object) -> Any:
    """Runs a module in a process that has cached nothing, and returns the JSON that it prints."""
    return json.loads(subprocess.check_output([sys.executable, "-m", module, *map(str, arguments)]))


def measure_or_run(measure: Callable[..., Any], main: Callable[[], None]) -> None:
    """Prints `measure` of the arguments from `in_new_process`, or without any calls `main`."""
    if sys.argv[1:]:
        print(json.dumps(measure(*sys.argv[1:])))
    else:
        main()


def write_lines(
    folder: pathlib.Path, lines: Iterable[Mapping[str, Any]], name: str = "results.jsonl"
) -> None:
    """Overwrites a study's results file."""
    (folder / name).write_text("".join(json.dumps(line) + "\n" for line in lines))


def mean_and_error(values: Sequence[float] | np.ndarray, digits: int = 2) -> str:
    """Formats the mean ± its standard error.

    Examples:
      >>> mean_and_error([1.0, 2.0, 3.0])
      '2.00 ± 0.58'
    """
    return f"{np.mean(values):.{digits}f} ± {standard_error(values):.{digits}f}"


def standard_error(values: Sequence[float] | np.ndarray) -> float:
    """Returns the standard error of the mean, using the unbiased sample variance."""
    return float(np.std(values, ddof=1) / len(values) ** 0.5)


def difference(values: np.ndarray, others: np.ndarray, digits: int = 2) -> str:
    """Formats the paired difference ± its standard error, with ** at two standard errors or more.

    Runs are paired by seed, which determines the initial model and the data of each node.

    Examples:
      >>> difference(np.array([5.0, 6.0]), np.array([1.0, 3.0]))
      '+3.50 ± 0.50**'
    """
    differences = values - others
    mark = "**" if abs(differences.mean()) >= 2 * standard_error(differences) else ""
    return f"{differences.mean():+.{digits}f} ± {standard_error(differences):.{digits}f}{mark}"


def markdown(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Formats a Markdown table.

    Examples:
      >>> print(markdown(["a", "b"], [["1", "2"]]))
      | a | b |
      |---|---|
      | 1 | 2 |
    """
    lines = [header, *rows]
    first, *others = ["| " + " | ".join(line) + " |" for line in lines]
    return "\n".join([first, "|" + "---|" * len(header), *others])


def report(folder: pathlib.Path, tables: Mapping[str, str]) -> None:
    """Prints tables and writes each into the README, between "table NAME" and "/table" comments.

    Raises:
      ValueError: If the README lacks the comments for a table.
    """
    readme = folder / "README.md"
    text = readme.read_text()
    for name, table in tables.items():
        print(f"{name}\n{table}\n")
        head, opened, rest = text.partition(f"<!-- table {name} -->\n")
        _, closed, tail = rest.partition("<!-- /table -->")
        if not closed:
            raise ValueError(f"{readme} has no place for table {name}")
        text = f"{head}{opened}{table}\n{closed}{tail}"
    readme.write_text(text)


def log_slope(xs: Iterable[float], ys: Iterable[float]) -> float:
    """Returns the exponent p of y ∝ xᵖ from a least-squares fit in log-log space.

    Examples:
      >>> round(log_slope([1, 2, 4], [3, 12, 48]), 6)
      2.0
    """
    return float(np.polyfit(np.log(list(xs)), np.log(list(ys)), 1)[0])


def plot_means(axes: Axes, xs: Sequence[float], values: Sequence[np.ndarray], **style: Any) -> None:
    """Plots means over seeds with standard error bars."""
    means, errors = [np.mean(v) for v in values], [standard_error(v) for v in values]
    axes.errorbar(xs, means, errors, marker="o", markersize=4, capsize=2, **style)
