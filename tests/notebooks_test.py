"""What the notebooks in colab/ are made of. `wheel_test.py` runs them."""

import ast
import fnmatch
import subprocess
from unittest import mock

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
    ((_, install),) = {(notebook[1].source, notebook[2].source) for notebook in cells}
    assert install.startswith('SOURCE = ""  # @param')


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Runs the install cell in an empty folder, and returns what it asks a mock of pip for."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TPU_ACCELERATOR_TYPE", raising=False)
    cell = jupytext.read(SCRIPTS[0]).cells[2].source

    def run(source="", has=(), code=0):
        done = subprocess.CompletedProcess([], code, "", "pip's reason")
        with (
            mock.patch("subprocess.run", return_value=done) as pip,
            mock.patch("importlib.util.find_spec", lambda name: name in has),
            mock.patch("shutil.which", lambda name: name in has),
            mock.patch("glob.glob", lambda pattern: fnmatch.filter(has, pattern)),
        ):
            exec(cell.replace('SOURCE = ""', f"SOURCE = {source!r}"), {})
        return pip.call_args.args[0][-1]

    return run


def test_the_install_cell_finds_a_wheel_a_url_or_the_clone(install, tmp_path, monkeypatch):
    wheel = tmp_path / "jaxdec-1.0-py3-none-any.whl"
    wheel.touch()
    assert install() == install(wheel.name) == f"jaxdec @ {wheel.as_uri()}"
    assert install("git+file:///clone") == "jaxdec @ git+file:///clone"
    monkeypatch.chdir(ROOT / "colab")
    assert install() == install("..") == f"jaxdec @ {ROOT.resolve().as_uri()}"


@pytest.mark.parametrize("source", ["", "jaxdec", "jaxdec[tpu]", "missing.whl"])
def test_the_install_cell_never_installs_by_name(source, install):
    with pytest.raises(FileNotFoundError, match="upload a wheel"):
        install(source)


@pytest.mark.parametrize(
    ("has", "extra"),
    [
        (["nvidia-smi"], "cuda12"),
        (["nvidia-smi", "jax_cuda13_plugin"], "cuda13"),
        (["/dev/accel0"], "tpu"),
        (["/dev/vfio/0"], "tpu"),
    ],
)
def test_the_install_cell_chooses_the_accelerators_extra(has, extra, install):
    assert install("git+file:///clone", has) == f"jaxdec[{extra}] @ git+file:///clone"


def test_the_install_cell_stops_if_pip_fails(install):
    with pytest.raises(RuntimeError, match="pip's reason"):
        install("git+file:///clone", code=1)
