"""Calls a run's callbacks, and shares their requests, such as stopping, among all processes."""

import functools
import json
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.config.task import Lines
from jaxdec.data import changes
from jaxdec.distributed.placement import to_host
from jaxdec.errors import PeerLostError, warn
from jaxdec.loop.callbacks import Callback, KeepBest, NodeReader, Progress, is_built_in, watched
from jaxdec.loop.reporting.callback_record import CallbackRecord
from jaxdec.loop.reporting.metrics import (
    LOGGED,
    MARKS,
    OUTDATED,
    RESTORED,
    RunLog,
    comparable,
    history_of,
    read_records,
)
from jaxdec.models.sharding import shard_locally
from jaxdec.run import device_memory
from jaxdec.run.evaluator import Evaluator
from jaxdec.workdir import array_names, best
from jaxdec.workdir.estimates import OF_NODES


class _History:
    """What callbacks see of a log's records. It reads each of them only once.

    Attributes:
      values: Every metric as `{step: value}`, in the order of the steps.
      reserved: The names that the run logs itself.
      outdated_until: As in `Progress`.
      watches: What the built-in callbacks have derived from `values`.
    """

    def __init__(self, records: list[dict[str, Any]]):
        self._records, self._count, self._step = records, 0, -1
        self.values: dict[str, dict[int, Any]] = {}
        self.reserved = {"steps", *MARKS}
        self.outdated_until = -1
        self.watches: dict[Any, Any] = {}

    def updated(self, records: list[dict[str, Any]]) -> "_History":
        """Adds the new records, or starts anew if the log has changed at an earlier step."""
        seen = (record for record in records[self._count :] if RESTORED not in record)
        new = sorted(seen, key=lambda record: record["step"])
        if records is not self._records or (new and new[0]["step"] < self._step):
            return _History(records).updated(records)
        self._count = len(records)
        for record in new:
            self._step = record["step"]
            self.reserved.update(() if LOGGED in record else record)
            if OUTDATED in record:
                self.outdated_until = self._step
        for name, values in history_of(map(comparable, new)).items():
            self.values.setdefault(name, {}).update(values)
        return self


def seen_by_callbacks(records: Sequence[dict[str, Any]]) -> dict[str, dict[int, Any]]:
    """Returns `Progress.history` for the records of a log."""
    return _History([]).updated(list(records)).values


class CallbackRunner:
    """Runs the callbacks after an evaluation.

    `checkpoint_steps` returns the steps from which the run could resume. `record` notes what each
    callback does, and is kept in the workdir.

    Attributes:
      best: The latest model that a callback such as `KeepBest` selected. A run with a workdir saves
        that model there instead, and does not set this attribute.
    """

    def __init__(
        self,
        callbacks: Sequence[Callback],
        evaluator: Evaluator,
        folder: storage.Path | None,
        log: RunLog,
        checkpoint_steps: Callable[[], Sequence[int]] = tuple,
        record: CallbackRecord | None = None,
    ):
        self._callbacks, self._folder, self._log = callbacks, folder, log
        self._evaluator, self._program = evaluator, evaluator.program
        self._checkpoint_steps, self._callback_record = checkpoint_steps, record
        self._history = _History(log.history)
        self.best: best.Best | None = None

    def __call__(
        self,
        step: int,
        mean_model: Callable[[], tuple[PyTree, PyTree]],
        any_process: Callable[[bool], bool] | None = None,
        nodes: NodeReader | None = None,
    ) -> bool:
        """Runs the callbacks, and returns whether one of them asked to stop the run.

        If a callback raises an exception on one process, all processes raise.

        Args:
          step: The step that was evaluated.
          mean_model: Returns (parameters, model state such as batch norm statistics), both averaged
            over nodes.
          any_process: Returns whether a flag is set on any of the processes that make this call.
            By default, all processes of the run make it.
          nodes: Reads single nodes.
        """
        program = self._program
        is_alone = any_process is not None or program.processes.count == 1
        any_process = any_process or program.processes.any
        mean = functools.cache(lambda: jax.tree.map(to_host, mean_model()))
        if program.processes.count > 1:
            mean()  # It takes collectives, and a callback may ask for it on only one process.

        def model() -> Any:
            arrays = shard_locally(mean(), program.model_shards)
            return program.model.bind(*arrays, program.model.frozen)

        self._history = history = self._history.updated(self._log.history)
        progress = Progress(step, history.values, model, nodes, history.reserved)
        progress.outdated_until, progress._watches = history.outdated_until, history.watches
        try:
            with device_memory.explaining_function("callbacks"):
                self._call_each(progress)
        except BaseException:
            any_process(True)
            raise
        finally:
            progress._close()
        if any_process(False):
            raise PeerLostError(f"a callback failed on another process at step {step}; see its log")
        if any_process(bool(progress.logged)):
            self._log.from_callbacks(
                step, progress.logged if is_alone else self._logged_by_any_process(progress)
            )
        if any_process(progress.keeps_model):
            self._keep(best.Best(step, array_names.named_leaves(mean())))
        return any_process(progress.stops)

    def _call_each(self, progress: Progress) -> None:
        def call(callback: Callback) -> None:
            if _is_true(
                (callback if is_built_in(callback) else changes.noting(callback))(progress)
            ):
                progress.stop()

        for index, callback in enumerate(self._callbacks):
            if self._callback_record is None:
                call(callback)
            else:
                self._callback_record.watch(index, functools.partial(call, callback), progress)
        if self._callback_record and self._folder is not None and not self._log.quiet:
            self._callback_record.save(self._folder)

    def _logged_by_any_process(self, progress: Progress) -> dict[str, float]:
        """Returns the numbers that any process has logged. For each name, the first one counts."""
        merged: dict[str, float] = {}
        differing = set()
        for text in self._program.processes.gather(json.dumps(progress.logged)):
            for name, x in json.loads(text).items():
                if not np.isclose(merged.setdefault(name, x), x, atol=0, equal_nan=True):
                    differing.add(name)
        merged = self._program.processes.on_first(lambda: merged, PeerLostError)
        for name in sorted(differing):
            warn(
                f"the processes passed different values of {name!r} to progress.log, and only the "
                "first one's is kept; give each node's number a name of its own"
            )
        return merged

    def inherit_best(
        self,
        source: storage.Path,
        until: int,
        read: Callable[[storage.Path, int], best.Best | None],
    ) -> None:
        """Lets `KeepBest` start from the model that was best in another run at step `until`.

        That run may have had other test data or another loss, so the model is evaluated again, and
        logged at its own step. `read` is `Store.read_best`. All processes must call this.
        """
        metrics = [each.metric for each in self._callbacks if isinstance(each, KeepBest)]
        if not metrics or (kept := read(source, until)) is None:
            return
        scores = self.evaluate(kept)
        if unknown := [name for each in metrics if (name := watched(each, scores)) not in scores]:
            warn(
                f"result.best starts anew at step {until}, because {unknown[0]!r} cannot be "
                f"computed for the best model of {source}; that model stays in its workdir"
            )
            return
        if not self._log.has_evaluation(kept.step):
            self._record(kept.step, scores, read_records(source))
        self._keep(kept)

    def rescore_best(self, read: Callable[[storage.Path | None], best.Best | None]) -> None:
        """Evaluates the kept model again if its scores are outdated. See `inherit_best`."""
        log, settings, any_process = self._log, self._program.settings, self._program.processes.any
        if not any_process(any(OUTDATED in each for each in log.history)):
            return
        kept = read(self._folder)
        if kept is None or kept.step == settings.steps:  # The run evaluates that step.
            return
        if any_process(not log.has_evaluation(kept.step)):
            evaluation, stacked = self._evaluator.create(), self._stacked(kept)
            if self._program.recalibrate_batches:  # The scores are those of new statistics.
                mean = jax.tree.map(to_host, evaluation.mean_model(*stacked))
                self._keep(best.Best(kept.step, array_names.named_leaves(mean)))
            self._record(kept.step, evaluation(*stacked, kept.step), log.history)

    def evaluate(self, kept: best.Best) -> dict[str, Any]:
        """Returns the test metrics of a kept model. All processes must call this."""
        with device_memory.explaining_evaluation(self._evaluator):
            return self._evaluator.create()(*self._stacked(kept), kept.step)

    def final_scores(self, kept: best.Best) -> dict[str, float]:
        """Returns the numbers that `Task.scores` gives a kept model."""
        if self._evaluator.scores is None:
            return {}
        model = shard_locally(self._arrays(kept), self._program.model_shards)
        with device_memory.explaining_function("scores"):
            scores = self._evaluator.scores_of(*model)
        return {
            k: np.asarray(x, float).tolist() for k, x in scores.items() if not isinstance(x, Lines)
        }

    def _arrays(self, kept: best.Best) -> tuple[PyTree, PyTree]:
        model = self._program.model
        return array_names.map_named(kept.arrays.get, (model.params, model.statistics))

    def _stacked(self, kept: best.Best) -> tuple[PyTree, PyTree]:
        program, (params, statistics) = self._program, self._arrays(kept)
        params = program.placement.spread(params, program.state_specs.params)
        return params, program.placement.spread(statistics)

    def _record(self, step: int, scores: dict[str, Any], earlier: list[dict[str, Any]]) -> None:
        history = history_of(earlier)
        for name in ("consensus_distance", "bytes_sent_per_node"):
            scores[name] = history.get(name, {}).get(step, np.nan)
        # The nodes' models of that step are gone, but a callback needs a score to start from.
        metrics = [getattr(each, "metric", None) for each in self._callbacks]
        known = {k: x for k, x in scores.items() if k in metrics or not k.endswith(OF_NODES)}
        self._log.record(step, known)

    def _keep(self, kept: best.Best) -> None:
        if self._folder is None:
            self.best = kept
        elif not self._log.quiet:
            best.write(self._folder, kept, self._checkpoint_steps())


def _is_true(value: object) -> bool:
    """Returns whether a callback's return value is the boolean True, which stops the run.

    Other truthy values do not count, such as the integer from `lambda p: file.write(...)`.
    """
    return value is True or (getattr(value, "dtype", None) == "bool" and bool(value))
