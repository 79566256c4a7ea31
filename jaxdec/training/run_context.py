"""Helpers for the training loop: compilation cache, signal handling, profiling and W&B logging."""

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
from jaxdec.errors import TrainingInterruptedError
from jaxdec.training.build import Run
from jaxdec.training.checkpointing.checkpoint import Checkpoints, InMemory, Window
from jaxdec.training.checkpointing.workdir import write_whole
from jaxdec.training.mpi.recovery import Snapshots
from jaxdec.training.reporting.callback_runner import CallbackRunner
from jaxdec.training.reporting.metrics import RunLog
from jaxdec.training.state import TrainState

Record = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class RunContext:
    """The inputs of a training loop: the run, its starting state, and where its outputs go.

    Attributes:
      run: The run to train.
      folder: The workdir, or None if nothing is written.
      state: The initial or restored state.
      window: The restored training metrics that were not yet logged at the time of the checkpoint.
      checkpoints: Saves the state.
      log: Records the metrics.
      trace: The profiler, which must be notified of every step.
      terminated: An event that is set when the run should stop early.
      callbacks: Runs the user's callbacks, if there are any.
      snapshots: In-memory copies of recent states, to which a synchronous MPI run rolls back if a
        process dies. None if the run does not continue after a process dies.
      bytes_offset: What to add to the bytes sent, if earlier steps had another graph or schedule.
    """

    run: Run
    folder: storage.Path | None
    state: TrainState
    window: Window
    checkpoints: Checkpoints | InMemory
    log: RunLog
    trace: "Trace"
    terminated: threading.Event
    callbacks: CallbackRunner | None = None
    snapshots: Snapshots | None = None
    bytes_offset: float = 0.0


def keep_compiled() -> None:
    """Enables JAX's persistent compilation cache, by default in ~/.cache/jaxdec."""
    if getattr(jax.config, "jax_compilation_cache_dir", None) is None:
        jax.config.update("jax_compilation_cache_dir", os.path.expanduser("~/.cache/jaxdec"))
        if "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS" not in os.environ:  # JAX defaults to 1.
            jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.1)


@contextlib.contextmanager
def no_gc_of_existing_objects() -> Iterator[None]:
    """Excludes existing objects from garbage collection while the context is active.

    A full collection pauses a process for about a third of a second, which also stalls its peers.

    Examples:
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
    """A context manager that yields a `threading.Event`, and sets the event on SIGTERM.

    It only works in the main thread.
    """

    def __enter__(self) -> threading.Event:
        event = threading.Event()
        self._handler = signals.handled(signal.SIGTERM, lambda *_: event.set())
        self._handler.__enter__()
        return event

    def __exit__(self, *raised: object) -> None:
        self._handler.__exit__(None, None, None)


@contextlib.contextmanager
def deferred_interrupt(stop: threading.Event) -> Iterator[None]:
    """Makes Ctrl-C set the event `stop`, and delays `KeyboardInterrupt` until the run is saved.

    A second Ctrl-C raises at once. A program's own SIGINT handler is left in place.
    """
    if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    pressed = False

    def on_interrupt(*_: object) -> None:
        nonlocal pressed
        if pressed:
            raise KeyboardInterrupt
        pressed = True
        stop.set()
        with contextlib.suppress(OSError):
            os.write(2, b"\nsaving a checkpoint; interrupt again to stop without it\n")

    try:
        with signals.handled(signal.SIGINT, on_interrupt):
            yield
    except TrainingInterruptedError as error:
        if not pressed:
            raise
        raise KeyboardInterrupt(
            f"saved step {error.step} in a checkpoint; run the same program again to resume"
        ) from None
    if pressed:
        raise KeyboardInterrupt


class Trace:
    """A context manager that profiles a range of steps with `jax.profiler`.

    Args:
      folder: The workdir. The trace is written to profile/, for TensorBoard or Perfetto.
      first: The number of completed steps at which profiling starts.
      steps: The number of steps to profile. 0 disables profiling.
    """

    def __init__(self, folder: storage.Path | None, first: int, steps: int):
        self._folder = folder
        self._first = first
        self._last = first + steps
        self._tracing = contextlib.ExitStack()

    def __enter__(self) -> "Trace":
        return self

    def step(self, taken: int) -> None:
        """Starts or stops the profiler as needed, after `taken` steps have been dispatched."""
        if taken == self._first < self._last and self._folder is not None:
            mirror = self._tracing.enter_context(storage.Mirror(self._folder / "profile"))
            self._tracing.enter_context(jax.profiler.trace(mirror.folder))
        elif taken == self._last:
            self._tracing.close()

    def __exit__(self, *raised: object) -> None:
        self._tracing.close()


def wandb_board(
    project: str, folder: storage.Path, config: Record, stack: contextlib.ExitStack | None = None
) -> Callable[[Record], None]:
    """Returns a function that logs records to Weights & Biases, as one W&B run per workdir.

    Closing `stack` finishes that run. A run that the user's script has started is left open.
    """
    import wandb

    own = folder / "wandb_id"
    if not own.exists():
        write_whole(own, secrets.token_hex(8))
    active = wandb.run
    board = wandb.init(
        project=project,
        dir=None if storage.is_remote(folder) else folder,
        config=config,
        id=own.read_text(),
        name=folder.name,
        resume="allow",
    )
    if stack is not None and board is not active:
        stack.push(lambda raised, *_: board.finish(exit_code=int(raised is not None)))

    def log(record: Record) -> None:
        board.log({k: v for k, v in record.items() if k != "step"}, step=record["step"])

    return log
