"""Tunes, tabulates and plots the runs of `jaxdec.compare`, a sweep or any workdirs."""

import csv
import io
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxdec import errors, storage
from jaxdec._lazy import lazy_imports
from jaxdec.config.metric_names import OF_VALIDATION, on_test
from jaxdec.loop.results.result import Result
from jaxdec.studies import conditions, criteria, footnotes, kept_models, quantities, tables, tuning
from jaxdec.studies.layout import TableLayout
from jaxdec.studies.outcome import BEST, BYTES, LAST, RATE, SECONDS, Outcome, mean_and_error, usable
from jaxdec.workdir.estimates import ESTIMATE

with lazy_imports():  # They take a second, and only plots and tables need them.
    import matplotlib
    from matplotlib import figure

    from jaxdec.studies import figures, timing

X_AXES = ("steps", "epochs", "tokens", "examples", "bytes", "seconds")
TABLES, FIGURES = (".tex", ".md", ".csv"), (".pdf", ".svg", ".png")


class Comparison:
    """The runs of several methods. Print it for a table with each method at its best settings.

    Attributes:
      results: For each variant (a named set of `fit` arguments), one `Result` per seed at the
        chosen learning rate. The entry is None if that run diverged. With conditions, the keys of
        this and the other attributes have the form "variant, condition".
      outcomes: The configs and metrics of the same runs, including those that diverged.
      tuning: For each variant whose learning rate alone was tuned, `{learning rate: criterion}`,
        averaged over seeds. The criterion is infinite if a seed diverged.
    """

    def __init__(
        self,
        outcomes: Mapping[str, Sequence[Outcome]],
        results: Mapping[str, list[Result | None]] | None = None,
    ):
        self.runs = {label: kept_models.select(runs) for label, runs in outcomes.items()}
        self.rows = {k: x for each in self.runs.items() for k, x in tuning.rows(*each).items()}
        self.results = dict(results or {})
        self.outcomes = {name: row.runs for name, row in self.rows.items()}
        self.tuning = {
            name: {values[RATE]: score for values, score in row.scores}
            for name, row in self.rows.items()
            if row.scores and row.scores[0][0].keys() == {RATE}
        }

    @property
    def table(self) -> list[dict[str, Any]]:
        """One row of numbers per variant and condition, for `pandas.DataFrame` or JSON.

        For each metric NAME, the key "NAME" holds the mean of its final value over seeds, and
        "NAME_sem" holds the standard error. "seeds" is the number of runs that were averaged.
        "diverged" is the number of the variant's runs that diverged.

        With `KeepBest`, "NAME" belongs to the kept models if validation data chose them, and
        otherwise to the last ones. "best/NAME" and "last/NAME" always belong to one of them.
        If an extended study has changed its schedule, "schedule_changed" says for which rows.
        """
        found, layout = [], TableLayout(self.rows)
        changed = {k for k, runs in self.runs.items() if any(x.schedule_changes for x in runs)}
        for name, row in self.rows.items():
            runs = usable(row.runs)
            line: dict[str, Any] = {"variant": layout.method[name]}
            line |= {conditions.short(x): row.settings.get(x) for x in layout.fields}
            line |= {"learning_rate": None if row.has_only_diverged else row.settings.get(RATE)}
            line |= {conditions.short(field): value for field, value in row.best.items()}
            line |= {"seeds": len(runs), "diverged": sum(bool(x.diverged) for x in row.runs)}
            line |= {"schedule_changed": row.label in changed} if changed else {}
            for metric in (*self._columns, BYTES, *self._of_both_models):
                mean, error = mean_and_error([each.final(metric) for each in runs] or [math.nan])
                line |= {metric: float(mean), f"{metric}_sem": float(error)}
            found.append(line)
        return found

    def plot(
        self,
        x: str | None = None,
        y: str | Sequence[str] | None = None,
        *,
        reach: float | str | None = None,
        link: str | Sequence[str] | None = None,
        compute_seconds: float | None = None,
        yscale: str | None = None,
        ylim: tuple[float | None, float | None] | None = None,
    ) -> "figure.Figure":
        """Plots each variant's mean over seeds, with a band of one standard error.

        Each condition gets a panel. A variant's curve ends at the last step that every run of that
        variant reached. A metric that has only final values is drawn as a point.

        Args:
          x: The horizontal axis: steps, epochs, the tokens or examples of all nodes, bytes sent per
            node, or seconds. A run on the virtual clock has recorded its seconds. For others they
            are predicted from `link` and `compute_seconds`, assuming one node per host. The default
            is seconds if all variants were given `clock`, and otherwise steps. With a tuned field,
            such as "learning_rate", or that of a condition, such as "data.alpha" or "condition",
            the final scores are drawn against it.
          y: The metric, such as "eval/accuracy" of the mean model, or "eval/accuracy_node_mean" of
            the nodes' own models. Defaults to the test loss, or to the training loss if there is no
            test set. Those of a list, or of a string with commas, share a figure. They share their
            panels too if they measure the same, such as a loss.
          reach: If `x` is a field, draws the cost until the first metric is this good, in place of
            the final scores. The cost is in seconds on the virtual clock, and otherwise in steps.
          link: The rate of each host's network link, such as "1Gbit/s", for `x="seconds"`. Each
            rate of a list, or of a string with commas, gets its own panels.
          compute_seconds: The time of one node's step without communication, for `x="seconds"`.
            Give it for the first variant. For the others, it is scaled by their batch size per
            node. By default, it is estimated from the variant that trained fastest per example.
          yscale: "log" or "linear". By default, a loss that spans a wide range gets a log axis.
          ylim: The lower and the upper limit of the first metric's axis. Either may be None.

        Returns:
          A Matplotlib figure.

        Raises:
          ConfigError: An argument is invalid, or `x="seconds"` lacks a `link`.
        """
        metrics = self._ys(y)
        if field := self._field(x):
            rows = {each.name(): each for row in self.rows.values() for each in row.along(field)}
            is_validation = all(run.is_validated for row in rows.values() for run in row.runs)
            titles = {name: criteria.title(name, is_validation=is_validation) for name in metrics}
            if reach is None:
                drawn = figures.finals(rows, field, titles)
            else:
                axis, unit = self._axis(self._x(x), link=None, compute_seconds=None)
                found, _ = quantities.costs_of_runs(rows, metrics[0], reach, axis)
                title = f"{quantities.cost_title(unit, reach)} {titles[metrics[0]]}"
                drawn = figures.costs(rows, field, title, found)
        else:
            axes, xlabel = self._axes(x := self._x(x), link, compute_seconds)
            drawn = figures.curves(self.rows, x, {k: self._title(k) for k in metrics}, axes, xlabel)
        return figures.set_y_axis(drawn, yscale, ylim)

    def save(
        self,
        path: storage.PathLike,
        x: str | None = None,
        y: str | Sequence[str] | None = None,
        *,
        reach: float | str | None = None,
        link: str | Sequence[str] | None = None,
        compute_seconds: float | None = None,
        yscale: str | None = None,
        ylim: tuple[float | None, float | None] | None = None,
    ) -> None:
        """Writes a table or a figure, in the format of the path's suffix.

        Args:
          path: A file. ".tex" and ".md" give the table of the metric `y`, and ".pdf", ".svg" and
            ".png" its figure. ".csv" has a line for each run and evaluation, losers included.
          x: As for `plot`. Unless it is a field, it is also the unit of `reach`.
          y: As for `plot`. A table ranks by the first metric, to which `reach` applies too.
          reach: Adds the cost until the first evaluation at which `y` is this good. If `y` is
            neither a loss nor an accuracy, give the direction, as in ">=27". A figure against
            a field then shows that cost.
          link: As for `plot`. In a table, each rate gets its own column of seconds.
          compute_seconds: As for `plot`.
          yscale: As for `plot`.
          ylim: As for `plot`.

        Raises:
          ConfigError: The suffix or another argument is invalid.
        """
        file = storage.local_path(path, "path")
        suffix = check_suffix("path", path)
        time: Any = {"link": link, "compute_seconds": compute_seconds}
        if suffix in FIGURES:
            with matplotlib.rc_context({"pdf.fonttype": 42}):  # Publishers refuse Type 3 fonts.
                drawn = self.plot(x, y, reach=reach, yscale=yscale, ylim=ylim, **time)
                drawn.savefig(file, format=suffix[1:], dpi=200)
            return
        if suffix == ".csv":
            text = self._csv(self._x(x), **time)
        elif suffix == ".md":
            text = self.cells(x, y, reach, **time).escaped(tables.for_markdown).as_markdown() + "\n"
        else:
            text = self.cells(x, y, reach, **time).as_latex() + "\n"
        file.write_text(text, encoding="utf-8")

    def cells(
        self,
        x: str | None = None,
        y: str | Sequence[str] | None = None,
        reach: float | str | None = None,
        *,
        has_all_metrics: bool = False,
        **time: Any,
    ) -> tables.Table:
        # The table as text, without empty columns. The arguments are those of `save`.
        x, (y, *further) = self._x(x), self._ys(y)
        stated = filter(None, (run.tune_on for runs in self.runs.values() for run in runs))
        signs = dict(map(criteria.parse, stated))
        sign = (
            signs.get(y, criteria.usual_sign(y)) if reach is None else quantities.goal(reach, y)[1]
        )
        shown = [
            *quantities.settings(self.rows),
            *quantities.scores(self.rows, y, self._title(y), sign),
        ]
        others = [name for name in self._columns if name != y and not name.endswith(ESTIMATE)]
        if self._uses_kept and y in self._scores:
            others.insert(0, LAST + y)
        for metric in dict.fromkeys([*further, *(others if has_all_metrics else ())]):
            shown.append(quantities.scores(self.rows, metric, self._title(metric), None)[0])
        if reach is not None:
            for link, axis in self._axes(x, **time)[0].items():
                shown.append(quantities.costs(self.rows, y, reach, _unit(x, link), axis))
        notes = footnotes.of_study(self._reported, self.runs)
        return quantities.table(self.rows, shown, notes, is_validation=self._is_validation)

    def _csv(self, x: str, **time: Any) -> str:
        names = {id(run): name for name, runs in self.outcomes.items() for run in runs}
        lines, of_nodes = [], dict[str, Any]()
        axes, methods = self._axes(x, **time)[0], TableLayout(self.rows).method
        for label, runs in self.runs.items():
            for run in runs:
                name = names.get(id(run), label)
                line = {"method": methods.get(name, label), **run.settings, "seed": run.seed}
                line |= {"reported": id(run) in names, "diverged": run.diverged is not None}
                line |= {"schedule_changed": True} if run.schedule_changes else {}
                history = {k: each for k, each in run.history.items() if not k.endswith("_nodes")}
                steps = sorted({t for k in history if _is_evaluated(k) for t in history[k]})
                has_x = x != "steps" and (x != "seconds" or id(run) in names or run.is_clocked)
                for step in steps:
                    at = {_unit(x, k): f(name, run, [step])[0] for k, f in axes.items() if has_x}
                    values = {k: each[step] for k, each in history.items() if step in each}
                    if run.decisions.kept_step is not None:
                        values["kept"] = step == run.decisions.kept_step
                    of_nodes |= (scores := _scores_of_nodes(run, step))
                    lines.append(line | {"step": step} | at | values | scores)
                lines += [] if steps else [line]
        columns = [*{x: None for line in lines for x in line if x not in of_nodes}, *of_nodes]
        with io.StringIO() as file:
            table: list[list[Any]] = [
                columns,
                *([line.get(name) for name in columns] for line in lines),
            ]
            writer = csv.writer(file, lineterminator="\n")
            writer.writerows(map(tables.for_spreadsheet, line) for line in table)
            return file.getvalue()

    def _field(self, x: str | None) -> str | None:
        """Returns the condition or tuned field that `x` names, or None for an axis of curves."""
        if x is None or x in X_AXES:
            return None
        fields: dict[str, str] = {}
        for row in self.rows.values():
            tuned = row.scores[0][0] if row.scores else ()
            for field in (*row.condition, *row.undecided, *tuned):
                fields |= {field: field, field.removeprefix("algorithm."): field}
        _check_choice("x", name := x.removeprefix("config."), [*X_AXES, *fields])
        return None if name in X_AXES else fields[name]

    def _x(self, x: str | None) -> str:
        """Returns the unit of curves and costs."""
        if x is not None and not self._field(x):
            return x.removeprefix("config.")
        configs = [run.config for runs in self.outcomes.values() for run in usable(runs)]
        return "seconds" if {each.get("clock.enabled") for each in configs} == {True} else "steps"

    def _ys(self, y: str | Sequence[str] | None) -> list[str]:
        """Returns the recorded names of the metrics that `y` lists."""
        known = [*self._metrics, *self._of_both_models]
        given = [y] if isinstance(y, str) else y or ()
        names = [x for each in given for x in ([each] if each in known else _listed(each))]
        if not self._is_validation:
            names = [on_test(name, known) for name in names]
        for name in names:
            _check_choice("y", name, known or [name])
        return list(dict.fromkeys(names)) or [next(iter(self._scores), "train/loss")]

    def _axes(
        self, x: str, link: str | Sequence[str] | None = None, compute_seconds: float | None = None
    ) -> tuple[dict[str, quantities.Axis], str]:
        """Returns `_axis` for each of several rates, or else under the key "", and their label."""
        links = _listed(link)
        if x != "seconds" or len(links) < 2:
            axis, label = self._axis(x, next(iter(links), None), compute_seconds)
            return {"": axis}, label
        found = {each: self._axis(x, each, compute_seconds) for each in links}
        label = found[links[0]][1].replace(f" at {links[0]}", "")
        return {each: axis for each, (axis, _) in found.items()}, label

    def _axis(
        self, x: str, link: str | None, compute_seconds: float | None
    ) -> tuple[quantities.Axis, str]:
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
    def _reported(self) -> dict[str, list[Outcome]]:
        """The runs that the table shows, by their labels."""
        found: dict[str, list[Outcome]] = {}
        for row in self.rows.values():
            found.setdefault(row.label, []).extend(row.runs)
        return found

    @property
    def _uses_kept(self) -> bool:
        """Whether some row reports kept models."""
        return any(run.uses_kept for runs in self.outcomes.values() for run in runs)

    @property
    def _of_both_models(self) -> list[str]:
        """The names of the scores of the kept and the last models, if some run has kept one."""
        steps = {run.decisions.kept_step for runs in self.outcomes.values() for run in runs}
        return [x + name for x in (BEST, LAST) for name in self._scores] if steps - {None} else []

    @property
    def _is_validation(self) -> bool:
        """Whether all reported runs were evaluated on a validation split."""
        return {run.is_validated for runs in self.outcomes.values() for run in runs} == {True}

    def _title(self, metric: str) -> str:
        """Returns the title of a metric's column or axis, such as "test loss"."""
        return criteria.title(metric, is_validation=self._is_validation)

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
        tests.sort(key=lambda name: name.startswith(OF_VALIDATION))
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


def _listed(given: str | Sequence[str] | None) -> list[str]:
    """Returns the distinct items of a list, or of strings with commas."""
    if given is None:
        return []
    texts = given if isinstance(given, list | tuple) else [given]
    return list(dict.fromkeys(item.strip() for text in texts for item in str(text).split(",")))


def _check_choice(field: str, value: str, choices: Sequence[str]) -> None:
    if value not in choices:
        raise errors.ConfigError(
            f"{field}={value!r} cannot be shown; {errors.suggestion(value, choices)}"
        )


def _unit(x: str, link: str) -> str:
    return f"{x} at {link}" if link else x


def _is_evaluated(metric: str) -> bool:
    return metric.startswith("eval/") or metric == "consensus_distance"


def _scores_of_nodes(run: Outcome, step: int) -> dict[str, Any]:
    """Returns each node's evaluation at a step, under names such as "eval/loss_nodes[0]"."""
    names = [x for x in run.history if x.startswith("eval/") and x.endswith("_nodes")]
    return {f"{k}[{i}]": x for k in names for i, x in enumerate(run.history[k].get(step, ()))}
