"""Records the public names of a release: python -m tests.compat.record CHECKOUT...

Adds every function, class, method and constant without a leading underscore to `names.txt`, with
the parameters of the callables, and every flag. The source is parsed and not imported.
"""

import ast
import pathlib
import re
import sys

NAMES = pathlib.Path(__file__).with_name("names.txt")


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
                    name = getattr(each, "id", "_")
                    if name == "__all__":
                        yield from ast.literal_eval(node.value)
                    elif not name.startswith("_"):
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


def main(checkouts):
    recorded = read()
    for root in map(pathlib.Path, checkouts):
        for path in root.glob("jaxdec/**/*.py"):
            module = ".".join(path.relative_to(root).with_suffix("").parts)
            module = module.removesuffix(".__init__")
            if not module.startswith(("jaxdec._compat", "jaxdec._moved")):
                source = path.read_text()
                names = recorded.setdefault(module, set())
                names.update(members(ast.parse(source).body), flags(source))
    lines = (" ".join([f"{module}:", *sorted(names)]) for module, names in sorted(recorded.items()))
    NAMES.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
