"""Finds recipes, which are config files that `--config` accepts by name."""

import ast
import os
import pathlib

from jaxdec import errors
from jaxdec.config import own_imports

_PACKAGE = pathlib.Path(__file__).parents[1]


def folders() -> list[pathlib.Path]:
    """Returns the folders to search for recipes: ./configs first, then the package's own."""
    installed = _PACKAGE / "recipes"  # The wheel contains a copy of configs/ here.
    ours = installed if installed.is_dir() else _PACKAGE.parent / "configs"
    return [pathlib.Path("configs"), ours]


def files() -> dict[str, pathlib.Path]:
    """Returns the path of each recipe, keyed by name."""
    return {
        path.stem: path
        for folder in reversed(folders())
        for path in sorted(folder.glob("*.py"))
        if path.stem not in ("__init__", "_derived", "_tiny", "_tuning")
    }


def is_workdir(config: str) -> bool:
    """Returns whether the value of `--config` is a workdir. A recipe of the same name comes first.

    >>> is_workdir("gs://bucket/run"), is_workdir("quickstart")
    (True, False)
    """
    has_run = os.path.isfile(os.path.join(os.path.expanduser(config), "config.json"))
    return "://" in config or (has_run and config.partition(":")[0] not in files())


def find(config: str) -> str:
    """Resolves the value of `--config` to a file path, keeping any `:argument` suffix.

    The file can then import the modules beside it.

    Args:
      config: The path of a config file or the name of a recipe.

    Raises:
      ValueError: No such file or recipe exists, or it has no variants.

    Examples:
      >>> find("quickstart")
      'configs/quickstart.py'
      >>> find("imagenet_decentlam:16k")
      'configs/imagenet_decentlam.py:16k'
    """
    config = os.path.expanduser(config)
    name, colon, argument = config.partition(":")
    if pathlib.Path(name).is_file():
        _check_variant(config, pathlib.Path(name))
        own_imports.allow(name)
        return config
    if name.endswith(".py"):
        raise ValueError(f"--config={name} does not exist; check the path")
    found = files()
    if name not in found:
        meant = [f"{name}.py"] if pathlib.Path(f"{name}.py").is_file() else []
        raise ValueError(
            f"--config={name} is no file, recipe or workdir; "
            f"{errors.suggestion(name, [*meant, *found])}"
        )
    _check_variant(config, found[name])
    own_imports.allow(found[name])
    return f"{found[name]}{colon}{argument}"


def _check_variant(config: str, path: pathlib.Path) -> None:
    """Raises a `ValueError` if `config` has an `:argument`, but the file's function takes none."""
    name, _, argument = config.partition(":")
    try:
        body = ast.parse(path.read_bytes()).body if argument else []
    except (SyntaxError, ValueError):  # Loading the file reports that.
        return
    for node in body:
        if isinstance(node, ast.FunctionDef) and node.name == "get_config":
            takes = node.args
            if not (takes.posonlyargs or takes.args or takes.vararg or node.decorator_list):
                raise ValueError(f"--config={config}: {name} has no variants; use --config={name}")


def title(path: pathlib.Path) -> str:
    """Returns the first line of a recipe's docstring, or "" if the file cannot be parsed."""
    try:
        docstring = ast.get_docstring(ast.parse(path.read_bytes()))
    except (SyntaxError, ValueError):
        return ""
    return (docstring or "").partition("\n")[0]
