"""Reads batches ahead of their use, with threads or worker processes, in bounded memory.

Batches of data in memory are made whole, each by one thread. Examples that take time to read are
read in small pieces, which one thread copies into batches, so that a batch of gigabytes is read in
parallel too. A split asks for the latter with these attributes:

- `is_on_demand`: Its examples are read one by one, and `read(indices, rng)` may be called for any
  part of a batch. `checked(batch)` then validates the whole.
- `is_thread_safe`: Several threads may read at once.
- `decodes`: Reading is limited by the GIL, so processes are used without being asked for.
- `skip(indices, rng)`: Present if reading draws from `rng`. It draws the same without reading.
"""

import bisect
import contextlib
import dataclasses
import itertools
import math
import mmap
import multiprocessing
import os
import queue
import shutil
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np

from jaxdec import errors
from jaxdec._lazy import lazy_imports
from jaxdec._typing import PyTree
from jaxdec.data import workers
from jaxdec.data.normalize import columns
from jaxdec.errors import ConfigError
from jaxdec.xla.simulation import per_node

with lazy_imports():
    import grain

# Together, training and evaluation hold at most 8 GB, or else two batches.
TRAINING_BYTES = 7 * 10**9
EVALUATION_BYTES = 10**9
MAX_THREADS = 16

_AHEAD = 4  # Batches that are kept ready, if they fit.
_PIECE_EXAMPLES = 32
_PIECE_BYTES = 2**22
# A reader holds its finished pieces, and one more both as examples and stacked.
_PIECES_HELD = workers.SLOTS + 2
_EXAMPLES_PER_WORKER = 256  # Fewer are decoded in the time that a process needs to start.
_SHARED_MEMORY = "/dev/shm"


@dataclasses.dataclass(frozen=True)
class Budget:
    """What an iterator may use to read ahead.

    Attributes:
      workers: The number of processes, or None to use them only for decoding images.
      cores: The number of processes for that decoding.
      bytes: The memory for batches that have not been handed out. One batch is always allowed.
      shards: For each equal part of a node's training batch, whether this process needs it. Of
        examples that are read on demand, the other parts may be left as zeros.
    """

    workers: int | None = None
    cores: int = dataclasses.field(default_factory=lambda: min(per_node.cores(), MAX_THREADS))
    bytes: int = TRAINING_BYTES
    shards: tuple[bool, ...] = (True,)

    def divided(self, iterators: int) -> "Budget":
        """Returns the share of one of several iterators."""
        processes = self.workers and max(1, self.workers // iterators)
        return Budget(processes, self.cores // iterators, self.bytes // iterators, self.shards)


class BatchPlan(Protocol):
    """A sequence of batches, of which any rows can be read on their own."""

    sources: list[Any]  # The splits that they come from.
    edges: Sequence[int]  # The number of examples before each batch, and then that of all.
    run: int  # Up to this many consecutive examples share a random generator.

    def read(self, batch: int, first: int, last: int, memo: dict[Any, Any]) -> list[PyTree]:
        """Returns the rows `first` to `last` of a batch, in one or more parts.

        `memo` is kept for the call that reads the following rows.
        """
        ...

    def finish(self, batch: int, rows: PyTree) -> PyTree:
        """Returns a batch, given all its rows."""
        ...


def is_parallel(sources: Iterable[Any], budget: Budget) -> bool:
    """Returns whether `in_pieces` can read these splits."""
    return all(
        getattr(each, "is_on_demand", False) and (each.is_thread_safe or bool(budget.workers))
        for each in sources
    )


def prefetch_whole_batches(batches: Any, start: int, budget: Budget) -> Iterator[PyTree]:
    """Yields `batches[start]` and those after it. Threads make them ahead of time."""
    if start >= len(batches):
        return
    first = [batches[start]]  # The list lets go of it.
    # A batch exists twice while its parts are stacked, and Grain starts one more than it buffers.
    fitting = budget.bytes // max(1, 2 * _size(first)) - 1
    ahead = max(1, min(fitting, max(_AHEAD, _threads())))
    options = grain.ReadOptions(min(ahead, _threads()), ahead)
    rest = iter(grain.MapDataset.source(batches)[start + 1 :].to_iter_dataset(options))
    with contextlib.closing(rest):
        rest.start_prefetch()
        yield first.pop()
        yield from rest


def in_pieces(plan: BatchPlan, budget: Budget) -> Iterator[PyTree]:
    """Yields the batches of a plan. Threads or processes read them ahead of time, in pieces."""
    if len(plan.edges) < 2:
        return
    [example] = plan.read(0, 0, 1, {})
    layout = choose_layout(plan, _size(example), budget)
    pieces = _PieceIndex(plan, layout)
    readers: workers.Workers | _ReaderThreads
    if layout.has_processes:
        size = layout.piece * _size(example)
        readers = workers.Workers(pieces, pieces.count, layout.readers, size)
    else:
        readers = _ReaderThreads(pieces, pieces.count, layout.readers)
    with contextlib.closing(readers):
        yield from _in_background(_assemble_batches(plan, readers, example), layout.ahead)


class _ReaderThreads:
    """Like `workers.Workers`, with threads that share `f`."""

    def __init__(self, f: Callable[[int], Any], count: int, threads: int):
        options = grain.ReadOptions(threads, threads)
        self._dataset = grain.MapDataset.range(count).map(f).to_iter_dataset(options)
        self._is_closed = False

    def __iter__(self) -> Iterator[Any]:
        with contextlib.closing(iter(self._dataset)) as results:
            yield from itertools.takewhile(lambda _: not self._is_closed, results)

    def close(self) -> None:
        self._is_closed = True


class ReaderLayout(NamedTuple):
    """How the examples of a plan are divided among its readers.

    The batches are read in rounds. A round is cut into spans of consecutive examples, which advance
    side by side, a piece at a time. Starting to read within a run of examples that share a random
    generator is slow, so such a plan has one long span per reader. Any other is read in order.
    """

    readers: int
    has_processes: bool
    piece: int  # The most examples in a piece.
    spans: int  # Per round.
    batches: int  # Per round.
    ahead: int  # The batches that are finished or being waited for.
    bytes: int  # The most that the readers and all unclaimed batches hold.


def choose_layout(plan: BatchPlan, example_bytes: int, budget: Budget) -> ReaderLayout:
    """Returns the layout with the most readers that fit the budget."""
    count = plan.edges[-1]
    rows = _longest(plan.edges)
    example_bytes = max(1, example_bytes)
    batch_bytes = rows * example_bytes
    piece = max(1, min(_PIECE_EXAMPLES, rows, _PIECE_BYTES // example_bytes))
    processes = _processes(plan, budget, piece * example_bytes)
    readers = processes or (_threads() if all(x.is_thread_safe for x in plan.sources) else 1)
    piece = min(piece, -(-count // readers))
    per_reader = _PIECES_HELD * piece * example_bytes
    readers = max(1, min(readers, max(budget.bytes - batch_bytes, batch_bytes) // per_reader))
    room = (budget.bytes - readers * per_reader) // batch_bytes
    spans = 1
    if plan.run > 1 and readers > 1:
        # Grain's threads have one more piece in flight, and those of a span must not overlap.
        spans = readers if processes else readers + 1
    batches = max(1, min(-(-spans * plan.run // rows), room // 2))
    ahead = max(1, min(max(batches, _AHEAD), room - batches))
    held = readers * per_reader + (ahead - 1 + batches) * batch_bytes
    return ReaderLayout(readers, processes > 0, piece, spans, batches, ahead, held)


def _processes(plan: BatchPlan, budget: Budget, piece_bytes: int) -> int:
    """Returns the number of worker processes to start."""
    count = budget.workers
    if count is None:
        count = min(budget.cores, plan.edges[-1] // _EXAMPLES_PER_WORKER)
        if count < 2 or not all(each.decodes for each in plan.sources):
            return 0
    needed = count * workers.SLOTS * piece_bytes
    if count and multiprocessing.current_process().daemon:
        obstacle = "this is a daemonic process; start it with daemon=False"
    elif os.path.isdir(_SHARED_MEMORY) and shutil.disk_usage(_SHARED_MEMORY).free < needed:
        obstacle = (
            f"{count} need {needed / 1e6:,.0f} MB in {_SHARED_MEMORY}; enlarge it (in Docker, with "
            "--shm-size), or lower data.workers"
        )
    else:
        return count
    errors.warn(f"the data is read without worker processes, because {obstacle}")
    return 0


def _longest(edges: Sequence[int]) -> int:
    return edges.step if isinstance(edges, range) else int(max(np.diff(edges)))


def _threads() -> int:
    return min(MAX_THREADS, os.cpu_count() or 1)


def _size(tree: PyTree) -> int:
    return sum(getattr(x, "nbytes", 0) for x in jax.tree.leaves(tree))


_Part = tuple[int, int, dict[str, np.ndarray]]  # A batch's index, a row, and columns from there on.


class _PieceIndex:
    """Maps the index of a piece to its parts. Consecutive pieces belong to different spans."""

    def __init__(self, plan: BatchPlan, layout: ReaderLayout):
        self._plan = plan
        self._layout = layout
        self._per_span = -(-layout.batches * _longest(plan.edges) // (layout.spans * layout.piece))
        self._memos: list[dict[Any, Any]] = [{} for _ in range(layout.spans)]
        self.count = -(-(len(plan.edges) - 1) // layout.batches) * layout.spans * self._per_span

    def __call__(self, index: int) -> list[_Part]:
        edges, spans, batches = self._plan.edges, self._layout.spans, self._layout.batches
        per_round = spans * self._per_span
        number, within = divmod(index, per_round)
        turn, span = divmod(within, spans)
        begin = edges[number * batches]
        length = edges[min((number + 1) * batches, len(edges) - 1)] - begin
        place = span * self._per_span + turn
        first = begin + place * length // per_round
        last = begin + (place + 1) * length // per_round
        parts = []
        while first < last:
            batch = bisect.bisect_right(edges, first) - 1
            stop = min(last, edges[batch + 1]) - edges[batch]
            for rows in self._plan.read(batch, first - edges[batch], stop, self._memos[span]):
                parts.append((batch, first - edges[batch], columns(rows)))
                first += len(jax.tree.leaves(rows)[0])
        return parts


class _Recycled:
    """Makes large arrays from the memory of dead ones. Fresh pages cost more than filling them."""

    def __init__(self) -> None:
        self._free: list[mmap.mmap] = []  # Other threads only append to it.

    def empty(self, shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
        size = math.prod(shape) * dtype.itemsize
        if size < _PIECE_BYTES:
            return np.zeros(shape, dtype)
        if sized := [each for each in self._free if len(each) == size]:
            self._free.remove(buffer := sized[0])
        else:
            self._free.clear()
            buffer = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
        flat = np.frombuffer(buffer, dtype)  # Every view keeps this array alive.
        weakref.finalize(flat, self._free.append, buffer)
        return flat.reshape(shape)


def _assemble_batches(
    plan: BatchPlan, pieces: Iterable[list[_Part]], example: PyTree
) -> Iterator[PyTree]:
    """Copies pieces into batches with the structure of `example`, and yields these in order."""
    names, structure = list(columns(example)), jax.tree.structure(example)
    begun: dict[int, dict[str, np.ndarray]] = {}
    missing: dict[int, int] = {}
    following = 0
    memory = _Recycled()
    for parts in pieces:
        for batch, first, part in parts:
            size = plan.edges[batch + 1] - plan.edges[batch]
            if list(part) != names:
                raise ConfigError(
                    f"the data has examples with the columns {', '.join(names)}, and others with "
                    f"{', '.join(part)}; give all the same columns, in a dict or tuple"
                )
            _copy(part, begun.setdefault(batch, {}), first, size, memory)
            missing[batch] = missing.get(batch, size) - len(part[names[0]])
        while missing.get(following) == 0:
            del missing[following]
            yield plan.finish(
                following, jax.tree.unflatten(structure, begun.pop(following).values())
            )
            following += 1


def _copy(
    part: dict[str, np.ndarray],
    batch: dict[str, np.ndarray],
    first: int,
    size: int,
    memory: _Recycled,
) -> None:
    """Writes `part` into a batch of `size` examples, with the dtypes that `np.stack` would give."""
    for name, x in part.items():
        if name not in batch:
            batch[name] = memory.empty((size, *x.shape[1:]), x.dtype)
        if batch[name].shape[1:] != x.shape[1:]:
            raise ConfigError(
                f"the data has examples of different shapes ({name} is {batch[name].shape[1:]} and "
                f"{x.shape[1:]}); pad or crop them, or pass an iterator of batches"
            )
        batch[name] = batch[name].astype(np.result_type(batch[name], x), copy=False)
        batch[name][first : first + len(x)] = x


def _in_background(batches: Iterator[PyTree], ahead: int) -> Iterator[PyTree]:
    """Yields `batches`, which a thread takes `ahead` in advance."""
    wanted = queue.SimpleQueue[bool]()
    made = queue.SimpleQueue[Any]()

    def make() -> None:
        try:
            while wanted.get():
                made.put(next(batches))
        except BaseException as error:  # The consumer raises it.
            made.put(error)

    def take() -> PyTree:
        if isinstance(batch := made.get(), BaseException):
            raise batch
        wanted.put(True)
        return batch

    for _ in range(ahead):
        wanted.put(True)
    threading.Thread(target=make, name="jaxdec-prefetch", daemon=True).start()
    try:
        while True:
            yield take()
    except StopIteration:
        return
    finally:
        wanted.put(False)
