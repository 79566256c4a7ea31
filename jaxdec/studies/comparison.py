"""Tunes, tabulates and plots the runs of `jaxdec.compare`, a sweep or any workdirs."""

import csv
import io
import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, get_args

import numpy as np
from etils import epy

from jaxdec import errors, storage
from jaxdec.loop.reporting.metrics import OF_NODES
from jaxdec.loop.results.result import Result
from jaxdec.studies import tables, tuning
from jaxdec.studies.outcome import BYTES, RATE, SECONDS, SPLIT, Outcome, mean_and_error, usable

with epy.lazy_imports():  # They take a second, and only plots and tables need them.
    import matplotlib
    from matplotlib import figure as figures
    from matplotlib import ticker

    from jaxdec.loop.reporting import plots
    from jaxdec.studies import timing

X = Literal["steps", "tokens", "examples", "bytes", "seconds"]
X_AXES = get_args(X)
TABLES, FIGURES = (".tex", ".md", ".csv"), (".pdf", ".svg", ".png")
_Axis = Callable[[str, Outcome, Sequence[int]], Any]  # Takes a row's name, a run and its steps.


class Comparison:
    """The runs of several methods. Print it for a table with each method at its best settings.

    Attributes:
      results: For each variant (a named set of `fit` arguments), one `Result` per seed at the
        chosen learning rate. The entry is None if that run diverged.
      outcomes: The configs and metrics of the same runs, including those that diverged.
      tuning: For each variant whose learning rate alone was tuned, `{learning rate: loss}`,
        averaged over seeds. The loss is infinite if a seed diverged.
    """

    def __init__(
        self,
        outcomes: Mapping[str, Sequence[Outcome]],
        results: Mapping[str, list[Result | None]] | None = None,
    ):
        self.runs = dict(outcomes)
        self.rows = {k: x for each in outcomes.items() for k, x in tuning.rows(*each).items()}
        self.results = dict(results or {})
        self.outcomes = {name: row.runs for name, row in self.rows.items()}
        self.tuning = {
            name: {values[RATE]: loss for values, loss in row.losses}
            for name, row in self.rows.items()
            if row.best.keys() == {RATE}
        }

    @property
    def table(self) -> list[dict[str, Any]]:
        """One row of numbers per variant, for `pandas.DataFrame` or JSON.

        For each metric NAME, the key "NAME" holds the mean of its final value over seeds, and
        "NAME_sem" holds the standard error. "seeds" is the number of runs that were averaged.
        "diverged" is the number of the variant's runs that diverged.
        """
        found = []
        for name, row in self.rows.items():
            runs = usable(row.runs)
            line = {"variant": name, "learning_rate": row.settings.get(RATE)}
            line |= {tuning.short(field): value for field, value in row.best.items()}
            line |= {"seeds": len(runs), "diverged": sum(bool(x.diverged) for x in row.runs)}
            for metric in (*self._columns, BYTES):
                mean, error = mean_and_error([each.final(metric) for each in runs] or [math.nan])
                line |= {metric: float(mean), f"{metric}_sem": float(error)}
            found.append(line)
        return found

    def plot(
        self,
        x: X | None = None,
        y: str | None = None,
        *,
        link: str | None = None,
        compute_seconds: float | None = None,
    ) -> "figures.Figure":
        """Plots each variant's mean over seeds, with a band of one standard error.

        A variant's curve ends at the last step that every run of that variant reached.

        Args:
          x: The horizontal axis: steps, the tokens or examples of all nodes, bytes sent per node,
            or seconds. A run on the virtual clock has recorded its seconds. For others they are
            predicted from `link` and `compute_seconds`, assuming one node per host. The default is
            seconds if all variants were given `clock`, and otherwise steps.
          y: The metric, such as "eval/accuracy" of the mean model, or "eval/accuracy_node_mean" of
            the nodes' own models. Defaults to the test loss, or to the training loss if there is no
            test set.
          link: The rate of each host's network link, such as "1Gbit/s", for `x="seconds"`.
          compute_seconds: The time of one node's step without communication, for `x="seconds"`.
            Give it for the first variant. For the others, it is scaled by their batch size per
            node. By default, it is estimated from the variant that trained fastest per example.

        Returns:
          A Matplotlib figure.

        Raises:
          ConfigError: `x` or `y` is unknown, or `x="seconds"` lacks a valid `link`.
        """
        x, y = self._x(x), self._y(y)
        axis, xlabel = self._axis(x, link, compute_seconds)
        figure = plots.NotebookFigure(figsize=(5.5, 3.2), layout="constrained")
        axes = figure.add_subplot()
        for i, (name, outcomes) in enumerate(self.outcomes.items()):
            runs = usable(outcomes)
            curves = [run.history.get(y, {}) for run in runs] or [{}]
            steps = sorted(set(curves[0]).intersection(*curves))
            mean, error = mean_and_error([[curve[step] for step in steps] for curve in curves])
            positions = np.mean([axis(name, run, steps) for run in runs] or [[]], axis=0)
            status = _status(outcomes)
            axes.plot(
                positions,
                mean,
                color=f"C{i}",
                linestyle=("-", "--", ":")[i % 3],  # Curves often coincide.
                marker="." if len(steps) < 12 else None,
                label=f"{name} ({status})" if status else name,
            )
            axes.fill_between(positions, mean - error, mean + error, color=f"C{i}", alpha=0.2, lw=0)
        is_log = y.endswith(("loss", "consensus_distance"))
        plots.label_axes(axes, xlabel, self._title(y), log=is_log)
        if x in ("bytes", "tokens", "examples"):
            axes.xaxis.set_major_formatter(ticker.EngFormatter("B" * (x == "bytes")))
            axes.locator_params("x", nbins=5)
        plots.add_legend(figure)
        return figure

    def save(
        self,
        path: storage.PathLike,
        x: X | None = None,
        y: str | None = None,
        *,
        reach: float | str | None = None,
        link: str | None = None,
        compute_seconds: float | None = None,
    ) -> None:
        """Writes a table or a figure, in the format of the path's suffix.

        Args:
          path: A file. ".tex" and ".md" give the table of the metric `y`, and ".pdf", ".svg" and
            ".png" its figure. ".csv" has a line for each run and evaluation, losers included.
          x: As for `plot`. It is also the unit of `reach`.
          y: As for `plot`.
          reach: Adds the cost until the first evaluation at which `y` is this good. If `y` is
            neither a loss nor an accuracy, give the direction, as in ">=27".
          link: As for `plot`.
          compute_seconds: As for `plot`.

        Raises:
          ConfigError: The suffix or another argument is invalid.
        """
        file = storage.local_path(path, "path")
        suffix = check_suffix("path", path)
        time: Any = {"link": link, "compute_seconds": compute_seconds}
        if suffix in FIGURES:
            with matplotlib.rc_context({"pdf.fonttype": 42}):  # Publishers refuse Type 3 fonts.
                self.plot(x, y, **time).savefig(file, format=suffix[1:], dpi=200)
            return
        if suffix == ".csv":
            text = self._csv(self._x(x), **time)
        elif suffix == ".md":
            text = self.cells(x, y, reach, **time).escaped(tables.for_markdown).as_markdown() + "\n"
        else:
            text = self.cells(x, y, reach, **time).escaped(tables.for_latex).as_latex() + "\n"
        file.write_text(text, encoding="utf-8")

    def cells(
        self,
        x: X | None = None,
        y: str | None = None,
        reach: float | str | None = None,
        *,
        has_all_metrics: bool = False,
        **time: Any,
    ) -> tables.Table:
        # The table as text, without empty columns. The arguments are those of `save`.
        x, y, rows = self._x(x), self._y(y), list(self.rows.values())
        runs = [usable(row.runs) for row in rows]
        columns = [("method", [str(name) for name in self.rows])]
        for field in dict.fromkeys([RATE, *(field for row in rows for field in row.best)]):
            title = tuning.short(field).replace("_", " ")
            columns.append((title, [_setting(row, field) for row in rows]))
        for metric in dict.fromkeys([y, *self._columns * has_all_metrics]):
            finals = [[run.final(metric) for run in own] for own in runs]
            columns.append((self._title(metric), list(map(tables.estimate, finals))))
            if metric == y:
                others = [_difference(row.runs, rows[0].runs, y) for row in rows[1:]]
                columns.append(("minus first", ["", *others]))
        if reach is not None:
            (axis, _), is_reached = self._axis(x, **time), _goal(reach, y)
            costs = [_cost(name, own, y, is_reached, axis) for name, own in self.outcomes.items()]
            columns.append((f"{x} to {str(reach).lstrip('<>=')}", costs))
        columns.append(("sent per node", list(map(_sent, runs))))
        columns.append(("seeds", [str(len(own)) for own in runs]))
        columns.append(("note", [self._note(row) for row in rows]))
        header, cells = zip(*(column for column in columns if any(column[1])), strict=True)
        footer = ["Mean ± standard error."] * any(len(own) > 1 for own in runs)
        footer += dict.fromkeys(row.how for row in rows if row.how)
        footer += ["† Edge of the grid."] * any(row.edges for row in rows)
        return tables.Table(header, list(zip(*cells, strict=True)), footer)

    def _csv(self, x: X, **time: Any) -> str:
        names = {id(run): name for name, runs in self.outcomes.items() for run in runs}
        lines = []
        axis = self._axis(x, **time)[0]
        for label, runs in self.runs.items():
            for run in runs:
                line = {"method": names.get(id(run), label), **run.settings, "seed": run.seed}
                line |= {"reported": id(run) in names, "diverged": run.diverged is not None}
                history = {k: each for k, each in run.history.items() if not k.endswith("_nodes")}
                steps = sorted({t for k in history if _is_evaluated(k) for t in history[k]})
                has_x = x != "steps" and (x != "seconds" or id(run) in names or run.is_clocked)
                for step in steps:
                    at = {x: axis(line["method"], run, [step])[0]} if has_x else {}
                    values = {k: each[step] for k, each in history.items() if step in each}
                    lines.append(line | {"step": step} | at | values)
                lines += [] if steps else [line]
        columns = list(dict.fromkeys(name for line in lines for name in line))
        with io.StringIO() as file:
            cells: list[list[Any]] = [
                columns,
                *([line.get(name) for name in columns] for line in lines),
            ]
            writer = csv.writer(file, lineterminator="\n")
            writer.writerows(map(tables.for_spreadsheet, line) for line in cells)
            return file.getvalue()

    def _x(self, x: X | None) -> X:
        configs = [run.config for runs in self.outcomes.values() for run in usable(runs)]
        x = x or (
            "seconds" if {each.get("clock.enabled") for each in configs} == {True} else "steps"
        )
        _check_choice("x", x, X_AXES)
        return x

    def _y(self, y: str | None) -> str:
        if y is None:
            return next(iter(self._scores), "train/loss")
        _check_choice("y", y, self._metrics or [y])
        return y

    def _axis(
        self, x: X, link: str | None = None, compute_seconds: float | None = None
    ) -> tuple[_Axis, str]:
        """Returns a function for the positions of a run's steps, and the axis's label."""
        if x == "bytes":
            return lambda _, run, steps: run.bytes_at(steps), "bytes sent per node"
        if x != "seconds":
            return lambda _, run, steps: np.multiply(steps, run.per_step(x) if steps else 1), x
        first = {name: usable(runs)[0] for name, runs in self.outcomes.items() if usable(runs)}
        per_step, label = timing.time_axis(first, link, compute_seconds)

        def seconds(name: str, run: Outcome, steps: Sequence[int]) -> Any:
            if run.is_clocked:
                return run.seconds_at(steps)
            return [step * per_step[name] for step in steps]

        return seconds, label

    @property
    def _is_validation(self) -> bool:
        """Whether all reported runs were evaluated on a validation split."""
        return {_is_validated(run) for runs in self.outcomes.values() for run in runs} == {True}

    def _title(self, metric: str) -> str:
        """Returns the title of a metric's column or axis, such as "test loss"."""
        if metric.startswith("eval/") and metric.count("/") == 1:
            metric = metric.replace("eval", "validation" if self._is_validation else "test", 1)
        return re.sub("[/_]", " ", metric.removeprefix("eval/").replace("_node_mean", " of nodes"))

    def _note(self, row: tuning.Row) -> str:
        if not row.runs:
            return "no run has the best settings"
        is_other = _is_validated(row.runs[0]) and not self._is_validation
        return ", ".join(filter(None, ["on validation data" * is_other, _status(row.runs)]))

    @property
    def _metrics(self) -> list[str]:
        """The names of all scalar metrics, sorted by prefix, such as "eval/".

        Among names with the same prefix, the loss comes first, and then the nodes' mean loss.
        """
        names = {name for runs in self.outcomes.values() for run in runs for name in run.metrics}
        scalars = (name for name in names if not name.endswith("_nodes"))
        first = ("/loss", "/loss_node_mean")
        return sorted(scalars, key=lambda x: (x.rpartition("/")[0], not x.endswith(first), x))

    @property
    def _scores(self) -> list[str]:
        """The names of the metrics to tabulate: all test metrics, or else the training loss."""
        tests = [name for name in self._metrics if name.startswith("eval/")]
        tests.sort(key=lambda name: name.startswith(f"eval/{tuning.VALIDATION}/"))
        return tests or [name for name in self._metrics if name == "train/loss"]

    @property
    def _columns(self) -> list[str]:
        """The scores, and the virtual time if some run has one."""
        return self._scores + [name for name in self._metrics if name == SECONDS]

    def __repr__(self) -> str:
        return self.cells(has_all_metrics=True).as_text()

    def _repr_html_(self) -> str:
        return self.cells(has_all_metrics=True).as_html()


def check_suffix(field: str, path: storage.PathLike) -> str:
    """Returns the suffix of a file that `Comparison.save` can write, or raises a `ConfigError`."""
    if (suffix := storage.local_path(path, field).suffix.lower()) not in TABLES + FIGURES:
        raise errors.ConfigError(
            f"{field}={path} has no known format; end it in one of {', '.join(TABLES + FIGURES)}"
        )
    return suffix


def _check_choice(field: str, value: str, choices: Sequence[str]) -> None:
    if value not in choices:
        raise errors.ConfigError(
            f"{field}={value!r} cannot be shown; {errors.suggestion(value, choices)}"
        )


def _is_evaluated(metric: str) -> bool:
    return metric.startswith("eval/") or metric == "consensus_distance"


def _is_validated(run: Outcome) -> bool:
    return run.settings.get(SPLIT) is not None


def _setting(row: tuning.Row, field: str) -> str:
    value = row.settings.get(field)
    text = f"{value:g}" if isinstance(value, float) else str(value)
    return "" if value is None and field not in row.best else text + "†" * (field in row.edges)


def _sent(runs: Sequence[Outcome]) -> str:
    sent = sum(run.final(BYTES) for run in runs) / len(runs) if runs else math.nan
    return "–" if math.isnan(sent) else ticker.EngFormatter("B", places=1)(sent)


def differences(runs: Sequence[Outcome], baseline: Sequence[Outcome], metric: str) -> list[float]:
    """Returns the final metric minus the baseline's, for each seed that has finished in both."""
    theirs = {(x.seed, _is_validated(x)): x.final(metric) for x in baseline if x.summary}
    ours = {(x.seed, _is_validated(x)): x.final(metric) for x in runs if x.summary}
    return [ours[key] - theirs[key] for key in ours if key in theirs]


def _difference(runs: Sequence[Outcome], baseline: Sequence[Outcome], metric: str) -> str:
    paired = differences(runs, baseline, metric)
    is_fewer = 0 < len(paired) < len(usable(runs))
    return tables.estimate(paired, "+") + f" ({len(paired)} paired)" * is_fewer


def _goal(reach: float | str, y: str) -> Callable[[float], bool]:
    """Returns a function that tells whether a value of the metric `y` is as good as `reach`."""
    sign, number = re.findall(r"^([<>]?)=?(.*)$", str(reach).strip())[0]
    try:
        target = float(number)
    except ValueError as error:
        raise errors.ConfigError(f"{reach=} must be a number, such as 3.1 or '>=27'") from error
    name = re.sub(f"({'|'.join(OF_NODES)})$", "", y)
    if sign == "<" or (not sign and name.endswith(("loss", "consensus_distance"))):
        return lambda value: value <= target
    if sign == ">" or name.endswith("accuracy"):
        return lambda value: value >= target
    raise errors.ConfigError(
        f"{reach=} does not say whether {y} should fall or rise; use '<={number}' or '>={number}'"
    )


def _cost(
    name: str, runs: Sequence[Outcome], y: str, is_reached: Callable[[float], bool], axis: _Axis
) -> str:
    """Formats the cost until `y` is reached, or how many runs reached it if some did not."""
    costs = []
    for run in runs:
        curve = {} if run.diverged else run.history.get(y, {})
        if steps := [step for step, value in curve.items() if is_reached(value)]:
            costs.append(float(axis(name, run, [min(steps)])[0]))
    if len(costs) < len(runs):
        return f"{len(costs)} of {len(runs)} reached it"
    return tables.estimate(costs)


def _status(outcomes: Sequence[Outcome]) -> str:
    """Describes a variant's runs that ended before their last step, such as "1 of 3 diverged"."""
    counts = {
        "diverged": sum(run.diverged is not None for run in outcomes),
        "unfinished": sum(not (run.summary or run.diverged) for run in outcomes),
        "stopped early": sum(run.steps < run.config.steps for run in outcomes if run.summary),
    }
    return ", ".join(f"{n} of {len(outcomes)} {what}" for what, n in counts.items() if n)
