"""Checkpoints of a run (Orbax): exact resume, and a start from another run's state."""

import contextlib
import functools
import json
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import jax
import numpy as np
import orbax.checkpoint as ocp
import tensorstore as ts
from absl import logging

from jaxdec import storage
from jaxdec.distributed import hosts
from jaxdec.errors import CheckpointError, ConfigError, DamagedCheckpointError
from jaxdec.training.checkpointing import checksums, migration
from jaxdec.training.state import TrainState

Window = list[dict[str, list[float]]]
T = TypeVar("T")

FROZEN = "frozen"  # The folder of a run with the parameters that are not trained.
RETRY_SECONDS = (0.2, 1.0, 4.0)  # Pauses between the attempts to read.
# TensorStore's status codes for content that is missing, truncated or undecodable.
_CORRUPTION = ("DATA_LOSS", "NOT_FOUND", "OUT_OF_RANGE")


def is_saved(folder: storage.Path) -> bool:
    """Whether a run's folder holds a whole checkpoint. Nothing is written there."""
    checkpoints = folder / "checkpoints"
    return retried(
        f"listing {checkpoints}",
        lambda: checkpoints.is_dir() and bool(ocp.utils.checkpoint_steps(checkpoints)),
    )


def check_locks(folder: storage.Path) -> None:
    """Checks before training that TensorStore can lock files, which it does to write checkpoints.

    Raises:
      ConfigError: The folder's file system has no locks.
    """
    if storage.is_remote(folder):
        return
    with tempfile.TemporaryDirectory(dir=storage.absolute(folder)) as probe:
        try:
            ts.KvStore.open({"driver": "file", "path": f"{probe}/"}).result()["probe"] = b""
        except ValueError as error:
            if "Failed to lock" in str(error):  # The save itself reports any other failure.
                raise ConfigError(
                    f"--workdir={folder} is on a file system without locks, which checkpoints "
                    "need; enable them in its mount options (Lustre: flock), or use another workdir"
                ) from error


class _Manager(ocp.CheckpointManager):
    """Ends a multi-process run at once when a background write fails.

    Orbax would leave the failed process and the others at different barriers for twenty minutes
    before it raises the error, and it has no public hook for failures.
    """

    def _wait_for_checkpointers(self) -> None:
        try:
            super()._wait_for_checkpointers()
        except Exception as error:
            if jax.process_count() > 1:
                hosts.abort(f"could not write a checkpoint to {self.directory}: {_reason(error)}")
            raise


class Checkpoints:
    """The checkpoints of one run, in `folder`/checkpoints: the state of every node, asynchronous.

    A batch is a function of the step, so the state and the open window of training metrics are all
    there is to save. One that was not written whole is never seen.

    Args:
      folder: of the run.
      keep: how many to keep; the newest.
      read_only: write nothing there, not even the folder.
      clean: Whether to remove unfinished checkpoints. Only one MPI process may do that.
    """

    def __init__(
        self, folder: storage.Path, keep: int = 2, *, read_only: bool = False, clean: bool = True
    ):
        self._workdir, self._folder = folder, folder / "checkpoints"
        self._summing: threading.Thread | None = None
        self._cancelled = threading.Event()
        self._has_saved = False
        options = (
            ocp.CheckpointManagerOptions(read_only=True, create=False, save_interval_steps=0)
            if read_only
            else ocp.CheckpointManagerOptions(
                max_to_keep=keep, enable_async_checkpointing=True, cleanup_tmp_directories=clean
            )
        )
        handlers = {"state": ocp.StandardCheckpointHandler(), "log": ocp.JsonCheckpointHandler()}
        verbosity = logging.get_verbosity()
        logging.set_verbosity(logging.ERROR)  # that it is read-only is no news
        try:
            self._manager = retried(
                f"opening {self._folder}",
                lambda: _Manager(
                    storage.absolute(self._folder), options=options, item_handlers=handlers
                ),
            )
        finally:
            logging.set_verbosity(verbosity)

    def __enter__(self) -> "Checkpoints":
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A preempted job has only seconds left. The resumed run records the missing checksums.
        if kind is not None:
            self._cancelled.set()
        self.close()

    def latest_step(self) -> int | None:
        """The step of the newest whole checkpoint; None: there is none."""
        return self._manager.latest_step()

    def steps(self) -> list[int]:
        """The steps of all whole checkpoints."""
        return sorted(self._manager.all_steps())

    def save(self, step: int, state: TrainState, window: Window, dtypes: Any = None) -> None:
        """Save the state after `step` steps, without waiting for the disk.

        `dtypes` is a tree like the parameters, with the dtypes in which the model uses them.

        Raises:
          CheckpointError: this or the save before it failed.
        """
        names = {name: dtype.name for name, dtype in migration.named_leaves(dtypes).items()}
        # The caller goes on appending to its window while this one is written.
        items = ocp.args.Composite(
            state=ocp.args.StandardSave(state),
            log=ocp.args.JsonSave({"window": list(window), "dtypes": names}),
        )
        with named(f"writing a checkpoint of step {step} to {self._folder}"):
            self._manager.save(step, args=items)
            self._has_saved = True
            self._start_checksums(unfinished=step)

    def shapes(self, step: int) -> dict[tuple[str, ...], tuple[int, ...]]:
        """What `shapes` gives of the state after `step` steps.

        Raises:
          CheckpointError: it cannot be read.
        """
        return shapes(self._metadata(step))

    def dtypes(self, step: int) -> dict[str, str]:
        """Returns the `dtypes` given to `save`, by parameter name. Version 0.1.0 saved none."""
        items = ocp.args.Composite(log=ocp.args.JsonRestore())
        return self._read(step, lambda: self._manager.restore(step, args=items))["log"].get(
            "dtypes", {}
        )

    def difference(self, step: int, like: TrainState) -> str | None:
        """Describes an array that keeps a checkpoint from being restored as `like`, if any."""
        wanted = migration.named_leaves(like)
        return migration.difference(self._upgraded(self._metadata(step), wanted), wanted)

    def _upgraded(self, saved: Any, wanted: migration.Named) -> dict[str, Any]:
        nodes = jax.tree.leaves(saved["params"])[0].shape[0]
        frozen = functools.partial(stacked_frozen, self._workdir, nodes)
        return migration.upgraded(migration.named_leaves(saved), wanted, frozen)

    def num_nodes(self, step: int) -> int:
        """Returns the number of nodes in a checkpoint, which varies within an elastic run."""
        return jax.tree.leaves(self._metadata(step)["params"])[0].shape[0]

    def _metadata(self, step: int) -> Any:
        def read() -> Any:
            state = self._manager.item_metadata(step)["state"]
            if state is None:
                raise FileNotFoundError("what its state consists of is not there")
            return state.tree

        return self._read(step, read)

    def arrays(self, step: int) -> dict[tuple[str, ...], np.ndarray]:
        """Every array of the state after `step` steps, in host memory, by its path.

        Raises:
          CheckpointError: it cannot be read.
        """
        like = host_arrays_like(self._metadata(step))
        restored = self._restore(step, state=ocp.args.StandardRestore(like))
        return ocp.tree.to_flat_dict(restored["state"])

    def restore(self, step: int, like: TrainState) -> tuple[TrainState, Window]:
        """The state and window after `step` steps, as they were written.

        Args:
          step: of a checkpoint.
          like: says where each array goes: to a device as its like, or to host memory as a NumPy
            array. No more than its shape, dtype and sharding is looked at.

        Raises:
          CheckpointError: it cannot be read.
        """
        if difference := self.difference(step, like):
            self._verify(step)
            raise CheckpointError(
                f"{self._folder / str(step)} is of another model or optimizer: {difference}; use "
                "the ones that it was trained with, or another workdir"
            )
        wanted = migration.named_leaves(jax.tree.map(_abstract, like))
        target = migration.map_named(wanted.get, host_arrays_like(self._metadata(step)))
        state = ocp.args.StandardRestore(target)
        restored = self._restore(step, state=state, log=ocp.args.JsonRestore())
        arrays = self._upgraded(restored["state"], wanted)
        placed = migration.map_named(lambda name, _: _placed(arrays[name], wanted[name]), like)
        return placed, restored["log"]["window"]

    def _restore(self, step: int, **items: Any) -> Any:
        self._verify(step)
        return self._read(
            step, lambda: self._manager.restore(step, args=ocp.args.Composite(**items))
        )

    def _verify(self, step: int) -> None:
        """Raises `DamagedCheckpointError` if a checksum is wrong in every attempt."""

        def verify() -> None:
            if (name := checksums.damaged(self._workdir, step)) is not None:
                raise DamagedCheckpointError(
                    f"{self._folder / str(step)} is damaged: {name} is not as it was written; "
                    "remove that folder, and the same command resumes from the checkpoint before"
                )

        retried(f"verifying the checkpoint of step {step} in {self._folder}", verify)

    def _read(self, step: int, read: Callable[[], T]) -> T:
        """Reads with retries. Only wrong content counts as damage, and an I/O error never does."""
        try:
            return retried(f"reading the checkpoint of step {step} in {self._folder}", read)
        except CheckpointError as error:
            if checksums.is_noted(self._workdir, step):
                self._verify(step)
            elif _is_corruption(error.__cause__):
                raise DamagedCheckpointError(str(error)) from error
            raise

    def close(self) -> None:
        """Wait for saves under way.

        Raises:
          CheckpointError: one of them failed.
        """
        with named(f"writing a checkpoint to {self._folder}"):
            self._manager.wait_until_finished()
            if self._has_saved and not self._cancelled.is_set():
                self._join()
                self._start_checksums()
                self._join()
            self._manager.close()

    def _start_checksums(self, unfinished: int | None = None) -> None:
        """Records the missing checksums of finished checkpoints in a background thread."""
        if storage.is_remote(self._workdir) or (self._summing and self._summing.is_alive()):
            return
        steps = [step for step in self._manager.all_steps() if step != unfinished]
        checksums.remove_others(self._workdir, steps)

        def record() -> None:
            for step in steps:
                # Orbax may delete the checkpoint meanwhile. If not, the next save tries again.
                with contextlib.suppress(OSError):
                    if not checksums.is_noted(self._workdir, step):
                        checksums.write(self._workdir, step, self._cancelled)

        self._summing = threading.Thread(target=record, daemon=True)
        self._summing.start()

    def _join(self) -> None:
        if self._summing is not None:
            self._summing.join()

    def set_aside(self, step: int) -> storage.Path:
        """Move a damaged checkpoint away, for its step to be written again. Returns where to."""
        aside = self._workdir / "damaged" / str(step)
        aside.parent.mkdir(exist_ok=True)
        shutil.rmtree(aside, ignore_errors=True)
        (self._folder / str(step)).rename(aside)
        self._manager.reload()
        checksums.remove_others(self._workdir, self.steps())
        return aside


class InMemory:
    """The newest state of a run that writes no checkpoints, for its result."""

    def __init__(self) -> None:
        self._state: TrainState | None = None

    def __enter__(self) -> "InMemory":
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def latest_step(self) -> int | None:
        """The step of the state; None: there is none yet."""
        return None if self._state is None else int(self._state.step)

    def steps(self) -> list[int]:
        """Its step, if there is a state."""
        latest = self.latest_step()
        return [] if latest is None else [latest]

    def save(self, step: int, state: TrainState, window: Window, dtypes: Any = None) -> None:
        """Hold the state, until the next step takes over its memory."""
        del step, window, dtypes
        self._state = state

    def restore(self, step: int, like: TrainState) -> tuple[TrainState, Window]:
        """The state."""
        del step, like
        assert self._state is not None
        return self._state, []

    def close(self) -> None:
        """Do nothing: nothing is written."""


def shapes(state: Any) -> dict[tuple[str, ...], tuple[int, ...]]:
    """One node's shape of every array of a state, by its path in a checkpoint."""
    return {path: tuple(x.shape[1:]) for path, x in ocp.tree.to_flat_dict(state).items()}


def host_arrays_like(tree: Any) -> Any:
    """Returns placeholders, which take no memory, that make Orbax restore NumPy arrays."""
    return jax.tree.map(lambda x: np.broadcast_to(np.zeros([], x.dtype), x.shape), tree)


def _abstract(x: Any) -> Any:
    if isinstance(x, np.ndarray):
        return x
    here = jax.device_put(0, jax.local_devices()[0]).sharding
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding or here)


def _placed(x: Any, like: Any) -> Any:
    """Puts an array that was restored to host memory under an older name where `like` is."""
    if isinstance(x, jax.Array):
        return x
    x = np.asarray(x, like.dtype)
    if isinstance(like, np.ndarray):
        return x
    return jax.make_array_from_callback(like.shape, like.sharding, lambda index: x[index])


def has_frozen(folder: storage.Path) -> bool:
    """Returns whether a run's frozen parameters are saved completely."""
    path = folder / FROZEN  # In a bucket, a killed run can leave it unfinished under this name.
    return retried(
        f"reading {path}", lambda: path.exists() and ocp.utils.is_checkpoint_finalized(path)
    )


def read_frozen(folder: storage.Path) -> Any:
    """Returns a run's frozen parameters as nested dicts of NumPy arrays, or None if it has none."""
    path = storage.absolute(folder / FROZEN)

    def restore() -> Any:
        with ocp.StandardCheckpointer() as checkpointer:
            stored = host_arrays_like(checkpointer.metadata(path).item_metadata.tree)
            return checkpointer.restore(path, stored)

    return retried(f"reading {path}", restore) if has_frozen(folder) else None


def stacked_frozen(folder: storage.Path, nodes: int) -> dict[str, np.ndarray]:
    """Returns a run's frozen parameters by name, broadcast over a leading axis of nodes."""
    arrays = migration.named_leaves(read_frozen(folder))
    return {name: np.broadcast_to(x, (nodes, *x.shape)) for name, x in arrays.items()}


def _is_corruption(error: BaseException | None) -> bool:
    undecodable = FileNotFoundError | json.JSONDecodeError | UnicodeDecodeError
    return isinstance(error, undecodable) or str(error).startswith(_CORRUPTION)


def _reason(error: BaseException) -> str:
    """Returns an error's message as one line of limited length."""
    # TensorStore appends long details, as [name='...'], which would crowd out the cause.
    reason = re.split(r" \[[\w ]+='", " ".join(str(error).split()))[0]
    return reason if len(reason) <= 300 else f"{reason[:120]} … {reason[-160:]}"


def retried(action: str, read: Callable[[], T]) -> T:
    """Calls `read`, and again after a pause if it fails, as network file systems sometimes do.

    Raises:
      CheckpointError: The last attempt failed too. The message starts with `action`.
    """
    for seconds in RETRY_SECONDS:
        with contextlib.suppress(CheckpointError), named(action):
            return read()
        time.sleep(seconds)
    with named(action):
        return read()


@contextlib.contextmanager
def named(action: str) -> Iterator[None]:
    """Raises what goes wrong with a file as a `CheckpointError`."""
    try:
        with storage.as_os_error():
            yield
    except Exception as raised:
        # Orbax wraps a failed read of an array in a plain Exception.
        error = raised.__cause__ if type(raised) is Exception else raised
        if not isinstance(error, OSError | ValueError | KeyError):
            raise
        reason = _reason(error)
        raise CheckpointError(
            f"{action} failed: {reason}; earlier ones are intact, and once this is mended the same "
            "command continues"
        ) from error
