"""A small file that is replaced only if it still has the version that its writer has read.

Of two jobs that write at once, at most one succeeds. The methods raise `OSError` or `ValueError` if
the storage fails.
"""

import contextlib
import os
import pathlib
import re

from jaxdec import storage
from jaxdec._lazy import lazy_imports

with lazy_imports():
    import tensorstore as ts

_TIMEOUT_SECONDS = 30.0


class InBucket:
    """An object in Cloud Storage, which has conditional writes."""

    def __init__(self, folder: storage.Path, name: str):
        self._store, self._name = ts.KvStore.open(storage.tensorstore_spec(folder)).result(), name

    def read(self) -> tuple[bytes | None, bytes]:
        """Returns the content, which is None if there is no file, and its version."""
        found = self._store.read(self._name).result(_TIMEOUT_SECONDS)
        return found.value or None, found.stamp.generation

    def replace(self, version: bytes, content: bytes) -> bool:
        """Writes the file if it still has `version`, and returns whether it did."""
        written = self._store.write(self._name, content, if_equal=version).result(_TIMEOUT_SECONDS)
        # If the answer to a write is lost, the client repeats it, and the condition then fails.
        return bool(written.generation) or self.read()[0] == content

    def delete(self, version: bytes) -> None:
        """Deletes the file if it still has `version`."""
        self._store.write(self._name, None, if_equal=version).result(_TIMEOUT_SECONDS)


class OnDisk:
    """Like `InBucket`, as the last of the files NAME.1, NAME.2 and so on.

    It needs no locks, only that one of two processes fails if both create the same file. A kill
    leaves nothing that blocks the next writer.
    """

    def __init__(self, folder: storage.Path, name: str):
        self._folder, self._name = pathlib.Path(storage.absolute(folder)), name

    def read(self) -> tuple[bytes | None, bytes]:
        return self._last(self._numbers())

    def replace(self, version: bytes, content: bytes) -> bool:
        number = self._number(version) + 1
        try:
            file = self._path(number).open("xb")
        except FileExistsError:
            return False
        with contextlib.ExitStack() as undo:
            undo.callback(self._path(number).unlink, missing_ok=True)
            with file:
                file.write(content)
            # That name is also free if other writers have used it, and have since moved on.
            others = self._numbers() - {number}
            if self._last(others)[1] != version:
                return False
            undo.pop_all()
        for other in others:
            self._path(other).unlink(missing_ok=True)
        return True

    def delete(self, version: bytes) -> None:
        self._path(self._number(version)).unlink()

    def _path(self, number: int) -> pathlib.Path:
        return self._folder / f"{self._name}.{number}"

    def _number(self, version: bytes) -> int:
        return int(version.partition(b" ")[0])

    def _numbers(self) -> set[int]:
        found = (re.fullmatch(rf"{self._name}\.(\d+)", name) for name in os.listdir(self._folder))
        return {int(match[1]) for match in found if match}

    def _last(self, numbers: set[int]) -> tuple[bytes | None, bytes]:
        if not numbers:
            return None, b"0"
        content = b""
        with contextlib.suppress(FileNotFoundError):  # It has just been replaced.
            content = self._path(max(numbers)).read_bytes()
        return content, b"%d %s" % (max(numbers), content)
