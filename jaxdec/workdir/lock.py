"""Lets one job at a time write a workdir or the folder of a sweep."""

import contextlib
import fcntl
import os
import platform
import time
from collections.abc import Callable, Iterator
from typing import Any

from jaxdec import storage
from jaxdec.errors import ConfigError, print_warning
from jaxdec.storage import as_checkpoint_error, retried
from jaxdec.workdir import lease

FILE = "lock"


@contextlib.contextmanager
def locked(
    folder: storage.Path,
    on_each_disk: Callable[[Callable[[], Any], type[Exception]], Any] = lambda f, error: f(),
) -> Iterator[None]:
    """Locks a folder against other jobs.

    The lock of a killed job is free at once. A bucket or a file system without locks gets a lease
    instead, and the next job waits until that has expired.

    Args:
      folder: The folder, which is created if necessary.
      on_each_disk: See `Store.on_each_disk`. All processes of a job then call this function, and
        wait together, so that none seems to hang.

    Raises:
      ConfigError: Another job holds the lock.
    """
    with contextlib.ExitStack() as held:
        waits = _acquire(folder, held)
        while on_each_disk(lambda: next(waits, None), ConfigError):
            time.sleep(lease.RENEW_SECONDS / 10)
        yield


def _acquire(folder: storage.Path, held: contextlib.ExitStack) -> Iterator[bool]:
    """Adds the folder's lock to `held`. Yields True whenever the caller has to wait."""
    name = f"process {os.getpid()} on {platform.node()}"
    if not storage.is_remote(folder) and _flock(folder, name, held):
        return
    action = f"locking {folder}"
    with as_checkpoint_error(action):
        own = lease.Lease(folder, name)
    holder, version = retried(action, own.read)
    if holder:
        print_warning(
            f"{folder} is locked by {holder}; waiting up to {lease.EXPIRY_SECONDS:g} s to see "
            "whether that job has ended"
        )
        expiry = time.monotonic() + lease.EXPIRY_SECONDS
        while time.monotonic() < expiry and retried(action, own.read)[1] == version:
            yield True
    # This fails if the holder has renewed or freed the lease, or if another job was faster.
    if not retried(action, lambda: own.take(version)):
        raise _in_use(folder, retried(action, own.read)[0] or holder)
    held.enter_context(own.kept())


def _flock(folder: storage.Path, name: str, held: contextlib.ExitStack) -> bool:
    """Adds a lock of the file system to `held`, or returns False if that has no locks."""
    path = folder / FILE
    with as_checkpoint_error(f"writing {path}"):
        folder.mkdir(parents=True, exist_ok=True)
        # Unbuffered, so that closing it does not repeat a write that has failed.
        file = held.enter_context(open(path, "ab+", buffering=0))  # noqa: SIM115
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        file.seek(0)
        raise _in_use(folder, file.read().decode(errors="replace").strip()) from error
    except OSError:
        return False
    with as_checkpoint_error(f"writing {path}"):
        file.truncate(0)
        file.write(f"{name}\n".encode())
    return True


def _in_use(folder: storage.Path, holder: str) -> ConfigError:
    return ConfigError(
        f"--workdir={folder} is in use by {holder or 'another run'}; wait for it, or use another "
        "--workdir"
    )
