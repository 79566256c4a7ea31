"""The result of `jaxdec.compare`, which tabulates and plots the metrics of several runs."""

import html
import math
from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np
from etils import epy

from jaxdec import errors
from jaxdec.loop.results.result import Result
from jaxdec.studies.outcome import BYTES, SECONDS, Outcome, mean_and_error, usable

with epy.lazy_imports():  # They take a second, and only plots and tables need them.
    from matplotlib import figure as figures
    from matplotlib import ticker

    from jaxdec.loop.reporting import plots
    from jaxdec.studies import timing

X_AXES = ("steps", "bytes", "seconds")


class Comparison:
    """The runs of `jaxdec.compare`. Print it for a table of their final metrics.

    Attributes:
      results: For each variant (a named set of `fit` arguments), one `Result` per seed at the
        chosen learning rate. The entry is None if that run diverged.
      outcomes: The configs and metrics of the same runs, including those that diverged.
      tuning: For each variant whose learning rate was tuned, `{learning rate: loss}`, averaged over
        seeds. The loss is infinite if a seed diverged.
    """

    def __init__(
        self,
        outcomes: Mapping[str, Sequence[Outcome]],
        results: Mapping[str, list[Result | None]] | None = None,
        tuning: Mapping[str, dict[float, float]] | None = None,
    ):
        self.outcomes = dict(outcomes)
        self.results = dict(results or {})
        self.tuning = dict(tuning or {})

    @property
    def table(self) -> list[dict[str, str | float | None]]:
        """One row of numbers per variant, for `pandas.DataFrame` or JSON.

        For each metric NAME, the key "NAME" holds the mean of its final value over seeds, and
        "NAME_sem" holds the standard error. "seeds" is the number of runs that were averaged.
        "diverged" is the number of the variant's runs that diverged.
        """
        rows = []
        for name, outcomes in self.outcomes.items():
            runs = usable(outcomes)
            row: dict[str, str | float | None] = {
                "variant": name,
                "learning_rate": outcomes[0].learning_rate,
                "seeds": len(runs),
                "diverged": sum(each.diverged is not None for each in outcomes),
            }
            for metric in (*self._columns, BYTES):
                mean, error = mean_and_error([each.final(metric) for each in runs] or [math.nan])
                row |= {metric: float(mean), f"{metric}_sem": float(error)}
            rows.append(row)
        return rows

    def plot(
        self,
        x: Literal["steps", "bytes", "seconds"] | None = None,
        y: str | None = None,
        *,
        link: str | None = None,
        compute_seconds: float | None = None,
    ) -> "figures.Figure":
        """Plots each variant's mean over seeds, with a band of one standard error.

        A variant's curve ends at the last step that every run of that variant reached.

        Args:
          x: The horizontal axis: steps, bytes sent per node, or seconds. A run on the virtual
            clock has recorded its seconds. For others they are predicted from `link` and
            `compute_seconds`, assuming one node per host. The default is seconds if all variants
            were given `clock`, and otherwise steps.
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
        configs = [run.config for runs in self.outcomes.values() for run in runs]
        x = x or ("seconds" if all(each.get("clock.enabled") for each in configs) else "steps")
        y = y or next(iter(self._scores), "train/loss")
        for field, value, choices in (("x", x, X_AXES), ("y", y, self._metrics or [y])):
            if value not in choices:
                raise errors.ConfigError(
                    f"{field}={value!r} cannot be plotted; {errors.suggestion(value, choices)}"
                )
        variants = {name: usable(outcomes) for name, outcomes in self.outcomes.items()}
        first = {name: runs[0] for name, runs in variants.items() if runs}
        if x == "seconds":
            per_step, xlabel = timing.time_axis(first, link, compute_seconds)
        elif x == "bytes":
            per_step, xlabel = {}, "bytes sent per node"
        else:
            per_step, xlabel = dict.fromkeys(first, 1.0), "step"

        figure = plots.NotebookFigure(figsize=(7.6, 4), layout="constrained")
        axes = figure.add_subplot()
        for i, (name, runs) in enumerate(variants.items()):
            curves = [run.history.get(y, {}) for run in runs] or [{}]
            steps = sorted(set(curves[0]).intersection(*curves))
            mean, error = mean_and_error([[curve[step] for step in steps] for curve in curves])
            if x == "bytes" and runs:
                positions = np.mean([run.bytes_at(steps) for run in runs], axis=0)
            elif x == "seconds" and runs and runs[0].is_clocked:
                positions = np.mean([run.seconds_at(steps) for run in runs], axis=0)
            else:
                positions = np.array([step * per_step[name] for step in steps])
            status = _status(self.outcomes[name])
            axes.plot(
                positions,
                mean,
                color=f"C{i}",
                linestyle=("-", "--", ":")[i % 3],  # Curves often coincide.
                marker="." if len(steps) < 12 else None,
                label=f"{name} ({status})" if status else name,
            )
            axes.fill_between(positions, mean - error, mean + error, color=f"C{i}", alpha=0.2, lw=0)
        plots.label_axes(axes, xlabel, y, log=y.endswith(("loss", "consensus_distance")))
        if x == "bytes":
            axes.xaxis.set_major_formatter(ticker.EngFormatter("B"))
            axes.locator_params("x", nbins=5)
        plots.add_legend(figure, "outside right upper")
        return figure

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
        """The names of the metrics to tabulate: all test metrics.

        If there are none, the training loss is used.
        """
        tests = [name for name in self._metrics if name.startswith("eval/")]
        return tests or [name for name in self._metrics if name == "train/loss"]

    @property
    def _columns(self) -> list[str]:
        """The scores, and the virtual time if some run has one."""
        return self._scores + [name for name in self._metrics if name == SECONDS]

    def _cells(self) -> list[list[str]]:
        """Returns the table as text, with the header first and without empty columns."""
        rows = [["variant", "learning rate", *self._columns, "sent per node", "seeds", "note"]]
        for name, outcomes in self.outcomes.items():
            runs, rate = usable(outcomes), outcomes[0].learning_rate
            scores = [_format([run.final(metric) for run in runs]) for metric in self._columns]
            sent = sum(run.final(BYTES) for run in runs) / len(runs) if runs else math.nan
            size = "–" if math.isnan(sent) else ticker.EngFormatter("B", places=1)(sent)
            shown = "" if rate is None else f"{rate:g}"
            rows.append([str(name), shown, *scores, size, str(len(runs)), _status(outcomes)])
        columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
        return [list(row) for row in zip(*columns, strict=True)]

    def __repr__(self) -> str:
        header, *rows = cells = self._cells()
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        lines = [header, ["-" * width for width in widths], *rows]
        return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)

    def _repr_html_(self) -> str:
        def row(tag: str, cells: Sequence[str]) -> str:
            return f"<tr>{''.join(f'<{tag}>{html.escape(x)}</{tag}>' for x in cells)}</tr>"

        header, *rows = self._cells()
        return f"<table>{row('th', header)}{''.join(row('td', each) for each in rows)}</table>"


def _status(outcomes: Sequence[Outcome]) -> str:
    """Describes a variant's runs that ended before their last step, such as "1 of 3 diverged"."""
    counts = {
        "diverged": sum(run.diverged is not None for run in outcomes),
        "unfinished": sum(not (run.summary or run.diverged) for run in outcomes),
        "stopped early": sum(run.steps < run.config.steps for run in outcomes if run.summary),
    }
    return ", ".join(f"{n} of {len(outcomes)} {what}" for what, n in counts.items() if n)


def _format(values: Sequence[float]) -> str:
    """Formats a mean and its standard error, to two significant digits of the error.

    >>> _format([0.951, 0.962, 0.958]), _format([0.951])
    ('0.9570 ± 0.0032', '0.951')
    """
    mean, error = map(float, mean_and_error(values or [math.nan]))
    if not math.isfinite(error):
        return "–" if math.isnan(mean) else f"{mean:.4g}"
    if not 1e-5 <= error < 100:
        return f"{mean:.4g} ± {error:.2g}"
    digits = 1 - math.floor(math.log10(error))
    return f"{mean:.{digits}f} ± {error:.{digits}f}"
