"""Converts between the parameters of a `Gpt` and the tensors that transformers saves."""

import contextlib
import functools
import math
import pathlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from flax import nnx

from jaxdec._arrays import aligned_empty
from jaxdec.contrib.finetuning.models import quantization, quantized_cache
from jaxdec.contrib.finetuning.models.families import Family
from jaxdec.data.huggingface import Repository
from jaxdec.data.progress import TaskProgress
from jaxdec.errors import ConfigError
from jaxdec.models.gpt import Gpt, qkv_order
from jaxdec.models.stored_weights import StoredWeight

Factors = tuple[np.ndarray, np.ndarray]  # LoRA's A [inputs, rank] and B [rank, outputs].


class TensorMapping:
    """The tensors of transformers that one parameter of a `Gpt` consists of.

    Args:
      family: The model's family.
      model: The model.
      path: The parameter's path in the model, such as ("blocks", 0, "qkv", "kernel").
      shape: The parameter's shape.

    Attributes:
      modules: The names of the modules in transformers, for each block that the parameter covers.
      name: The name of the first tensor.
      widths: How many of the parameter's columns each of a block's modules has.
    """

    def __init__(self, family: Family, model: Gpt, path: tuple[Any, ...], shape: tuple[int, ...]):
        *_, module, kind = path
        layers: Any = [None]
        self.shape = self._layer_shape = shape
        if path[:2] == ("blocks", "layers"):  # See `LayerStack`.
            layers = range(model.layers)
            self._layer_shape = shape[1:] or (shape[0] // model.layers,)
        elif path[0] == "blocks":
            layers = [path[1]]
        self.modules = [family.module_names(module, layer) for layer in layers]
        self._suffix = ".bias" if kind == "bias" else ".weight"
        self.name = self.modules[0][0] + self._suffix
        self._is_transposed = family.is_transposed and kind == "kernel"
        columns, heads = self._layer_shape[-1], (model.heads, model.kv_heads, model.kv_heads)
        self._order = qkv_order(*heads[:2], columns) if module == "qkv" else None
        is_split = len(self.modules[0]) > 1
        self.widths = [columns * n // sum(heads) for n in heads] if is_split else [columns]

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Returns the shape of each tensor, by name."""
        step = -1 if self._is_transposed else 1
        return {
            name + self._suffix: (*self._layer_shape[:-1], width)[::step]
            for names in self.modules
            for name, width in zip(names, self.widths, strict=True)
        }

    def join(self, read: Callable[[str], np.ndarray], dtype: Any) -> np.ndarray:
        """Returns the parameter, given a function that reads one tensor by name."""
        joined = aligned_empty((len(self.modules), *self._layer_shape), dtype)
        for layer, names in zip(joined, self.modules, strict=True):
            for name, columns in zip(names, self._columns(), strict=True):
                tensor = read(name + self._suffix)
                layer[..., columns] = tensor.T if self._is_transposed else tensor
        return joined.reshape(self.shape)

    def quantized(self, read: Callable[[str], np.ndarray], format: str) -> quantized_cache.Parts:
        """Returns the parameter's codes and scales. Only one tensor at a time is float."""
        shapes = quantization.shapes(self.shape, format)
        codes, scales = (aligned_empty(x.shape, x.dtype) for x in shapes)
        for i, names in enumerate(self.modules):
            for name, columns in zip(names, self._columns(), strict=True):
                tensor = read(name + self._suffix)
                parts = quantization.quantize(tensor.T if self._is_transposed else tensor, format)
                for whole, part in zip((codes, scales), parts, strict=True):
                    whole.reshape(-1, *whole.shape[-2:])[i][:, columns] = part
        return codes, scales

    def split(
        self, parameter: Any, update: Callable[[int, int], np.ndarray] | None = None
    ) -> Iterator[tuple[str, np.ndarray]]:
        """Yields the name and value of each tensor.

        `parameter` is an array, or an iterator over its value in each block. `update(i, j)` returns
        a matrix [inputs, outputs] to add to `modules[i][j]`.
        """
        layers: Iterable[np.ndarray] = parameter
        if not isinstance(parameter, Iterator):
            layers = np.asarray(parameter).reshape(-1, *self._layer_shape)
        for i, (layer, names) in enumerate(zip(layers, self.modules, strict=True)):
            for j, (name, columns) in enumerate(zip(names, self._columns(), strict=True)):
                x = layer[..., columns]
                x = x if update is None else (x + update(i, j)).astype(x.dtype)
                yield name + self._suffix, np.ascontiguousarray(x.T if self._is_transposed else x)

    def _columns(self) -> list[Any]:
        """Returns where the columns of each of a block's tensors are in the parameter."""
        if self._order is None:
            return [slice(None)]
        return np.split(np.argsort(self._order), np.cumsum(self.widths)[:-1])


def links(family: Family, model: Gpt) -> dict[tuple[Any, ...], TensorMapping]:
    """Returns the `TensorMapping` of each parameter except LoRA's, by path."""
    base = nnx.state(model, nnx.All(nnx.Param, nnx.Not(nnx.LoRAParam)))
    state = dict(nnx.to_flat_state(base))

    def shape(path: tuple[Any, ...]) -> tuple[int, ...]:
        return (
            quantization.matrix_shape(state[path]) if _scales(path) in state else state[path].shape
        )

    paths = (path for path in state if path[-1] != "kernel_scales")
    return {path: TensorMapping(family, model, path, shape(path)) for path in paths}


def value_of(model: Gpt, path: tuple[Any, ...]) -> Any:
    """Returns a parameter for `TensorMapping.split`, and dequantizes it one block at a time."""
    state = dict(nnx.to_flat_state(nnx.state(model, nnx.Param)))
    if _scales(path) not in state:
        return state[path].get_value()
    parts = (np.asarray(state[each].get_value()) for each in (path, _scales(path)))
    layers = zip(*(x.reshape(-1, *x.shape[-2:]) for x in parts), strict=True)
    return (np.asarray(quantization.dequantize(*layer, model.dtype)) for layer in layers)


def _scales(path: tuple[Any, ...]) -> tuple[Any, ...]:
    return *path[:-1], f"{path[-1]}_scales"


class _Tensor(NamedTuple):
    path: pathlib.Path
    key: str
    shape: tuple[int, ...]
    dtype: str


class Checkpoint:
    """The safetensors files of a published model, from which tensors are read one at a time.

    Args:
      repository: The model's files.
      family: The model's family.
      merged: The adapters to add to the matrices that are read, by the name of their module.
    """

    def __init__(
        self, repository: Repository, family: Family, merged: Mapping[str, Factors] | None = None
    ):
        self._repository, self._family, self._name = repository, family, repository.name
        self._merged = {f"{module}.weight": x for module, x in (merged or {}).items()}
        self._embedding = f"{family.module_names('embed', None)[0]}.weight"
        self._progress = TaskProgress("quantizing the weights")
        self._to_quantize = self._quantized = 0  # entries

    @functools.cached_property
    def _found(self) -> dict[str, _Tensor]:
        """The tensors by name. Raises a `ConfigError` if a file is missing or damaged."""
        found, family = {}, self._family
        for path in self._repository.weight_files():
            with opened(path) as file:
                for key in file.keys():  # noqa: SIM118
                    if key.endswith(family.buffers):
                        continue
                    # A model that was saved without its output layer has no prefix.
                    has_prefix = key.startswith((family.prefix, "lm_head."))
                    name, tensor = key if has_prefix else family.prefix + key, file.get_slice(key)
                    found[name] = _Tensor(path, key, tuple(tensor.get_shape()), tensor.get_dtype())
        return found

    def read(self, name: str) -> np.ndarray:
        """Reads one tensor. Its file is closed again, which releases the mapped pages."""
        path, key, *_ = self._found[name]
        with opened(path) as file:
            tensor = file.get_tensor(key)
        if name not in self._merged:
            return tensor
        update = np.matmul(*self._merged[name])
        return tensor + (update.T if self._family.is_transposed else update)

    def stored(self, link: TensorMapping, dtype: Any) -> StoredWeight:
        """Returns a parameter without reading it yet."""
        read = functools.partial(link.join, self.read, dtype)
        return StoredWeight(link.shape, dtype, read, (*self._source(link), bool(self._merged)))

    def quantized(self, link: TensorMapping, format: str) -> list[StoredWeight]:
        """Returns the codes and scales of a matrix, which are computed when one of them is read."""
        unread: dict[int, np.ndarray] = {}
        self._to_quantize += math.prod(link.shape)

        def read(part: int) -> np.ndarray:
            if part not in unread:
                unread.update(enumerate(self._cached(link, format)))
            return unread.pop(part)

        source = *self._source(link), format
        return [
            StoredWeight(x.shape, x.dtype, functools.partial(read, part), source)
            for part, x in enumerate(quantization.shapes(link.shape, format))
        ]

    def _source(self, link: TensorMapping) -> tuple[str, ...]:
        return self._name, self._repository.revision, link.name

    def _cached(self, link: TensorMapping, format: str) -> quantized_cache.Parts:
        base = self._repository.base or self._repository
        # The digest of a folder only samples large files, so it can miss a change to one tensor.
        times = [x.stat().st_mtime_ns for x in base.weight_files()] if base.is_local else []
        version = f"{base.revision}, {times}, {quantization.version()}"
        name = f"{link.name}.{len(link.modules)}.{format}"
        return quantized_cache.get(base.name, name, version, lambda: self._quantize(link, format))

    def _quantize(self, link: TensorMapping, format: str) -> quantized_cache.Parts:
        with self._progress.showing() as show:

            def read(name: str) -> np.ndarray:
                show(min(self._quantized / self._to_quantize, 1))
                self._quantized += math.prod(self._found[name].shape)
                return self.read(name)

            return link.quantized(read, format)

    def check(self, wanted: dict[str, tuple[int, ...]]) -> None:
        """Raises a `ConfigError` unless the files hold exactly the tensors of the given shapes."""
        found = {name: (x.shape, x.dtype) for name, x in self._found.items()}
        head = "lm_head.weight"
        if head not in wanted and {head, self._embedding} <= found.keys():
            if not np.array_equal(self.read(head), self.read(self._embedding)):
                raise ConfigError(
                    f"pretrained={self._name!r} has tie_word_embeddings=True, but its {head} "
                    "differs from the embedding; set it to false in config.json"
                )
            del found[head]
        for name in sorted(wanted.keys() | found.keys()):
            shape, dtype = found.get(name, (None, "F32"))
            if shape != wanted.get(name):
                has = f"no tensor {name}" if shape is None else f"a tensor {name} of shape {shape}"
                needs = f"the shape {wanted[name]}" if name in wanted else "no such tensor"
                raise ConfigError(
                    f"pretrained={self._name!r} has {has}, but its config.json implies {needs}; "
                    "use a causal language model whose files belong together"
                )
            if dtype not in ("F32", "BF16", "F16"):
                raise ConfigError(
                    f"pretrained={self._name!r} stores {name} as {dtype}; use a version of the "
                    "model that is not quantized"
                )


@contextlib.contextmanager
def opened(path: pathlib.Path) -> Iterator[Any]:
    """Opens a safetensors file, and turns its errors into a `ConfigError`."""
    import safetensors

    try:
        with safetensors.safe_open(path, "numpy") as file:
            yield file
    except (OSError, safetensors.SafetensorError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); download it again") from error
