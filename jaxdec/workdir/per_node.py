"""The layout of checkpoints that are written by one MPI process per node.

Each node has its own folder, such as `WORKDIR/nodes/3/` for node 3. It holds ordinary checkpoints
whose node axis has length 1. Before saving a step, each node writes a manifest, `STEP.json`, to its
folder. The manifest lists the nodes that take part in the save. The step's checkpoint is complete
when all of those nodes have finished saving. No process needs to see the disk of another.

An elastic run can also use a checkpoint without the nodes whose disks are lost.
"""

import contextlib
import json
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.errors import CheckpointError, warn

with lazy_imports():
    import orbax.checkpoint as ocp

FOLDER = "nodes"


class Manifest(NamedTuple):
    """Lists the nodes that take part in a checkpoint. Each of them saves its own files."""

    nodes: int  # The number of nodes in the run.
    members: list[int]  # The nodes that take part. Lost asynchronous workers do not.
    segment: str  # Identifies one start of the job, so that parts of different ones are not mixed.
    generation: int = 0  # Larger than that of every earlier start whose files this start could see.


class NodePart(NamedTuple):
    """One node's part of a checkpoint."""

    step: int
    node: int
    is_finished: bool
    manifest: Manifest


def folder_of(workdir: storage.Path, node: int) -> storage.Path:
    """Returns the folder that holds a node's checkpoints, checksums and manifests."""
    return workdir / FOLDER / str(node)


def folders(workdir: storage.Path) -> list[storage.Path]:
    """Returns the folders of the nodes that this process sees in a workdir."""
    return [workdir / FOLDER / x.name for x in storage.strict(workdir / FOLDER).glob("[0-9]*")]


def write_manifest(folder: storage.Path, step: int, manifest: Manifest) -> None:
    """Writes `STEP.json` to a node's folder. It lists the nodes that save this checkpoint."""
    storage.write_atomically(folder / f"{step}.json", json.dumps(manifest._asdict()).encode())


def list_parts(workdir: storage.Path) -> list[NodePart]:
    """Lists the single-node checkpoints, finished or not, that this process sees in a workdir."""
    parts = []
    for folder in map(storage.strict, folders(workdir)):
        finished = ocp.utils.checkpoint_steps(folder / "checkpoints")
        for path in folder.glob("[0-9]*.json"):
            step, manifest = int(path.stem), Manifest(**json.loads(path.read_text()))
            parts.append(NodePart(step, int(folder.name), step in finished, manifest))
    return parts


def complete(parts: Iterable[NodePart]) -> dict[int, list[NodePart]]:
    """Finds the steps at which every surviving node finished saving its own checkpoint.

    Each entry of `parts` describes one node's checkpoint at one step. The result maps each fully
    saved step to a list with one `NodePart` per node. A node that died before the save has no
    checkpoint, so the entry of the first surviving node is used in its place.
    """
    finished = {(x.step, x.manifest.segment, x.node): x for x in parts if x.is_finished}
    steps = {}
    for part in sorted(finished.values(), key=lambda x: len(x.manifest.members)):
        nodes, members, segment, _ = part.manifest
        keys = [(part.step, segment, i if i in members else members[0]) for i in range(nodes)]
        if all(key in finished for key in keys):
            steps[part.step] = [finished[key] for key in keys]
    return steps


def usable(parts: Sequence[NodePart], *, elastic: bool) -> dict[int, list[NodePart]]:
    """Returns the checkpoints that a run can continue from, in the format of `complete`.

    If `elastic` is true, a checkpoint need not include the nodes that have left no files at all
    from that start of the job. Its list then has only the other nodes.

    A disk that returns after the run has gone on without it may hold a later step of the earlier
    start. Such checkpoints are left out.
    """
    steps: dict[int, list[NodePart]] = {}
    for generation in sorted({x.manifest.generation for x in parts}):
        own = [x for x in parts if x.manifest.generation == generation]
        if found := (_without_lost_disks(own) if elastic else {}) | complete(own):
            steps = {step: x for step, x in steps.items() if step < min(found)} | found
    return steps


def _without_lost_disks(parts: Sequence[NodePart]) -> dict[int, list[NodePart]]:
    """Like `complete`, but ignores each node that has no part from the same start of the job."""
    visible = {(x.manifest.segment, x.node) for x in parts}
    finished = {(x.step, x.manifest.segment, x.node): x for x in parts if x.is_finished}
    steps = {}
    for part in sorted(finished.values(), key=lambda x: len(x.manifest.members)):
        _, members, segment, _ = part.manifest
        keys = [(part.step, segment, i) for i in members if (segment, i) in visible]
        if all(key in finished for key in keys):
            steps[part.step] = [finished[key] for key in keys]
    return steps


def is_elastic(workdir: storage.Path) -> bool:
    """Returns whether the run in a workdir has `elastic=True`."""
    path = workdir / "config.json"
    with contextlib.suppress(ValueError, AttributeError):  # Reading the config reports the damage.
        return path.exists() and json.loads(path.read_text()).get("elastic") is True
    return False


def warn_if_partial(workdir: storage.Path, parts: Sequence[NodePart]) -> None:
    """Warns if `parts`, the parts of one checkpoint, lack nodes whose disks are lost."""
    step, _, _, manifest = parts[0]
    if len(parts) < manifest.nodes:
        warn(
            f"{workdir} holds only {len(parts)} of the {manifest.nodes} nodes of step {step}, so "
            f"the others are left out; if their disks still exist, copy {workdir / FOLDER} from "
            "all hosts into one workdir",
            RuntimeWarning,
        )


def check_reachable(workdir: storage.Path, parts: Sequence[NodePart], latest: int) -> None:
    """Raises `CheckpointError` if this host cannot see all files of a checkpoint.

    Only checkpoints after step `latest` are checked.

    `parts` lists the visible single-node checkpoints. Before a save, every participating node
    writes a manifest, a file that lists all participants. If one node has finished saving and
    another's manifest is missing, that manifest must be on a disk that this host cannot see. A save
    that was merely interrupted has all its manifests, and is not an error.
    """
    present = {(part.step, part.node) for part in parts}
    generation = max((x.manifest.generation for x in parts if x.step == latest), default=0)
    for part in sorted(parts, reverse=True):
        missing = [i for i in part.manifest.members if (part.step, i) not in present]
        is_newer = part.step > latest and part.manifest.generation >= generation
        if part.is_finished and is_newer and missing:
            raise CheckpointError(
                f"node {missing[0]} saved its checkpoint of step {part.step} on another disk; copy "
                f"{workdir / FOLDER} from all hosts of that run into one workdir"
            )


def complete_steps(workdir: storage.Path, latest: int = -1) -> dict[int, list[storage.Path]]:
    """Returns {step: each node's folder} for the checkpoints that all nodes finished saving.

    `latest` is the step of the newest checkpoint that the caller already knows of, such as one that
    stores all nodes together. It does not filter the result, and only affects the error below.

    Raises:
      CheckpointError: A checkpoint that is newer than both `latest` and the returned steps has
        files on another host's disk. For an elastic run, this is only a warning.
    """
    visible = list_parts(workdir)
    elastic = bool(visible) and is_elastic(workdir)
    steps = usable(visible, elastic=elastic)
    if not elastic:
        check_reachable(workdir, visible, max([latest, *steps]))
    elif (newest := max(steps, default=-1)) > latest:
        warn_if_partial(workdir, steps[newest])
    return {step: [folder_of(workdir, x.node) for x in parts] for step, parts in steps.items()}
