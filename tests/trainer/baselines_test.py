"""The baseline algorithms and registered ones work in the trainer and in the commands."""

import re
import shutil

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.planning.audit import audit, targets
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.slow

GRAPHS = {"sgp": "random_directed", "relay_sgd": "binary_tree"}
GRAPHS |= dict.fromkeys(("exact_diffusion", "momentum_tracking", "dsgd_ac"), "ring")


def fit(**fields):
    """Node i has the constant gradient i, so the exact mean gradient of four nodes is 1.5."""
    train = jaxdec.each_node(lambda i: np.full(2, i, "f"))
    fields = {"nodes": 4, "batch_size": 8, "steps": 4, "test": np.ones(2, "f")} | fields
    return jaxdec.fit(np.zeros((2, 2), "f"), lambda w, x: w.sum() * x.mean(), train=train, **fields)


@pytest.mark.weekly("exact_diffusion", "momentum_tracking", "relay_sgd", "dsgd_ac")
@pytest.mark.parametrize("name", GRAPHS)
def test_a_sharded_run_resumes_bitwise_and_its_step_is_audited(name, tmp_path):
    fields = {
        "optimizer": name,
        "topology": GRAPHS[name],
        "schedule": "cosine",
        "mesh": {"model": 2},
    }
    whole = fit(**fields, checkpoint_every=2, workdir=tmp_path)
    (tmp_path / "summary.json").unlink()
    shutil.rmtree(tmp_path / "checkpoints" / "4")
    resumed = fit(**fields, checkpoint_every=2, workdir=tmp_path)
    np.testing.assert_array_equal(resumed.node(3), whole.node(3))
    config = jaxdec.default_config()
    config.nodes, config.algorithm.name, config.topology.name = 4, name, GRAPHS[name]
    assert audit(config, targets.find("cpu:4"), compares=False).phases[0].schedule is not None


def test_push_sum_reports_the_debiased_mean(tmp_path):
    sgp = {"name": "sgp", "momentum": 0.0, "learning_rate": 1.0}
    fields = {"algorithm": sgp, "topology": "random_directed"}
    result = fit(**fields, workdir=tmp_path)
    assert abs(np.mean([result.node(i) for i in range(4)]) + 6) > 0.01
    assert result.summary["eval/loss"] == pytest.approx(4 * -6)
    for mean in (result.model, fit(**fields).model, jaxdec.load_arrays(tmp_path).params["value"]):
        np.testing.assert_allclose(mean, -6, rtol=1e-6)
    resized = fit(**fields, nodes=2, batch_size=4, steps=5, restore=tmp_path)
    np.testing.assert_allclose(resized.model, -6.5, rtol=1e-6)
    own = fit(topology="random_directed", optimizer=optax.sgd(1))
    np.testing.assert_allclose(own.model, -6, rtol=1e-6)
    with pytest.raises(ConfigError, match="only column-stochastic"):
        fit(topology="random_directed", optimizer="dsgd")


def test_a_config_file_registers_an_algorithm_and_a_topology(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = re.search(
        r"# nesterov.py\n(.*?)```", (ROOT / "docs/your-algorithm.md").read_text(), re.S
    )[1]
    (tmp_path / "mine.py").write_text(source)
    train = ("train", "--config=mine.py", "--workdir=run", "--config.steps=2")
    for words in (
        train,
        ("sweep", "--config=mine.py", "--workdir=sweep", "--jobs=2"),
        ("audit", "--config=mine.py", "--target=cpu:8"),
    ):
        done = runs.call(*words)
        assert done.returncode == 0, done.stderr
    del jaxdec.algorithms.NAMES["nesterov"], jaxdec.topology.NAMES["wheel"]  # As in a new process.
    assert jaxdec.load("run").summary["algorithm"] == "nesterov"
    options = {"beta": 0.5, "learning_rate": 1.0}
    result = fit(optimizer="nesterov", algorithm=options, topology="wheel", steps=1)
    np.testing.assert_allclose(result.model, -1.5 * 1.5)
    (tmp_path / "mine.py").write_text(source.replace("nesterov=True", "nesterov=False"))
    assert "another experiment; changed: optimizer" in runs.call(*train).stderr
    with pytest.raises(ValueError, match="is built in"):
        jaxdec.algorithms.register("dsgd", jaxdec.algorithms.dmsgd)
