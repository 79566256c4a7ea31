"""Finds the statements of a config file and of its modules that can affect one run.

A statement is left out only if that is evident from the text: it registers an algorithm or a graph
that the run never names, or it calls nothing and defines names that no remaining statement reads.
"""

import ast
import functools
import hashlib
import pathlib
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from jaxdec import topology
from jaxdec.algorithms import outer, table
from jaxdec.config import factories, syntax

# Calling these while a module is imported changes nothing.
_PURE = {"dict", "tuple", "range", "partial", "cache", "dataclass", "field", "jit", "property"}
_PURE |= {"staticmethod", "classmethod", "logspace", "geomspace", "linspace"}
# With these, code can reach a definition or a registered function without naming it.
_REFLECTIVE = {"eval", "exec", "globals", "locals", "vars", "getattr", "getmembers", "modules"}
_REFLECTIVE |= {"__dict__", "__subclasses__", "__init_subclass__", "import_module", "__import__"}
_REFLECTIVE |= {"by_name", "NAMES", "TABLE"}
_HARMLESS = {*sys.stdlib_module_names, "jax", "jaxdec", "flax", "optax", "numpy", "networkx"}
# The config that a run saves has all that these functions set, whatever their decorators.
_OF_CONFIG = frozenset({"get_config", "sweep"})


class _Statement(NamedTuple):
    text: str  # Without comments and docstrings.
    defines: frozenset[str] | None  # None if it may have any effect.
    reads: frozenset[str]  # Names, attributes and strings.
    passes: frozenset[str]  # The names that it uses other than for one of their attributes.
    is_reflective: bool


def digest(fields: Mapping[str, Any], modules: Mapping[str, str] | None = None) -> str | None:
    """Returns a hash of the code that a run uses, or None if it uses none.

    Args:
      fields: The run's config, as nested dicts.
      modules: The source of each of the user's modules that its config file imports. With them,
        the hash also covers other packages that are imported only for their effects.
    """
    if fields["task"]["source"] is None:
        return None
    own = dict(sorted((modules or {}).items()))
    sources = fields["task"]["source"], *own.values()
    texts = _used(sources, frozenset(_roots(fields)), frozenset(own))
    if modules is not None:
        texts = texts + _plugins(sources, frozenset(own))
    return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:8] if texts else None


def label(fields: Mapping[str, Any]) -> str | None:
    """Returns the name of a config's file, with a hash of what the run uses of that file alone."""
    file, used = fields["task"]["file"], digest(fields)
    return file if used is None else f"{pathlib.Path(file or 'config.py').name} ({used})"


def registered_in_config(fields: Mapping[str, Any]) -> set[str]:
    """Returns the names of the algorithms and graphs of a config that are not built in."""
    # An algorithm may be registered under the name of an outer optimizer, such as "nesterov".
    methods = {fields["algorithm"]["name"]} | ({fields["outer"]["name"]} - {*outer.NAMES})
    methods -= {*table.BUILTIN, *factories.CUSTOM_ALGORITHMS}
    graphs = {fields["topology"]["name"], fields["topology"]["outer"]}
    return methods | (graphs - {*topology.BUILTIN, factories.CUSTOM, factories.FUNCTION, None})


def _roots(fields: Mapping[str, Any]) -> set[str]:
    names = registered_in_config(fields) | ({fields["topology"]["name"]} & topology.REPLACEABLE)
    task = {"task"} if fields["task"]["file"] else set()
    return {repr(name) for name in names} | task | _held_classes(fields)


def _held_classes(fields: Mapping[str, Any]) -> set[str]:
    """Returns the names of the classes among a config's values, and of the scopes around them."""
    values = fields.to_dict() if isinstance(fields, ConfigDict) else dict(fields)
    text = str(values | {"task": None})  # A saved config has the same text in place of a class.
    return {x for name in re.findall(r"<(?:class|enum) '(.+?)'>", text) for x in name.split(".")}


@functools.lru_cache(256)
def _used(sources: Sequence[str], roots: frozenset[str], modules: frozenset[str]) -> list[str]:
    statements = [x for source in sources for x in _statements(source)]
    module_names = {name.rpartition(".")[2] for name in modules}
    imports = [x for x in statements if x.text.startswith(("import ", "from "))]
    for each in imports:  # A module may be imported under another name.
        if {name.rpartition(".")[2] for name in each.reads} & module_names:
            module_names |= each.defines or set()
    names, used = set(roots), set[_Statement]()
    while new := {x for x in statements if x.defines is None or x.defines & names} - used:
        if any(x.is_reflective or x.passes & module_names for x in new):
            names.update(*((x.defines or set()) - _OF_CONFIG for x in statements))
        used |= new
        names.update(*(x.reads for x in new))
    return [x.text for x in statements if x in used]


@functools.lru_cache(256)
def _plugins(sources: Sequence[str], modules: frozenset[str]) -> list[str]:
    """Returns the installed packages that are imported but never named, other than `_HARMLESS`."""
    nodes = [node for source in sources for node in ast.walk(ast.parse(source))]
    named = {x.id for x in nodes if isinstance(x, ast.Name)} | modules | _HARMLESS
    imports = [alias for x in nodes if isinstance(x, ast.Import) for alias in x.names]
    return sorted(x.name for x in imports if not {x.asname, x.name.partition(".")[0]} & named)


@functools.lru_cache(256)
def _statements(source: str) -> list[_Statement]:
    found = []
    for node in _one_name_per_import(syntax.parse(source).body):
        nodes, text = list(ast.walk(node)), ast.unparse(node)
        registers = any(_called(x) == "register" for x in nodes)
        if text.startswith("if __name__ == '__main__':"):
            continue
        reads = frozenset(_reads(nodes))
        bases = {x.value for x in nodes if isinstance(x, ast.Attribute)}
        passes = frozenset(x.id for x in nodes if isinstance(x, ast.Name) and x not in bases)
        # `model.eval()` is not the built-in function.
        is_reflective = bool(reads & _REFLECTIVE - ({"eval"} - passes))
        defines = _registered_name(node) if registers else _defines(node)
        if isinstance(node, ast.FunctionDef) and node.name in _OF_CONFIG and not registers:
            defines = frozenset({node.name})
        found.append(_Statement(text, defines, reads, passes, is_reflective))
    return found


def _one_name_per_import(body: Sequence[ast.stmt]) -> Iterator[ast.stmt]:
    for node in body:
        if isinstance(node, ast.Import):
            yield from (ast.Import([name]) for name in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (ast.ImportFrom(node.module, [name], node.level) for name in node.names)
        else:
            yield node


def _reads(nodes: Collection[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name):
                yield name
            case ast.Constant(value=str(text)):
                yield repr(text)


def _registered_name(node: ast.stmt) -> frozenset[str] | None:
    """Returns the quoted name in a statement like `algorithms.register("mine", mine)`."""
    match node:
        case ast.Expr(ast.Call(func=function, args=[ast.Constant(str(name)), *_]) as call):
            is_ours = ast.unparse(function).endswith(("algorithms.register", "topology.register"))
            if is_ours and all(map(_is_inert, ast.iter_child_nodes(call))):
                return frozenset({repr(name)})
    return None


def _defines(node: ast.stmt) -> frozenset[str] | None:
    """Returns the names that a statement binds, if that is all that it does."""
    if not _is_inert(node):
        return None
    match node:
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
            return frozenset({name})
        case ast.Import([alias]) | ast.ImportFrom(names=[alias]) if alias.name != "*":
            return frozenset({alias.asname or alias.name.partition(".")[0]})
        case ast.Assign() | ast.AnnAssign():
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            parts = [x for target in targets for x in ast.walk(target)]
            if not any(isinstance(x, ast.Attribute | ast.Subscript) for x in parts):
                return frozenset(x.id for x in parts if isinstance(x, ast.Name))
    return None


def _is_inert(node: ast.AST) -> bool:
    """Returns whether executing a node calls only pure functions. Function bodies do not run."""
    decorators = getattr(node, "decorator_list", [])
    calls = [_called(x) or ast.unparse(x).rpartition(".")[2] for x in decorators]
    if not _PURE.issuperset(calls + [x for x in [_called(node)] if x is not None]):
        return False
    if isinstance(node, ast.FunctionDef | ast.Lambda):
        return all(map(_is_inert, [node.args, *decorators]))
    return all(map(_is_inert, ast.iter_child_nodes(node)))


def _called(node: ast.AST) -> str | None:
    """Returns the last part of the function's name, if the node is a call."""
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else None
