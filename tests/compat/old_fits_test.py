"""Workdirs that `fit` of version 0.1.0 wrote resume and load, although their trees changed."""

import json
import pathlib
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdec
from jaxdec.workdir.array_names import named_leaves
from tests.workdirs.fit_0_1 import programs

pytestmark = pytest.mark.slow

OLD = pathlib.Path(programs.__file__).parent


def assert_has_old_parameters(result, name, tolerance):
    ours = named_leaves(result.params)
    for path, x in named_leaves(jaxdec.load_arrays(OLD / name).params).items():
        if not path.endswith(("mean", "var")):  # statistics, which 0.1.0 never updated
            np.testing.assert_allclose(np.float32(ours[path]), np.float32(x), atol=tolerance)


@pytest.mark.parametrize("name", programs.PROGRAMS)
def test_it_loads_and_resumes_to_where_it_ended(name, tmp_path, capsys):
    folder = shutil.copytree(OLD / name, tmp_path / name)
    make, forward, _ = programs.PROGRAMS[name]
    assert_has_old_parameters(jaxdec.load(folder, model=make()), name, 1e-6)

    (folder / "summary.json").unlink()
    shutil.rmtree(folder / "checkpoints/4")
    resumed = programs.fit(name, workdir=folder)
    assert "from the checkpoint of step 2" in capsys.readouterr().out
    tolerance = 1e-2 if name == "bfloat16" else 1e-5
    assert_has_old_parameters(resumed, name, tolerance)
    old = json.loads((OLD / name / "metrics.jsonl").read_text().splitlines()[0])
    assert resumed.history["train/loss"][4] == pytest.approx(old["train/loss"], rel=tolerance)

    loaded = jaxdec.load(folder, model=make())
    np.testing.assert_allclose(
        *(forward(x.model, programs.X) for x in (loaded, resumed)), atol=1e-6
    )
    if name == "bfloat16":
        assert all(
            x.dtype == jnp.bfloat16 for x in jax.tree.leaves((loaded.params, resumed.params))
        )


def test_a_run_with_more_nodes_starts_from_it():
    name = "nnx_container"
    result = programs.fit(name, restore=OLD / name, nodes=np.int64(4), steps=5)
    assert_has_old_parameters(result, name, 0.11)  # one step of Adam later
