"""Lets one job at a time write a workdir or the folder of a sweep.

A lease decides which job that is, on all hosts. Many cluster file systems grant `flock` once per
host, or keep it after a host has crashed, so that only tells that a holder on this host has died.
"""

import contextlib
import fcntl
import functools
import io
import os
import pathlib
import platform
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from jaxdec import storage
from jaxdec.errors import WorkdirBusyError, flag, print_warning
from jaxdec.storage import as_checkpoint_error, retried
from jaxdec.workdir import lease

FILE = "lock"

# When a version of a folder's lease was first seen, by the folder's absolute path.
seen: dict[str, tuple[bytes, float]] = {}
_files: weakref.WeakSet[io.FileIO] = weakref.WeakSet()


def _close_files() -> None:
    for file in _files:
        file.close()


os.register_at_fork(after_in_child=_close_files)  # A data loader's workers would keep the locks.


class _Holder(NamedTuple):
    """The holder of a lease."""

    name: str
    host: str = ""  # Its name and boot id.
    namespace: str = ""  # Containers on one host number their processes separately.
    pid: str = ""
    inode: str = ""  # Of the file whose `flock` it holds, if any. That file may have been removed.

    @classmethod
    def own(cls) -> "_Holder":
        boot = namespace = ""
        if platform.system() == "Linux":
            boot = pathlib.Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            namespace = os.readlink("/proc/self/ns/pid")
        pid, host = str(os.getpid()), platform.node()
        return cls(f"process {pid} on {host}", f"{host} {boot}", namespace, pid)


@contextlib.contextmanager
def locked(
    folder: storage.Path,
    on_each_disk: Callable[[Callable[[], Any], type[Exception]], Any] = lambda f, error: f(),
) -> Iterator[bool]:
    """Locks a folder against other jobs, and yields whether it had to wait for one.

    The lock of a killed job is free at once on the same host, and elsewhere once it has expired.

    Args:
      folder: The folder, which is created if necessary.
      on_each_disk: See `Store.on_each_disk`. All processes of a job then call this function, and
        wait together, so that none seems to hang.

    Raises:
      WorkdirBusyError: Another job still holds the lock after `lease.EXPIRY_SECONDS`.
    """
    with contextlib.ExitStack() as held:
        waits, has_waited = _acquire(folder, held), False
        while on_each_disk(lambda: next(waits, None), WorkdirBusyError):
            has_waited = True
            time.sleep(lease.RENEW_SECONDS / 10)
        yield has_waited


def observe(folders: Iterable[storage.Path]) -> None:
    """Starts to time the leases of several folders, so that a killed study's expire together."""
    for folder in folders:
        with contextlib.suppress(OSError, ValueError):  # `locked` reports a failure.
            _seconds_unchanged(folder, lease.Lease(folder, "").read()[1])


def _seconds_unchanged(folder: storage.Path, version: bytes) -> float:
    key, now = str(storage.absolute(folder)), time.monotonic()
    if key not in seen or seen[key][0] != version:
        seen[key] = version, now
    return now - seen[key][1]


def _acquire(folder: storage.Path, held: contextlib.ExitStack) -> Iterator[bool]:
    """Adds the folder's lock to `held`. Yields True whenever the caller has to wait."""
    process, action = _Holder.own(), f"locking {folder}"
    with as_checkpoint_error(action):
        file = None if storage.is_remote(folder) else held.enter_context(_opened(folder))
    deadline, is_told = time.monotonic() + lease.EXPIRY_SECONDS, False
    while True:
        has_flock = None if file is None else _flock(file)
        with as_checkpoint_error(action):
            if file is not None and has_flock:
                process = process._replace(inode=str(os.fstat(file.fileno()).st_ino))
            own = lease.Lease(folder, "\t".join(process))
        text, version = retried(action, own.read)
        holder = _Holder(*text.split("\t")[: len(_Holder._fields)])
        age = _seconds_unchanged(folder, version)
        # Without a lease, another job's `flock` means that it is about to take one.
        is_free = _has_died(holder, process) if text else has_flock is not False
        if is_free or age >= lease.EXPIRY_SECONDS:
            if retried(action, functools.partial(own.take, version)):
                held.enter_context(own.kept())
                return
        elif time.monotonic() >= deadline and age == 0:
            raise WorkdirBusyError(
                f"{flag('workdir')}={folder} is in use by {holder.name or 'another run'}; wait for "
                f"it, or use another {flag('workdir')}"
            )
        elif not is_told:
            is_told = True
            print_warning(
                f"{folder} is locked by {holder.name or 'another run'}; waiting about "
                f"{lease.EXPIRY_SECONDS:g} s for that job to end"
            )
        yield True


def _opened(folder: storage.Path) -> io.FileIO:
    folder.mkdir(parents=True, exist_ok=True)
    _files.add(file := io.FileIO(folder / FILE, "a"))
    return file


def _flock(file: io.FileIO) -> bool | None:
    """Returns whether the file system has granted its lock, or None if it has no locks."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return False if isinstance(error, BlockingIOError) else None
    return True


def _has_died(holder: _Holder, own: _Holder) -> bool:
    """Returns whether the holder of a lease is known to be gone, which only its host can tell."""
    if holder.host != own.host:
        return False
    if own.inode and own.inode == holder.inode:
        return True
    try:
        os.kill(int(holder.pid), 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError) and holder.namespace == own.namespace
    return False
