"""Saves the training state with Orbax. The module `stored` reads it."""

from __future__ import annotations

import contextlib
import errno
import itertools
import math
import os
import tempfile
import threading
import time
from collections.abc import Callable
from logging import LogRecord
from typing import Any

import jax
import numpy as np
from absl import logging

from jaxdec import storage
from jaxdec._arrays import is_key, tree_bytes
from jaxdec._lazy import lazy_imports
from jaxdec.errors import ConfigError, flag, print_warning
from jaxdec.storage import (
    as_checkpoint_error,
    retried,
)
from jaxdec.workdir import (
    across_nodes,
    array_names,
    checksums,
    empty_arrays,
    per_node,
    stored,
)
from jaxdec.workdir.state import TrainState

with lazy_imports():
    import orbax.checkpoint as ocp
    import tensorstore as ts

    from jaxdec.workdir import manager, streaming

Window = list[dict[str, list[float]]]

# The variable in which a job file gives the seconds between SIGTERM and the end of the job.
NOTICE = "JAXDEC_NOTICE_SECONDS"
# Orbax would give up on a slow disk after 20 minutes. The watchdog notices a lost process.
_TIMEOUT_SECONDS = 7 * 24 * 3600
_SMALL_BYTES = 2**22


def is_saved(folder: storage.Path) -> bool:
    """Returns whether a workdir holds a checkpoint. Writes nothing.

    Under MPI, each node may save its state separately. One finished save by any node then counts.
    """
    parts = retried(f"listing {folder}", lambda: per_node.list_parts(folder))
    return any(part.is_finished for part in parts) or bool(stored.stacked_steps(folder))


def keep_existing(workdir: storage.Path, keep_every: int, *, exact: bool) -> None:
    """Makes milestones of this disk's checkpoints that were saved before `keep_every` was set.

    These are the ones at its multiples, or unless `exact`, the first from each multiple on.
    """
    with as_checkpoint_error(f"marking the milestones in {workdir}"):
        folders = workdir, *per_node.folders(workdir)
        saved = {folder: stored.stacked_steps(folder) for folder in folders}
        for previous, step in itertools.pairwise(sorted({0}.union(*saved.values()))):
            if step // keep_every > (step - 1 if exact else previous) // keep_every:
                for folder in folders:
                    if step in saved[folder] and not stored.is_milestone(folder, step):
                        (folder / "checkpoints" / str(step) / stored.MILESTONE).write_bytes(b"")


def check_locks(folder: storage.Path) -> None:
    """Checks before training that TensorStore can lock files, which it does to write checkpoints.

    Raises:
      ConfigError: The folder's file system has no locks.
    """
    if storage.is_remote(folder):
        return
    with tempfile.TemporaryDirectory(dir=storage.absolute(folder)) as probe:
        spec = {"driver": "file", "path": f"{probe}/", "file_io_sync": False}
        try:
            ts.KvStore.open(spec).result()["probe"] = b""
        except ValueError as error:
            if "Failed to lock" in str(error):  # The save itself reports any other failure.
                raise ConfigError(
                    f"{flag('workdir')}={folder} is on a file system without locks, which "
                    "checkpoints need; enable them in its mount options (Lustre: flock), or use "
                    "another workdir"
                ) from error


def _is_worth_logging(record: LogRecord) -> bool:
    """Rejects Orbax's tracebacks about a full disk, which is raised as a `CheckpointError`."""
    if "orbax" not in record.pathname:
        return True
    text = f"{record.getMessage()} {record.exc_info and record.exc_info[1]}"
    return not any(os.strerror(code) in text for code in (errno.ENOSPC, errno.EDQUOT))


class Checkpoints:
    """Writes checkpoints to `folder`/checkpoints in the background.

    A checkpoint holds the state of every node and the training metrics that are not yet logged.
    Incomplete checkpoints are deleted.

    Args:
      folder: The workdir.
      keep: The number of most recent checkpoints to keep.
      streams: Whether `save` writes one array at a time and waits, instead of copying them all.
      keep_every: The steps between milestones. The first checkpoint at or after each multiple is
        never deleted, not even by a later writer with another `keep_every`.
      start: The step at which training starts.
      is_shared: Whether all nodes have the same parameters and optimizer state, to be saved once.

    Attributes:
      describe: Returns further entries for the JSON metadata of the checkpoint of a given step.
      is_durable: Whether a run can resume from its saves.
      is_alone: Whether process 0 writes without the others. It then always streams.
    """

    is_durable = True
    is_alone = False

    def __init__(
        self,
        folder: storage.Path,
        keep: int = 2,
        *,
        streams: bool = False,
        keep_every: int | None = None,
        start: int = 0,
        is_shared: bool = False,
    ):
        self.workdir, self._folder = folder, folder / "checkpoints"
        self._summing: threading.Thread | None = None
        self._cancelled = threading.Event()
        self._lacks_checksums = False
        self._streams = streams or self.is_alone
        self._keep_every = keep_every
        self._previous = start  # The step of the latest save.
        self._is_shared = is_shared
        self._began = 0.0  # The time of the latest save.
        self._notice = float(os.environ.get(NOTICE) or "inf")
        self._policies: list[Any] = [ocp.checkpoint_managers.LatestN(keep)]
        self._writing = f"writing a checkpoint to {self._folder}"  # For error messages.
        self.describe: Callable[[int], dict[str, Any]] = lambda step: {}
        options = self._prepare_writing()
        if self.is_alone:
            options.multiprocessing_options = ocp.options.MultiprocessingOptions(
                active_processes={0}
            )
            options.create = False  # Older versions of Orbax need all processes for that.
            with as_checkpoint_error(self._writing):
                self._folder.mkdir(parents=True, exist_ok=True)
        handler = streaming.handler if self._streams else ocp.StandardCheckpointHandler
        arrays = handler(multiprocessing_options=options.multiprocessing_options)
        handlers = {"state": arrays, "log": ocp.JsonCheckpointHandler()}
        self._manager = retried(
            f"opening {self._folder}",
            lambda: manager.Manager(
                storage.strict(self._folder), options=options, item_handlers=handlers
            ),
        )

    def _prepare_writing(self) -> ocp.CheckpointManagerOptions:
        logging.get_absl_logger().addFilter(_is_worth_logging)
        saved = stored.stacked_steps(self.workdir)
        self._preserve([step for step in saved if stored.is_milestone(self.workdir, step)])
        return ocp.CheckpointManagerOptions(
            preservation_policy=ocp.checkpoint_managers.AnyPreservationPolicy(self._policies),
            async_options=ocp.AsyncOptions(
                timeout_secs=_TIMEOUT_SECONDS, post_finalization_callback=self._warn_if_slow
            ),
            cleanup_tmp_directories=True,
        )

    def _preserve(self, steps: list[int]) -> None:
        self._policies.append(ocp.checkpoint_managers.CustomSteps(steps))

    def _warn_if_slow(self) -> None:
        """Warns, once per run, if the save that has just finished took longer than the notice."""
        if (seconds := time.monotonic() - self._began) > self._notice:
            print_warning(
                f"{self._writing} took {seconds:.0f} s, but the job's notice is {self._notice:g} "
                "s, so a save at its time limit would be lost; raise the notice in the job file "
                f"(--signal, or terminationGracePeriodSeconds and {NOTICE})"
            )
            self._notice = math.inf

    def __enter__(self) -> Checkpoints:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A preempted job has only seconds left. The resumed run records the missing checksums.
        if kind is not None:
            self._cancelled.set()
        self.close()

    def latest_step(self) -> int | None:
        """Returns the step of the newest complete checkpoint, or None if there is none."""
        return self._manager.latest_step()

    def steps(self) -> list[int]:
        """Returns the steps of all complete checkpoints in ascending order."""
        return sorted(self._manager.all_steps())

    def save(self, step: int, state: TrainState, window: Window, dtypes: Any = None) -> None:
        """Starts saving the state after `step` steps, and returns without waiting for the disk.

        `window` holds the training metrics that are not logged yet. `dtypes` is a tree like the
        parameters, with the dtypes in which the model uses them.

        Raises:
          CheckpointError: This save or the previous one failed.
        """
        names = {name: dtype.name for name, dtype in array_names.named_leaves(dtypes).items()}
        # Copy the window, because the caller keeps appending to it during the write.
        log = {"window": list(window), "dtypes": names} | self.describe(step)
        if self._keep_every and step // self._keep_every > self._previous // self._keep_every:
            log["milestone"] = True
            self._preserve([step])
        is_repeated, self._previous = step == self._previous, step
        if self._is_shared:
            log["nodes"] = len(jax.tree.leaves(state.params)[0])
        items = ocp.args.Composite(
            state=self._arguments(as_stored(state, is_shared=self._is_shared)),
            log=ocp.args.JsonSave(log),
        )
        Checkpoints.wait(self)  # A failure of the previous save is reported with that step.
        self._writing = f"writing a checkpoint of step {step} to {self._folder}"
        self._began = time.monotonic()
        with as_checkpoint_error(self._writing):
            storage.check_may_write(self._folder)
            if not self._manager.save(step, args=items) and not is_repeated:
                raise FileExistsError(f"it already holds one of step {self._manager.latest_step()}")
            self._lacks_checksums = True
            self._start_checksums(unfinished=step)
        if self._streams:
            Checkpoints.wait(self)

    def _arguments(self, state: Any) -> Any:
        save_args = jax.tree.map(_save_args, state)
        if self._streams:
            return streaming.arguments(state, save_args)
        return ocp.args.StandardSave(_on_host_if_small(state), save_args=save_args)

    def wait(self) -> None:
        """Waits until the latest save has finished."""
        with as_checkpoint_error(self._writing):
            self._manager.wait_until_finished()

    def check(self) -> None:
        """Raises `CheckpointError` if the latest save has failed, or the workdir's lock is lost.

        It does not wait for the disk.
        """
        with as_checkpoint_error(f"writing to {self.workdir}"):
            storage.check_may_write(self._folder, waits=False)
        if self._manager.has_failed:
            Checkpoints.wait(self)

    def start_closing(self) -> None:
        """Waits for the last save, and starts the checksums for which `close` will wait."""
        with as_checkpoint_error(self._writing):
            self._manager.wait_until_finished()
            if self._lacks_checksums and not self._cancelled.is_set():
                self._join()
                self._start_checksums()
                self._lacks_checksums = False

    def is_busy(self) -> bool:
        """Returns whether `close` would wait for the disk. No further save may follow."""
        if self._manager.is_saving_in_progress():
            return True
        Checkpoints.start_closing(self)
        return self._summing is not None and self._summing.is_alive()

    def close(self) -> None:
        """Waits for pending saves, and raises a `CheckpointError` if one of them failed."""
        Checkpoints.start_closing(self)
        with as_checkpoint_error(self._writing):
            if not self._cancelled.is_set():
                self._join()
            self._manager.close()

    def _start_checksums(self, unfinished: int | None = None) -> None:
        """Records the missing checksums of finished checkpoints in a background thread.

        `unfinished` is the step of a checkpoint that is still being written, which is skipped.
        """
        if storage.is_remote(self.workdir) or (self._summing and self._summing.is_alive()):
            return
        steps = [step for step in self._manager.all_steps() if step != unfinished]
        checksums.remove_others(self.workdir, steps, alone=self.is_alone)

        def record() -> None:
            for step in steps:
                # Orbax may delete the checkpoint meanwhile. If not, the next save tries again.
                with contextlib.suppress(OSError, KeyError, ValueError):
                    if not checksums.is_noted(self.workdir, step):
                        checksums.write(self.workdir, step, self._cancelled)

        self._summing = threading.Thread(target=record, daemon=True)
        self._summing.start()

    def _join(self) -> None:
        if self._summing is not None:
            self._summing.join()


class InMemory:
    """Replaces `Checkpoints` in a run without a workdir, and keeps only the newest state."""

    is_durable = False

    def __init__(self) -> None:
        self.state: TrainState | None = None

    def __enter__(self) -> InMemory:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def latest_step(self) -> int | None:
        """Returns the step of the state held in memory, or None before the first save."""
        return None if self.state is None else int(self.state.step)

    def steps(self) -> list[int]:
        """Returns a list with the step of the state held in memory. It is empty before any save."""
        latest = self.latest_step()
        return [] if latest is None else [latest]

    def save(self, step: int, state: TrainState, window: Window, dtypes: Any = None) -> None:
        """Keeps a reference to `state` in memory.

        The other arguments are unused. They exist to match `Checkpoints.save`.

        The reference is valid until a training step donates the state's buffers.
        """
        del step, window, dtypes
        self.state = state

    def wait(self) -> None:
        """Does nothing, because an in-memory checkpoint has no background write to wait for."""

    def check(self) -> None:
        """Does nothing, because no background write can fail."""

    def start_closing(self) -> None:
        """Does nothing, because there are no checksums."""

    def is_busy(self) -> bool:
        """Returns False, because there are no pending writes."""
        return False

    def close(self) -> None:
        """Does nothing, because there are no pending writes."""


def as_stored(state: TrainState, *, is_shared: bool) -> Any:
    """Returns the arrays that a checkpoint of `state` holds."""
    return empty_arrays.replace_empty(across_nodes.without_copies(state) if is_shared else state)


def _on_host_if_small(state: Any) -> Any:
    """Copies a small state from its device. Orbax then saves no shardings, which takes longer."""
    leaves = jax.tree.leaves(state)
    is_local = all(isinstance(x, jax.Array) and len(x.devices()) == 1 for x in leaves)
    if jax.process_count() > 1 or not is_local or any(map(is_key, leaves)):
        return state
    return jax.tree.map(np.array, state) if tree_bytes(state) <= _SMALL_BYTES else state


def _save_args(x: Any) -> ocp.SaveArgs:
    """Returns Orbax options that chunk a large array by node, so each node can be read alone."""
    return ocp.SaveArgs(shard_axes=(0,) if np.size(x) > 2**18 else ())
