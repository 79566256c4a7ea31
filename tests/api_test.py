"""The API reference is complete, and its examples are self-contained."""

import builtins
import doctest
import importlib
import inspect
import pkgutil
import re
import symtable
import textwrap

import pytest

import jaxdec
from jaxdec.config import recipes
from tests import ROOT

LISTED = re.findall(r"^::: (\S+)", (ROOT / "docs" / "api.md").read_text(), flags=re.MULTILINE)


def _documented():
    """Yields the functions and classes on the page, including those of listed modules."""
    for path in LISTED:
        found = pkgutil.resolve_name(path)
        if not inspect.ismodule(found):
            yield found
        elif hasattr(found, "__all__"):
            yield from (getattr(found, name) for name in found.__all__)
        else:
            public = (x for name, x in vars(found).items() if not name.startswith("_"))
            yield from (x for x in public if getattr(x, "__module__", None) == found.__name__)


DOCUMENTED = list(_documented())
FUNCTIONS = [each for each in DOCUMENTED if inspect.isfunction(each)]


def test_every_export_and_algorithm_is_listed():
    exports = [getattr(jaxdec, name) for name in jaxdec.__all__]
    exports += [getattr(jaxdec.algorithms, name) for name in jaxdec.algorithms.NAMES]
    assert [each for each in exports if callable(each) and each not in DOCUMENTED] == []


def test_every_public_module_is_imported_by_its_name():
    text = (ROOT / "docs" / "api.md").read_text().partition("its modules")[2].partition(".\n")[0]
    names = re.findall(r"`([\w.]+)`", text.partition(". ")[0])
    assert "wire" in names
    for name in names:
        module = importlib.import_module(f"jaxdec.{name}")
        assert all(hasattr(module, each) for each in module.__all__)


def test_the_manual_uses_only_public_names():
    pages = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("colab/*.py")]
    text = "\n".join(page.read_text() for page in pages).replace(".NAME(", "(")
    text = re.sub(r"^::: .*", "", text, flags=re.MULTILINE)
    used = set(re.findall(r"(?<![\w/.])jaxdec(?:\.[a-zA-Z]\w*)+", text))
    for module, names in re.findall(r"from (jaxdec\S*) import (.+)", text):
        used |= {f"{module}.{name.strip()}" for name in names.split(",")}

    def is_public(path):
        found = jaxdec
        for name in path.split(".")[1:]:
            if inspect.ismodule(found) and name not in found.__all__:
                return False
            found = getattr(found, name)
        return True

    used -= {"jaxdec.json"}  # A file of an export.
    used -= {"jaxdec.recipes", *(f"jaxdec.recipes.{name}" for name in recipes.files())}
    assert len(used) > 30
    assert sorted(path for path in used if not is_public(path)) == []


@pytest.mark.parametrize("function", FUNCTIONS)
def test_arguments_and_return_value_are_documented(function):
    doc, signature = inspect.getdoc(function), inspect.signature(function)
    described = re.findall(r"^ +\**(\w+):", doc.partition("Args:")[2], flags=re.MULTILINE)
    assert [name for name in signature.parameters if name not in described] == []
    assert "Returns:" in doc or signature.return_annotation in (None, "None")


@pytest.mark.parametrize("function", FUNCTIONS)
def test_example_defines_every_name_that_it_uses(function):
    """pytest runs the examples, but gives them the names of their module."""
    source = "".join(x.source for x in doctest.DocTestParser().get_examples(function.__doc__))
    assert source
    # In a function, exactly the names that the example never binds are global.
    scopes = symtable.symtable(f"def example():\n{textwrap.indent(source, ' ')}", "", "exec")
    scopes, missing = scopes.get_children(), set()
    for scope in scopes:
        scopes += scope.get_children()
        missing |= {x.get_name() for x in scope.get_symbols() if x.is_global()}
    assert missing - set(dir(builtins)) == set()
