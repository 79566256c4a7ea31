"""What surrounds a run: compiled programs kept, SIGTERM, a profiler's trace, a board at wandb."""

import contextlib
import dataclasses
import gc
import os
import secrets
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax

from jaxdec import storage
from jaxdec.distributed import signals
from jaxdec.training.build import Run
from jaxdec.training.checkpointing.checkpoint import Checkpoints, InMemory, Window
from jaxdec.training.checkpointing.workdir import write_whole
from jaxdec.training.reporting.metrics import RunLog
from jaxdec.training.state import TrainState

Record = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class RunContext:
    """A run under way: where it starts, and where what comes of it goes.

    Attributes:
      run: what the config stands for.
      folder: of the run; None: nothing is written.
      state: that it starts from; `state.step` steps were taken before.
      window: what its checkpoint held beside the state.
      checkpoints: take states.
      log: takes metrics.
      trace: is told of every step.
      terminated: set once the run is to end early.
    """

    run: Run
    folder: storage.Path | None
    state: TrainState
    window: Window
    checkpoints: Checkpoints | InMemory
    log: RunLog
    trace: "Trace"
    terminated: threading.Event


def keep_compiled() -> None:
    """Keep compiled programs for the next process: JAX's cache, in ~/.cache/jaxdec by default."""
    if getattr(jax.config, "jax_compilation_cache_dir", None) is None:
        jax.config.update("jax_compilation_cache_dir", os.path.expanduser("~/.cache/jaxdec"))
        if "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS" not in os.environ:  # JAX's own is 1
            jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.1)


@contextlib.contextmanager
def no_gc_of_existing_objects() -> Iterator[None]:
    """Look for garbage in new objects only, while inside.

    To look through all that a process has imported and built halts it for a third of a second, and
    with it all that wait for its part of a step.

    >>> with no_gc_of_existing_objects():
    ...     frozen = gc.get_freeze_count()
    >>> frozen > 0, gc.get_freeze_count()
    (True, 0)
    """
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


class Sigterm:
    """An event that SIGTERM sets, while inside; elsewhere than the main thread, it never does."""

    def __enter__(self) -> threading.Event:
        event = threading.Event()
        self._handler = signals.handled(signal.SIGTERM, lambda *_: event.set())
        self._handler.__enter__()
        return event

    def __exit__(self, *raised: object) -> None:
        self._handler.__exit__(None, None, None)


class Trace:
    """Traces steps with `jax.profiler`; a context manager.

    Args:
      folder: of the run; its profile/ gets the trace, for TensorBoard's plugin or Perfetto.
      first: steps taken when it begins.
      steps: how many to trace; 0: none.
    """

    def __init__(self, folder: storage.Path | None, first: int, steps: int):
        self._folder = folder
        self._first = first
        self._last = first + steps
        self._tracing = contextlib.ExitStack()

    def __enter__(self) -> "Trace":
        return self

    def step(self, taken: int) -> None:
        """Note that a step was dispatched."""
        if taken == self._first < self._last and self._folder is not None:
            mirror = self._tracing.enter_context(storage.Mirror(self._folder / "profile"))
            self._tracing.enter_context(jax.profiler.trace(mirror.folder))
        elif taken == self._last:
            self._tracing.close()

    def __exit__(self, *raised: object) -> None:
        self._tracing.close()


def wandb_board(project: str, folder: storage.Path, config: Record) -> Callable[[Record], None]:
    """Sends records to a project at Weights & Biases; those of a folder are one run there."""
    import wandb

    own = folder / "wandb_id"
    if not own.exists():
        write_whole(own, secrets.token_hex(8))
    board = wandb.init(
        project=project,
        dir=None if storage.is_remote(folder) else folder,
        config=config,
        id=own.read_text(),
        name=folder.name,
        resume="allow",
    )

    def log(record: Record) -> None:
        board.log({k: v for k, v in record.items() if k != "step"}, step=record["step"])

    return log
