"""Fills the table of a comparison with scores, settings and costs."""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec.errors import ConfigError
from jaxdec.loop.curves import measure
from jaxdec.studies import conditions, criteria, tables
from jaxdec.studies.layout import TableLayout
from jaxdec.studies.outcome import BEST, BYTES, LAST, RATE, Outcome, status, usable
from jaxdec.studies.tuning import MethodResult
from jaxdec.workdir.estimates import is_estimate

with lazy_imports():
    from matplotlib import ticker

Rows = Mapping[str, MethodResult]
Cell = tuple[str, int]  # The name of a row, and the index of a column of conditions.
Axis = Callable[[str, Outcome, Sequence[int]], Any]  # Takes a row's name, a run and its steps.


class Quantity(NamedTuple):
    """What a table says about each row, and which cells are the best.

    A key of `texts` is a row's name, or a `Cell` if the text depends on the column.
    """

    title: str
    texts: Mapping[Any, str]
    best: Sequence[Cell] = ()
    is_score: bool = False
    is_cost: bool = False

    def text(self, name: str | None, column: int = 0) -> str:
        """Returns what it says about a row in one column of conditions."""
        return self.texts.get((name, column), self.texts.get(name, ""))


def settings(rows: Rows) -> list[Quantity]:
    """Returns the learning rate and the other tuned fields."""

    def text(row: MethodResult, field: str) -> str:
        if row.has_only_diverged:
            return "–"
        value = row.settings.get(field)
        is_blank = value is None and field not in row.best
        return "" if is_blank else conditions.format_value(value) + "†" * (field in row.edges)

    return [
        Quantity(
            conditions.short(x).replace("_", " "), {k: text(row, x) for k, row in rows.items()}
        )
        for x in dict.fromkeys([RATE, *(field for row in rows.values() for field in row.best)])
    ]


def scores(rows: Rows, metric: str, title: str, sign: int | None) -> tuple[Quantity, Quantity]:
    """Returns the final metric, and its difference from the first method in the same condition."""
    finals = {name: [run.final(metric) for run in usable(row.runs)] for name, row in rows.items()}
    is_share = not any(x > 1 for own in finals.values() for x in own)
    scale = 100 if is_share and measure(metric).endswith("accuracy") else 1
    texts = tables.estimates({name: np.multiply(x, scale) for name, x in finals.items()})
    layout, paired, best = TableLayout(rows), dict[Cell, list[float]](), []
    for j, column in enumerate(layout.columns):
        names = [name for each in column.values() for name in each]
        for first in column.get(layout.methods[0], ()):
            for name in (x for x in names if x != first):
                paired[name, j] = _differences(rows[name].runs, rows[first].runs, metric)
        if sign and len(names) > 1:
            best += [(x, j) for x in _best({k: rows[k] for k in names}, texts, metric, sign)]
    gaps = tables.estimates({name: np.multiply(x, scale) for name, x in paired.items()}, "+")
    for (name, j), own in paired.items():
        gaps[name, j] += f" ({len(own)} paired)" * (0 < len(own) < len(finals[name]))
    plain = metric.removeprefix(LAST).removeprefix(BEST)
    is_estimated = any(is_estimate(plain, run.metrics) for row in rows.values() for run in row.runs)
    title += " (%)" * (scale == 100) + " (estimate)" * is_estimated
    score = Quantity(title, texts, best, is_score=True)
    return score, Quantity("minus first", gaps, is_score=True)


def _differences(runs: Sequence[Outcome], baseline: Sequence[Outcome], metric: str) -> list[float]:
    """Returns the final metric minus the baseline's, for each seed that has finished in both."""
    theirs = {(x.seed, x.is_validated): x.final(metric) for x in baseline if x.summary}
    ours = {(x.seed, x.is_validated): x.final(metric) for x in runs if x.summary}
    return [ours[key] - theirs[key] for key in ours if key in theirs]


def _best(rows: Rows, texts: Mapping[str, str], metric: str, sign: int) -> list[str]:
    """Returns the rows that show the best mean, among those whose seeds have all finished."""
    whole = {k: x for k, x in rows.items() if x.runs and all(run.summary for run in x.runs)}
    tested = {k: x for k, x in whole.items() if not x.runs[0].is_validated} or whole
    means = {k: sign * x.values(metric).mean() for k, x in tested.items() if texts[k] != "–"}
    if not means:
        return []
    winner = texts[min(means, key=means.__getitem__)].split()[0]
    return [name for name in means if texts[name].split()[0] == winner]


def goal(reach: float | str, y: str) -> tuple[float, int]:
    """Returns the value that `reach` asks of the metric `y`, and the sign of that metric."""
    direction, number = re.findall(r"^([<>]?)=?(.*)$", str(reach).strip())[0]
    try:
        target = float(number)
    except ValueError as error:
        raise ConfigError(f"{reach=} must be a number, such as 3.1 or '>=27'") from error
    if sign := {"<": 1, ">": -1}.get(direction, criteria.usual_sign(y)):
        return target, sign
    raise ConfigError(
        f"{reach=} does not say whether {y} should fall or rise; use '<={number}' or '>={number}'"
    )


def costs(rows: Rows, y: str, reach: float | str, unit: str, axis: Axis) -> Quantity:
    """Returns the cost until `y` reaches a value, or how many runs did if some did not."""
    found, misses = costs_of_runs(rows, y, reach, axis)
    return Quantity(cost_title(unit, reach), tables.estimates(found) | misses, is_cost=True)


def cost_title(unit: str, reach: float | str) -> str:
    """Returns what a table or a figure calls the cost of reaching a value."""
    return f"{unit} to {str(reach).lstrip('<>=')}"


def costs_of_runs(
    rows: Rows, y: str, reach: float | str, axis: Axis
) -> tuple[dict[str, list[float]], dict[str, str]]:
    """Returns each run's cost in the rows that reach a value, and why the other rows do not."""
    (target, sign), found, misses = goal(reach, y), {}, {}
    for name, row in rows.items():
        steps: list[Any] = [
            run.first_step(y, lambda x: sign * x <= sign * target) for run in row.runs
        ]
        if any(step is not None and math.isnan(step) for step in steps):
            misses[name] = "earlier scores are missing"
        elif None in steps:
            misses[name] = f"{len(steps) - steps.count(None)} of {len(steps)} reached it"
        else:
            reached = zip(row.runs, steps, strict=True)
            found[name] = [float(axis(name, run, [step])[0]) for run, step in reached]
    return found, misses


def table(
    rows: Rows, quantities: Sequence[Quantity], remarks: Sequence[str], *, is_validation: bool
) -> tables.Table:
    """Returns the table of `quantities` that are not empty, with the traffic, seeds and notes.

    `remarks` are further sentences for its footer.
    """
    runs = {name: usable(row.runs) for name, row in rows.items()}
    sent = Quantity("sent per node", {name: _sent(own) for name, own in runs.items()})
    seeds = Quantity("seeds", {name: str(len(own)) for name, own in runs.items()})
    notes = Quantity("note", {name: _note(row, is_validation) for name, row in rows.items()})
    footer = ["Mean ± standard error."] * any(len(own) > 1 for own in runs.values())
    footer += dict.fromkeys(row.how for row in rows.values() if row.how)
    footer += remarks
    footer += ["† Edge of the grid."] * any(row.edges for row in rows.values())
    shown = [x for x in (*quantities, sent, seeds, notes) if any(x.texts.values())]
    if (layout := TableLayout(rows)).fields:
        return _by_condition(layout, shown, footer)
    lines = [[str(name), *(x.text(name) for x in shown)] for name in rows]
    bold = [(list(rows).index(name), j) for j, x in enumerate(shown, 1) for name, _ in x.best]
    return tables.Table(["method", *(x.title for x in shown)], lines, footer, bold)


def _by_condition(
    layout: TableLayout, shown: Sequence[Quantity], footer: list[str]
) -> tables.Table:
    """Returns a table with a column per condition, and a block of rows per quantity."""
    lines: list[list[str]] = []
    bold, headings = [], []
    for quantity in sorted(shown, key=lambda x: (not x.is_cost, not x.is_score)):
        texts = set(quantity.texts.values())
        if len(texts) == 1 and not (quantity.is_score or quantity.is_cost):
            footer = [*footer, f"{quantity.title[0].upper()}{quantity.title[1:]}: {texts.pop()}."]
            continue
        headings.append(len(lines))
        lines.append([quantity.title] + [""] * len(layout.columns))
        for method in layout.methods:
            names = [column.get(method, [None])[0] for column in layout.columns]
            if any(cells := [quantity.text(name, j) for j, name in enumerate(names)]):
                bold += [
                    (len(lines), j + 1) for j, x in enumerate(names) if (x, j) in quantity.best
                ]
                lines.append([str(method), *cells])
    header = [layout.title, *(", ".join(values.values()) for values in layout.values)]
    return tables.Table(header, lines, footer, bold, headings)


def _sent(runs: Sequence[Outcome]) -> str:
    sent = sum(run.final(BYTES) for run in runs) / len(runs) if runs else math.nan
    return "–" if math.isnan(sent) else ticker.EngFormatter("B", places=1)(sent)


def _note(row: MethodResult, is_validation: bool) -> str:
    if not row.runs:
        return "no run has the best settings"
    is_other = row.runs[0].is_validated and not is_validation and usable(row.runs)
    return ", ".join(filter(None, ["on validation data" * bool(is_other), status(row.runs)]))
