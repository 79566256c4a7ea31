"""Draws the figures of a comparison, with a panel per condition."""

import itertools
import math
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from jaxdec.errors import ConfigError
from jaxdec.loop.reporting import plots
from jaxdec.studies import conditions
from jaxdec.studies.layout import TableLayout
from jaxdec.studies.outcome import mean_and_error, status, usable
from jaxdec.studies.quantities import Axis, Rows

WIDTH = 5.5  # inches
SCALES = ("linear", "log")
_UNITS = {"bytes": "B", "tokens": "", "examples": ""}  # These axes count in k, M and G.


def curves(
    rows: Rows, x: str, y: str, by_link: Mapping[str, Axis], labels: tuple[str, str]
) -> Figure:
    """Draws each row's metric `y` during training. `labels` are those of the two axes.

    `by_link` has the horizontal axis for each network rate that gets panels, or only one for "".
    """
    layout = TableLayout(rows)
    figure = _panels(layout, list(by_link))
    panels = itertools.product(by_link.values(), layout.columns)
    for axes, (axis, column) in zip(figure.axes, panels, strict=True):
        for method, (name, *_) in column.items():
            runs = usable(rows[name].runs)
            each = [run.history.get(y, {}) for run in runs] or [{}]
            steps = sorted(set(each[0]).intersection(*each))
            mean, error = mean_and_error([[curve[step] for step in steps] for curve in each])
            positions = np.mean([axis(name, run, steps) for run in runs] or [[]], axis=0)
            note, style = status(rows[name].runs), _style(layout, method)
            label = f"{name} ({note})" if note else method
            axes.plot(positions, mean, marker="." * (len(steps) < 12), label=label, **style)
            band = mean - error, mean + error
            axes.fill_between(positions, *band, color=style["color"], alpha=0.2, lw=0)
        if x in _UNITS:
            axes.xaxis.set_major_formatter(ticker.EngFormatter(_UNITS[x]))
            axes.locator_params("x", nbins=5 if len(figure.axes) == 1 else 2)
    return _labelled(figure, y, *labels)


def finals(rows: Rows, field: str, y: str, ylabel: str) -> Figure:
    """Draws each method's final metric `y` against a field. One that lacks it gets a level line."""
    layout = TableLayout(rows, [field])
    figure = _panels(layout)
    placed = {k: x for k, x in rows.items() if field in x.condition or field in x.settings}
    values = {name: row.settings.get(field) for name, row in placed.items()}
    for axes, column in zip(figure.axes, layout.columns, strict=True):
        positions = _positions(axes, values)
        for method, names in column.items():
            style = _style(layout, method)
            points = sorted((positions[name], name) for name in names if name in positions)
            ends = [(end(positions.values()), names[0]) for end in (min, max)]
            xs, drawn = zip(*(points or ends), strict=True)
            each = [[run.final(y) for run in usable(rows[name].runs)] for name in drawn]
            mean, error = np.transpose([mean_and_error(own or [math.nan]) for own in each])
            note = status([run for name in names for run in rows[name].runs])
            label = f"{method} ({note})" if note else method
            axes.plot(xs, mean, marker="o" * bool(points), markersize=3, label=label, **style)
            axes.vlines(xs, mean - error, mean + error, color=style["color"], lw=1)
    return _labelled(figure, y, conditions.short(field), ylabel)


def _positions(axes: Axes, values: Mapping[str, Any]) -> dict[str, float]:
    """Chooses the scale and the ticks of the horizontal axis, and returns the values' positions."""
    distinct = list({repr(x): x for x in values.values()}.values())
    if not all(type(x) in (int, float) and math.isfinite(x) for x in distinct):
        axes.set_xticks(
            range(len(distinct)), map(conditions.format_value, distinct), **plots.AS_TEXT
        )
        return {name: distinct.index(x) for name, x in values.items()}
    positive = sorted(x for x in distinct if x > 0)
    if min(distinct) >= 0 and _is_geometric(positive):
        scale: dict[str, Any] = {"linthresh": positive[0], "linscale": 0.5} if 0 in distinct else {}
        axes.set_xscale("symlog" if scale else "log", **scale)
    if len(distinct) <= 6:
        axes.set_xticks(distinct, [f"{x:g}" for x in distinct])
        axes.minorticks_off()
    return dict(values)


def _is_geometric(values: Sequence[float]) -> bool:
    """Returns whether ascending positive values are spaced more evenly on a logarithmic axis."""
    if len(values) < 3:
        return False
    linear, logarithmic = (np.diff(x) for x in (values, np.log(values)))
    return bool(logarithmic.min() / logarithmic.sum() > linear.min() / linear.sum())


def set_y_axis(figure: Figure, scale: str | None, limits: Sequence[float | None] | None) -> Figure:
    """Gives all panels the `yscale` and `ylim` of `Comparison.plot`."""
    if scale not in (None, *SCALES):
        raise ConfigError(f"yscale={scale!r} is unknown; use 'linear' or 'log'")
    axes = figure.axes[0]  # The others share its axis.
    is_log = (scale or axes.get_yscale()) == "log"
    given = [x for x in limits or () if x is not None]
    if limits is not None and not (
        len(limits) == 2 and np.isfinite(given).all() and (np.diff(given) > 0).all()
    ):
        raise ConfigError(f"ylim={limits} must be a lower and a higher number; one may be left out")
    if scale == "log" and min(given, default=1) <= 0:
        raise ConfigError(f"ylim={limits} must be positive, because yscale='log'")
    lines = (line.get_ydata() for each in figure.axes for line in each.lines)
    if scale == "log" and not any((np.asarray(x, float) > 0).any() for x in lines):
        raise ConfigError("yscale='log' needs a metric with positive values; use yscale='linear'")
    if is_log and min(given, default=1) <= 0:
        scale = "linear"
    if scale not in (None, axes.get_yscale()):
        axes.set_yscale(scale)
    if limits is not None:
        axes.set_ylim(*limits)
    return figure


def _panels(layout: TableLayout, links: Sequence[str] = ("",)) -> Figure:
    count = len(layout.columns) * len(links)
    across = 2 if count == 4 else min(count, 3)
    down = math.ceil(count / across)
    height = 3.2 if count == 1 else 1 + 1.6 * down
    figure = plots.NotebookFigure(figsize=(WIDTH, height), layout="constrained")
    for i, (link, values) in enumerate(itertools.product(links, layout.values)):
        axes = figure.add_subplot(down, across, i + 1, sharey=figure.axes[0] if i else None)
        if layout.fields or link:
            title = conditions.row_name(link, dict(zip(layout.fields, values, strict=True)))
            text = textwrap.fill(title.removeprefix(", "), 66 // across)
            axes.set_title(text, fontsize=9, **plots.AS_TEXT)
            axes.tick_params(labelsize=8, labelleft=i % across == 0)
    return figure


def _style(layout: TableLayout, method: str) -> dict[str, Any]:
    i = layout.methods.index(method)
    return {"color": f"C{i}", "linestyle": ("-", "--", ":")[i % 3]}  # Curves often coincide.


def _labelled(figure: Figure, y: str, xlabel: str, ylabel: str) -> Figure:
    is_alone, is_log = len(figure.axes) == 1, y.endswith(("loss", "consensus_distance"))
    for axes in figure.axes:
        plots.label_axes(axes, xlabel * is_alone, ylabel * is_alone, log=is_log)
    if not is_alone:
        figure.supxlabel(xlabel, fontsize=10, **plots.AS_TEXT)
        figure.supylabel(ylabel, fontsize=10, **plots.AS_TEXT)
    plots.add_legend(figure)
    return figure
