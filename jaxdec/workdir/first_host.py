"""Checkpoints that only process 0 writes and reads, because the hosts share no disk."""

import functools
import platform
import secrets
import time
from collections.abc import Sequence
from typing import Any

import jax

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec._typing import PyTree
from jaxdec.distributed import hosts
from jaxdec.errors import CheckpointError, ConfigError, DamagedCheckpointError, flag, print_warning
from jaxdec.models.adapters.base import is_key
from jaxdec.workdir import array_names, stored, transfer, workdir
from jaxdec.workdir.checkpoint import Checkpoints, InMemory, Window, as_stored
from jaxdec.workdir.state import TrainState

with lazy_imports():
    from jaxdec.workdir import manager, streaming

# NFS may show a new file late. A shared disk that takes even longer only gets slower saves.
PATIENCE_SECONDS = 5.0


def sees(folder: storage.Path) -> bool:
    """Returns whether a new file of process 0 appears in `folder`. All processes must call this."""
    if jax.process_count() == 1 or storage.is_remote(folder):
        return True
    token = folder / f".token-{secrets.token_hex(8)}"

    def write() -> str:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            token.touch()
        except OSError as error:
            if _lists(folder, "summary.json"):  # A finished run may be read-only.
                return "summary.json"
            raise ConfigError(
                f"{flag('workdir')}={folder} cannot be used: {error}; choose another folder"
            ) from error
        return token.name

    name, deadline = hosts.on_process_0(write, ConfigError), time.monotonic() + PATIENCE_SECONDS
    while not (is_seen := _lists(folder, name)) and time.monotonic() < deadline:
        time.sleep(0.1)
    hosts.barrier()
    if name == token.name:
        token.unlink()
    return is_seen


def _lists(folder: storage.Path, name: str) -> bool:
    try:
        # A listing makes NFS forget that a name was missing.
        next(folder.parent.glob("*"), None)
        return folder / name in folder.iterdir()
    except OSError:
        return False


def check_has_newest(folder: storage.Path) -> None:
    """Raises `ConfigError` on all processes if another host knows of further progress."""
    own, host = max(stored.steps(folder), default=0), platform.node()
    newest, first = hosts.on_process_0(lambda: (own, host), ConfigError)
    problem = ""
    if own > newest:
        problem = (
            f"{flag('workdir')}={folder} is at step {own} on {host}, but at step {newest} on the "
            f"first host, {first}; make {host} the first host, move its folder away, or use "
            f"another {flag('workdir')}"
        )
    elif not newest:
        problem = workdir.saved_elsewhere(folder)
    problems = hosts.gather(problem)
    if problem := hosts.on_process_0(lambda: max(problems), ConfigError):
        raise ConfigError(problem)


def _raw(x: Any) -> Any:
    return jax.random.key_data(x) if is_key(x) else x


class FirstHostCheckpoints(Checkpoints):
    """The `Checkpoints` of process 0, which asks each `Sender` for one array at a time."""

    is_alone = True

    def save(self, step: int, state: TrainState, window: Window, dtypes: Any = None) -> None:
        """Saves the state of all processes, and waits for the disk."""
        super().save(step, state, window, dtypes)
        transfer.send(platform.node(), *range(1, jax.process_count()))
        manager.align_operations()

    def _arguments(self, state: PyTree) -> Any:
        arrays, structure = jax.tree.flatten(jax.tree.map(_raw, state))

        def fetch(i: int, x: Any) -> Any:
            transfer.send(i, *range(1, jax.process_count()))
            return transfer.gather(x)

        unread = (streaming.Unread(x, functools.partial(fetch, i)) for i, x in enumerate(arrays))
        return super()._arguments(jax.tree.unflatten(structure, unread))


class Sender(InMemory):
    """Replaces `Checkpoints` on the other processes, and keeps nothing.

    Args:
      folder: Where to note which host has the checkpoints, if anywhere.
      latest: The step of the run's newest checkpoint.
      is_shared: See `Checkpoints`.
    """

    is_durable = True

    def __init__(self, folder: storage.Path | None, latest: int | None, *, is_shared: bool):
        super().__init__()
        self._folder, self._latest, self._is_shared = folder, latest, is_shared

    def latest_step(self) -> int | None:
        return self._latest

    def save(self, step: int, state: TrainState, window: Window, dtypes: Any = None) -> None:
        """Sends the arrays that process 0 asks for, until it confirms the save with its name."""
        arrays = [_raw(x) for x in jax.tree.leaves(as_stored(state, is_shared=self._is_shared))]
        while isinstance(request := transfer.receive(0), int):
            transfer.gather(arrays[request])
        manager.align_operations()
        self._latest, folder, self._folder = step, self._folder, None
        if folder is not None:
            try:
                folder.mkdir(parents=True, exist_ok=True)
                (folder / workdir.FIRST_HOST).write_text(f"{request}\n")
            except OSError as error:
                print_warning(f"could not note in {folder} that {request} has the run: {error}")


class Relayed:
    """A `stored.Saved` checkpoint that process 0 reads for all. All must make the same calls."""

    def __init__(self, folder: storage.Path, step: int):
        self.step, self._folder = step, folder

    @functools.cached_property
    def local(self) -> stored.StoredState:
        """The checkpoint itself, which only process 0 may use."""
        return stored.StoredState(self._folder, self.step, alone=True)

    @functools.cached_property
    def nodes(self) -> int:
        return hosts.on_process_0(lambda: self.local.nodes, CheckpointError)

    def verify(self) -> None:
        hosts.on_process_0(lambda: self.local.verify(), DamagedCheckpointError)

    def names(self) -> list[str]:
        return hosts.on_process_0(lambda: self.local.names(), CheckpointError)

    def log(self) -> dict[str, Any]:
        return hosts.on_process_0(lambda: self.local.log(), CheckpointError)

    def window(self) -> Window:
        return self.log()["window"]

    def restore(self, like: PyTree, sources: Sequence[int] | None) -> PyTree:
        hosts.on_process_0(lambda: self.local.check_matches(like), CheckpointError)
        arrays = self.local.arrays(like) if jax.process_index() == 0 else {}

        def leaf(name: str, x: Any) -> jax.Array:
            return transfer.scatter(stored.shard_reader(arrays.get(name), x, sources), x)

        return array_names.map_named(leaf, like)
