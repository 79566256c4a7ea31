"""A lock that expires unless it is renewed.

The holder rewrites one small file regularly. Every write is conditional on the version that its
writer has read, so of two jobs that write at once, only one succeeds. Each job measures durations
on its own clock, and none compares times with another host.
"""

import contextlib
import secrets
import threading
import time
from collections.abc import Iterator

from jaxdec import storage
from jaxdec.workdir import versioned_file

FILE = "lease"
RENEW_SECONDS = 10.0
# The holder trusts a renewal for half of this time. The other half lets its writes arrive.
EXPIRY_SECONDS = 60.0


class Lease:
    """The lease on a folder, as one job sees it.

    Its methods raise `OSError` or `ValueError` if the storage fails.

    Args:
      folder: The folder to protect.
      name: What other jobs are told about the holder.
    """

    def __init__(self, folder: storage.Path, name: str):
        kind = versioned_file.InBucket if storage.is_remote(folder) else versioned_file.OnDisk
        self._file = kind(folder, FILE)
        self._folder, self._content = folder, f"{name}\n{secrets.token_hex(8)}\n".encode()
        self._trusted_until = 0.0
        self._is_lost = False
        self._renewing = threading.Lock()

    def read(self) -> tuple[str, bytes]:
        """Returns the holder's name, which is empty if there is none, and the file's version."""
        content, version = self._file.read()
        name = (content or b"").decode(errors="replace").partition("\n")[0]
        return "" if content is None else name or "another run", version  # It is being written.

    def take(self, version: bytes) -> bool:
        """Writes the lease if its file still has `version`, and returns whether this job has it."""
        began = time.time()  # A monotonic clock stands still while the machine sleeps.
        if not self._file.replace(version, self._content):
            return False
        self._trusted_until = began + EXPIRY_SECONDS / 2
        return True

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Renews a lease that was taken, guards the writes to its folder, and finally frees it."""
        ended = threading.Event()

        def renew_regularly() -> None:
            while not ended.wait(RENEW_SECONDS) and not self._is_lost:
                # After a lasting failure, `_confirm` tries itself, and raises the error.
                with contextlib.suppress(OSError, ValueError), self._renewing:
                    self._renew()

        thread = threading.Thread(target=renew_regularly, daemon=True)
        thread.start()
        try:
            with storage.guarded(self._folder, self._confirm):
                yield
        finally:
            ended.set()
            thread.join()
            with contextlib.suppress(OSError, ValueError):  # It then expires.
                content, version = self._file.read()
                if content == self._content:
                    self._file.delete(version)

    def _renew(self) -> None:
        content, version = self._file.read()
        if content != self._content or not self.take(version):
            self._is_lost = True

    def _confirm(self, waits: bool) -> None:
        """Raises `OSError` unless this job still holds the lease. It rarely needs the storage."""
        if waits and not self._is_lost and time.time() > self._trusted_until:
            try:
                with self._renewing:
                    if time.time() > self._trusted_until:
                        self._renew()
            except ValueError as error:  # TensorStore's type for most failures.
                raise OSError(f"the lock cannot be renewed: {error}") from error
        if self._is_lost:
            raise OSError(f"this job has lost its lock on {self._folder} to another")
