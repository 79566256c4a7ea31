"""Lets a config file import the modules beside it. This module does not import JAX."""

import os
import pathlib
import sys


def allow(config_file: str | os.PathLike[str]) -> None:
    """Appends the file's folder to `sys.path`, where it cannot hide an installed package."""
    folder = str(pathlib.Path(config_file).expanduser().resolve().parent)
    if not sys.flags.safe_path and folder not in sys.path:
        sys.path.append(folder)
