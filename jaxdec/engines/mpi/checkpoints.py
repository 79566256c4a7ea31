"""Writes and reads checkpoints with one MPI process per node.

`jaxdec.workdir.per_node` describes the layout of the files.
"""

import contextlib
import dataclasses
import math
import time
from collections.abc import Mapping, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.distributed.world import World
from jaxdec.engines.mpi.disks import Disks
from jaxdec.errors import CheckpointError
from jaxdec.storage import as_checkpoint_error, retried
from jaxdec.workdir import array_names, checksums, per_node, stored
from jaxdec.workdir.checkpoint import Checkpoints, Window
from jaxdec.workdir.per_node import Manifest, NodePart
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored_arrays import place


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
      keep_every: The steps between milestones.
    """

    def __init__(
        self,
        world: World,
        disks: Disks,
        folder: storage.Path,
        start: int,
        is_saved: bool,
        keep_every: int | None = None,
    ):
        self._world, self._disks, self._root = world, disks, folder
        self._resumed = start if is_saved else None
        self._saving: int | None = None
        self._cleaned_for: list[int] = []  # The members when abandoned files were last removed.
        seen = retried(f"listing {folder}", lambda: per_node.list_parts(folder))
        newest = max((part.manifest.generation for part in seen), default=0)
        self._generation = world.reduce(newest, max) + 1
        # A finished save without the other nodes' manifests would look like a missing disk.
        disks.on_each(lambda: _remove(folder, start + is_saved, manifests=False), CheckpointError)
        disks.on_each(lambda: _remove(folder, start + is_saved, manifests=True), CheckpointError)
        super().__init__(per_node.folder_of(folder, world.rank), keep_every=keep_every, start=start)
        # Until its first save, a node without any manifest would look like a lost disk.
        self._placeholder: int | None = None
        self._write_manifest(start + 1)
        self._placeholder = start + 1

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
                    if int(path.stem) < self._saving and int(path.stem) not in self.steps():
                        with storage.deleting(path):
                            path.unlink()
            if len(self._world.members) < self._world.size:  # One may have died while it saved.
                self._write_manifest(self._saving)
        self._world.barrier()
        if self._saving is not None and self._cleaned_for != (members := [*self._world.members]):
            if self._disks.is_owner or self._world.rank == members[0]:
                self._remove_abandoned(self._saving)
            self._world.barrier()
            self._cleaned_for = members

    def save_alone(self, states: Mapping[int, TrainState], dtypes: Any) -> None:
        """Saves this node's `states`, keyed by step, without waiting for any other process.

        No earlier checkpoint is deleted, because the others may not get to save these steps.
        """
        began = time.monotonic()
        self.close()
        with Checkpoints(self.workdir, keep=len(self.steps()) + len(states)) as own:
            own.describe = self.describe
            for step in sorted(states):
                if step > (self.latest_step() or 0):
                    self._write_manifest(step)
                    own.save(step, states[step], [], dtypes)
        # Once this process exits, mpirun kills the others, whose disks may be slower.
        time.sleep(time.monotonic() - began)

    def _remove_abandoned(self, step: int) -> None:
        """Deletes the node folders on this disk that have no part in the checkpoint of `step`.

        They are left behind by lost workers, by a resize, and by hosts that change their order.
        Their milestones stay.
        """
        with contextlib.suppress(OSError):  # Another process may be deleting them too.
            parts = per_node.list_parts(self._root)
            used = {x.node for x in parts if x.manifest.segment == self._disks.token}
            used &= set(self._world.members)
            # A network file system may list a folder's older content, so only old steps may go.
            for part in parts:
                if part.node in used or part.step > step:
                    continue
                folder = per_node.folder_of(self._root, part.node)
                if not stored.is_milestone(folder, part.step):
                    with storage.deleting(folder / "checkpoints" / str(part.step)):
                        _remove_part(self._root, part, manifests=False)
                        _remove_part(self._root, part, manifests=True)
        for folder in per_node.folders(self._root):
            if not any(folder.glob("[0-9]*.json")):
                for empty in (folder / checksums.FOLDER, folder / "checkpoints", folder):
                    with contextlib.suppress(OSError):
                        empty.rmdir()

    def _write_manifest(self, step: int) -> None:
        world = self._world
        manifest = Manifest(world.size, list(world.members), self._disks.token, self._generation)
        with as_checkpoint_error(f"writing a checkpoint of step {step} to {self.workdir}"):
            per_node.write_manifest(self.workdir, step, manifest)
            if self._placeholder not in (None, step):
                (self.workdir / f"{self._placeholder}.json").unlink()
        self._placeholder = None


def _remove(workdir: storage.Path, first: int, *, manifests: bool) -> None:
    """Deletes files of the per-node checkpoints of step `first` and later, on this host.

    If `manifests` is False, only the saved arrays are deleted. If it is True, only the metadata
    (the manifest and checksum files) is deleted.
    """
    with as_checkpoint_error(f"removing unfinished checkpoints in {workdir}"):
        for part in per_node.list_parts(workdir):
            if part.step >= first:
                _remove_part(workdir, part, manifests=manifests)


def _remove_part(workdir: storage.Path, part: NodePart, *, manifests: bool) -> None:
    folder = per_node.folder_of(workdir, part.node)
    if manifests:
        (folder / checksums.FOLDER / f"{part.step}.0.json").unlink(missing_ok=True)
        (folder / f"{part.step}.json").unlink()
        return
    for path in storage.strict(folder / "checkpoints").glob(f"{part.step}*"):
        if path.name.partition(".")[0] == str(part.step):  # An unfinished save has a suffix.
            path.rmtree()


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
      is_partial: Whether nodes are left out because their disks are lost.
    """

    world: World
    workdir: storage.Path
    step: int
    locations: Sequence[tuple[int | None, Sequence[int]]]
    is_partial: bool = False
    _opened: dict[int | None, stored.StoredState] = dataclasses.field(default_factory=dict)

    @property
    def nodes(self) -> int:
        """The number of nodes whose state is in the checkpoint."""
        return len(self.locations)

    def verify(self) -> None:
        """Verifies this process's share of the nodes, without waiting for the others."""
        for node in self._share():
            self._open(node)[0].verify()

    def _share(self) -> list[int]:
        """Returns the saved nodes that this process reads, if each is to be read once."""
        rank, every = self.world.rank, enumerate(self.locations)
        return [node for node, (_, readers) in every if readers[node % len(readers)] == rank]

    def restore(
        self, like: array_names.Selection, sources: Sequence[int] | None
    ) -> array_names.Named:
        """Like `read`, but places the arrays as in `like`, with a node axis of length 1."""
        arrays = self.read(like, sources)
        return {name: place(arrays.pop(name)[None].__getitem__, x) for name, x in like.items()}

    def names(self) -> list[str]:
        """Returns the dotted paths of the saved arrays."""
        is_reader = self.world.rank == self.locations[0][1][0]
        own = self._open(0)[0].names() if is_reader else []
        return self.world.reduce(own, lambda lists: max(lists, key=len))

    def log(self) -> dict[str, Any]:
        """Returns the JSON metadata of the checkpoint. See `StoredState.log`."""
        is_reader = self.world.rank == self.locations[0][1][0]
        own = self._open(0)[0].log() if is_reader else {}
        return self.world.reduce(own, lambda logs: max(logs, key=len))

    def window(self) -> Window:
        """Returns the metrics that had not been logged when the checkpoint was saved."""
        return [] if self.is_partial else self.log()["window"]  # They include the lost nodes.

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
        for node in self._share():
            for name, x in self._read_node(like, node).items():
                if jnp.issubdtype(x.dtype, jnp.inexact):
                    x = np.asarray(x, np.promote_types(x.dtype, np.float32))
                    sums[name] = np.asarray(sums[name] + x) if name in sums else x
                elif node == 0:
                    sums[name] = x
        own = {name: (x.shape, x.dtype.name) for name, x in sums.items()}
        types = self.world.reduce(own, lambda every: max(every, key=len))
        sums = {name: sums[name] if name in sums else np.zeros(*types[name]) for name in types}
        self.world.average_in_place(list(sums.values()), self.nodes)
        return sums

    def _open(self, node: int) -> tuple[stored.StoredState, int]:
        """Returns the checkpoint with the state of `node`, and that node's row in its arrays."""
        part = self.locations[node][0]
        folder = self.workdir if part is None else per_node.folder_of(self.workdir, part)
        saved = self._opened.setdefault(part, stored.StoredState(self.workdir, self.step, [folder]))
        return saved, node if part is None else 0

    def _read_node(self, like: PyTree, node: int) -> dict[str, np.ndarray]:
        saved, row = self._open(node)
        is_model = isinstance(like, dict) and not any(x.startswith("opt_state") for x in like)
        saved.verify(models_only=is_model)
        saved.check_matches(like)
        arrays = saved.arrays(like)
        names = [name for name in array_names.named_leaves(like) if name != "step"]
        rows = saved.node([arrays[name] for name in names], row)
        return {name: np.require(x, None, ["C", "W"]) for name, x in zip(names, rows, strict=True)}


def find_latest(
    world: World,
    workdir: storage.Path,
    *,
    strict: bool = True,
    elastic: bool = False,
    before: float = math.inf,
) -> SavedNodes | None:
    """Returns the newest checkpoint for which every node's files are visible to some process.

    Only steps below `before` count. Returns None if there is no such checkpoint.
    If `elastic` is True or the saved run is elastic,
    the nodes of a missing disk are left out with a warning instead of the error below.

    Raises:
      CheckpointError: `strict` is True, and a newer checkpoint is only partly visible. Its metadata
        lists a node whose files no process can find, which indicates a missing disk.
    """
    parts = retried(f"listing {workdir}", lambda: per_node.list_parts(workdir))
    parts = [part for part in parts if part.step < before]
    stacked = max((step for step in stored.stacked_steps(workdir) if step < before), default=-1)
    nodes = stored.StoredState(workdir, stacked, [workdir]).nodes if stacked >= 0 else 0
    elastic = world.any_process(elastic or per_node.is_elastic(workdir))
    reports = world.gather((world.rank, stacked, nodes, parts))

    def choose() -> tuple[int, Sequence[tuple[int | None, list[int]]], bool]:
        seen = {
            rank: [
                NodePart(step, node, done, Manifest(*fields)) for step, node, done, fields in parts
            ]
            for rank, _, _, parts in reports
        }
        every = [part for parts in seen.values() for part in parts]
        complete = per_node.usable(every, elastic=strict and elastic)
        stacked, nodes = max((step, nodes) for _, step, nodes, _ in reports)
        latest = max([stacked, *complete])
        if strict and not elastic:
            per_node.check_reachable(workdir, every, latest)
        if latest in complete:
            found = complete[latest]
            per_node.warn_if_partial(workdir, found)
            locations = [(x.node, [i for i in seen if x in seen[i]]) for x in found]
            return latest, locations, len(found) < found[0].manifest.nodes
        readers = [rank for rank, step, *_ in reports if step == latest]
        return latest, [(None, readers)] * nodes, False

    step, locations, is_partial = world.on_process_0(choose, CheckpointError)
    return None if step < 0 else SavedNodes(world, workdir, step, locations, is_partial)
