"""The exported mean model loads in plain Flax and is the mean model."""

import flax.linen as nn
import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest
import safetensors.numpy
from flax import nnx

import jaxdec
from configs import quickstart
from jaxdec import data, models
from jaxdec.models.pure import arrays
from jaxdec.tools import export
from jaxdec.trainer.trainer import train_and_evaluate
from tests.support import runs


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    config = quickstart.get_config()
    short = {"steps": 12, "eval_every": 12, "batch_size": 32, "algorithm.learning_rate": 0.01}
    config.update_from_flattened_dict(short | {"model.name": "small_norm", "model.hidden": None})
    config.topology.name = "ring"
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(models.NAMES, "small_norm", runs.SmallNorm)
        yield folder, train_and_evaluate(config, folder)


@pytest.mark.slow
def test_the_mean_model_loads_without_jaxdecs_trainer(run, tmp_path, capsys):
    folder, summary = run
    assert export.main([str(folder), str(tmp_path / "out")]) == 0
    assert "mean model of step 12" in capsys.readouterr().out

    def make():
        return runs.SmallNorm((8, 8), 10, rngs=nnx.Rngs(0))

    graph, abstract = nnx.split(nnx.eval_shape(make))
    model = nnx.merge(graph, ocp.StandardCheckpointer().restore(tmp_path / "out", abstract))
    model.eval()
    test = data.load("digits").test.take(np.arange(360))
    accuracy = np.mean(np.argmax(model(test["inputs"]), axis=-1) == test["labels"])
    assert accuracy == pytest.approx(summary["eval/accuracy"], abs=1e-6)
    assert all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(nnx.state(model)))


@pytest.mark.slow
def test_bad_folders_are_named(run, tmp_path, capsys):
    folder, _ = run
    assert export.main([str(tmp_path / "none"), str(tmp_path / "out")]) == 2
    assert "holds no run" in capsys.readouterr().err
    (tmp_path / "there").mkdir()
    assert export.main([str(folder), str(tmp_path / "there")]) == 2
    assert "exists; choose another path" in capsys.readouterr().err


FITTED = {
    "first.kernel": (lambda rngs: runs.SmallNorm((4,), 2, rngs=rngs), lambda m, x: m(x).var()),
    "params.kernel": (nn.Dense(2), lambda m, x: m(x).var()),
    "0.kernel": (
        [{"kernel": np.eye(4, 2, dtype="f"), "bias": np.ones((), "f")}],
        lambda m, x: (x @ m[0]["kernel"] * m[0]["bias"]).var(),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FITTED)
def test_a_run_of_fit_is_exported_with_and_without_its_model(name, tmp_path):
    x = np.random.default_rng(0).normal(size=(128, 4)).astype("f")
    fields = {"nodes": 2, "steps": 1, "trainable": lambda path, _: "bias" not in path}
    result = jaxdec.fit(*FITTED[name], train=x, workdir=tmp_path / "run", **fields)
    expected = arrays(result.model)
    for suffix in ("", ".safetensors"):
        result.export(tmp_path / f"a{suffix}")
        assert export.main([str(tmp_path / "run"), str(tmp_path / f"b{suffix}")]) == 0
    for out in "ab":
        if out == "b" and isinstance(expected, list):  # A workdir only knows the paths.
            expected = {"0": expected[0]}
        restored = ocp.StandardCheckpointer().restore(tmp_path / out, expected)
        jax.tree.map(np.testing.assert_array_equal, restored, expected)
        tensors = safetensors.numpy.load_file(tmp_path / f"{out}.safetensors")
        assert name in tensors
        np.testing.assert_equal(jax.tree.leaves(tensors), jax.device_get(jax.tree.leaves(expected)))
