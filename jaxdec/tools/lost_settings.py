"""Refuses a config file whose run would not do what the file says."""

import ast
import sys
from collections.abc import Collection, Iterator

from ml_collections import ConfigDict, FieldReference

from jaxdec.config import fields, task
from jaxdec.config.defaults import FIELDS
from jaxdec.errors import ConfigError, warn

# Their fields become arguments of a function, which refuses those that it does not take.
_PASSED_ON = ("algorithm.", "topology.", "outer.", "model.", "data.", "mesh.")


def check(config: ConfigDict, path: str, given: Collection[str]) -> None:
    """Checks a config whose file `path` has no task. Flags or a sweep have set the fields `given`.

    Raises:
      ConfigError: The task of an imported config or a setting would be lost.
    """
    trees = dict(_with_bases("", path, set()))
    for name in trees:
        if callable(getattr(sys.modules.get(name), "task", None)):
            raise ConfigError(
                f"{path} has no task, unlike the config that it imports; add `from {name} import "
                f"task`, or pass --config.task.file=None to train on {config.data.name}"
            )
    if config.task.source is None:  # Otherwise a registered function may read any field.
        _check_own_fields(config, path, given, [x for y in trees.values() for x in ast.walk(y)])


def _check_own_fields(
    config: ConfigDict, path: str, given: Collection[str], code: Collection[ast.AST]
) -> None:
    loads = (x for x in code if isinstance(x, ast.Attribute) and isinstance(x.ctx, ast.Load))
    attributes = {ast.unparse(x).partition(".")[2] for x in loads}
    keys = {x.value for x in code if isinstance(x, ast.Constant)}
    flat = fields.flat(config)
    read = {x for x in flat if x in attributes or x.rpartition(".")[2] in keys}
    # The file has read these before any override, which only a reference would follow.
    used = {x for x in flat if x in FIELDS or x.startswith(_PASSED_ON)} | (read - set(given))
    references = [flat[x] for x in used if isinstance(flat[x], FieldReference)]
    for name in sorted(flat.keys() - used):
        if any(each.has_cycle({id(flat[name])}) for each in references):  # One leads to it.
            continue
        value, meant = config[name], fields.similar(name, FIELDS)
        unread = f"nothing reads config.{name}={value!r} of {path}"
        if name in read:
            raise ConfigError(
                f"config.{name}={value!r} is set after {path} has run, so fields that it computed "
                "from the former value do not follow; compute them with get_ref"
            )
        if name == "epochs":
            raise ConfigError(f"{unread}; remove it, and set config.steps or pass --config.epochs")
        if not meant or any(config[field] == value for field in meant):
            continue  # The field is the user's, or a module of theirs has applied it.
        if meant[0].endswith(f".{name}"):
            raise ConfigError(f"{unread}; write config.{meant[0]} = {value!r}, or rename it")
        warn(f"{unread}; if you mean config.{meant[0]}, set that")


def _with_bases(name: str, path: str, seen: set[str]) -> Iterator[tuple[str, ast.AST]]:
    """Yields the name and the code of a config file, and of the config files that it imports."""
    yield name, (tree := ast.parse(task.read(path)))
    for node in ast.walk(tree):
        names = [each.name for each in node.names] if isinstance(node, ast.Import) else []
        if isinstance(node, ast.ImportFrom):
            names = [f"{node.module}", *(f"{node.module}.{each.name}" for each in node.names)]
        for base in sorted(set(names) - seen):
            seen.add(base)
            found = getattr(sys.modules.get(base), "__dict__", {})
            if "get_config" in found and str(found.get("__file__")).endswith(".py"):
                yield from _with_bases(base, found["__file__"], seen)
