"""Recipes: config files that are found by their names."""

import ast
import os
import pathlib

from jaxdec import errors

_PACKAGE = pathlib.Path(__file__).parents[2]


def folders() -> list[pathlib.Path]:
    """Where recipes are: configs/ of the current folder, then those that come with the package."""
    installed = _PACKAGE / "recipes"  # a copy of configs/, which the build makes
    ours = installed if installed.is_dir() else _PACKAGE.parent / "configs"
    return [pathlib.Path("configs"), ours]


def files() -> dict[str, pathlib.Path]:
    """The file of each recipe, by its name."""
    return {
        path.stem: path
        for folder in reversed(folders())
        for path in sorted(folder.glob("*.py"))
        if path.stem != "__init__"
    }


def find(config: str) -> str:
    """The config file that `--config=` means, and what it passes to `get_config` after a colon.

    >>> find("quickstart")
    'configs/quickstart.py'
    >>> find("imagenet_decentlam:16k")
    'configs/imagenet_decentlam.py:16k'

    Args:
      config: a file, or the name of a recipe.

    Raises:
      ValueError: neither is there.
    """
    config = os.path.expanduser(config)
    name, colon, argument = config.partition(":")
    if pathlib.Path(name).is_file():
        return config
    if name.endswith(".py"):
        raise ValueError(f"--config={name} is no config file")
    found = files()
    if name not in found:
        meant = [f"{name}.py"] if pathlib.Path(f"{name}.py").is_file() else []
        raise ValueError(
            f"--config={name} is no file and no recipe; {errors.suggestion(name, [*meant, *found])}"
        )
    return f"{found[name]}{colon}{argument}"


def title(path: pathlib.Path) -> str:
    """The first line of a recipe's docstring; nothing, of one that cannot be read."""
    try:
        docstring = ast.get_docstring(ast.parse(path.read_bytes()))
    except (SyntaxError, ValueError):
        return ""
    return (docstring or "").partition("\n")[0]
