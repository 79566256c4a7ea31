"""The wheel alone, in an environment of its own: a recipe trains there, and the notebooks run."""

import json
import os
import re
import shutil
import venv

import jupytext
import pytest

from tests import ROOT
from tests.support import papers, runs
from tests.support.wheels import install, output_of, python, wheel

__all__ = ["python", "wheel"]  # Fixtures.

# tests/interop runs the notebook that needs PyTorch.
NOTEBOOKS = sorted({*(ROOT / "colab").glob("*.ipynb")} - {ROOT / "colab" / "fine_tuning.ipynb"})
IMPORTED = "import jaxdec; print(jaxdec.__file__)"


@pytest.fixture
def options(python, tmp_path):
    """Of a command: an empty folder, and the variables of a user who has activated `python`'s."""
    unset = ("JAX_DISABLE_MOST_OPTIMIZATIONS", "PYTHONPATH", "TPU_ACCELERATOR_TYPE", "XLA_FLAGS")
    variables = {name: value for name, value in os.environ.items() if name not in unset}
    variables["PATH"] = f"{python.parent}{os.pathsep}{variables['PATH']}"
    empty = tmp_path / "empty"
    empty.mkdir()
    return {"cwd": empty, "env": variables}


@pytest.mark.slow
@pytest.mark.weekly(
    "any_optimizer", "momentum_bias", "three_papers", "will_it_pay", "your_algorithm"
)
@pytest.mark.parametrize("notebook", NOTEBOOKS, ids=lambda path: path.stem)
@pytest.mark.release
def test_a_notebook_installs_an_uploaded_wheel_and_runs(notebook, wheel, python, options):
    shutil.copy(wheel, options["cwd"])
    copy = options["cwd"] / notebook.name
    text = notebook.read_text()
    if notebook.stem == "three_papers":  # A few steps of each paper's method, without baselines.
        text = text.replace(r"SETTING = \"cpu\"", r"SETTING = \"trial\"")
        text = text.replace("variants=variants", "variants=dict([variants.popitem()])")
    copy.write_text(text)
    options["env"]["TFDS_DATA_DIR"] = str(options["cwd"] / "data")
    output_of(python, "-m", "pytest", "--nbmake", f"--nbmake-timeout={runs.HANGS}", copy, **options)
    assert output_of(python, "-c", IMPORTED, **options).startswith(str(python.parent.parent))


@pytest.mark.slow
@pytest.mark.weekly(reason="repeats a case of notebooks_test with two real installations")
@pytest.mark.release
def test_the_install_cell_replaces_an_older_jax_and_asks_for_a_restart(tmp_path, options):
    """As on Colab. The packages come from pip's index."""
    venv.create(tmp_path / "old", symlinks=True, with_pip=True)
    python = tmp_path / "old" / "bin" / "python"
    options["env"]["PIP_COMPILE"] = "false"
    output_of(python, "-m", "pip", "install", "jax==0.7.2", "flax==0.11.2", **options)
    cell = jupytext.read(NOTEBOOKS[0]).cells[2].source
    # The cell finds the clone from the notebook's folder. It would choose a GPU's extra by PATH.
    in_clone = {"cwd": NOTEBOOKS[0].parent, "env": options["env"] | {"PATH": str(python.parent)}}
    with pytest.raises(AssertionError, match=r"but 0\.7\.2 is already imported; restart the"):
        output_of(python, "-c", f"import jax\n{cell}", **in_clone)
    readme = (ROOT / "README.md").read_text()
    program = re.search(r"## Train your own.*?```python\n(.*?)```", readme, flags=re.DOTALL)[1]
    said = output_of(python, "-c", f"import jax\n{cell}\n{program}", **options)
    assert "Installing" not in said
    assert float(said.split()[-1]) >= 0.94


@pytest.mark.slow
@pytest.mark.weekly(reason="CI validates each run of these sweeps, and trains each algorithm")
@pytest.mark.parametrize("recipe", papers.METHODS, ids=papers.tiny)
@pytest.mark.release
def test_a_tiny_sweep_needs_only_a_workdir(recipe, wheel, python, options):
    install(wheel, python)
    options["env"]["TFDS_DATA_DIR"] = str(options["cwd"] / "absent")
    flags = f"--config={papers.tiny(recipe)}", "--workdir=w"
    said = output_of(python.parent / "jaxdec", "sweep", *flags, **options)
    assert "test loss" in said
    assert ("synthetic" in said) == ("wmt14" in recipe)
    rows = list(map(json.loads, (options["cwd"] / "w/results.jsonl").read_text().splitlines()))
    assert len(rows) == papers.METHODS[recipe]
    for row in rows:
        assert (
            row["eval/loss"] < runs.records(options["cwd"] / "w" / row["workdir"])[0]["train/loss"]
        )
