"""Shared code of the studies: their runs, and the tables in their READMEs."""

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
from jaxdec.studies import outcome, rates, rows, sweep_record
from jaxdec.studies.comparison import Comparison
from jaxdec.studies.outcome import RATE, SPLIT
from jaxdec.studies.tables import Table
from jaxdec.studies.tuning import MethodResult
from jaxdec.tools import sweep


class Cell(NamedTuple):
    """One configuration in a study, with its candidate learning rates."""

    overrides: dict[str, Any]
    rates: Sequence[float]

    def at(self, rate: float, seed: int) -> dict[str, Any]:
        """Returns the config overrides for a learning rate and seed."""
        return self.overrides | {"algorithm.learning_rate": rate, "seed": seed}


def bits(row: MethodResult) -> np.ndarray:
    """Returns the test loss in bits for each seed."""
    return row.values("eval/loss") / np.log(2)


@dataclasses.dataclass(frozen=True)
class Study:
    """A set of configurations, each of which is reported at one learning rate.

    A published cell keeps its rate in rates.jsonl, and the README says how that was chosen. A new
    cell is tuned as in `jaxdec sweep`, with the first seed and a validation split. Its grid grows
    outward from the three middle rates.

    Args:
      folder: The directory of results.jsonl. Runs recorded there are skipped.
      get_config: Returns the base config.
      cells: The configurations, by name.
      seeds: The tuning seed, followed by the reported seeds.
    """

    folder: pathlib.Path
    get_config: Callable[[], ConfigDict]
    cells: Mapping[str, Cell]
    seeds: Sequence[int] = (0, 1, 2, 3)

    def run(self, most: int = 8, jobs: int = 1) -> dict[str, MethodResult]:
        """Trains the missing runs, vmapping up to `most` in each of `jobs` processes."""
        keep_compiled()
        while runs := [run for name in self._unsettled() for run in self._to_try(name)]:
            self._train(runs, most, jobs)
        return self.run_by(lambda added: self._train(added, most, jobs))

    def _train(self, added: list[dict[str, Any]], most: int, jobs: int) -> None:
        """Adds the missing runs to results.jsonl. Their workdirs are kept only until then."""
        recorded = rows.read(self.folder)
        runs = sweep.make_configs(self.get_config, added)
        if missing := [run for run in runs if sweep_record.key(run[1]) not in recorded]:
            for line in sweep.sweep(missing, self.folder / "unfinished", most, jobs):
                recorded[line["key"]] = {k: x for k, x in line.items() if k != "workdir"}
            rows.write(self.folder, recorded.values())
            shutil.rmtree(self.folder / "unfinished")

    def run_by(self, do: Callable[[list[dict[str, Any]]], None]) -> dict[str, MethodResult]:
        """Runs the reported seeds with `do`, which takes overrides and trains the missing runs."""
        chosen = self._chosen()
        do([self.cells[x].at(chosen[x][0], seed) for x in self.cells for seed in self.seeds[1:]])
        return self.outcomes()

    def outcomes(self) -> dict[str, MethodResult]:
        """Returns the row of every cell, from the stored runs."""
        results, chosen = Results(self.folder), self._chosen()
        runs = {
            name: [results.outcome(cell.at(chosen[name][0], seed)) for seed in self.seeds[1:]]
            for name, cell in self.cells.items()
        }
        return {
            name: dataclasses.replace(row, edges=[RATE] * chosen[name][1])
            for name, row in Comparison(runs).rows.items()
        }

    def _fixed(self) -> dict[str, tuple[float, bool]]:
        """Returns the rates that need no tuning, and whether each was at the edge of its grid."""
        path = self.folder / "rates.jsonl"
        lines = read_lines(self.folder, path.name) if path.exists() else []
        single = {name: (x.rates[0], False) for name, x in self.cells.items() if len(x.rates) == 1}
        return {line["cell"]: (line["rate"], line["at_edge"]) for line in lines} | single

    def _unsettled(self) -> list[str]:
        return sorted(self.cells.keys() - self._fixed().keys())

    def _chosen(self) -> dict[str, tuple[float, bool]]:
        if untuned := [name for name in self._unsettled() if self._to_try(name)]:
            raise LookupError(f"{untuned[0]} is not tuned; call Study.run, or give it one rate")
        tuned = {name: self._tuned(name) for name in self._unsettled()}
        return self._fixed() | {k: (x.settings[RATE], bool(x.edges)) for k, x in tuned.items()}

    def _trials(self, name: str) -> dict[float, dict[str, Any]]:
        cell = self.cells[name]
        return {rate: cell.at(rate, self.seeds[0]) | {SPLIT: 0.1} for rate in sorted(cell.rates)}

    def _tuned(self, name: str) -> MethodResult:
        results = Results(self.folder)
        runs = [results.outcome(x) for x in self._trials(name).values() if x in results]
        return Comparison({name: runs}).rows[name] if runs else MethodResult([])

    def _to_try(self, name: str) -> list[dict[str, Any]]:
        trials, row = self._trials(name), self._tuned(name)
        tried = [values[RATE] for values, _ in row.scores]
        best = row.settings.get(RATE, 0)
        return [trials[rate] for rate in rates.to_try(list(trials), tried, best)]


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

    def outcome(self, overrides: dict[str, Any]) -> outcome.Outcome:
        """Returns the record of a run as `Comparison` takes it."""
        settings = {name: x for name, x in overrides.items() if name != "seed"}
        run = rows.as_outcome(self.line(overrides))
        return dataclasses.replace(run, settings=settings, only_tunes=SPLIT in settings)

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
    return float(outcome.mean_and_error(list(values))[1])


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
    return Table(header, rows).as_markdown()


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
