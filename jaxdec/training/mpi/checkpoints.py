"""Writes and reads checkpoints with one MPI process per node.

`jaxdec.training.checkpointing.per_node` describes the layout of the files.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np
from etils import epath

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.distributed.world import World
from jaxdec.errors import CheckpointError
from jaxdec.training.checkpointing import checksums, migration, per_node, stored
from jaxdec.training.checkpointing.checkpoint import Checkpoints, Window
from jaxdec.training.checkpointing.per_node import Manifest, Part
from jaxdec.training.checkpointing.retries import as_checkpoint_error, retried
from jaxdec.training.checkpointing.stored_arrays import row_of
from jaxdec.training.mpi.disks import Disks
from jaxdec.training.state import TrainState


class NodeCheckpoints(Checkpoints):
    """Saves the state of this process's node in the background.

    All processes must call the same methods in the same order.

    Args:
      world: The MPI processes.
      disks: Tracks which of the processes share a file system for the workdir.
      folder: The workdir.
      start: The step at which training starts. Unfinished checkpoints of this step and later steps
        are removed.
      is_saved: Whether the workdir has a complete checkpoint of step `start`.
    """

    def __init__(
        self, world: World, disks: Disks, folder: storage.Path, start: int, is_saved: bool
    ):
        self._world, self._token = world, disks.token
        self._resumed = start if is_saved else None
        self._saving: int | None = None
        # A finished save without the other nodes' manifests would look like a missing disk.
        disks.on_each(lambda: _remove(folder, start + is_saved, manifests=False), CheckpointError)
        disks.on_each(lambda: _remove(folder, start + is_saved, manifests=True), CheckpointError)
        super().__init__(per_node.folder_of(folder, world.rank))

    def latest_step(self) -> int | None:
        """Returns the step of the newest checkpoint, which is the same on all processes."""
        return self._resumed if self._saving is None else self._saving

    def save(self, step: int, state: TrainState, window: Window, dtypes: Any = None) -> None:
        """Starts saving the state of the node that this process trains, in the background.

        `state` has a leading node axis of length 1. `window` holds the training metrics that are
        not logged yet, and `dtypes` the dtypes in which the model uses its parameters.
        """
        if step == self._resumed:
            return
        self._write_manifest(step)
        self.wait()  # No process may delete a checkpoint before all have finished the next one.
        if step != self._saving:  # An asynchronous run repeats a save if it loses a worker.
            super().save(step, state, window, dtypes)
            self._saving = step

    def wait(self) -> None:
        """Waits until all processes have finished their latest save."""
        if self._saving is not None:
            super().wait()
            with as_checkpoint_error(f"removing old checkpoints in {self.workdir}"):
                for path in self.workdir.glob("[0-9]*.json"):
                    if int(path.stem) < min(self.steps()):
                        path.unlink()
            if len(self._world.members) < self._world.size:  # One may have died while it saved.
                self._write_manifest(self._saving)
        self._world.meet()

    def _write_manifest(self, step: int) -> None:
        manifest = Manifest(self._world.size, list(self._world.members), self._token)
        with as_checkpoint_error(f"writing a checkpoint of step {step} to {self.workdir}"):
            per_node.write_manifest(self.workdir, step, manifest)


def _remove(workdir: storage.Path, first: int, *, manifests: bool) -> None:
    """Deletes files of the per-node checkpoints of step `first` and later, on this host.

    If `manifests` is False, only the saved arrays are deleted. If it is True, only the metadata
    (the manifest and checksum files) is deleted.
    """
    with as_checkpoint_error(f"removing unfinished checkpoints in {workdir}"):
        for part in per_node.list_parts(workdir):
            folder = per_node.folder_of(workdir, part.node)
            if part.step >= first and manifests:
                (folder / checksums.FOLDER / f"{part.step}.0.json").unlink(missing_ok=True)
                (folder / f"{part.step}.json").unlink()
            elif part.step >= first and part.is_finished:
                epath.Path(folder, "checkpoints", str(part.step)).rmtree()


@dataclasses.dataclass(frozen=True)
class SavedNodes:
    """Reads a checkpoint whose files may be spread over the disks of several hosts.

    Either one Orbax checkpoint holds the stacked states of all nodes, or each node's state is a
    separate Orbax checkpoint in a numbered folder.

    All processes must call the methods of this class together.

    Attributes:
      world: The MPI processes.
      workdir: The workdir.
      step: The step of the checkpoint.
      locations: One pair per node: the number of the folder with that node's state, and the MPI
        ranks that can read the folder. The number is None if the states are stacked.
    """

    world: World
    workdir: storage.Path
    step: int
    locations: Sequence[tuple[int | None, Sequence[int]]]

    @property
    def nodes(self) -> int:
        """The number of nodes whose state is in the checkpoint."""
        return len(self.locations)

    def window(self) -> Window:
        """Returns the metrics that had not been logged when the checkpoint was saved."""
        is_reader = self.world.rank == self.locations[0][1][0]
        own = self._open(0)[0].log()["window"] if is_reader else []
        return self.world.reduce(own, lambda windows: max(windows, key=len))

    def read(self, like: PyTree, sources: Sequence[int] | None) -> dict[str, np.ndarray]:
        """Loads this process's state as {dotted path: NumPy array}, without a node axis.

        Args:
          like: A template of the arrays to read: a `TrainState`, or a dict of some of its fields.
            The template's arrays do have a leading node axis.
          sources: For each rank, the index of the saved node to load. If a rank cannot see that
            node's files, a process that can see them sends the arrays. If `sources` is None,
            every rank gets the mean over the saved nodes.

        Raises:
          CheckpointError: The checkpoint is damaged, or does not match `like`.
        """
        if sources is None:
            return self._mean(like)
        world = self.world
        for rank in world.members:
            readers = self.locations[sources[rank]][1]
            reader = rank if rank in readers else readers[0]
            if world.rank == rank == reader:
                arrays = self._read_node(like, sources[rank])
            elif world.rank == reader:
                world.send([rank], self._read_node(like, sources[rank]))
            elif world.rank == rank:
                arrays = world.receive(reader)
        return arrays

    def _mean(self, like: PyTree) -> dict[str, np.ndarray]:
        """Averages the checkpoint's floating-point arrays over its nodes.

        Counters and PRNG keys cannot be averaged, so they are taken from node 0.
        """
        sums: dict[str, np.ndarray] = {}
        for node, (_, readers) in enumerate(self.locations):
            if readers[node % len(readers)] == self.world.rank:
                for name, x in self._read_node(like, node).items():
                    if jnp.issubdtype(x.dtype, jnp.inexact):
                        x = np.asarray(x, np.promote_types(x.dtype, np.float32))
                        sums[name] = np.asarray(sums[name] + x) if name in sums else x
                    elif node == 0:
                        sums[name] = x
        own = {name: (x.shape, x.dtype.name) for name, x in sums.items()}
        types = self.world.reduce(own, lambda every: max(every, key=len))
        sums = {name: sums[name] if name in sums else np.zeros(*types[name]) for name in types}
        self.world.sum_in_place(list(sums.values()))
        for x in sums.values():
            if jnp.issubdtype(x.dtype, jnp.inexact):
                x /= self.nodes
        return sums

    def _open(self, node: int) -> tuple[stored.StoredState, int]:
        """Returns the checkpoint with the state of `node`, and that node's row in its arrays."""
        part = self.locations[node][0]
        folder = self.workdir if part is None else per_node.folder_of(self.workdir, part)
        return stored.StoredState(self.workdir, self.step, [folder]), node if part is None else 0

    def _read_node(self, like: PyTree, node: int) -> dict[str, np.ndarray]:
        saved, row = self._open(node)
        saved.verify(models_only=isinstance(like, dict))
        saved.check_matches(like)
        arrays = saved.arrays(like)
        names = (name for name in migration.named_leaves(like) if name != "step")
        return {name: np.require(row_of(arrays[name], row), None, ["C", "W"]) for name in names}


def find_latest(world: World, workdir: storage.Path, *, strict: bool = True) -> SavedNodes | None:
    """Returns the newest checkpoint for which every node's files are visible to some process.

    Returns None if there is no such checkpoint.

    Raises:
      CheckpointError: `strict` is True, and a newer checkpoint is only partly visible. Its metadata
        lists a node whose files no process can find, which indicates a missing disk.
    """
    parts = retried(f"listing {workdir}", lambda: per_node.list_parts(workdir))
    stacked = max(stored.stacked_steps(workdir), default=-1)
    nodes = stored.StoredState(workdir, stacked, [workdir]).nodes if stacked >= 0 else 0
    reports = world.gather((world.rank, stacked, nodes, parts))

    def choose() -> tuple[int, Sequence[tuple[int | None, list[int]]]]:
        seen = {
            rank: [Part(step, node, done, Manifest(*fields)) for step, node, done, fields in parts]
            for rank, _, _, parts in reports
        }
        every = [part for parts in seen.values() for part in parts]
        complete = per_node.complete(every)
        stacked, nodes = max((step, nodes) for _, step, nodes, _ in reports)
        latest = max([stacked, *complete])
        if strict:
            per_node.check_reachable(workdir, every, latest)
        if latest in complete:
            return latest, [(x.node, [i for i in seen if x in seen[i]]) for x in complete[latest]]
        return latest, [(None, [rank for rank, step, *_ in reports if step == latest])] * nodes

    step, locations = world.on_process_0(choose, CheckpointError)
    return None if step < 0 else SavedNodes(world, workdir, step, locations)
