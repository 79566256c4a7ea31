"""Measures tokens per second, model FLOPs utilization (MFU) and the wait for data."""

import contextlib
import functools
import math
import operator
import time
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdec import data
from jaxdec._typing import PyTree
from jaxdec.loop.reporting.metrics import StepClock
from jaxdec.run import packed_state, reading
from jaxdec.run.program import Program
from jaxdec.run.run_data import RunData
from jaxdec.xla.tracing import flops

# A run gets a warning once it has waited for data for more than this share of its recent time, and
# for at least this many seconds. What happened `RECENT_SECONDS` ago counts 1/e as much.
MAX_WAIT_SHARE = 0.1
MIN_WAIT_SECONDS = 1.0
RECENT_SECONDS = 300.0
# It gets another warning once its host has held up the accelerators for more than this share.
MAX_HOST_SHARE = 0.5
# The host is blamed for at most this much of a call. A longer one waits for the devices, as it does
# for the condition of a loop.
MAX_CALL_SECONDS = 0.05


class BatchTally(NamedTuple):
    """Sums over some batches, each of which belongs to one node."""

    batches: float = 0.0
    tokens: float = 0.0  # Without padding. It stays 0 unless the data is text.
    peak_seconds: float = 0.0  # The time of their FLOPs at a device's peak, or 0 if it is unknown.
    seconds: float = 0.0  # The time of the steps that were timed.
    waited: float = 0.0  # The part of `seconds` in which the devices were idle for lack of a batch.
    host: float = 0.0  # The host's part of `seconds`, in steps that found the devices idle.
    pairs: float = 0.0  # The sentence pairs. In translation, `batch_size` counts tokens instead.

    def plus(self, other: "BatchTally") -> "BatchTally":
        return BatchTally(*map(operator.add, self, other))


class WorkCounter:
    """Returns the work in a run's batch, which has a leading axis of nodes.

    Args:
      program: What the run computes.
      run_data: Its data, if a device may make the batches. Reading their padding would wait for
        the device, so each of their rows counts with the mean of all training examples.
    """

    def __init__(self, program: Program, run_data: RunData | None = None):
        self._program, self._data = program, run_data
        self._peak_seconds: dict[Hashable, float] = {}

    def __call__(self, batch: data.Batch) -> BatchTally:
        shapes = _shapes(batch)
        if shapes not in self._peak_seconds:
            self._peak_seconds[shapes] = _peak_seconds(self._program, batch)
        first = jax.tree.leaves(batch)[0]
        if isinstance(first, jax.Array) and (means := self._means_of_rows):
            tokens, pairs = (math.prod(first.shape[:2]) * x for x in means)
        else:
            tokens, pairs = count_tokens(batch), _count_pairs(batch)
        return BatchTally(len(first), tokens, len(first) * self._peak_seconds[shapes], pairs=pairs)

    @functools.cached_property
    def _means_of_rows(self) -> list[float]:
        """The tokens and the sentence pairs in a row of the user's arrays, or [] for other data."""
        split = self._data and self._data.resident
        tables = [jax.tree.map(lambda x: x[np.newaxis], x) for x in split.tables] if split else []
        rows = sum(jax.tree.leaves(each)[0].shape[1] for each in tables)
        return [sum(map(f, tables)) / rows for f in (count_tokens, _count_pairs)] if rows else []


class Throughput:
    """Turns tallies into the figures that a run logs.

    It warns once if the run is input-bound, and once if it is host-bound.

    Args:
      program: What the run computes.
      run_data: The run's data.
      note: Prints a warning.
    """

    def __init__(self, program: Program, run_data: RunData, note: Callable[[str], None]):
        self._program, self._data = program, run_data
        self._note = note
        self._warns_of_data = True
        self._warns_of_host = program.placement.platform != "cpu"
        self._total = BatchTally()
        self._recent = BatchTally()

    def lap(self, tally: BatchTally, steps_per_second: float) -> dict[str, float]:
        """Returns the figures for a log record. `tally` covers the time since the previous one."""
        self._total = self._total.plus(tally)
        kept = math.exp(-tally.seconds / RECENT_SECONDS)
        recent = self._recent = tally.plus(BatchTally(*(kept * x for x in self._recent)))
        if self._warns_of_data and _exceeds(recent.waited, MAX_WAIT_SHARE, recent.seconds):
            self._note(
                f"warning: training waits for data {recent.waited / recent.seconds:.0%} of the "
                f"time; {reading.remedy(self._data.dataset.train)}"
            )
            self._warns_of_data = False
        if self._warns_of_host and _exceeds(recent.host, MAX_HOST_SHARE, recent.seconds):
            self._note(
                "warning: the host sets the pace, because the devices finish a step before it can "
                f"start the next; {_remedy_for_host(self._program)}"
            )
            self._warns_of_host = False
        examples = steps_per_second * self._program.settings.batch_size
        found = self._figures(tally if tally.batches else self._total, steps_per_second)
        return {"examples_per_second": examples} | found

    def summary(self, steps_per_second: float) -> dict[str, float]:
        """Returns the figures of all laps so far."""
        found = self._figures(self._total, steps_per_second)
        return {"steps_per_second": steps_per_second} | found

    def _figures(self, tally: BatchTally, steps_per_second: float) -> dict[str, float]:
        if not tally.batches:
            return {}
        rate = steps_per_second * self._program.settings.nodes / tally.batches
        found = {"examples_per_second": rate * tally.pairs} if tally.pairs else {}
        if tally.tokens:
            found["tokens_per_second"] = rate * tally.tokens
        if tally.peak_seconds:
            found["mfu"] = rate * tally.peak_seconds / self._devices
        return found | {"data_wait": min(tally.waited / tally.seconds, 1) if tally.seconds else 0.0}

    @property
    def _devices(self) -> int:
        """The number of devices that take the steps which the figures count."""
        settings, mesh = self._program.settings, self._program.placement.mesh
        each = settings.mesh.devices_per_node
        if settings.traits.uses_hub:  # A peer does not know the devices of the others.
            return each
        if self._program.processes.node is not None:
            return settings.nodes * each
        if settings.traits.is_one_program:
            return 1 if mesh is None else mesh.size
        return min(settings.nodes, jax.local_device_count() // each) * each


class BatchClock(StepClock):
    """A `StepClock` that also tallies the batches, and times every step that does not compile.

    A loop loads a batch while the devices compute the previous step. Only the part of a wait that
    outlasts that step leaves them idle. The clock learns the duration of a step where the loop has
    to wait for one anyway, in `wait_for`.

    Args:
      skip: The number of initial steps that may compile, for a loop that does not call `fetch`.
      count_work: Returns the work in a batch.

    Attributes:
      host_seconds: The host's time since `end_lap`, for the steps that found the devices idle.
    """

    def __init__(self, skip: int, count_work: Callable[[data.Batch], BatchTally]):
        super().__init__(skip)
        self._count_work = count_work
        self._compiled: set[Hashable] = set()
        self._tally = BatchTally()
        self._waits: list[float] = []
        self._latest_wait = 0.0
        self.host_seconds = 0.0
        self._step_began = 0.0
        self._step_seconds = 0.0

    def fetch(self, load: Callable[[], data.Batch], running: PyTree, phase: int = 0) -> data.Batch:
        """Returns the next step's batch, and restarts the clock if it is paused.

        Args:
          load: Returns the batch, with a leading axis of nodes, or of steps × nodes for a loop.
          running: Outputs of the previous step, which may not have finished.
          phase: The step's phase. The first step of each phase and batch shape compiles.
        """
        if not self._running:
            jax.block_until_ready(running)  # This only waits after a step that has compiled.
            self.resume()
        began = time.perf_counter()
        batch = load()
        wait = self._latest_wait = time.perf_counter() - began
        if (program := (phase, _shapes(batch))) not in self._compiled:
            self._compiled.add(program)
            self._skip = self._all + 1
            self._resumed += wait
            self.wait_for(running)
            self.pause()
        elif _is_ready(running):
            self._waits.append(wait)
        self._tally = self._tally.plus(self._count_work(batch))
        return batch

    @contextlib.contextmanager
    def dispatching(self, running: PyTree) -> Iterator[None]:
        """Surrounds the call of a step. `running` is as in `fetch`, or None after a pause."""
        began = time.perf_counter()
        are_idle = self._running and running is not None and _is_ready(running)
        yield
        if are_idle:
            preparation = began - self._step_began - self._latest_wait
            self.host_seconds += preparation + min(time.perf_counter() - began, MAX_CALL_SECONDS)

    def step(self, count: int = 1) -> None:
        """Counts the steps of a call that has been dispatched. The one before must have ended."""
        super().step(count)
        self._step_began = time.perf_counter()

    def resume(self) -> None:
        """Restarts the clock at once after `pause`, so that the next step is timed too."""
        self._running = True
        self._resumed = time.perf_counter()

    def wait_for(self, running: PyTree) -> None:
        """Waits until the latest step, which has the outputs `running`, has finished."""
        if not _is_ready(running):
            jax.block_until_ready(running)
            self._step_seconds = time.perf_counter() - self._step_began

    @property
    def waited(self) -> float:
        """The seconds since `end_lap` for which the devices have been idle for lack of a batch."""
        return sum(max(wait - self._step_seconds, 0.0) for wait in self._waits)

    def end_lap(self) -> tuple[BatchTally, float]:
        """Returns the tally and the steps per second since the previous call. Pause first."""
        _, before = self._lap
        seconds = self._seconds - before
        tally = self._tally._replace(seconds=seconds, waited=self.waited, host=self.host_seconds)
        self._tally = BatchTally()
        self.host_seconds = 0.0
        self._waits = []
        return tally, self.lap()


def _exceeds(part: float, share: float, seconds: float) -> bool:
    return part > max(share * seconds, MIN_WAIT_SECONDS)


def _remedy_for_host(program: Program) -> str:
    """Names the changes that give the devices more work per call, or the host less."""
    remedies = ["use a larger batch_size or fewer devices"]
    if program.placement.mesh is not None:
        if program.placement.platform == "gpu" and len(program.placement.mesh.local_devices) > 1:
            remedies.append("start one process per GPU")
        if packed_state.PASS in program.settings.disable_passes:
            remedies.append(f"remove {packed_state.PASS} from disable_passes")
    return ", or ".join(remedies)


def count_tokens(batch: data.Batch) -> int:
    """Returns the tokens without padding in a batch [nodes, rows, ...], or 0 if it is not text.

    Text has integers [nodes, rows, length] under "input_ids" or "tokens", or else under "labels"
    beside integer "inputs". Zeros in "segments" or "attention_mask" mark padding. Sentence pairs
    count the tokens of their targets.

    >>> ids = np.ones((1, 2, 3), int)
    >>> count_tokens({"input_ids": ids, "attention_mask": np.array([[[1, 1, 0], [1, 0, 0]]])})
    3
    """
    if not isinstance(batch, dict):
        return 0
    inputs = batch.get("inputs")
    has_labels = _is_ids(batch.get("labels"))
    if _is_pairs(batch):
        return int(np.count_nonzero(batch["labels"] >= 0))
    candidates = batch.get("input_ids"), batch.get("tokens"), inputs if has_labels else None
    ids: Any = next(filter(_is_ids, candidates), None)
    if ids is None:
        return 0
    mask: Any = batch.get("segments", batch.get("attention_mask"))
    return int(np.count_nonzero(mask)) if np.shape(mask) == ids.shape else ids.size


def _count_pairs(batch: data.Batch) -> int:
    """Returns the sentence pairs in a batch [nodes, rows, ...]. A row may pack several."""
    if not _is_pairs(batch):
        return 0
    segments = batch["inputs"].get("target_segments")
    return int((segments if _is_ids(segments) else batch["labels"] >= 0).max(-1).sum())


def _is_pairs(batch: data.Batch) -> bool:
    inputs = batch.get("inputs") if isinstance(batch, dict) else None
    return (
        isinstance(inputs, dict) and _is_ids(inputs.get("target")) and _is_ids(batch.get("labels"))
    )


def _is_ids(x: Any) -> bool:
    return isinstance(x, np.ndarray | jax.Array) and x.ndim == 3 and x.dtype.kind in "iu"


def _peak_seconds(program: Program, batch: data.Batch) -> float:
    """Returns how long one node's gradient would take at a device's peak, or 0 if it is unknown."""
    kind = jax.local_devices()[0].device_kind
    if flops.peak(kind, "float32") is None:
        return 0.0
    return flops.peak_seconds(model_flops(program, batch), kind)


def model_flops(program: Program, batch: data.Batch) -> flops.Flops:
    """Returns the FLOPs of one node's gradient, which are empty if they cannot be counted."""
    accumulate = program.settings.accumulate
    model = program.model

    def microbatch(x: np.ndarray) -> jax.ShapeDtypeStruct:
        dtype = jax.dtypes.canonicalize_dtype(x.dtype)
        return jax.ShapeDtypeStruct((x.shape[1] // accumulate, *x.shape[2:]), dtype)

    others = model.statistics, model.frozen, jax.tree.map(microbatch, batch), jax.random.key(0)
    forward = jax.make_jaxpr(lambda *args: program.objective(*args, train=True))(
        model.params, *others
    )
    trained = len(jax.tree.leaves(model.params))
    is_trained = [i < trained for i in range(len(forward.in_avals))]
    try:
        counts = flops.gradient_flops(forward.jaxpr, is_trained)
    except flops.UncountableError:
        return flops.Flops()
    return flops.Flops({dtype: accumulate * count for dtype, count in counts.items()})


def _shapes(batch: data.Batch) -> tuple[tuple[int, ...], ...]:
    """Returns the shapes of one node's arrays."""
    return tuple(x.shape[1:] for x in jax.tree.leaves(batch))


def _is_ready(outputs: PyTree) -> bool:
    return all(x.is_ready() for x in jax.tree.leaves(outputs) if hasattr(x, "is_ready"))
