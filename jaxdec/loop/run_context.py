"""Helpers for the training loop: compilation cache, signal handling and profiling."""

import contextlib
import dataclasses
import functools
import gc
import os
import signal
import threading
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.experimental.compilation_cache import compilation_cache

from jaxdec import storage
from jaxdec.distributed import hosts, script, signals
from jaxdec.errors import (
    CheckpointError,
    FailedWhileStoppingError,
    PeerLostError,
    TrainingDivergedError,
    TrainingInterruptedError,
    print_warning,
)
from jaxdec.loop.data_order import DataPosition
from jaxdec.loop.divergence import NonFinite
from jaxdec.loop.reporting.callback_runner import CallbackRunner
from jaxdec.loop.reporting.metrics import RunLog
from jaxdec.loop.reporting.throughput import Throughput
from jaxdec.loop.weight_revision import WeightRevision
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData
from jaxdec.storage import as_checkpoint_error
from jaxdec.workdir.checkpoint import Checkpoints, InMemory, Window
from jaxdec.workdir.state import TrainState
from jaxdec.xla.calls import cache

DATA_SECONDS = 2.0  # After SIGTERM, a run waits this long for its next batch.
JAX_MIN_COMPILE_SECONDS = 1.0  # By default, JAX caches only programs that took this long.
_ALWAYS_FROZEN = 1000  # Python 3.12 counts a few hundred of its own objects as frozen.
_has_frozen = threading.Event()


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
      snapshots: Where the loop keeps copies of recent states, if its engine rolls back to one of
        them when a process dies.
      bytes_offset: What to add to the bytes sent, if earlier steps had another graph or schedule.
      position: How much of the data the run has used, if it starts from a checkpoint.
      non_finite: The arrays of `state` that are not finite, such as masks. They may stay so.
      revision: Revises the nodes' weights, if the run does that. It may replace `run`.
    """

    run: Run
    folder: storage.Path | None
    state: TrainState
    window: Window
    checkpoints: Checkpoints | InMemory
    log: RunLog
    trace: "Profiler"
    terminated: "Termination"
    callbacks: CallbackRunner | None = None
    snapshots: Any = None
    bytes_offset: float = 0.0
    position: DataPosition | None = None
    non_finite: NonFinite = dataclasses.field(default_factory=dict)
    revision: WeightRevision | None = None

    @functools.cached_property
    def throughput(self) -> Throughput:
        """Computes the figures of the run's speed."""
        return Throughput(self.run.program, self.run.data, self.log.note)


def keep_compiled() -> None:
    """Enables JAX's persistent compilation cache, by default in `cache.default_folder()`."""
    for name, value in (settings := _cache_settings()).items():
        jax.config.update(name, value)
    if settings:
        cache.trim(settings["jax_compilation_cache_dir"])


@contextlib.contextmanager
def keeping_compiled() -> Iterator[None]:
    """Like `keep_compiled`, but gives the calling program its own settings back afterwards.

    Only the first process of a job writes. A mesh of several processes caches only on GPUs whose
    hosts share the folder, and turns the program's own cache off if that could hang it.
    """
    may_cache = cache.is_shared() or (jax.process_count() == 1 and script.is_first_process())
    settings = _cache_settings() if may_cache else {}
    if cache.is_unsafe():  # The program may have connected its processes itself.
        settings = {"jax_enable_compilation_cache": False}
    before = {name: getattr(jax.config, name) for name in settings}
    if not before:
        yield
        return
    for name, value in settings.items():
        jax.config.update(name, value)
    compilation_cache.reset_cache()  # JAX reads the settings only at its first compilation.
    try:
        with warnings.catch_warnings():
            # The disk may be full, or another program may be writing. JAX compiles instead.
            warnings.filterwarnings("ignore", "Error (read|writ)ing persistent compilation cache")
            yield
    finally:
        for name, value in before.items():
            jax.config.update(name, value)
        compilation_cache.reset_cache()
        if may_cache and jax.process_index() == 0:
            cache.trim(settings["jax_compilation_cache_dir"])


def _cache_settings() -> dict[str, Any]:
    """Returns the settings of JAX that enable the cache, without those that the user has made."""
    config: Any = jax.config
    if config.jax_compilation_cache_dir is not None or not config.jax_enable_compilation_cache:
        return {}
    folder = cache.default_folder()
    with contextlib.suppress(OSError):
        os.makedirs(folder, exist_ok=True)
    if not os.access(folder, os.W_OK):  # JAX would warn about every program.
        return {}
    settings: dict[str, Any] = {"jax_compilation_cache_dir": folder}
    least = "jax_persistent_cache_min_compile_time_secs"
    if least.upper() not in os.environ and getattr(config, least) == JAX_MIN_COMPILE_SECONDS:
        settings[least] = 0.0  # Even the smallest program is read faster than it is compiled.
    return settings


@contextlib.contextmanager
def no_gc_of_existing_objects() -> Iterator[None]:
    """Excludes existing objects from garbage collection while the context is active.

    A full collection pauses a process for about a third of a second, which also stalls its peers.
    If the program has frozen objects itself, nothing changes, because unfreezing would end that.

    Examples:
      >>> with no_gc_of_existing_objects():
      ...     frozen = gc.get_freeze_count()
      >>> frozen > 0, gc.get_freeze_count()
      (True, 0)
    """
    if _has_frozen.is_set() or gc.get_freeze_count() > _ALWAYS_FROZEN:  # Counting is slow.
        yield
        return
    gc.freeze()
    _has_frozen.set()
    try:
        yield
    finally:
        _has_frozen.clear()
        gc.unfreeze()


# These errors say more about a run's state than a request to stop does.
_OWN_ENDINGS = CheckpointError, PeerLostError, TrainingDivergedError, TrainingInterruptedError


class Termination(threading.Event):
    """An event that is set when a run should stop early.

    Attributes:
      waiting_at: The number of completed steps while `interruptible` is active, and otherwise None.
    """

    waiting_at: int | None = None

    @contextlib.contextmanager
    def interruptible(self, step: int) -> Iterator[None]:
        """Lets SIGTERM raise `TrainingInterruptedError` in a wait for data after `step` steps.

        A process of several must not leave its loop alone, so this has no effect there.
        """
        self.waiting_at = step if jax.process_count() == 1 else None
        try:
            yield
        finally:
            self.waiting_at = None


class Sigterm:
    """A context manager that yields a `Termination`, and sets that event on SIGTERM.

    It only works in the main thread.

    Args:
      is_skipping: Returns whether the run is skipping used batches. There is nothing to save then,
        so after `DATA_SECONDS` the signal acts as it does outside the `with` block.
    """

    _is_pending = False  # Whether an error ended the previous block before it could obey SIGTERM.

    def __init__(self, is_skipping: Callable[[], bool] = bool):
        self._is_skipping, self._event = is_skipping, Termination()
        self._closed, self._is_overdue = threading.Event(), False
        self._reminder: threading.Thread | None = None

    def __enter__(self) -> Termination:
        self._installed = contextlib.ExitStack()
        self._installed.enter_context(signals.with_handler(signal.SIGTERM, self._on_signal))
        if Sigterm._is_pending and threading.current_thread() is threading.main_thread():
            Sigterm._is_pending = False
            self._on_signal()
        return self._event

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._closed.set()
        if self._reminder is not None:
            self._reminder.join()
            # An elastic run and a comparison go on after these errors.
            Sigterm._is_pending = isinstance(error, PeerLostError | TrainingDivergedError)
        self._installed.close()

    def _on_signal(self, *_: object) -> None:
        self._event.set()
        if self._reminder is None:
            self._reminder = threading.Thread(target=self._remind, daemon=True)
            self._reminder.start()
        elif self._is_overdue and self._event.waiting_at is not None:
            self._is_overdue = False
            raise TrainingInterruptedError(self._event.waiting_at)
        elif self._is_overdue and self._is_skipping():
            self._closed.set()
            self._installed.close()
            signal.raise_signal(signal.SIGTERM)

    def _remind(self) -> None:
        """Repeats the signal while the run waits for data, which wakes a blocked main thread."""
        while not self._closed.wait(DATA_SECONDS):
            if self._event.waiting_at is not None or self._is_skipping():
                self._is_overdue = True
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


@contextlib.contextmanager
def stop_requests(run_data: RunData, checkpoints: Checkpoints | InMemory) -> Iterator[Termination]:
    """Yields the event by which SIGTERM, or Ctrl-C in a run with a workdir, stops a training loop.

    All processes must leave the `with` block together.

    Raises:
      TrainingInterruptedError: SIGTERM arrived, even if too late for the loop to notice it.
    """
    is_saved, streams = checkpoints.is_durable, run_data.streams()

    def stop_if(is_asked: bool) -> None:
        if is_asked:
            raise TrainingInterruptedError(checkpoints.latest_step() or 0)

    try:
        with (
            Sigterm(lambda: any(each.is_skipping for each in streams)) as terminated,
            deferred_interrupt(terminated) if is_saved else contextlib.nullcontext(),
        ):
            with _stop_wins(terminated, run_data, checkpoints):
                yield terminated
            stop_if(run_data.processes.any(terminated.is_set()))
        stop_if(terminated.is_set())
    except TrainingInterruptedError as error:
        if is_saved or error.is_on_hub:
            raise
        raise TrainingInterruptedError(error.step, is_saved=False) from None


@contextlib.contextmanager
def _stop_wins(
    terminated: Termination, run_data: RunData, checkpoints: Checkpoints | InMemory
) -> Iterator[None]:
    """Reports an error after a request to stop as that stop, which may also have ended a loader."""
    try:
        yield
    except Exception as error:
        if not terminated.is_set() or isinstance(error, _OWN_ENDINGS):
            raise
        reason = f"{type(error).__name__}: {storage.short_message(error)}"
        if run_data.processes.count > 1:
            raise FailedWhileStoppingError(
                f"{reason}, after SIGTERM; the same command resumes from the latest checkpoint"
            ) from error
        print_warning(f"after the request to stop, the run also failed with {reason}")
        raise TrainingInterruptedError(checkpoints.latest_step() or 0) from error


@contextlib.contextmanager
def deferred_interrupt(stop: threading.Event) -> Iterator[None]:
    """Makes Ctrl-C set the event `stop`, and delays `KeyboardInterrupt` until the run is saved.

    A second Ctrl-C raises at once. A program's own SIGINT handler is left in place. The processes
    of a mesh all raise, whichever of them was interrupted.
    """
    is_free = signal.getsignal(signal.SIGINT) is signal.default_int_handler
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
        with (
            signals.with_handler(signal.SIGINT, on_interrupt)
            if is_free
            else contextlib.nullcontext()
        ):
            yield
    except TrainingInterruptedError as error:
        if not hosts.any_process(pressed):
            raise
        raise KeyboardInterrupt(
            f"saved step {error.step} in a checkpoint; run the same program again to resume"
        ) from None
    if pressed:
        raise KeyboardInterrupt


class Profiler:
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

    def __enter__(self) -> "Profiler":
        return self

    def starts_or_ends(self, taken: int) -> bool:
        """Returns whether `step(taken)` does either, so that no step may be running."""
        return self._first < self._last and taken in (self._first, self._last)

    def step(self, taken: int) -> None:
        """Starts or stops the profiler as needed, after `taken` steps have been dispatched."""
        if taken == self._first < self._last and self._folder is not None:
            with as_checkpoint_error(f"writing {self._folder / 'profile'}"):
                mirror = self._tracing.enter_context(storage.Mirror(self._folder / "profile"))
            self._tracing.enter_context(jax.profiler.trace(mirror.folder))
        elif taken == self._last:
            self.__exit__()

    def __exit__(self, *raised: object) -> None:
        with as_checkpoint_error(f"writing the profile in {self._folder}"):
            try:
                self._tracing.close()
            except jax.errors.JaxRuntimeError as error:  # The profiler's error for a full disk.
                raise OSError(error) from error
