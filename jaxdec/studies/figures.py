"""Draws the figures of a comparison, with a panel per condition."""

import functools
import itertools
import math
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from jaxdec.errors import ConfigError
from jaxdec.loop.curves import measure
from jaxdec.loop.reporting import plots
from jaxdec.studies import conditions
from jaxdec.studies.layout import TableLayout
from jaxdec.studies.outcome import Outcome, mean_and_error, status, usable
from jaxdec.studies.quantities import Axis, Rows

WIDTH = 5.5  # inches
SCALES = ("linear", "log")
_UNITS = {"bytes": "B", "tokens": "", "examples": ""}  # These axes count in k, M and G.
_COST = "cost to reach"  # It takes the place of a metric in a figure of costs.
_BLOWN_UP = 100  # times the median
Titles = Mapping[str, str]  # The metrics to draw, with what the figure calls them.
_Positions = Callable[[Outcome, Sequence[int]], Any]


class _Panel(NamedTuple):
    """One pair of axes, with its metrics, its rows by method, and its network rate or ""."""

    axes: Axes
    metrics: Sequence[str]
    column: Mapping[str, Sequence[str]]
    link: str


def curves(rows: Rows, x: str, titles: Titles, by_link: Mapping[str, Axis], xlabel: str) -> Figure:
    """Draws each row's metrics during training. One with only final values becomes a point.

    `by_link` has the horizontal axis for each network rate that gets panels, or only one for "".
    """
    layout = TableLayout(rows)
    figure, panels = _panels(layout, titles, list(by_link))
    for axes, metrics, column, link in panels:
        for (method, (name, *_)), y in itertools.product(column.items(), metrics):
            note, style = status(rows[name].runs), _style(layout, method, titles, y)
            runs, axis = usable(rows[name].runs), functools.partial(by_link[link], name)
            has_curve = any(len(run.history.get(y, ())) > 1 or not run.summary for run in runs)
            draw = _draw_curve if has_curve or not runs else _draw_point
            draw(axes, runs, y, axis, style)
            _name_last_line(axes, f"{name} ({note})" if note else method, titles, y)
        if x in _UNITS:
            axes.xaxis.set_major_formatter(ticker.EngFormatter(_UNITS[x]))
            axes.locator_params("x", nbins=5 if len(panels) == 1 else 2)
    return _labelled(figure, panels, titles, xlabel)


def _draw_curve(
    axes: Axes, runs: Sequence[Outcome], y: str, axis: _Positions, style: dict[str, Any]
) -> None:
    each = [run.history.get(y, {}) for run in runs] or [{}]
    steps = sorted(set(each[0]).intersection(*each))
    mean, error = mean_and_error([[curve[step] for step in steps] for curve in each])
    positions = np.mean([axis(run, steps) for run in runs] or [[]], axis=0)
    style = style | {"marker": "." * (len(steps) < 12)}
    axes.plot(positions, mean, **style)
    axes.fill_between(positions, mean - error, mean + error, color=style["color"], alpha=0.2, lw=0)


def _draw_point(
    axes: Axes, runs: Sequence[Outcome], y: str, axis: _Positions, style: dict[str, Any]
) -> None:
    """Draws the mean final value, at the mean of the positions at which the runs got theirs."""
    mean, error = mean_and_error([run.final(y) for run in runs])
    position = np.mean([axis(run, [run.final_step(y)]) for run in runs])
    style = style | {"linestyle": "none", "markersize": 5}
    axes.plot([position], [mean], **style)
    axes.vlines(position, mean - error, mean + error, color=style["color"], lw=1)


def finals(rows: Rows, field: str, titles: Titles) -> Figure:
    """Draws each method's final metrics against a field, with a ring around a tuned value.

    A method that lacks the field gets a level line.
    """

    def scores(name: str, y: str) -> list[float]:
        return [run.final(y) for run in usable(rows[name].runs)]

    return _against(rows, field, titles, scores, status)


def costs(rows: Rows, field: str, title: str, found: Mapping[str, Sequence[float]]) -> Figure:
    """Draws the costs of each method's runs against a field. A row without costs has no point."""
    missed = {id(run) for name, row in rows.items() if name not in found for run in row.runs}

    def note(runs: Sequence[Outcome]) -> str:
        return "not always reached" if missed.intersection(map(id, runs)) else ""

    return _against(rows, field, {_COST: title}, lambda name, _: found.get(name, ()), note)


def _against(
    rows: Rows,
    field: str,
    titles: Titles,
    samples: Callable[[str, str], Sequence[float]],
    describe: Callable[[Sequence[Outcome]], str],
) -> Figure:
    """Draws the mean of `samples(row, metric)`. `describe` notes what a method's runs lack."""
    layout = TableLayout(rows, [field])
    figure, panels = _panels(layout, titles)
    placed = {k: x for k, x in rows.items() if field in x.condition or field in x.settings}
    values = {name: row.settings.get(field) for name, row in placed.items()}
    has_tests = any(not run.is_validated for row in rows.values() for run in row.runs)
    for axes, metrics, column, _ in panels:
        positions = _positions(axes, values)
        for (method, names), y in itertools.product(column.items(), metrics):
            style = _style(layout, method, titles, y)
            points = sorted((positions[name], name) for name in names if name in positions)
            ends = [(end(positions.values()), names[0]) for end in (min, max)]
            xs, drawn = zip(*(points or ends), strict=True)
            each = [samples(name, y) for name in drawn]
            mean, error = np.transpose([mean_and_error(own or [math.nan]) for own in each])
            runs = [run for name in names for run in rows[name].runs]
            is_other = has_tests and any(run.is_validated for run in runs)
            note = ", ".join(filter(None, ["on validation data" * is_other, describe(runs)]))
            style |= {"marker": style["marker"] if points else "", "markersize": 3}
            axes.plot(xs, mean, **style)
            _name_last_line(axes, f"{method} ({note})" if note else method, titles, y)
            axes.vlines(xs, mean - error, mean + error, color=style["color"], lw=1)
            for i in (i for i, name in enumerate(drawn) if field in rows[name].best):
                axes.scatter(xs[i], mean[i], 70, facecolors="none", edgecolors=style["color"])
    _labelled(figure, panels, titles, conditions.short(field).replace("_", " "))
    if any(field in row.best for row in rows.values()):
        for kind in {_kind(y) for y in titles if _kind(y).endswith("loss")}:
            _leave_out_blown_up([x.axes for x in panels if _kind(x.metrics[0]) == kind])
    return figure


def _leave_out_blown_up(shared: Sequence[Axes]) -> None:
    """Turns losses that have almost diverged into arrows at the top, or they would flatten all."""
    values = np.concatenate([line.get_ydata() for axes in shared for line in axes.lines])
    values = values[np.isfinite(values)]
    if not len(values) or values.min() <= 0 or values.max() <= _BLOWN_UP * np.median(values):
        return
    low, high = values.min(), values[values <= _BLOWN_UP * np.median(values)].max()
    if high > 10 * low:
        shared[0].set(yscale="log", ylim=(low / 1.5, 1.5 * high))
    else:
        margin = 0.1 * (high - low or high)
        shared[0].set(yscale="linear", ylim=(low - margin, high + margin))
    for axes in shared:
        for line in axes.lines:
            xs, ys = np.transpose(line.get_xydata())
            line.set_ydata(np.where(ys > high, np.nan, ys))
            top: dict[str, Any] = {"transform": axes.get_xaxis_transform(), "clip_on": False}
            for x in xs[ys > high]:
                axes.scatter(x, 1, marker="^", color=line.get_color(), **top)


def _name_last_line(axes: Axes, method: str, titles: Titles, y: str) -> None:
    """Puts a line into the legend. Several metrics get grey entries beside those of the methods."""
    line = axes.lines[-1]
    if len(titles) == 1:
        line.set_label(method)
        return
    axes.plot([], [], color=line.get_color(), linewidth=5, label=method)
    if len(_alike(titles, y)) > 1:
        shape = {x: line.properties()[x] for x in ("linestyle", "marker", "markersize")}
        axes.plot([], [], color="0.3", label=titles[y], **shape)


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
    """Gives the panels of the first metric the `yscale` and `ylim` of `Comparison.plot`."""
    if scale not in (None, *SCALES):
        raise ConfigError(f"yscale={scale!r} is unknown; use 'linear' or 'log'")
    axes = figure.axes[0]  # The metric's other panels share its axis.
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


def _panels(
    layout: TableLayout, titles: Titles, links: Sequence[str] = ("",)
) -> tuple[Figure, list[_Panel]]:
    """Makes a panel for each link and condition, and that again for each kind of metric."""
    kinds: dict[str, list[str]] = {}
    for metric in titles:
        kinds.setdefault(_kind(metric), []).append(metric)
    places = list(itertools.product(links, zip(layout.values, layout.columns, strict=True)))
    across = 2 if len(places) == 4 else min(len(places), 3)
    down = math.ceil(len(places) / across)
    height = 3.2 if len(places) * len(kinds) == 1 else 1 + 1.6 * down * len(kinds)
    figure, panels = plots.NotebookFigure(figsize=(WIDTH, height), layout="constrained"), []
    for k, metrics in enumerate(kinds.values()):
        for i, (link, (values, column)) in enumerate(places):
            index, shared = k * down * across + i + 1, figure.axes[-1] if i else None
            axes = figure.add_subplot(down * len(kinds), across, index, sharey=shared)
            if layout.fields or link:
                title = conditions.row_name(link, values)
                text = textwrap.fill(title.removeprefix(", "), 66 // across)
                axes.set_title(text, fontsize=9, **plots.AS_TEXT)
                axes.tick_params(labelsize=8, labelleft=i % across == 0)
            panels.append(_Panel(axes, metrics, column, link))
    return figure, panels


def _kind(metric: str) -> str:
    """Returns what a metric measures, such as "loss", whatever its data and its model are."""
    return measure(metric).rpartition("/")[2]


def _alike(titles: Titles, y: str) -> list[str]:
    return [metric for metric in titles if _kind(metric) == _kind(y)]


def _style(layout: TableLayout, method: str, titles: Titles, y: str) -> dict[str, Any]:
    """Gives each method a colour. The line tells several metrics apart, or else the methods."""
    i, j = layout.methods.index(method), _alike(titles, y).index(y)
    line = ("-", "--", ":", "-.")[j % 4 if len(titles) > 1 else i % 3]  # Curves often coincide.
    return {"color": f"C{i}", "linestyle": line, "marker": "os^D"[j % 4]}


def _labelled(figure: Figure, panels: Sequence[_Panel], titles: Titles, xlabel: str) -> Figure:
    def ylabel(metrics: Sequence[str]) -> str:
        return titles[metrics[0]] if len(metrics) == 1 else _kind(metrics[0]).replace("_", " ")

    has_one_kind = len(panels[0].metrics) == len(titles)
    for axes, metrics, *_ in panels:
        is_first = (place := axes.get_subplotspec()) is not None and place.is_first_col()
        own = ylabel(metrics) if len(panels) == 1 or (is_first and not has_one_kind) else ""
        is_log = _kind(metrics[0]).endswith(("loss", "consensus_distance", _COST))
        plots.label_axes(axes, xlabel * (len(panels) == 1), own, log=is_log)
    if len(panels) > 1:
        figure.supxlabel(xlabel, fontsize=10, **plots.AS_TEXT)
    if len(panels) > 1 and has_one_kind:
        figure.supylabel(ylabel(panels[0].metrics), fontsize=10, **plots.AS_TEXT)
    plots.add_legend(figure, last=list(titles.values()))
    return figure
