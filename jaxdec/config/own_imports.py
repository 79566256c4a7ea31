"""Lets a config file import the modules beside it. This module does not import JAX."""

import ast
import functools
import importlib.util
import os
import pathlib
import sys

from jaxdec.errors import ConfigError

_appended: set[str] = set()  # The folders of config files that `allow` has put on `sys.path`.
is_command = False  # The command line sets this.


def allow_current_folder() -> None:
    """Lets the config files of a command import from the current folder, as `python -m` does.

    This waits until such a file is executed, because the folder may be a stranger's workdir.
    """
    if is_command and not sys.flags.safe_path and os.getcwd() not in sys.path[:1]:
        sys.path.insert(0, os.getcwd())


def allow(config_file: str | os.PathLike[str]) -> None:
    """Appends the file's folder to `sys.path`, where it cannot hide an installed package.

    The folders of earlier config files move behind it. Their modules are forgotten if this folder
    has one of the same name, so that each config gets its own.
    """
    if sys.flags.safe_path:
        return
    folder = _folder(config_file)
    earlier = [each for each in sys.path if each in _appended and each != folder]
    for name in _modules_in(folder) & sys.modules.keys():
        if _found_in(name) in earlier:
            for loaded in [each for each in sys.modules if each.partition(".")[0] == name]:
                del sys.modules[loaded]
    if folder not in sys.path:
        sys.path.append(folder)
        _appended.add(folder)
    sys.path[:] = [each for each in sys.path if each not in earlier] + earlier


def check_folders(config_file: str, source: str) -> None:
    """Refuses a config that imports the user's module of another folder in place of its own."""
    folder = _folder(config_file)
    for name in sorted(_imported_modules(source, folder)):
        if (found := _found_in(name)) in (None, folder):
            continue
        is_hidden = os.path.isfile(f"{folder}/{name}.py")
        is_hidden |= os.path.isfile(f"{folder}/{name}/__init__.py")
        if found in _appended or (is_hidden and not _is_installed(name, found)):
            raise ConfigError(
                f"{config_file} gets the module {name!r} from {found}, and not from its own "
                f"folder; rename one of the modules, or run in a new process in {folder}"
            )


def _folder(file: str | os.PathLike[str]) -> str:
    return str(pathlib.Path(file).expanduser().resolve().parent)


def _modules_in(folder: str) -> set[str]:
    """Returns the names that a folder may provide, which include those of its subfolders."""
    return {path.name.removesuffix(".py") for path in pathlib.Path(folder).glob("*")}


def _found_in(name: str) -> str | None:
    """Returns the folder from which `import name` gets its module, if there is one."""
    try:
        spec = importlib.util.find_spec(name)
    except ValueError:  # A module that was not imported from a file, such as `__main__`.
        return None
    if spec is None:
        return None
    places = [*(spec.submodule_search_locations or []), spec.origin if spec.has_location else None]
    return next((os.path.realpath(os.path.dirname(each)) for each in places if each), None)


def _is_installed(name: str, folder: str) -> bool:
    is_library = name == "jaxdec" or name in sys.stdlib_module_names
    return is_library or os.path.basename(folder) in ("site-packages", "dist-packages")


def _imported_modules(source: str, folder: str) -> set[str]:
    """Returns the top-level modules that a file imports, also through the files in `folder`."""
    names, sources = set[str](), list[str | bytes]([source])
    while sources:
        for name in _import_statements(sources.pop()) - names:
            names.add(name)
            if (path := pathlib.Path(folder, f"{name}.py")).is_file():
                sources.append(path.read_bytes())
    return names


@functools.lru_cache(256)
def _import_statements(source: str | bytes) -> set[str]:
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # Executing the file reports that.
        return set()
    names = [each.name for node in nodes if isinstance(node, ast.Import) for each in node.names]
    names += [x.module or "" for x in nodes if isinstance(x, ast.ImportFrom) and not x.level]
    return {name.partition(".")[0] for name in names}
