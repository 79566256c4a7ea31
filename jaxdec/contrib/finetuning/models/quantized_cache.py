"""Keeps quantized matrices on disk, beside the cache of the Hugging Face Hub."""

import contextlib
import hashlib
import pathlib
import tempfile
import zipfile
from collections.abc import Callable

import jax.numpy as jnp
import numpy as np

from jaxdec.errors import warn

Parts = tuple[np.ndarray, np.ndarray]  # The codes and the scales.


def folder() -> pathlib.Path:
    """Returns the cache's folder, which follows $HF_HOME and $HF_ASSETS_CACHE."""
    from huggingface_hub import constants

    return pathlib.Path(constants.HF_ASSETS_CACHE, "jaxdec", "quantized")


def get(model: str, name: str, version: str, compute: Callable[[], Parts]) -> Parts:
    """Returns a quantized parameter from the cache, or computes and stores it.

    Args:
      model: The model's name on the Hub, or its folder.
      name: Identifies the parameter and its format within the model.
      version: Changes whenever the result would. Another version replaces the entry.
      compute: Quantizes the parameter.
    """
    digest = hashlib.sha256(model.encode(errors="replace")).hexdigest()[:8]
    entry = folder() / f"{pathlib.PurePath(model).name}-{digest}" / f"{name}.npz"
    if (found := _load(entry, version)) is None:
        found = compute()
        _save(entry, version, found)
    return found


def _load(entry: pathlib.Path, version: str) -> Parts | None:
    """Returns an entry's content, or None if it is missing, outdated or fails its checksum."""
    damage = OSError, ValueError, KeyError, EOFError, NotImplementedError, zipfile.BadZipFile
    with contextlib.suppress(*damage), open(entry, "rb") as file, np.load(file) as arrays:
        if arrays["version"] == version:
            return arrays["codes"], arrays["scales"].view(jnp.bfloat16)
    return None


def _save(entry: pathlib.Path, version: str, parts: Parts) -> None:
    codes, scales = parts
    try:
        entry.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="incomplete.", dir=entry.parent) as private:
            partial = pathlib.Path(private, entry.name)
            np.savez(partial, version=version, codes=codes, scales=scales.view(np.uint16))
            partial.replace(entry)
    except OSError as error:
        warn(
            f"the quantized weights cannot be cached in {folder()} ({error.strerror}), so the next "
            "start computes them again; set HF_ASSETS_CACHE to a folder with room"
        )
