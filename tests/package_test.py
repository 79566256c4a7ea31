"""Tests the package's exports, lazy imports and import structure."""

import ast
import inspect
import re
import subprocess
import sys
import types

import grimp
import networkx as nx
import pytest

import jaxdec
from tests import ROOT


def test_importing_the_package_alone_imports_no_jax():
    code = "import sys, jaxdec; jaxdec.default_config(); print('jax' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"


@pytest.mark.slow
def test_an_engine_is_imported_when_it_is_chosen():
    code = """
import sys
import jaxdec, numpy as np
from jaxdec import engines
def loaded(): return sorted(x for x in sys.modules if x.startswith("jaxdec.engines."))
print(loaded())
jaxdec.fit(np.ones(()), lambda w, x: w * x.sum(), train=np.ones(128), steps=1, verbose=False)
print(loaded())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["[]", "['jaxdec.engines.spmd']"]


@pytest.mark.slow
def test_an_ordinary_run_imports_nothing_from_contrib(tmp_path):
    code = """
import sys
import jaxdec, numpy as np
w, loss = {"w": np.ones(2, "f")}, lambda p, x: (x @ p["w"]).mean()
rows = np.ones((128, 2), "f")
for _ in range(2):  # The second call finds the finished run.
    jaxdec.fit(w, loss, train=rows, test=rows, steps=2, workdir="run", verbose=False)
jaxdec.load("run", w).export("model")
print([x for x in sys.modules if x.startswith("jaxdec.contrib")])
print(jaxdec.models.from_pretrained.__module__ in sys.modules)
"""
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["[]", "True"], done.stderr


@pytest.mark.slow
def test_nodes_and_the_transforms_import_only_the_documented_packages():
    code = """
import builtins, sys
def recording(name, names=None, *args, original=builtins.__import__, **kwargs):
    if (names or {}).get("__name__", "").startswith("jaxdec"):
        print(name.partition(".")[0])
    return original(name, names, *args, **kwargs)
builtins.__import__ = recording
import jax, jaxdec, optax
jax.config.update("jax_num_cpu_devices", 4)
nodes = jaxdec.Nodes(jaxdec.nodes.make_mesh(4), jaxdec.topology.ring(4), "int2")
jaxdec.algorithms.decentlam(jaxdec.Gossip(jaxdec.topology.ring(4)), 0.1)
tx, w = jaxdec.algorithms.decentralize(optax.sgd(0.1), nodes.gossip), jax.numpy.ones(4)
step = nodes.jit(lambda s, x: tx.update(x * s[0], s[1], s[0]))
nodes.mean(step(nodes.stack((w, tx.init(w))), w, phase=0))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    listed = re.search(r"These parts import only (.*?)\.", (ROOT / "docs/index.md").read_text())[1]
    imported = set(done.stdout.split()) - {"jaxdec", *sys.stdlib_module_names}
    assert imported == set(re.findall(r"`(\w+)`", listed))


def test_every_public_name_is_there_and_type_checkers_see_it():
    source = inspect.getsource(jaxdec)
    (guarded,) = (node for node in ast.parse(source).body if isinstance(node, ast.If))
    seen = {
        alias.name: node.module
        for node in guarded.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    assert seen.keys() | {"__version__"} == set(jaxdec.__all__)
    assert {name: home for name, home in seen.items() if home != "jaxdec"} == jaxdec._MODULES
    for name in jaxdec.__all__:
        assert getattr(jaxdec, name) is not None
        assert name in dir(jaxdec)


def test_submodules_are_attributes_and_nothing_else_is():
    for name in ("algorithms", "gossip", "errors", "wire"):
        assert isinstance(getattr(jaxdec, name), types.ModuleType)
    for name in ("algorithm", "_private"):
        with pytest.raises(AttributeError, match=f"has no attribute '{name}'"):
            getattr(jaxdec, name)


def test_there_are_no_import_cycles():
    """Imports inside functions and under TYPE_CHECKING count too."""
    imports = grimp.build_graph("jaxdec", cache_dir=None)
    modules = imports.modules - {"jaxdec"}  # Its exports are imported on first use.
    graph = nx.DiGraph({m: imports.find_modules_directly_imported_by(m) for m in modules})
    assert [cycle for cycle in nx.strongly_connected_components(graph) if len(cycle) > 1] == []


def test_no_test_file_imports_another():
    """Code that tests share belongs in tests/support."""
    for path in (ROOT / "tests").rglob("*.py"):  # The text also holds programs that tests start.
        imports = re.findall(r"(?:from|import) tests\b[\w., ]*(?:\([^)]*)?", path.read_text())
        assert set(re.findall(r"\w+_test\b", " ".join(imports))) <= {path.stem}, path


def test_the_citation_and_the_changelog_have_the_current_version():
    versions = re.findall(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
    is_unreleased = ".dev" in jaxdec.__version__
    assert versions[0] == ("Unreleased" if is_unreleased else jaxdec.__version__)
    assert f"\nversion: {versions[is_unreleased]}\n" in (ROOT / "CITATION.cff").read_text()
