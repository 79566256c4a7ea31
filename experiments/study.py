"""What the studies share: runs tuned alike, error bars, and tables that READMEs hold."""

import dataclasses
import json
import pathlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from ml_collections import ConfigDict

from jaxdec.tools import sweep
from jaxdec.training.run_context import keep_compiled


class Cell(NamedTuple):
    """What is compared: a method in its setting, and the learning rates to try."""

    overrides: dict[str, Any]
    rates: Sequence[float]

    def at(self, rate: float, seed: int) -> dict[str, Any]:
        """What one run overrides."""
        return self.overrides | {"algorithm.learning_rate": rate, "seed": seed}


class Outcome(NamedTuple):
    """A cell at the best of its rates."""

    rate: float
    at_edge: bool  # it is the least or the largest that was tried
    lines: list[dict[str, Any]]  # of results.jsonl, by seed

    def values(self, name: str) -> np.ndarray:
        """A field's values over seeds."""
        return np.array([line[name] for line in self.lines], float)


def bits(outcome: Outcome) -> np.ndarray:
    """The test loss of a prediction, by seed."""
    return outcome.values("eval/loss") / np.log(2)


@dataclasses.dataclass(frozen=True)
class Study:
    """Cells tuned alike: their rates with the first seed, and the best again with the others.

    The first seed chooses the rate and is not reported; a cell of one rate does without it.

    Args:
      folder: gets results.jsonl; runs that it holds are not done again.
      get_config: the config that cells override.
      cells: by name.
      score: the field to tune for; a loss is to be small.
      seeds: the first one tunes.
      tuning: what runs that tune override besides, such as a validation split.
      outward: try a cell's three rates in the middle, and go on until the best is at neither end.
        Otherwise all of them are tried.
    """

    folder: pathlib.Path
    get_config: Callable[[], ConfigDict]
    cells: Mapping[str, Cell]
    score: str = "eval/accuracy"
    seeds: Sequence[int] = (0, 1, 2, 3)
    tuning: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    outward: bool = False

    def run(self, most: int = 8, jobs: int = 1) -> dict[str, Outcome]:
        """Do what is missing: at most so many runs in a program, so many programs at a time."""
        keep_compiled()
        return self.run_by(
            lambda added: sweep.sweep(
                sweep.configured(self.get_config, added), self.folder, most, jobs
            )
        )

    def run_by(self, do: Callable[[list[dict[str, Any]]], None]) -> dict[str, Outcome]:
        """The same by other means: `do` is given what runs override, and does those missing."""
        tuned = [cell for cell in self.cells.values() if len(cell.rates) > 1]
        while runs := [self._trial(cell, rate) for cell in tuned for rate in self._to_try(cell)]:
            do(runs)
            if not self.outward:
                break
        results = Results(self.folder)
        best = [(cell, self._best(cell, results)) for cell in self.cells.values()]
        do([cell.at(rate, seed) for cell, rate in best for seed in self.seeds[1:]])
        return self.outcomes()

    def outcomes(self) -> dict[str, Outcome]:
        """What results.jsonl says of every cell."""
        results, found = Results(self.folder), {}
        for name, cell in self.cells.items():
            rate = self._best(cell, results)
            lines = [results.line(cell.at(rate, seed)) for seed in self.seeds[1:]]
            tried = self._tried(cell, results)
            found[name] = Outcome(rate, rate in (min(tried), max(tried)), lines)
        return found

    def _trial(self, cell: Cell, rate: float) -> dict[str, Any]:
        """What the run overrides that tries a rate."""
        return cell.at(rate, self.seeds[0]) | self.tuning

    def _tried(self, cell: Cell, results: "Results") -> Sequence[float]:
        """The rates among which the best is chosen."""
        if not self.outward or len(cell.rates) == 1:
            return cell.rates
        return [rate for rate in cell.rates if self._trial(cell, rate) in results]

    def _to_try(self, cell: Cell) -> Sequence[float]:
        """The rates to run next with the first seed; none: the best has been found."""
        if not self.outward:
            return cell.rates
        results, rates = Results(self.folder), sorted(cell.rates)
        tried, centre = self._tried(cell, results), len(rates) // 2
        if {*rates[centre - 1 : centre + 2]} <= {*tried}:
            centre = rates.index(self._best(cell, results))
        return [rate for rate in rates[max(centre - 1, 0) : centre + 2] if rate not in tried]

    def _best(self, cell: Cell, results: "Results") -> float:
        if len(cell.rates) == 1:
            return cell.rates[0]
        tried = self._tried(cell, results)
        found = [results.line(self._trial(cell, rate))[self.score] for rate in tried]
        scores = -np.array(found) if self.score.endswith("loss") else np.array(found)
        return tried[int(np.argmax(np.nan_to_num(scores, nan=-np.inf)))]


class Results:
    """The lines of results.jsonl, read once, by what each run overrode."""

    def __init__(self, folder: pathlib.Path):
        self._folder = folder
        lines = read_lines(folder) if (folder / "results.jsonl").exists() else []
        self._lines = {self._key(line["overrides"]): line for line in lines}

    def __contains__(self, overrides: dict[str, Any]) -> bool:
        return self._key(overrides) in self._lines

    def line(self, overrides: dict[str, Any]) -> dict[str, Any]:
        """That of a run.

        Raises:
          LookupError: there is none.
        """
        if overrides not in self:
            raise LookupError(f"{self._folder}/results.jsonl lacks {overrides}; run the study")
        return self._lines[self._key(overrides)]

    @staticmethod
    def _key(overrides: dict[str, Any]) -> str:
        return json.dumps(overrides, sort_keys=True)


def read_lines(folder: pathlib.Path, name: str = "results.jsonl") -> list[dict[str, Any]]:
    """A study's results."""
    return [json.loads(line) for line in (folder / name).read_text().splitlines()]


def write_lines(
    folder: pathlib.Path, lines: Iterable[Mapping[str, Any]], name: str = "results.jsonl"
) -> None:
    """Write a study's results, whole."""
    (folder / name).write_text("".join(json.dumps(line) + "\n" for line in lines))


def mean_and_error(values: Sequence[float] | np.ndarray, digits: int = 2) -> str:
    """The mean ± its standard error.

    >>> mean_and_error([1.0, 2.0, 3.0])
    '2.00 ± 0.58'
    """
    return f"{np.mean(values):.{digits}f} ± {standard_error(values):.{digits}f}"


def standard_error(values: Sequence[float] | np.ndarray) -> float:
    """Of the mean: s/√n, s² with n − 1."""
    return float(np.std(values, ddof=1) / len(values) ** 0.5)


def difference(values: np.ndarray, others: np.ndarray, digits: int = 2) -> str:
    """The mean difference ± its standard error, seed by seed; ** where it is two of them or more.

    A seed draws the initial model and the nodes' data: runs of one seed share them.

    >>> difference(np.array([5.0, 6.0]), np.array([1.0, 3.0]))
    '+3.50 ± 0.50**'
    """
    differences = values - others
    mark = "**" if abs(differences.mean()) >= 2 * standard_error(differences) else ""
    return f"{differences.mean():+.{digits}f} ± {standard_error(differences):.{digits}f}{mark}"


def markdown(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A table.

    >>> print(markdown(["a", "b"], [["1", "2"]]))
    | a | b |
    |---|---|
    | 1 | 2 |
    """
    lines = [header, *rows]
    first, *others = ["| " + " | ".join(line) + " |" for line in lines]
    return "\n".join([first, "|" + "---|" * len(header), *others])


def report(folder: pathlib.Path, tables: Mapping[str, str]) -> None:
    """Print tables, and put each into the README, between the comments "table NAME" and "/table".

    Raises:
      ValueError: it has no such place.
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
    """The exponent p of y ∝ xᵖ, fitted to logarithms.

    >>> round(log_slope([1, 2, 4], [3, 12, 48]), 6)
    2.0
    """
    return float(np.polyfit(np.log(list(xs)), np.log(list(ys)), 1)[0])


def plot_means(axes: Axes, xs: Sequence[float], values: Sequence[np.ndarray], **style: Any) -> None:
    """A line of means over seeds, with their standard errors."""
    means, errors = [np.mean(v) for v in values], [standard_error(v) for v in values]
    axes.errorbar(xs, means, errors, marker="o", markersize=4, capsize=2, **style)
