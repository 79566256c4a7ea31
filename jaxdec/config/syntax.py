"""Parses and hashes code without its comments, docstrings and layout, which are never an edit."""

import ast
import hashlib


def parse(source: str) -> ast.Module:
    """Returns the syntax tree of a file, without the strings that stand alone as statements.

    >>> ast.unparse(parse("def f(): 'A docstring.'  # A comment.")).split()
    ['def', 'f():', 'pass']
    """
    tree = ast.parse(source)
    for node in ast.walk(tree):
        for field, block in ast.iter_fields(node):
            if isinstance(block, list) and any(map(is_docstring, block)):
                kept = [x for x in block if not is_docstring(x)]
                setattr(node, field, kept if kept or node is tree else [ast.Pass()])
    return tree


def digest(tree: ast.Module) -> str:
    """Returns a short hash of a syntax tree."""
    return hashlib.sha256(ast.unparse(tree).encode()).hexdigest()[:8]


def is_docstring(node: object) -> bool:
    """Returns whether a node is a string that stands alone as a statement."""
    match node:
        case ast.Expr(ast.Constant(str())):
            return True
    return False
