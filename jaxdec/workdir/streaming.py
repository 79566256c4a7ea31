"""Makes Orbax save one array at a time. By itself, it first copies all of them in host memory."""

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import orbax.checkpoint as ocp

from jaxdec._typing import PyTree
from jaxdec.distributed.placement import uncached_to_host
from jaxdec.models.adapters.base import is_key

CHUNK_BYTES = 2**23  # Compressing a chunk, and later its checksum, take twice its size in memory.


@dataclasses.dataclass(frozen=True)
class Unread:
    """An array that must not change until it is saved, and a function that returns its values."""

    array: Any
    read: Callable[[Any], np.ndarray] = uncached_to_host

    def __array__(self, *_: Any, **__: Any) -> np.ndarray:
        return self.read(self.array)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.array.shape

    @property
    def size(self) -> int:
        return self.array.size

    @property
    def dtype(self) -> np.dtype:
        return self.array.dtype


class _SequentialHandler(ocp.type_handlers.NumpyHandler):
    """A subclass is needed, because Orbax's limit on the bytes in flight ignores NumPy arrays."""

    def __init__(self) -> None:
        super().__init__(deepcopy_host_arrays=False)

    async def serialize(self, *arguments: Any, **keywords: Any) -> Any:
        self._turn = asyncio.Lock()  # Each save has an event loop of its own.
        return await super().serialize(*arguments, **keywords)

    async def _open_and_write(self, value: Any, *arguments: Any, **keywords: Any) -> None:
        async with self._turn:
            await super()._open_and_write(np.asarray(value), *arguments, **keywords)


def handler(**options: Any) -> ocp.PyTreeCheckpointHandler:
    """Returns the handler for `arguments`."""
    registry = ocp.type_handlers.create_type_handler_registry(
        (Unread, _SequentialHandler()), (jax.Array, ocp.type_handlers.get_type_handler(jax.Array))
    )
    return ocp.PyTreeCheckpointHandler(type_handler_registry=registry, **options)


def arguments(state: PyTree, save_args: PyTree) -> ocp.args.PyTreeSave:
    """Returns Orbax's arguments for saving a state."""
    unread = jax.tree.map(lambda x: x if isinstance(x, Unread) or is_key(x) else Unread(x), state)
    chunked = jax.tree.map(lambda x: dataclasses.replace(x, chunk_byte_size=CHUNK_BYTES), save_args)
    return ocp.args.PyTreeSave(unread, save_args=chunked)
