"""Writes a model's arrays to an Orbax checkpoint, a safetensors file or a Hugging Face folder."""

import importlib.util
import json
import pathlib
import tempfile
from typing import Any

import flax.linen as nn
import jax
import numpy as np
from flax import nnx
from jax.typing import DTypeLike
from ml_collections import ConfigDict

from jaxdec import data, storage
from jaxdec._lazy import lazy_imports
from jaxdec._typing import PyTree
from jaxdec.data.text import token_files
from jaxdec.errors import ConfigError, warn
from jaxdec.models import pure, stored_weights
from jaxdec.models.adapters.base import by_name, is_array, is_key
from jaxdec.storage import as_checkpoint_error, retried
from jaxdec.xla.platforms import host_device

with lazy_imports():
    import orbax.checkpoint as ocp

    from jaxdec.contrib.finetuning.models import publish

DESCRIPTION = "jaxdec.json"  # A file in an Orbax folder, or a key of a safetensors file's metadata.


def check_destination(
    out: storage.Path,
    format: str | None = None,
    dtype: DTypeLike | None = None,
    merge_onto: str | None = None,
) -> None:
    """Raises a `ConfigError` if `out` exists, an option is unknown, or a package is missing."""
    if any(option is not None for option in (format, dtype, merge_onto)):
        publish.check_options(format, dtype, merge_onto)
    if retried(f"looking for {out}", out.exists):
        raise ConfigError(f"{out} exists; choose another path")
    if format is None and out.suffix != ".safetensors":
        storage.check_holds_arrays(out, str(out))
    if out.suffix == ".safetensors" and importlib.util.find_spec("safetensors") is None:
        raise ConfigError(f"writing {out} needs safetensors: pip install 'jaxdec[safetensors]'")


def describe(config: ConfigDict, dataset: object) -> dict[str, Any] | None:
    """Says in plain data how to build a built-in model and its inputs. Returns None for others."""
    is_built_in = config.task.file is None and config.model.pretrained is None
    if not (is_built_in and isinstance(dataset, data.Dataset)):
        return None
    fields = {field: x for field, x in config.model.to_dict().items() if x is not None}
    return {
        "model": fields.pop("name"),
        "input_shape": list(map(int, dataset.input_shape)),
        "classes": int(dataset.classes),
        "arguments": fields,
        "dataset": config.data.name,
        "class_names": dataset.class_names,
        "preprocessing": dataset.preprocessing,
    }


def write(
    arrays: PyTree,
    out: storage.Path,
    *,
    fits_on_device: bool,
    description: dict[str, Any] | None = None,
) -> None:
    """Saves `arrays` to `out` without involving other processes.

    A path ending in ".safetensors" gives a safetensors file, and any other an Orbax checkpoint.
    Either includes the `description` from `describe`.

    If `fits_on_device` is true and the job has one process, the arrays are moved to a device before
    Orbax saves them. Orbax will then restore them as JAX arrays rather than NumPy arrays.
    """
    arrays = stored_weights.read_to_host(arrays)
    notes = {DESCRIPTION: json.dumps(description, indent=1)} if description else {}
    with as_checkpoint_error(f"writing {out}"):
        out.parent.mkdir(parents=True, exist_ok=True)
        if out.suffix == ".safetensors":
            _write_safetensors(_without_value_suffix(arrays), out, notes or None)
            return
        if empty := [name for name, x in by_name(arrays).items() if 0 in x.shape]:
            warn(
                f"Orbax cannot store empty arrays, so {out} has None for {', '.join(empty)}; a "
                ".safetensors file keeps them"
            )
            arrays = jax.tree.map(lambda x: None if 0 in x.shape else x, arrays)
        if jax.process_count() > 1:  # Orbax rejects process-local JAX arrays there.
            arrays = jax.tree.map(_as_numpy, arrays)
        elif fits_on_device:
            arrays = jax.device_put(arrays, _portable_sharding())
        alone = ocp.options.MultiprocessingOptions(active_processes={0})
        with ocp.StandardCheckpointer(multiprocessing_options=alone) as checkpointer:
            checkpointer.save(
                storage.strict(out), {"value": arrays} if is_array(arrays) else arrays
            )
        for name, text in notes.items():
            storage.write_atomically(out / name, text.encode())


def _portable_sharding() -> jax.NamedSharding:
    """Returns a mesh of one device, of which Orbax records only the number, not the platform."""
    return jax.NamedSharding(jax.sharding.Mesh([host_device()], ("device",)), jax.P())


def token_folder(config: ConfigDict) -> pathlib.Path | None:
    """Returns the folder of the token files that a run trains on, if it has any."""
    fields = config.data
    if fields.name != token_files.NAME or fields.folder is None or fields.synthetic:
        return None
    return token_files.location(data.root(fields.data_dir), fields.folder).absolute()


def write_published(
    model: Any,
    out: storage.Path,
    format: str,
    dtype: DTypeLike | None,
    merge_onto: str | None = None,
    tokens: pathlib.Path | None = None,
) -> None:
    """Saves a language model to the folder `out`, in one of `publish.FORMATS`.

    `tokens` is the folder of the token files on which a model was trained from scratch.

    A local folder appears only when it is complete. In a bucket, its config is written last.
    """
    files = publish.files(model, format, dtype, merge_onto, tokens)

    def write_to(folder: storage.Path) -> None:
        for name, content in files:
            if not storage.is_remote(folder):
                (folder / name).parent.mkdir(exist_ok=True)
            if isinstance(content, bytes):
                storage.write_atomically(folder / name, content)
            else:
                _write_safetensors(content, folder / name, {"format": "pt"})

    with as_checkpoint_error(f"writing {out}"):
        if storage.is_remote(out):
            write_to(out)
            return
        out.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=out.parent) as private:
            partial = pathlib.Path(private, out.name)
            partial.mkdir()
            write_to(partial)
            partial.rename(out)


def ambiguous_paths(model: pure.Pure) -> dict[str, tuple[str, list[str]]]:
    """Returns {dotted path: (exported name, keys)} for the arrays whose paths would be misread.

    A reader of a checkpoint takes a dot for a level of nesting, and a final ".value" for the
    content of a Flax variable. Either can also be part of a name that the user chose.
    """
    arrays = pure.arrays(model.bind(model.params, model.statistics, model.frozen))
    leaves = zip(
        by_name(arrays),
        jax.tree.leaves_with_path(arrays),
        _without_value_suffix(arrays),
        strict=True,
    )
    found = {}
    for name, (path, _), own in leaves:
        keys = [jax.tree_util.keystr((key,), simple=True) for key in path] or [name]
        if keys != name.split(".") or own != name.removesuffix(".value"):
            found[name] = own, keys
    return found


def _without_value_suffix(arrays: PyTree) -> dict[str, Any]:
    """Returns the arrays by name, without the ".value" that a Flax variable adds to its path."""

    def is_box(x: Any) -> bool:
        return isinstance(x, nnx.Variable | nn.meta.AxisMetadata)

    def unbox(x: Any) -> Any:
        if not is_box(x):
            return x
        return jax.tree.leaves(x, lambda content: content is not x)[0]

    return by_name(jax.tree.map(unbox, arrays, is_leaf=is_box))


def _as_numpy(x: jax.Array) -> np.ndarray:
    return np.asarray(jax.random.key_data(x) if is_key(x) else x, order="C")


def _write_safetensors(
    arrays: dict[str, Any], out: storage.Path, metadata: dict[str, str] | None = None
) -> None:
    import safetensors.numpy

    named = {name: _as_numpy(x) for name, x in arrays.items()}
    # Serializing in memory would need two more copies of the model.
    with tempfile.TemporaryDirectory(dir=None if storage.is_remote(out) else out.parent) as folder:
        partial = pathlib.Path(folder, out.name)
        partial.touch()
        mode = partial.stat().st_mode  # Follows the umask, which safetensors ignores.
        try:
            safetensors.numpy.save_file(named, partial, metadata)
        except safetensors.SafetensorError as error:
            raise OSError(str(error)) from error
        if storage.is_remote(out):
            storage.write_atomically(out, partial.read_bytes())
        else:
            partial.chmod(mode)
            partial.replace(out)
