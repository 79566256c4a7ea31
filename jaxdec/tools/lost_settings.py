"""Warns of what a config file says, but its run would not do."""

import ast
import contextlib
import sys
from collections.abc import Collection, Iterator
from typing import Any

from ml_collections import ConfigDict, FieldReference

from jaxdec.algorithms import table
from jaxdec.config import fields, task
from jaxdec.config.defaults import FIELDS
from jaxdec.errors import warn

# Their fields become arguments of a function, which refuses those that it does not take.
_PASSED_ON = ("algorithm.", "topology.", "outer.", "model.", "data.", "mesh.")


def warn_of_optimizer(before: dict[str, Any], config: ConfigDict, given: Collection[str]) -> None:
    """Warns if overrides have replaced the algorithm `before` by an all-reduce of another kind."""
    now, name = dict(config.get("algorithm", {})), before.get("name", "")
    is_chosen = now.get("optimizer") or "algorithm.momentum" in given
    if now.get("name") != "allreduce" or name == "allreduce" or is_chosen:
        return
    has_adam = name in table.NAMES and table.default_of(name, "b2") is not None
    wanted = table.counterpart(name, before) or ({"optimizer": "adamw"} if has_adam else {})
    for field, value in sorted(
        wanted.items() - (table.counterpart("allreduce", now) or {}).items()
    ):
        warn(
            f"algorithm.name='allreduce' trains with momentum SGD, unlike the config's {name}; for "
            f"its baseline pass --config.algorithm.{field}={value}, or set that field in add(...); "
            "algorithm.optimizer=momentum silences this warning"
        )


@contextlib.contextmanager
def recording_reads() -> Iterator[set[str]]:
    """Yields a set that collects the keys which the block reads from any `ConfigDict`."""
    keys: set[str] = set()
    plain = ConfigDict.__getitem__  # Attributes, `get`, `items` and `**` all call it.

    def recorded(self: ConfigDict, key: str) -> Any:
        keys.add(key)
        return plain(self, key)

    ConfigDict.__getitem__ = recorded
    try:
        yield keys
    finally:
        ConfigDict.__getitem__ = plain


def warn_of_file(
    config: ConfigDict, path: str, given: Collection[str], reads: Collection[str] = ()
) -> None:
    """Warns of what is lost because the config file `path`, which `reads` keys, has no task."""
    trees = dict(_with_bases("", path, set()))
    for name in trees:
        if callable(getattr(sys.modules.get(name), "task", None)):
            warn(
                f"{path} has no task, so it trains {config.model.name} on {config.data.name}; to "
                f"train the task of the config that it imports, add `from {name} import task`"
            )
            return
    nodes = [node for tree in trees.values() for node in ast.walk(tree)]
    loads = (x for x in nodes if isinstance(x, ast.Attribute) and isinstance(x.ctx, ast.Load))
    # A function of the file may run only later, and `get_ref("name").get()` is not recorded.
    attributes = {ast.unparse(x).partition(".")[2] for x in loads}
    keys = set(reads) | {x.value for x in nodes if isinstance(x, ast.Constant)}
    flat = fields.flat(config)
    read = {x for x in flat if x in attributes or x.rpartition(".")[2] in keys}
    # The file has read these before any override, which only a reference would follow.
    used = {x for x in flat if x in FIELDS or x.startswith(_PASSED_ON)} | (read - set(given))
    references = [flat[x] for x in used if isinstance(flat[x], FieldReference)]
    for name in sorted(flat.keys() - used):
        if any(each.has_cycle({id(flat[name])}) for each in references):  # One leads to it.
            continue
        value = config[name]
        if name in read:
            warn(
                f"config.{name}={value!r} is set after {path} has run, so fields that it computed "
                "from the former value do not follow; compute them with get_ref"
            )
        else:
            warn(f"nothing reads config.{name}={value!r} of {path}; {_remedy(name, value)}")


def _remedy(name: str, value: Any) -> str:
    if name == "epochs":
        return f"remove it, and set config.steps or pass --config.epochs={value}"
    if meant := fields.similar(name, FIELDS):
        return f"write config.{meant[0]} = {value!r}"
    return "remove it, or compute another field from it with get_ref"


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
