"""Refuses a config file whose run would not do what the file says."""

import ast
import sys
from collections.abc import Collection, Iterator

from ml_collections import ConfigDict, FieldReference

from jaxdec.config import fields, reads, task
from jaxdec.config.defaults import FIELDS
from jaxdec.errors import ConfigError, warn

# Their fields become arguments of a function, which refuses those that it does not take.
_PASSED_ON = ("algorithm.", "topology.", "outer.", "model.", "data.", "mesh.")


def read_fields(config: ConfigDict, found: reads.Reads) -> set[str]:
    """Returns the user's own fields that were read with the values that they have now."""
    own = fields.flat(config).keys() - set(FIELDS)
    return {x for x in own if (x.rpartition(".")[2], repr(config[x])) in found}


def check(
    config: ConfigDict, path: str, read: set[str], idle: Collection[str], given: Collection[str]
) -> None:
    """Checks the config of the file `path`, which has `read` some fields, and left others `idle`.

    Flags or a sweep have set the fields `given`. If the file has a task, the misplaced fields that
    are left for it to read go into `config.task.unread`.

    Raises:
      ConfigError: The task of an imported config or a setting would be lost.
    """
    # The file has read these before any override, which only a reference would follow.
    unused = [x for x in unused_fields(config, read - set(given)) if x in idle or x in given]
    if config.task.file is not None:
        lost = (x for x in unused if reads.is_misplaced(x) and not _is_applied(config, x))
        config.task.unread = tuple(x for x in lost if "." not in x) or None
        return
    for name in _bases(path, set()):
        if callable(getattr(sys.modules[name], "task", None)):
            raise ConfigError(
                f"{path} has no task, unlike the config that it imports; add `from {name} import "
                f"task`, or pass --config.task.file=None to train on {config.data.name}"
            )
    for name in unused:
        if name in read:
            raise ConfigError(
                f"config.{name}={config[name]!r} is set after {path} has run, so fields that it "
                "computed from the former value do not follow; compute them with get_ref"
            )
        if _is_applied(config, name):
            continue
        if reads.is_misplaced(name):
            raise reads.refusal(config, name, path)
        if meant := fields.similar(name, FIELDS):
            unread = f"nothing reads config.{name}={config[name]!r} of {path}"
            warn(f"{unread}; if you mean config.{meant[0]}, set that")


def unused_fields(config: ConfigDict, read: set[str]) -> list[str]:
    """Returns the user's own fields that are not `read`, and to which no reference leads."""
    flat = fields.flat(config)
    used = {x for x in flat if x in FIELDS or x.startswith(_PASSED_ON)} | read
    references = [flat[x] for x in used if isinstance(flat[x], FieldReference)]
    others = sorted(flat.keys() - used)
    return [x for x in others if not any(each.has_cycle({id(flat[x])}) for each in references)]


def _is_applied(config: ConfigDict, name: str) -> bool:
    """Returns whether a field of jaxdec with a similar name has the value of a user's field."""
    return any(config[field] == config[name] for field in fields.similar(name, FIELDS))


def _bases(path: str, seen: set[str]) -> Iterator[str]:
    """Yields the names of the config files that a config file imports, at any depth."""
    for node in ast.walk(ast.parse(task.read(path))):
        names = [each.name for each in node.names] if isinstance(node, ast.Import) else []
        if isinstance(node, ast.ImportFrom):
            names = [f"{node.module}", *(f"{node.module}.{each.name}" for each in node.names)]
        for base in sorted(set(names) - seen):
            seen.add(base)
            found = getattr(sys.modules.get(base), "__dict__", {})
            if "get_config" in found and str(found.get("__file__")).endswith(".py"):
                yield base
                yield from _bases(found["__file__"], seen)
