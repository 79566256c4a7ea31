"""Converts arrays and Python's built-in data to messages, and back. Nothing is pickled."""

import json
from collections.abc import Sequence
from typing import Any

import numpy as np

# JSON lacks these types, so a value is sent as {tag: its items}.
_TAGS: dict[str, Any] = {f"__{kind.__name__}__": kind for kind in (tuple, set, frozenset, dict)}


def pack(arrays: Sequence[Any]) -> np.ndarray:
    """Copies the bytes of arrays into one flat array in host memory."""
    return np.concatenate([np.ravel(np.asarray(x)).view(np.uint8) for x in arrays])


def unpack(flat: np.ndarray, likes: Sequence[Any]) -> list[np.ndarray]:
    """Returns views of the bytes of `flat`, with the shapes and dtypes of `likes`.

    Examples:
      >>> arrays = [np.ones((1, 2)), np.int8(3)]
      >>> [x.tolist() for x in unpack(pack(arrays), arrays)]
      [[[1.0, 1.0]], 3]
    """
    ends = np.cumsum([like.size * like.dtype.itemsize for like in likes])[:-1]
    pairs = zip(np.split(flat.view(np.uint8), ends), likes, strict=True)
    return [x.view(like.dtype).reshape(like.shape) for x, like in pairs]


def encode(message: Any) -> tuple[bytes, list[np.ndarray]]:
    """Returns JSON text that describes `message`, and the arrays that the text leaves out.

    Raises:
      TypeError: The message holds an object that is neither built-in data nor an array.
    """
    arrays: list[np.ndarray] = []

    def describe(x: Any, is_key: bool = False) -> Any:
        if x is None or isinstance(x, str | int | float):
            return x
        if isinstance(x, np.generic) and is_key:  # It would arrive as an array, which has no hash.
            return x.item()
        if isinstance(x, bytes):
            return {"__bytes__": x.hex()}
        if isinstance(x, list):
            return list(map(describe, x))
        if isinstance(x, dict):
            return {"__dict__": [[describe(k, True), describe(v)] for k, v in x.items()]}
        for tag, kind in _TAGS.items():
            if isinstance(x, kind):
                return {tag: [describe(each, is_key or kind is not tuple) for each in x]}
        arrays.append(array := np.asarray(x, order="C"))
        if array.dtype.hasobject:
            raise TypeError(
                f"a message holds a {type(x).__name__}, but only built-in data and arrays can be "
                "sent; convert it to those, or send pickle.dumps of it if you trust the network"
            )
        return {"__array__": (array.shape, array.dtype.name)}

    return json.dumps(describe(message)).encode(), arrays


def decode(text: bytes | bytearray) -> tuple[Any, list[np.ndarray]]:
    """Returns the message that `encode` described, and its arrays, which the caller must fill."""
    arrays: list[np.ndarray] = []

    def rebuild(described: dict[str, Any]) -> Any:
        [(tag, content)] = described.items()
        if tag == "__array__":
            arrays.append(np.empty(*content))
            return arrays[-1]
        return bytes.fromhex(content) if tag == "__bytes__" else _TAGS[tag](content)

    return json.loads(text, object_hook=rebuild), arrays
