"""Every feature trains in every placement as it does simulated, or is refused."""

import contextlib
import pickle

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.engines.asynchronous import trace
from jaxdec.run.build import build
from jaxdec.run.optimizer.own_optimizer import own_algorithm
from tests.programs import placements
from tests.support import replays
from tests.support.cluster import ROOT, Cluster

pytestmark = pytest.mark.hosts
UNSUPPORTED = {("FSDP", "async"), ("iterator", "async")}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("placements")
    source = dict(
        nodes=4, lift="simulate", workdir=folder / "source", callbacks=[jaxdec.KeepBest()]
    )
    jaxdec.fit(**placements.arguments(**source))
    return folder


@pytest.fixture(scope="module")
def simulated(folder):
    with contextlib.chdir(folder):
        return placements.train_all("simulated")


def _train_on_hosts(folder, placement):
    with Cluster(shared=[folder]) as cluster:
        cluster.environment["JAX_NUM_CPU_DEVICES"] = "2"
        cluster.mpirun(
            "python", "-m", "tests.programs.placements", folder, placement, cwd=ROOT
        ).finish()
    first, second = (pickle.loads(path.read_bytes()) for path in folder.glob(f"{placement}.*"))
    np.testing.assert_equal(first, second)  # Every process gets the result.
    return first


def _assert_close(found, expected, feature):
    assert isinstance(found, dict), (feature, found)
    for left, right in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(left, right, rtol=1e-5, atol=1e-5, err_msg=feature)


def _assert_replays(found, feature, folder):
    assert isinstance(found, dict), (feature, found)
    given = placements.arguments(**placements.FEATURES[feature]())
    if "workdir" in given:  # Without a workdir there is no trace.
        assert found["losses"][0] < given["loss"](given["model"], given["test"])
        return
    workdir = folder / "async" / feature
    (segment,) = map(trace.load, workdir.glob("trace_*.npz"))
    task = jaxdec.Task(
        given["model"], given["loss"], given["train"], trainable=given.get("trainable")
    )
    optimizer = given["optimizer"]
    own = None if isinstance(optimizer, str) else own_algorithm(optimizer, None)[1]
    assert replays.differences(build(trace.config_of(segment), task, own), [segment]) == [], feature
    saved = jaxdec.load(workdir, model=given["model"])
    np.testing.assert_equal(found["models"][1], placements.weights(saved.node(0)))


@pytest.mark.weekly("two hosts", "host", "async")
@pytest.mark.release
@pytest.mark.parametrize("placement", ["mesh", "two hosts", "host", "async"])
def test_features_combine_with_placements(placement, folder, simulated, monkeypatch):
    monkeypatch.chdir(folder)
    is_local = placement == "mesh"
    found = placements.train_all(placement) if is_local else _train_on_hosts(folder, placement)
    for feature in placements.FEATURES:
        if (feature, placement) in UNSUPPORTED:
            assert f"is not supported by engine={placement!r}" in found[feature]
        elif placement == "async":
            _assert_replays(found[feature], feature, folder)
        else:
            _assert_close(found[feature], simulated[feature], feature)
    assert found["restore"]["evaluated"][0] == pytest.approx(
        simulated["restore"]["evaluated"][0], rel=1e-5
    )
    assert found["restore"]["evaluated"][0][0] == 4  # The best model of the source.
    if placement == "two hosts":
        alone = placements.outcome(nodes=1, topology="complete")
        _assert_close(found["one node"], alone, "a node that spans both hosts")
