"""What the notebooks in colab/ are made of. `wheel_test.py` runs them."""

import ast

import jupytext
import pytest

import jaxdec
from tests import ROOT

SCRIPTS = sorted((ROOT / "colab").glob("*.py"))


def test_every_notebook_has_a_script():
    notebooks = SCRIPTS[0].parent.glob("*.ipynb")
    assert sorted(path.stem for path in notebooks) == [path.stem for path in SCRIPTS]


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_notebooks_use_public_names_alone(script):
    used = set()
    for node in ast.walk(ast.parse(script.read_text())):
        if isinstance(node, ast.ImportFrom):
            assert node.module.partition(".")[0] != "jaxdec"
        elif isinstance(node, ast.Import):
            assert not any(alias.name.startswith("jaxdec.") for alias in node.names)
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) == "jaxdec":
            used.add(node.attr)
    assert used
    assert used <= set(jaxdec.__all__)


def test_notebooks_install_jaxdec_alike():
    cells = [jupytext.read(script).cells for script in SCRIPTS]
    (install,) = {notebook[1].source for notebook in cells}
    assert install.startswith('SOURCE = "jaxdec"  # @param')
