"""Restores or initializes the training state of the one node that an MPI process trains."""

from collections.abc import Callable, Sequence

from jaxdec import storage
from jaxdec.errors import CheckpointError
from jaxdec.training.build import Run
from jaxdec.training.checkpointing import best, migration, restore, workdir
from jaxdec.training.checkpointing.checkpoint import Window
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
    config, saved = run.config, own or source
    if snapshots is not None and snapshots.states:
        [(step, state)] = snapshots.states.items()
        note(f"elastic: continuing from step {step} with batch_size={config.batch_size}")
        return run.placement.put_like(state, run.abstract_state()), []
    if saved is None:
        return run.initial_state(), []

    def read(like: migration.Selection, sources: Sequence[int] | None) -> migration.Named:
        arrays = saved.read(like, sources)
        return {name: place(arrays.pop(name)[None].__getitem__, x) for name, x in like.items()}

    if own is not None:
        state = restore.resumed_state(run, read, saved.step, saved.nodes, note)
        return state, saved.window() if saved.nodes == config.nodes else []
    # `jaxdec replay` needs the exact bits of the mean, and MPI sums in another order.
    is_shared = all(len(readers) == len(saved.world.members) for _, readers in saved.locations)
    is_mean = is_shared and saved.nodes != config.nodes and config.restore_rule == "mean"
    other = restore.Source(saved.workdir, saved.step, saved.nodes)
    state, line = restore.restored_state(other, run, None if is_mean else read)
    note(line)
    return state, []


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


def share_best(disks: Disks, folder: storage.Path, step: int) -> None:
    """Gives every copy of the workdir the model that was best at `step`, if one of them has it."""
    found: list[int] = []
    disks.on_each(lambda: found.append(best.rewind(folder, step) or -1), CheckpointError)
    steps = {each for own in disks.world.all_gather(found) for each in own}
    if len(steps) > 1:
        has_latest = found == [max(steps)]
        kept = disks.on_each(lambda: best.read(folder) if has_latest else None, CheckpointError)
        assert kept is not None
        disks.on_each(lambda: best.write(folder, best.Best(*kept)), CheckpointError)
