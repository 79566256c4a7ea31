"""Optimizers, meshes, local steps and callbacks give the same results over MPI as with spmd."""

import pickle

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdec
from jaxdec import topology
from tests.programs import host_methods, host_weights
from tests.programs.mpi_features import (
    CASES,
    FEW_BITS,
    MODEL,
    REFERENCED,
    TARGETS,
    TIMED,
    X,
    fit,
    outcome,
)
from tests.references import algorithms as reference
from tests.references import few_bits as few_bits_reference
from tests.references import local_steps as local_steps_reference
from tests.support import methods, runs
from tests.support.host_jobs import start

__all__ = ["start"]  # A fixture.

pytestmark = pytest.mark.slow


def train_over_mpi(start, folder, nodes, names):
    job = start(nodes, "tests.programs.mpi_features", str(folder), *names, devices=2)
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err
    first, *others = (pickle.loads((folder / f"{i}.pickle").read_bytes()) for i in range(nodes))
    np.testing.assert_equal(others, [first] * len(others))
    return first


def assert_close(found, expected, name):
    def check(path, x, y):
        np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-5, err_msg=f"{name} {path}")

    jax.tree.map_with_path(check, found, expected)


@pytest.mark.weekly("all")
@pytest.mark.parametrize(
    ("sharded", "outers"),
    [(["data parallel"], ["nesterov"]), (["FSDP", "data parallel"], REFERENCED)],
    ids=["some", "all"],
)
def test_four_nodes_match_spmd_on_two_devices_each_and_numpy_with_local_steps(
    sharded, outers, tmp_path, start
):
    found = train_over_mpi(start, tmp_path, 4, [*sharded, *outers, *FEW_BITS, "periodic methods"])
    for name in sharded:
        assert_close(found[name], outcome(fit(nodes=4, **CASES[name])), name)
    assert_local_steps_match_numpy({name: found[name] for name in outers})
    assert_a_users_periodic_methods_match_numpy(tmp_path / "periodic methods")
    pairs = topology.one_peer_exponential(4, symmetric=True).matrix
    for name, matrix in ("int2", pairs), ("int4", None):
        expected = few_bits_reference.descent(np.array([MODEL["a"]] * 4), TARGETS, 4, name, matrix)
        few_bits_reference.assert_close(found[name], expected)


def assert_a_users_periodic_methods_match_numpy(folder):
    for name in ("static", "traced", "outer"):
        mix = methods.Mixing(topology.by_name(host_methods.GRAPH, methods.NODES).matrix)
        if name == "outer":
            expected = methods.periodic_outer_models(mix, host_methods.STEPS, every=3, delay=1)
        else:
            expected = methods.des_loc_models(mix, host_methods.STEPS, **methods.PERIODS)
        result = jaxdec.load(folder / name, jnp.zeros(methods.SIZE))
        np.testing.assert_allclose(methods.models(result), expected, atol=1e-5, err_msg=name)
        in_vain = 4 * methods.SIZE * (name == "outer")  # A delayed exchange before the first one.
        assert result.history["bytes_sent_per_node"][host_methods.STEPS] == mix.sent + in_vain
    result = jaxdec.load(folder / "edges", jnp.zeros(methods.SIZE))
    expected = methods.remembered_models(host_methods.STEPS, starts_at_zero=True)
    np.testing.assert_allclose(methods.models(result), expected, atol=1e-5)


def assert_local_steps_match_numpy(outcomes):
    x = X[:24].reshape(4, 6, 8).astype(float)

    def inner(models, step):
        a, b = models.reshape(4, 2, 8, 8).swapaxes(0, 1)
        gradient = (x.mT @ (x @ (a + 2 * b) - x)).reshape(4, -1)
        return models - 0.004 * np.hstack([gradient, 2 * gradient])

    for name, found in outcomes.items():
        expected = local_steps_reference.trajectory(
            name,
            reference.mixing_matrices("one_peer_exponential", 4),
            np.tile(np.ravel(list(MODEL.values())), (4, 1)),
            inner,
            steps=21,
            every=4,
            rate=1.0 if name == "sparseloco" else 0.7,
            momentum={"nesterov": 0.75, "sparseloco": 0.9}.get(name, 0.5),
            keep=1 / 32,
            delay=REFERENCED[name].get("delay", 0),
            columns=np.split(np.arange(128), REFERENCED[name].get("fragments", 1)),
        )
        np.testing.assert_allclose(found, expected[-1], rtol=0, atol=1e-5, err_msg=name)


@pytest.mark.weekly("all")
@pytest.mark.parametrize(
    "compared",
    [
        ["callbacks", "local steps", "gossip momentum"],
        [name for name in CASES if name not in ("FSDP", "data parallel")],
    ],
    ids=["some", "all"],
)
def test_consecutive_runs_of_one_job(compared, tmp_path, start):
    names = ["host diverges", "async diverges", "host freezes", "async freezes"]
    names += [*compared, "resumed", "async", "weights", *TIMED]
    found = train_over_mpi(start, tmp_path, 2, names)
    assert all("is not finite" in found[name] for name in names[:2])
    assert all("the optimizer's state" in found[name] for name in names[2:4])
    for name in compared:
        expected = outcome(fit(nodes=2, lift="simulate", **CASES[name]))
        # Rounding differences grow over hundreds of steps, so only the first ones are compared.
        count = 2 if name == "local steps" else None
        assert_close(found[name][:count], expected[:count], name)
    np.testing.assert_equal(found["resumed"], found["local steps"])
    assert all(found[name] < 10**4 for name in TIMED)
    _, steps, model, _, best = found["async"]
    assert 8 <= steps < 10**6
    assert_close([best, model], [jaxdec.load(tmp_path / "async", MODEL).model] * 2, "async")
    assert_all_reduce_and_its_metrics_are_weighted(tmp_path / "weights")


def assert_all_reduce_and_its_metrics_are_weighted(folder):
    found, (y, counts) = jaxdec.load_arrays(folder), host_weights.DATA.values()
    assert found.params["value"] == pytest.approx(np.average(y, weights=counts))
    assert found.history["train/loss"][1] == pytest.approx(np.average(y**2, weights=counts))
    rounded = jaxdec.load_arrays(folder / "bfloat16")
    # The weighted gradients are −2 and −294. Both they and their sum are exact in bfloat16.
    assert rounded.params["value"] == pytest.approx(np.average(y, weights=counts))
    assert rounded.summary["bytes_sent_per_node"] == 2
    assert rounded.summary["eval/loss_nodes"] == [rounded.summary["eval/loss"]] * 2


def test_a_failed_callback_saves_asynchronous_threads_and_another_stops_them(tmp_path):
    fields = dict(nodes=2, engine="async", steps=10**6, checkpoint_every=10**6, workdir=tmp_path)
    with pytest.raises(ZeroDivisionError):
        fit(**fields, callbacks=[lambda progress: 1 / 0])
    saved = jaxdec.load(tmp_path, MODEL).summary["steps"]
    result = fit(**fields, **CASES["callbacks"])
    assert 4 <= saved < result.summary["steps"] < 10**6
    assert max(result.history["train/at"].values()) > 0
