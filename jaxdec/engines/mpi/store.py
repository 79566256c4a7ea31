"""The store of a run whose nodes are MPI processes, which may have separate disks."""

import functools
import math
from collections.abc import Callable
from typing import Any

from jaxdec import storage
from jaxdec.distributed.world import World
from jaxdec.engines.mpi.checkpoints import NodeCheckpoints, find_latest
from jaxdec.engines.mpi.disks import Disks
from jaxdec.engines.mpi.recovery import Snapshots
from jaxdec.engines.mpi.result import from_memory, from_workdir
from jaxdec.errors import CheckpointError
from jaxdec.loop.results.collect import collect_result
from jaxdec.loop.results.result import Result
from jaxdec.loop.resuming import frozen, restore
from jaxdec.loop.store import Note, StartingPoint, Store
from jaxdec.run.run import Run
from jaxdec.workdir import best, stored, workdir
from jaxdec.workdir.checkpoint import InMemory
from jaxdec.workdir.stored import Saved


class MpiStore(Store):
    """A `Store` in which each process saves its own node.

    After another process has died, the run starts from the copy of the state in `snapshots`.
    """

    def __init__(
        self,
        run: Run,
        folder: storage.Path | None,
        world: World,
        snapshots: Snapshots | None = None,
    ):
        super().__init__(run, folder)
        self._world, self._snapshots = world, snapshots or Snapshots()
        self._is_recovering = bool(self._snapshots.states)
        # A missing disk is reported before anything is written.
        self._saved = super()._newest()

    def start(self, note: Note) -> StartingPoint:
        if not self._is_recovering:
            return super().start(note)
        run, [(step, state)] = self.run, self._snapshots.states.items()
        note(f"elastic: continuing from step {step} with batch_size={run.settings.batch_size}")
        self.source = None
        if self.folder is not None:
            is_saved = self._saved is not None and self._saved.step == step
            self.checkpoints = self._writer(self.folder, step, is_saved=is_saved)
        state = run.program.placement.put_like(state, run.program.abstract_state())
        return StartingPoint(
            state, [], self._snapshots.bytes_sent(step), self._snapshots.position(step)
        )

    def read_best(self, folder: storage.Path | None, until: float = math.inf) -> best.Best | None:
        read = functools.partial(super().read_best, folder, until)
        found = self._world.on_process_0(read, CheckpointError)
        return None if found is None else best.Best(*found)

    def rewind_best(self, folder: storage.Path, step: int) -> None:
        """Also copies that model to the disks that lack it."""
        found: list[int] = []
        self.on_each_disk(lambda: found.append(best.rewind(folder, step) or -1), CheckpointError)
        steps = {each for own in self._world.all_gather(found) for each in own}
        if len(steps) > 1:
            has_it = found == [max(steps)]
            kept = self.on_each_disk(lambda: best.read(folder) if has_it else None, CheckpointError)
            self.on_each_disk(lambda: best.write(folder, best.Best(*kept)), CheckpointError)

    @property
    def is_owner(self) -> bool:
        return super().is_owner if self.folder is None else self._disks.is_owner

    def on_each_disk(self, f: Callable[[], Any], error: type[Exception]) -> Any:
        return self._disks.on_each(f, error)

    @functools.cached_property
    def _disks(self) -> Disks:
        assert self.folder is not None
        return Disks(self._world, self.folder)

    def _find(self, folder: storage.Path, before: float = math.inf) -> Saved | None:
        strict, elastic = not self._is_recovering, self.run.settings.elastic
        return find_latest(self._world, folder, strict=strict, elastic=elastic, before=before)

    def _look_again(self) -> None:
        self._saved = super()._newest()
        super()._look_again()

    def _newest(self) -> Saved | None:
        return self._saved

    def _open_source(self, source: restore.SourceCheckpoint) -> Saved:
        folder, settings = source.folder, self.run.settings
        saved = find_latest(self._world, folder, before=source.step + 1)
        assert saved is not None
        if settings.traits.is_synchronous:
            return saved
        # `jaxdec replay` needs the exact bits of the mean, and MPI sums in another order.
        is_shared = all(len(readers) == len(self._world.members) for _, readers in saved.locations)
        is_mean = is_shared and saved.nodes != settings.nodes and settings.restore_rule == "mean"
        return stored.StoredState(folder, saved.step) if is_mean else saved

    def _check_unfinished(self, folder: storage.Path) -> tuple[str | None, bool]:
        return (None, False) if self._is_recovering else super()._check_unfinished(folder)

    def _prepare(self, folder: storage.Path) -> None:
        self.on_each_disk(lambda: frozen.save(self.run.program, folder), CheckpointError)
        share_records(self._disks, folder)

    def _writer(self, folder: storage.Path, step: int, *, is_saved: bool) -> NodeCheckpoints:
        keep_every = self.run.settings.keep_every
        return NodeCheckpoints(self._world, self._disks, folder, step, is_saved, keep_every)

    def _collect(self) -> Result:
        run, world, kept = self.run, self._world, self.checkpoints
        # Every process gets the metrics of the lowest surviving rank.
        records, summary = world.broadcast(lambda: (self.records, self.summary))
        if self.folder is None:
            assert isinstance(kept, InMemory)
            assert kept.state is not None
            models = from_memory(run.evaluator, world, kept.state)
            return collect_result(run, None, kept.state, records, summary, models)
        saved, held = from_workdir(run.evaluator, world, self.folder)
        return collect_result(run, self.folder, saved, records, summary, held)


def share_records(disks: Disks, folder: storage.Path) -> None:
    """Copies the longest metrics.jsonl to every host that has its own copy of the workdir.

    The hosts then resume with the same, most complete, history of metrics.
    """
    path = folder / "metrics.jsonl"
    own = (workdir.read_if_exists(path) or b"").decode(errors="replace") if disks.is_owner else ""
    size = disks.world.reduce(len(own), max)
    longest = disks.on_each(lambda: own if len(own) == size else None, CheckpointError)
    if disks.is_owner and longest and len(own) < size:
        workdir.write_whole(path, longest)
    disks.world.barrier()
