"""Restores or initializes the training state of the one node that an MPI process trains."""

from collections.abc import Callable
from typing import Any

import numpy as np

from jaxdec import storage
from jaxdec.errors import CheckpointError
from jaxdec.training.build import Run
from jaxdec.training.checkpointing import migration, restore, workdir
from jaxdec.training.checkpointing.checkpoint import Window
from jaxdec.training.checkpointing.stored import StoredState
from jaxdec.training.checkpointing.stored_arrays import place
from jaxdec.training.mpi.checkpoints import SavedNodes
from jaxdec.training.mpi.disks import Disks
from jaxdec.training.mpi.recovery import Snapshots
from jaxdec.training.state import TrainState


def starting_state(
    run: Run,
    snapshots: Snapshots | None,
    own: SavedNodes | None,
    source: SavedNodes | None,
    note: Callable[[str], None],
) -> tuple[TrainState, Window]:
    """Returns this process's starting state, and a list of pending metrics.

    The state has a leading node axis of length 1. Pending metrics belong to the steps between the
    last log entry and the checkpoint. The list is empty unless the run resumes from `own` with the
    same number of nodes.

    The state comes from `snapshots` if available, or else from `own`, or else from `source`. If
    none is available, the model is newly initialized.

    Args:
      run: The run.
      snapshots: An in-memory copy of the state, if the run is recovering from a dead process.
      own: The newest checkpoint of the run.
      source: The checkpoint that `config.restore` names.
      note: Logs a message.
    """
    config, like, saved = run.config, run.abstract_state(), own or source
    if snapshots is not None and snapshots.states:
        [(step, state)] = snapshots.states.items()
        note(f"elastic: continuing from step {step} with batch_size={config.batch_size}")
        return run.placement.put_like(state, like), []
    if saved is None:
        return run.initial_state(), []
    sources, how = restore.source_nodes(saved.nodes, config.nodes, config.restore_rule)
    if own is None:
        note(f"starting at step {saved.step} from {saved.workdir}: {how}")
        if sources is None:  # `jaxdec replay` needs these exact bits; MPI sums in another order.
            whole = StoredState(saved.workdir, saved.step)
            whole.verify()
            return whole.restore(like, None), []
    arrays = saved.read(like, sources)

    def leaf(name: str, target: Any) -> Any:
        x = np.asarray(saved.step) if name == "step" else arrays.pop(name)[None]
        return place(x.__getitem__, target)

    state = migration.map_named(leaf, like)
    if own is None:
        return state, []
    note(restore.describe_resume(config, saved.step, saved.nodes))
    return state, saved.window() if saved.nodes == config.nodes else []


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
    disks.world.meet()
