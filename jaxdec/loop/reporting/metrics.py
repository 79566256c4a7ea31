"""Metric logging to JSON lines, TensorBoard and the console."""

import contextlib
import io
import itertools
import json
import math
import pathlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from rich.console import Console
from rich.table import Table

from jaxdec import storage
from jaxdec._arrays import weighted_mean
from jaxdec.config.task import Lines
from jaxdec.console import ProgressBar
from jaxdec.distributed import job_file
from jaxdec.distributed.placement import Placement
from jaxdec.loop.reporting.optional_logger import OptionalLogger
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.run.tasks.pooling import SUMS, Pooling
from jaxdec.storage import as_checkpoint_error, read_if_exists, write_whole
from jaxdec.workdir import events
from jaxdec.workdir.estimates import ESTIMATE, OF_NODES, is_estimate

WEIGHTS = f"train/{WEIGHT}_nodes"  # A step's batch weights. They are not logged.
OUTDATED = "outdated"  # It is 1 in the evaluations from before a change of the scoring.
LOGGED = "from_callbacks"  # It is 1 in the records of `Progress.log`.
RESTORED = "restored"  # It is 1 in those records of a restored run that callbacks do not see.
MARKS = (OUTDATED, LOGGED, RESTORED)
BEST_SCORES = "best_scores"  # The entry of a summary with `Task.scores` of an earlier, kept model.
MUST_BE_FINITE = ("loss", "gradient_norm")  # Otherwise a step is skipped, or ends the run.
SHOWN = {
    "train/loss": "loss",
    "eval/accuracy": "test acc",
    "consensus_distance": "consensus",
    "examples_per_second": "ex/s",
    "tokens_per_second": "tok/s",
    "mfu": "mfu",
}
SHOWN_LAST = ("consensus", "ex/s", "tok/s", "mfu")
LINE_SECONDS = 60.0  # Without a progress bar, the step and the loss are printed this often.
SHOWN_SCORES = 3  # The progress bar shows at most this many test metrics.


class StepClock:
    """Measures training steps per second, excluding pauses and the first `skip` steps.

    The first steps may trigger compilation. If the run is too short to time any later step, the
    rate is computed over the whole run, including compilation.

    Args:
      skip: The number of initial steps that may compile.
    """

    def __init__(self, skip: int):
        self._skip = skip
        self._all = 0
        self._start = self._resumed = time.perf_counter()
        self._running = False
        self._counted = 0
        self._seconds = 0.0
        self._lap = (0, 0.0)

    def step(self, count: int = 1) -> None:
        """Counts steps."""
        self._all += count
        if self._running:
            self._counted += count
        elif self._all > self._skip:
            self._running, self._resumed = True, time.perf_counter()

    def pause(self) -> None:
        """Stops the clock. The next call of `step` restarts it."""
        if self._running:
            self._seconds += time.perf_counter() - self._resumed
        self._running = False

    def lap(self) -> float:
        """Returns the steps per second since the previous call.

        If no step was timed in that interval, it returns the average over the whole run.
        """
        counted, seconds = self._lap
        self._lap = (self._counted, self._seconds)
        if self._counted == counted:
            return self.steps_per_second
        return (self._counted - counted) / (self._seconds - seconds)

    @property
    def steps_per_second(self) -> float:
        if self._counted:
            return self._counted / self._seconds
        return self._all / (time.perf_counter() - self._start)


class MetricBuffer:
    """Buffers per-node training metrics until they are logged.

    Args:
      placement: The placement of the nodes. Each process adds the metrics of its own nodes.
      entries: The initial content of the buffer: one dict {metric: per-node values} per step.
    """

    def __init__(self, placement: Placement, entries: Sequence[dict[str, list[float]]] = ()):
        self._placement = placement
        self._entries = list(entries)
        self._own: list[dict[str, np.ndarray]] = []

    def add(self, metrics: Mapping[str, jax.Array], steps: int = 1) -> None:
        """Fetches and buffers metrics of shape [nodes], or the first rows of [steps, nodes]."""
        fetch = self._placement.fetch_own
        self._own.append({name: np.atleast_2d(fetch(x))[:steps] for name, x in metrics.items()})

    def extend(self, entries: Iterable[dict[str, list[float]]]) -> None:
        """Appends the metrics of several steps, each given as {metric: per-node values}."""
        self._entries.extend(entries)

    def entries(self) -> list[dict[str, list[float]]]:
        """Returns {metric: per-node values} for each step. All processes must call it together."""
        if self._own:
            names = sorted(self._own[0])
            rows = np.array([np.concatenate([each[name] for each in self._own]) for name in names])
            rows = self._placement.gather_own(rows.T)  # [nodes, steps, names]
            by_step = np.moveaxis(rows, 0, 2).tolist()
            self._entries += [dict(zip(names, values, strict=True)) for values in by_step]
            self._own = []
        return list(self._entries)

    def drop(self, count: int) -> None:
        """Removes the first `count` of the `entries`."""
        del self._entries[:count]


def failed_nodes(entry: Mapping[str, Sequence[float]], scored: Any = None) -> list[int]:
    """Returns the nodes whose loss or gradient norm is not finite in one step's metrics.

    `scored` says for each node whether it counts. With None, all do.
    """
    checked = [entry.get(f"train/{what}_nodes", ()) for what in MUST_BE_FINITE]
    if math.isfinite(sum(map(sum, checked))):  # Much quicker, and the usual case.
        return []
    failed = {i for values in checked for i, x in enumerate(values) if not math.isfinite(x)}
    return sorted(i for i in failed if scored is None or scored[i])


def not_finite(metrics: Mapping[str, Any]) -> str | None:
    """Returns "loss" or "gradient norm" if that is not finite in one node's step."""
    for what in MUST_BE_FINITE:
        if not math.isfinite(metrics.get(what, 0)):
            return what.replace("_", " ")
    return None


def means_by_worker(
    workers: Sequence[int], metrics: Sequence[Mapping[str, Any]], count: int
) -> dict[str, Any]:
    """Averages the metrics of gradient computations, both over all workers and for each worker.

    The mean of a worker that computed no gradient is None. Skipped steps are only counted.

    Args:
      workers: The worker that computed each gradient.
      metrics: The metrics of each gradient.
      count: The number of workers.

    >>> means_by_worker([0, 0, 2], [{"loss": 1.0}, {"loss": 2.0}, {"loss": 6.0}], 3)
    {'train/loss': 3.0, 'train/loss_nodes': [1.5, None, 6.0]}
    """
    found: dict[str, Any] = {}
    is_active = np.bincount(workers, minlength=count) > 0
    batch_weights = np.array([float(each.get(WEIGHT, 1)) for each in metrics])
    counts = np.array([not_finite(each) is None for each in metrics])
    if not counts.all():
        batch_weights = np.where(counts, batch_weights, 0)
        found["skipped_steps"] = int(np.sum(~counts))
    if any(name.startswith(SUMS) for name in metrics[0]):
        found[WEIGHTS] = np.bincount(workers, batch_weights, count)
    for name in (name for name in metrics[0] if name != WEIGHT):
        values = np.array([float(each[name]) for each in metrics])
        weights = counts if name == "gradient_norm" else batch_weights
        found[f"train/{name}"] = float(weighted_mean(values, weights))
        sums = np.bincount(workers, weights * np.where(weights == 0, 0, values), count)
        with np.errstate(invalid="ignore"):
            means = sums / np.bincount(workers, weights, count)
        found[f"train/{name}_nodes"] = np.where(is_active, means, np.array(None)).tolist()
    return found


class RunLog:
    """A context manager that logs a run's metrics and shows its progress.

    Args:
      folder: The folder for metrics.jsonl and TensorBoard events, or None to write no files.
      steps: The total number of steps, for the progress bar.
      start: The step from which the run resumes. Later records in metrics.jsonl are dropped.
      console: Shows a progress bar if it is interactive, and otherwise one line per evaluation
        and per minute.
      board: A function that also receives every record, such as a Weights & Biases logger.
      quiet: If True, this process writes no logs until `take_over` is called. Use it when another
        process writes the logs.
      pooling: Computes training metrics from their sums, which are not logged.

    Attributes:
      history: All records so far.
      quiet: Whether this process currently writes nothing.
      amend: Takes a step and its metrics, and returns those to record.
      learning_rate: Returns the rate of a step, or None. It is recorded with the training loss.
      on_loss: Gets each training loss that is recorded.
    """

    def __init__(
        self,
        folder: storage.Path | None,
        steps: int,
        console: Console,
        start: int = 0,
        board: Callable[[dict[str, Any]], None] | None = None,
        quiet: bool = False,
        pooling: Pooling | None = None,
    ):
        self._folder, self._pooling = folder, pooling
        self._console = console
        self._board, self._tensorboard = board, OptionalLogger("TensorBoard's event file")
        self.quiet = quiet
        self.amend: Callable[[int, Mapping[str, Any]], Mapping[str, Any]] = lambda step, x: x
        self.learning_rate: Callable[[int], float | None] = lambda step: None
        self.on_loss: Callable[[float], None] = lambda loss: None
        self.history: list[dict[str, Any]] = []
        self._outputs = contextlib.ExitStack()
        self._open(start)
        self._latest: dict[str, float] = {}
        self._printed_at = time.monotonic()
        self._progress = ProgressBar(
            Console(quiet=True) if quiet else console, "training", steps, start
        )

    def _open(self, start: int) -> None:
        if self._folder is None:
            return
        every = read_records(self._folder)
        self.history = [record for record in every if record["step"] <= start]
        if self.quiet:
            return
        with as_checkpoint_error(f"writing {self._folder}"):
            self._mirror = self._outputs.enter_context(storage.Mirror(self._folder))
            path = self._mirror.folder / "metrics.jsonl"
            write_records(path, self.history)
            # Unbuffered, so that a write fails at its own step, and closing does not repeat it.
            self._file, self._events = (
                self._outputs.enter_context(open(each, "ab", buffering=0))  # noqa: SIM115
                for each in (path, self._mirror.folder / events.file_name())
            )
        self._to_tensorboard(events.header(start + 1 if self.history or every else None))

    def flush(self) -> None:
        """Uploads the logged metrics if the workdir is in Cloud Storage.

        It is called before each checkpoint, so that a resumed run has no gap in its metrics.
        """
        if self._writes:
            with as_checkpoint_error(f"writing the metrics to {self._folder}"):
                self._mirror.upload()

    def take_over(self, start: int) -> None:
        """Makes this process write the logs from step `start` on, replacing a dead process."""
        self.quiet = self._console.quiet = False
        self._open(start)

    def __enter__(self) -> "RunLog":
        self._outputs.enter_context(self._progress)
        return self

    def __exit__(self, *raised: object) -> None:
        with as_checkpoint_error(f"writing the metrics to {self._folder}"):
            self._outputs.close()

    @property
    def _writes(self) -> bool:
        return self._folder is not None and not self.quiet

    def advance(self, steps: int = 1) -> None:
        """Advances the progress bar."""
        self._progress.advance(steps)

    def training(
        self,
        step: int,
        window: Sequence[Mapping[str, Any]],
        examples_per_second: float,
        scored: Any = None,
        **speed: float,
    ) -> None:
        """Logs training metrics averaged over several steps, per node and over all nodes.

        Steps that a node has skipped are left out, and counted as "skipped_steps".

        Args:
          step: The number of completed steps.
          window: One dict per step. Each maps metric names, such as "train/loss_nodes", to
            per-node values.
          examples_per_second: The throughput of all nodes since the last record.
          scored: Whether each node counts in the means over nodes. With None, all do.
          **speed: Other figures of that time, such as "data_wait".
        """
        metrics: dict[str, Any] = {}
        is_weighted = all(WEIGHTS in entry for entry in window)
        batch_weights: Any = [entry[WEIGHTS] for entry in window] if is_weighted else 1
        counts: Any = 1
        if any(failed := [failed_nodes(entry, scored) for entry in window]):
            nodes = range(len(window[0]["train/loss_nodes"]))
            counts = np.array([np.isin(nodes, each, invert=True) for each in failed])
            batch_weights = np.where(counts, batch_weights, 0)
            metrics["skipped_steps"] = sum(map(len, failed))
        # The steps before a resume may have other metrics.
        for name in sorted(set(window[0]).intersection(window[-1]) - {WEIGHTS}):
            values = np.array([entry[name] for entry in window], float)
            weights = counts if name == "train/gradient_norm_nodes" else batch_weights
            counted = weights if scored is None else np.where(scored, weights, 0)
            metrics[name.removesuffix("_nodes")] = weighted_mean(values, counted)
            metrics[name] = weighted_mean(values, weights, axis=0)
        if self._pooling is not None:
            shape = len(window), len(window[0]["train/loss_nodes"])
            metrics[WEIGHTS] = np.broadcast_to(batch_weights, shape).sum(0)
        self.record(step, metrics | {"examples_per_second": examples_per_second} | speed, scored)

    def note(self, message: str) -> None:
        """Prints an informational message or a non-fatal problem."""
        self._console.print(message, soft_wrap=True, markup=False)

    def text(self, step: int, name: str, content: Callable[[], str]) -> None:
        """Shows the result of `content` in TensorBoard."""
        if self._writes:
            self._to_tensorboard(events.text(step, name, content()))

    def evaluation(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Logs the evaluation at `step`. Each metric is a scalar, a value per node, or `Lines`."""
        for name, value in metrics.items():
            if isinstance(value, Lines) and self._folder is not None and not self.quiet:
                value.save(self._folder, name)
        self.record(step, {name: x for name, x in metrics.items() if not isinstance(x, Lines)})
        self._print_line(step)

    def _print_line(self, step: int) -> None:
        self._printed_at = time.monotonic()
        if not (self.quiet or self._progress.is_shown):
            self.note(f"step {step}  {self._status_text(self._latest)}")

    def record(self, step: int, metrics: Mapping[str, Any], scored: Any = None) -> None:
        """Logs metrics at `step`. Each is a scalar or a per-node list, which may contain None.

        Training metrics with sums need `WEIGHTS`, each node's total. `scored` is as in `training`.
        """
        if self._pooling is not None and WEIGHTS in metrics:
            metrics = _pooled(metrics, self._pooling, scored)
        metrics = {name: x for name, x in metrics.items() if SUMS not in name}
        record: dict[str, Any] = {"step": step}
        if "train/loss" in metrics and (rate := self.learning_rate(step)) is not None:
            record["train/learning_rate"] = rate  # A metric of the user's loss may replace it.
        for name, value in self.amend(step, metrics).items():
            value = np.asarray(value, np.float64)
            if value.ndim and np.isnan(value).any():  # JSON has no NaN. See `with_null` too.
                value = np.where(np.isnan(value), np.array(None), value)
            record[name] = value.tolist()
        self._write(record)
        if "train/loss" in record:
            self.on_loss(record["train/loss"])
            if "loss" not in self._latest:
                job_file.tell(step=step)
        labels = SHOWN | dict(_scores(record)[:SHOWN_SCORES])
        self._latest |= {label: record[name] for name, label in labels.items() if name in record}
        # A narrow terminal drops the last fields, so the loss and the test metrics come first.
        ordered = sorted(self._latest, key=lambda label: label in SHOWN_LAST)
        self._progress.set_status(self._status_text(ordered))
        if "train/loss" in record and time.monotonic() > self._printed_at + LINE_SECONDS:
            self._print_line(step)

    def from_callbacks(self, step: int, numbers: Mapping[str, float]) -> None:
        """Logs the numbers of `Progress.log`, except those that a resumed run has logged before."""
        records = itertools.takewhile(lambda each: each["step"] >= step, reversed(self.history))
        known = logged_by_callbacks([each for each in records if each["step"] == step][::-1])
        if new := {name: x for name, x in numbers.items() if known.get(name) != {step: x}}:
            self._write({"step": step, **new}, marks={LOGGED: 1})

    def inherit(self, records: Iterable[Mapping[str, Any]]) -> None:
        """Logs the records of the run that this one restores."""
        for each in records:
            marks = {name: each[name] for name in MARKS if name in each}
            self._write(with_nan({k: x for k, x in each.items() if k not in marks}), marks)

    def _write(self, record: dict[str, Any], marks: Mapping[str, int] | None = None) -> None:
        """Appends a record to all logs. TensorBoard and `board` do not get `marks`."""
        step, marked = record["step"], {**record, **(marks or {})}
        self.history.append(marked)
        if self._writes:
            with as_checkpoint_error(f"writing {self._file.name} at step {step}"):
                _append(self._file, json.dumps(with_null(marked)).encode() + b"\n")
            self._to_tensorboard(events.scalars(record))
        if self._board is not None:
            self._board(record)

    def _to_tensorboard(self, content: bytes) -> None:
        if not self._tensorboard.has_failed:
            with self._tensorboard.may_fail():
                _append(self._events, content)

    def has_evaluation(self, step: int) -> bool:
        """Returns whether an evaluation after `step` steps is recorded, and not outdated."""
        current = (each for each in self.history if not each.keys() & {OUTDATED, RESTORED})
        return any(each["step"] == step and "consensus_distance" in each for each in current)

    def final_scores(self) -> dict[str, Any]:
        """Returns the latest training loss, and the metrics of the latest evaluation."""
        losses = (x["train/loss"] for x in reversed(self.history) if "train/loss" in x)
        scores = {} if (loss := next(losses, None)) is None else {"train/loss": loss}
        last = max(i for i, record in enumerate(self.history) if "consensus_distance" in record)
        for i, record in enumerate(self.history[last:]):  # A run that stopped has added its scores.
            if LOGGED not in record:
                scores |= {k: x for k, x in record.items() if i == 0 or k.startswith("eval/")}
        return {name: value for name, value in scores.items() if name != "step"}

    def _status_text(self, labels: Iterable[str]) -> str:
        return "  ".join(f"{label} {self._latest[label]:.4g}" for label in labels)


def _pooled(metrics: Mapping[str, Any], pooling: Pooling, scored: Any) -> dict[str, Any]:
    """Returns training metrics with the values that their sums give."""

    def column(name: str) -> np.ndarray:  # The steps before a resume may have other metrics.
        missing = np.full(len(weights), np.nan)
        of_nodes = np.asarray(metrics.get(f"train/{name}_nodes", missing), float)
        return np.append(of_nodes, metrics.get(f"train/{name}", np.nan))

    weights = np.asarray(metrics[WEIGHTS], float)
    totals = np.append(weights, weights.sum(where=True if scored is None else scored))
    sums = np.stack([column(name) for name in pooling.scalar_names], -1)
    found = {k: x for k, x in metrics.items() if k != WEIGHTS}
    for name, x in pooling.metrics(sums, totals, {k: column(k) for k in pooling.names}).items():
        if f"train/{name}" in found:
            found |= {f"train/{name}": x[-1], f"train/{name}_nodes": x[:-1]}
    return found


def _append(file: io.FileIO, content: bytes) -> None:
    """Writes all of `content` to an unbuffered file."""
    storage.check_may_write(pathlib.Path(file.name))
    while content:
        content = content[file.write(content) :]


def _scores(record: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns (metric name, display label) for the task-specific test metrics in a log record.

    They are shown on the progress bar.
    """
    others = *OF_NODES, ESTIMATE
    names = [name for name in record if name.startswith("eval/") and not name.endswith(others)]
    names = [name for name in names if not name.endswith("/loss")] or names
    return [(name, f"test {name.removeprefix('eval/')}") for name in names if name not in SHOWN]


def with_null(record: Mapping[str, Any]) -> dict[str, Any]:
    """Replaces the scalars of a record that are NaN by None, because JSON has no NaN."""
    return {name: None if isinstance(x, float) and np.isnan(x) else x for name, x in record.items()}


def with_nan(record: Mapping[str, Any]) -> dict[str, Any]:
    """Replaces None by NaN in a dict of metrics that was read from JSON, which has no NaN."""
    return {name: np.nan if x is None else x for name, x in record.items()}


def read_records(folder: storage.Path) -> list[dict[str, Any]]:
    """Reads a run's metrics.jsonl, skipping invalid lines such as a truncated last one.

    >>> read_records(storage.path("no such folder"))
    []
    """
    content = read_if_exists(folder / "metrics.jsonl") or b""
    records = []
    for line in content.decode("utf-8", "replace").splitlines():
        try:
            record = json.loads(line)
        except json.JSONDecodeError:
            continue
        if isinstance(record, dict) and isinstance(record.get("step"), int):
            records.append(with_nan(record))
    return records


def history_of(records: Iterable[Mapping[str, Any]]) -> dict[str, dict[int, Any]]:
    """Converts log records, each a dict of one step's metrics, to {metric: {step: value}}.

    >>> history_of([{"step": 10, "train/loss": 2.0}, {"step": 20, "train/loss": 1.0}])
    {'train/loss': {10: 2.0, 20: 1.0}}
    """
    history: dict[str, dict[int, Any]] = {}
    for record in records:
        for name, value in record.items():
            if name not in ("step", *MARKS):
                history.setdefault(name, {})[record["step"]] = value
    return history


def write_records(path: storage.Path, records: Iterable[Mapping[str, Any]]) -> None:
    """Replaces a metrics.jsonl with `records`."""
    write_whole(path, "".join(json.dumps(with_null(each)) + "\n" for each in records))


def comparable(record: dict[str, Any]) -> dict[str, Any]:
    """Returns a record without its test metrics, if the scoring has changed since."""
    if OUTDATED not in record:
        return record
    return {name: x for name, x in record.items() if not name.startswith("eval/")}


def logged_by_callbacks(records: Iterable[Mapping[str, Any]]) -> dict[str, dict[int, Any]]:
    """Like `history_of`, for only the numbers of `Progress.log`."""
    return history_of(each for each in records if LOGGED in each)


_EXPLAINED = {
    "lift": "execution mode (lift)",
    "executables": "compiled steps, at most (executables)",
}


def summary_table(summary: Mapping[str, Any]) -> Table:
    """Formats a run's summary as a table."""
    table = Table(show_header=False, title="summary", title_justify="left")
    for name, value in summary.items():
        if name.endswith(ESTIMATE):
            continue
        if isinstance(value, list):
            known = [x for x in value if x is not None] or [np.nan]
            value = f"{min(known):.4g} … {max(known):.4g} over {len(value)} nodes"
        elif isinstance(value, dict):
            value = ", ".join(f"{key}={x}" for key, x in value.items())
        elif isinstance(value, float):
            value = f"{value:,.4g}" if abs(value) < 1e5 else f"{value:,.0f}"
        table.add_row(
            _EXPLAINED.get(name, name), str(value) + " (estimate)" * is_estimate(name, summary)
        )
    return table
