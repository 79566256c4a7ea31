"""Computes digests of code as versions up to 0.11 did, with the docstrings inside definitions."""

import ast
from collections.abc import Mapping
from typing import Any

from jaxdec.config import syntax, task, used_code


def of_file(source: str) -> str:
    """Returns the digest that the index of a sweep has for a file."""
    return syntax.digest(ast.parse(source))


def of_module(name: str, source: str) -> str | None:
    """Returns the digest that modules.json has for a module."""
    return task.label({"file": name, "source": source}, _without_first_docstring)


def of_run(fields: Mapping[str, Any], modules: Mapping[str, str]) -> str | None:
    """Returns the digest of the code that a run uses."""
    return used_code.digest(fields, modules, _without_outer_docstrings)


def of_task(fields: Mapping[str, Any], modules: Mapping[str, str]) -> dict[str, str | None]:
    """Returns the digests that the key of a sweep's run covers."""
    if (source := fields["task"]["source"]) is None:
        return {}
    file = {"file": of_module(fields["task"]["file"], source)}
    return file | {"modules": of_run(fields, modules)} if modules else file


def _without_first_docstring(source: str) -> ast.Module:
    tree = ast.parse(source)
    return tree if ast.get_docstring(tree) is None else ast.Module(tree.body[1:], [])


def _without_outer_docstrings(source: str) -> ast.Module:
    return ast.Module([x for x in ast.parse(source).body if not syntax.is_docstring(x)], [])
