"""Copies a user's dataset for worker processes, without the content of its files."""

import io
import mmap
import os
import pathlib
import pickle
import types
from typing import Any

import cloudpickle
import numpy as np

_MAPS = pathlib.Path("/proc/self/maps")
_CHUNK = 2**24
_UNCHANGING = str, bytes, type, types.FunctionType, types.ModuleType, mmap.mmap, memoryview


def dumps(x: Any) -> bytes:
    """Pickles `x`. Memory maps and files that are open for reading are opened again by path."""
    file = io.BytesIO()
    _ByPath(file).dump(x)
    return file.getvalue()


def sharing_arrays(x: Any) -> Any:
    """Returns a deep copy that shares arrays and code with `x`, or `x` if it cannot be pickled."""
    shared = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, x: Any) -> int | None:
            is_array = hasattr(type(x), "__array__") and hasattr(type(x), "shape")
            if not (is_array or isinstance(x, _UNCHANGING)):
                return None
            shared.append(x)
            return len(shared) - 1

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, index: int) -> Any:
            return shared[index]

    try:
        Pickler(file := io.BytesIO()).dump(x)
        return Unpickler(io.BytesIO(file.getvalue())).load()
    except Exception:  # If `dumps` fails too, the workers report that.
        return x
    finally:
        shared.clear()  # The classes above live until the next garbage collection.


class _ByPath(cloudpickle.Pickler):
    def __init__(self, file: io.BytesIO):
        super().__init__(file)
        self._maps: dict[mmap.mmap, tuple[str, int, int, int] | None] = {}
        lines = os.fsdecode(_MAPS.read_bytes()).splitlines() if _MAPS.exists() else []
        self._regions = {int(line.partition("-")[0], 16): line for line in lines}

    def reducer_override(self, x: Any) -> Any:
        if type(x) in (io.FileIO, io.BufferedReader, io.TextIOWrapper) and _can_reopen(x):
            text = (x.encoding, x.errors) if isinstance(x, io.TextIOWrapper) else ()
            return _reopened, (os.path.abspath(x.name), x.mode, x.tell(), *text)
        base = x
        while type(base) in (np.ndarray, np.memmap, memoryview):
            base = base.obj if isinstance(base, memoryview) else base.base
        if not isinstance(base, mmap.mmap):
            return super().reducer_override(x)
        if base not in self._maps:
            self._maps[base] = self._located(base)
        if self._maps[base] is None:
            return NotImplemented
        if x is base:
            return _mapped, self._maps[base]
        if isinstance(x, memoryview):
            return memoryview, (np.asarray(x),)
        return np.ndarray, (x.shape, x.dtype, base, x.ctypes.data - _address(base), x.strides)

    def _located(self, buffer: mmap.mmap) -> tuple[str, int, int, int] | None:
        """Returns the arguments of `_mapped`, or None if no file has the content of the map."""
        fields = self._regions.get(_address(buffer), "").split(maxsplit=5)
        if len(fields) < 6 or not os.path.isfile(fields[5]):
            return None
        _, rights, offset, _, _, path = fields
        access = {"rw-s": mmap.ACCESS_WRITE, "rw-p": mmap.ACCESS_COPY}.get(rights, mmap.ACCESS_READ)
        place = path, int(offset, 16), len(buffer), access
        if access == mmap.ACCESS_COPY:  # It may have changes that its file lacks.
            with _mapped(*place) as saved:
                chunks = (slice(i, i + _CHUNK) for i in range(0, len(buffer), _CHUNK))
                if any(saved[each] != buffer[each] for each in chunks):
                    return None
        return place


def _address(buffer: mmap.mmap) -> int:
    return np.frombuffer(buffer, np.uint8).ctypes.data


def _mapped(path: str, offset: int, size: int, access: int) -> mmap.mmap:
    with open(path, "r+b" if access == mmap.ACCESS_WRITE else "rb") as file:
        return mmap.mmap(file.fileno(), size, access=access, offset=offset)


def _can_reopen(file: Any) -> bool:
    try:
        is_same = os.path.samestat(os.stat(os.fspath(file.name)), os.fstat(file.fileno()))
        return is_same and file.mode in ("r", "rt", "rb") and file.seekable()
    except (AttributeError, OSError, TypeError, ValueError):  # It is closed, or has no path.
        return False


def _reopened(path: str, mode: str, position: int, *encoding_and_errors: Any) -> Any:
    file = open(path, mode, -1, *encoding_and_errors)  # noqa: SIM115 (the dataset keeps it)
    file.seek(position)
    return file
