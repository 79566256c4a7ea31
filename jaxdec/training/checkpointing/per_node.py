"""The layout of checkpoints that are written by one MPI process per node.

Each node has its own folder, such as `WORKDIR/nodes/3/` for node 3. It holds ordinary checkpoints
whose node axis has length 1. Before saving a step, each node writes a manifest, `STEP.json`, to its
folder. The manifest lists the nodes that take part in the save. The step's checkpoint is complete
when all of those nodes have finished saving. No process needs to see the disk of another.
"""

import json
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import orbax.checkpoint as ocp

from jaxdec import storage
from jaxdec.errors import CheckpointError

FOLDER = "nodes"


class Manifest(NamedTuple):
    """Lists the nodes that take part in a checkpoint. Each of them saves its own files."""

    nodes: int  # The number of nodes in the run.
    members: list[int]  # The nodes that take part. Lost asynchronous workers do not.
    segment: str  # Identifies one start of the job, so that parts of different ones are not mixed.


class Part(NamedTuple):
    """One node's part of a checkpoint."""

    step: int
    node: int
    is_finished: bool
    manifest: Manifest


def folder_of(workdir: storage.Path, node: int) -> storage.Path:
    """Returns the folder that holds a node's checkpoints, checksums and manifests."""
    return workdir / FOLDER / str(node)


def write_manifest(folder: storage.Path, step: int, manifest: Manifest) -> None:
    """Writes `STEP.json` to a node's folder. It lists the nodes that save this checkpoint."""
    storage.write_atomically(folder / f"{step}.json", json.dumps(manifest._asdict()).encode())


def list_parts(workdir: storage.Path) -> list[Part]:
    """Lists the single-node checkpoints, finished or not, that this process sees in a workdir."""
    parts = []
    for folder in (workdir / FOLDER).glob("[0-9]*"):
        saves = folder / "checkpoints"
        finished = ocp.utils.checkpoint_steps(saves) if saves.is_dir() else []
        for path in folder.glob("[0-9]*.json"):
            step, manifest = int(path.stem), Manifest(**json.loads(path.read_text()))
            parts.append(Part(step, int(folder.name), step in finished, manifest))
    return parts


def complete(parts: Iterable[Part]) -> dict[int, list[Part]]:
    """Finds the steps at which every surviving node finished saving its own checkpoint.

    Each entry of `parts` describes one node's checkpoint at one step. The result maps each fully
    saved step to a list with one `Part` per node. A node that died before the save has no
    checkpoint, so the entry of the first surviving node is used in its place.
    """
    finished = {(x.step, x.manifest.segment, x.node): x for x in parts if x.is_finished}
    steps = {}
    for part in sorted(finished.values(), key=lambda x: len(x.manifest.members)):
        nodes, members, segment = part.manifest
        keys = [(part.step, segment, i if i in members else members[0]) for i in range(nodes)]
        if all(key in finished for key in keys):
            steps[part.step] = [finished[key] for key in keys]
    return steps


def check_reachable(workdir: storage.Path, parts: Sequence[Part], latest: int) -> None:
    """Raises `CheckpointError` if this host cannot see all files of a checkpoint.

    Only checkpoints after step `latest` are checked.

    `parts` lists the visible single-node checkpoints. Before a save, every participating node
    writes a manifest, a file that lists all participants. If one node has finished saving and
    another's manifest is missing, that manifest must be on a disk that this host cannot see. A save
    that was merely interrupted has all its manifests, and is not an error.
    """
    present = {(part.step, part.node) for part in parts}
    for part in sorted(parts, reverse=True):
        missing = [i for i in part.manifest.members if (part.step, i) not in present]
        if part.is_finished and part.step > latest and missing:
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
        files on another host's disk.
    """
    visible = list_parts(workdir)
    steps = complete(visible)
    check_reachable(workdir, visible, max([latest, *steps]))
    return {step: [folder_of(workdir, x.node) for x in parts] for step, parts in steps.items()}
