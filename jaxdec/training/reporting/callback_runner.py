"""Calls a run's callbacks, and shares their requests, such as stopping, among all processes."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.distributed import hosts
from jaxdec.errors import PeerLostError
from jaxdec.models.sharding import shard_locally
from jaxdec.training.build import Run
from jaxdec.training.callbacks import Callback, Progress
from jaxdec.training.checkpointing import best, migration
from jaxdec.training.placement import to_host
from jaxdec.training.reporting.metrics import RunLog, history_of


class CallbackRunner:
    """Runs the callbacks after an evaluation.

    Attributes:
      best: The latest model that a callback such as `KeepBest` selected. A run with a workdir saves
        that model there instead, and does not set this attribute.
    """

    def __init__(
        self, callbacks: Sequence[Callback], run: Run, folder: storage.Path | None, log: RunLog
    ):
        self._callbacks, self._run, self._folder, self._log = callbacks, run, folder, log
        self.best: best.Best | None = None

    def __call__(
        self,
        step: int,
        mean_model: Callable[[], tuple[PyTree, PyTree]],
        any_process: Callable[[bool], bool] = hosts.any_process,
    ) -> bool:
        """Runs the callbacks, and returns whether one of them asked to stop the run.

        If a callback raises an exception on one process, all processes raise.

        Args:
          step: The step that was evaluated.
          mean_model: Returns (parameters, model state such as batch norm statistics), both averaged
            over nodes.
          any_process: Returns whether a flag is set on any of the processes that make this call.
        """
        run = self._run
        mean = functools.cache(lambda: jax.tree.map(to_host, mean_model()))
        if jax.process_count() > 1 or run.world is not None:
            mean()  # It takes collectives, and a callback may ask for it on only one process.

        def model() -> Any:
            return run.model.bind(*shard_locally(mean(), run.model_shards), run.model.frozen)

        progress = Progress(step, history_of(self._log.history), model)
        try:
            for callback in self._callbacks:
                if _is_true(callback(progress)):
                    progress.stop()
        except BaseException:
            any_process(True)
            raise
        if any_process(False):
            raise PeerLostError(f"a callback failed on another process at step {step}; see its log")
        if any_process(progress.keeps_model):
            kept = best.Best(step, dict(migration.named_leaves(mean())))
            if self._folder is None:
                self.best = kept
            elif not self._log.quiet:
                best.write(self._folder, kept)
        return any_process(progress.stops)


def _is_true(value: object) -> bool:
    """Returns whether a callback's return value is the boolean True, which stops the run.

    Other truthy values do not count, such as the integer from `lambda p: file.write(...)`.
    """
    return value is True or (getattr(value, "dtype", None) == "bool" and bool(value))
