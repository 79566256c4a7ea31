"""Computes digests of code as versions up to 0.11 did, with the docstrings inside definitions.

They hashed the text from `ast.unparse`. Early releases of Python 3.12 and 3.13 chose other quotes
for f-strings there, so a file has up to two digests.
"""

import ast
from collections.abc import Mapping
from typing import Any

from jaxdec.config import syntax, task, used_code


def of_file(source: str) -> set[str]:
    """Returns the digests that the index of a sweep may have for a file."""
    return {syntax.digest(parse(source)) for parse in _WHOLE}


def of_module(name: str, source: str) -> set[str | None]:
    """Returns the digests that modules.json may have for a module."""
    return {task.label({"file": name, "source": source}, parse) for parse in _MODULE}


def of_run(fields: Mapping[str, Any], modules: Mapping[str, str]) -> set[str | None]:
    """Returns the possible digests of the code that a run uses."""
    return {used_code.digest(fields, modules, parse) for parse in _RUN}


def of_task(fields: Mapping[str, Any], modules: Mapping[str, str]) -> dict[str, str | None]:
    """Returns the digests that the key of a sweep's run covers, with today's quotes."""
    if fields["task"]["source"] is None:
        return {}
    file = {"file": task.label(dict(fields["task"]), _without_first_docstring)}
    used = used_code.digest(fields, modules, _without_outer_docstrings)
    return file | {"modules": used} if modules else file


def _without_first_docstring(source: str) -> ast.Module:
    tree = ast.parse(source)
    return tree if ast.get_docstring(tree) is None else ast.Module(tree.body[1:], [])


def _without_outer_docstrings(source: str) -> ast.Module:
    return ast.Module([x for x in ast.parse(source).body if not syntax.is_docstring(x)], [])


class Name(ast.Name):
    """An f-string that `ast.unparse` writes as its `id`, and whose `parts` `ast.walk` visits.

    `ast.unparse` chooses how to write a node by the name of its class.
    """

    _fields = ("id", "parts")

    def __init__(self, text: str, parts: list[ast.expr]):
        self.id, self.parts = text, parts


class _EarlyQuotes(ast.NodeTransformer):
    """Chooses the quotes of each f-string without regard to those between its braces."""

    def visit_JoinedStr(self, node: ast.JoinedStr) -> ast.expr:
        fields = [x for x in node.values if isinstance(x, ast.FormattedValue)]
        blank = ast.FormattedValue(ast.Name("\0"), -1)
        text = ast.unparse(ast.JoinedStr([blank if x in fields else x for x in node.values]))
        for field in fields:
            field.value = self.visit(field.value)
            text = text.replace("{\0}", ast.unparse(field), 1)
        return Name(text, node.values)


def _with_both_quotes(parse: syntax.Parse) -> tuple[syntax.Parse, syntax.Parse]:
    return parse, lambda source: _EarlyQuotes().visit(parse(source))


_WHOLE = _with_both_quotes(ast.parse)
_MODULE = _with_both_quotes(_without_first_docstring)
_RUN = _with_both_quotes(_without_outer_docstrings)
