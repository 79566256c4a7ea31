"""Records the public names of a release: python -m tests.compat.record

Adds to `names.txt` what `__all__` lists in the public modules, with the members of the classes and
the parameters of the callables, and every flag. For 0.1.0 and 0.2.0, that file has all names.
"""

import ast
import importlib
import inspect
import pathlib
import re

from tests import ROOT

NAMES = pathlib.Path(__file__).with_name("names.txt")
PUBLIC = ("algorithms", "algorithms.outer", "analysis", "data", "errors", "gossip.wire", "models")
PUBLIC = ("jaxdec", *(f"jaxdec.{name}" for name in (*PUBLIC, "nodes", "testing", "topology")))


def parameters(function):
    """Returns a text such as "(a,b=,*,c=)", in which "=" marks an optional parameter."""
    arguments = function.args
    positional = [each.arg for each in (*arguments.posonlyargs, *arguments.args)]
    required = len(positional) - len(arguments.defaults)
    listed = [name + "=" * (i >= required) for i, name in enumerate(positional)]
    listed = [name for name in listed if name not in ("self", "cls")]
    if arguments.kwonlyargs:
        pairs = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
        listed += ["*", *(each.arg + "=" * (default is not None) for each, default in pairs)]
    return f"({','.join(listed)})"


def members(body, owner=""):
    for node in body:
        if isinstance(node, ast.FunctionDef):
            is_property = any(
                ast.unparse(each).endswith(("property", "setter")) for each in node.decorator_list
            )
            if node.name in ("__init__", "__call__") or not node.name.startswith("_"):
                yield owner + node.name + ("" if is_property else parameters(node))
        elif isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            yield owner + node.name
            yield from members(node.body, f"{owner}{node.name}.")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                for each in target.elts if isinstance(target, ast.Tuple) else [target]:
                    if not (name := getattr(each, "id", "_")).startswith("_"):
                        yield owner + name


def flags(source):
    """Returns the absl and argparse flags that a module defines, as "--name"."""
    return {
        f"--{name}"
        for name in re.findall(r'(?:DEFINE_\w+\(\s*"|add_argument\(\s*"--)(\w+)', source)
    }


def read():
    lines = (line.partition(":") for line in NAMES.read_text().splitlines())
    return {module: set(names.split()) for module, _, names in lines}


def public_names(module):
    """Yields the entries for everything in the module's `__all__`."""
    for name in module.__all__:
        yield name
        found = getattr(module, name)
        is_code = inspect.isfunction(found) or inspect.isclass(found)
        if is_code and found.__module__.startswith("jaxdec."):
            [definition] = ast.parse(inspect.getsource(found)).body
            definition.name = name
            yield from members([definition])


def main():
    recorded = read()
    for module in PUBLIC:
        recorded.setdefault(module, set()).update(public_names(importlib.import_module(module)))
    for path in ROOT.glob("jaxdec/tools/**/*.py"):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if found := flags(path.read_text()):
            recorded.setdefault(module, set()).update(found)
    lines = (" ".join([f"{module}:", *sorted(names)]) for module, names in sorted(recorded.items()))
    NAMES.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
