"""Lets one job at a time write a workdir or the folder of a sweep."""

import contextlib
import fcntl
import os
import platform
from collections.abc import Iterator

from jaxdec import storage
from jaxdec.errors import ConfigError, print_warning
from jaxdec.storage import as_checkpoint_error


@contextlib.contextmanager
def locked(workdir: storage.Path) -> Iterator[None]:
    """Locks a workdir against other runs. The lock is released even if the process is killed.

    Cloud Storage buckets and some network file systems have no locks, so they get no such
    protection.

    Raises:
      ConfigError: Another process holds the lock.
    """
    if storage.is_remote(workdir):
        yield
        return
    path = workdir / "lock"
    with contextlib.ExitStack() as stack:
        with as_checkpoint_error(f"writing {path}"):
            workdir.mkdir(parents=True, exist_ok=True)
            # Unbuffered, so that closing it does not repeat a write that has failed.
            file = stack.enter_context(open(path, "ab+", buffering=0))
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            file.seek(0)
            who = file.read().decode(errors="replace").strip() or "another run"
            raise ConfigError(
                f"--workdir={workdir} is in use by {who}; wait for it, or use another --workdir"
            ) from error
        except OSError as error:
            print_warning(
                f"the file system of {workdir} has no locks ({error.strerror}); make sure "
                "that no second job uses this workdir"
            )
        with as_checkpoint_error(f"writing {path}"):
            file.truncate(0)
            file.write(f"process {os.getpid()} on {platform.node()}\n".encode())
        yield
