"""Tests how callbacks read single nodes, and log their own numbers."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import ConfigError
from tests.contrib.peers.conftest import hub  # noqa: F401
from tests.support import runs
from tests.support.cluster import Cluster
from tests.support.host_jobs import start  # noqa: F401
from tests.support.logged_nodes import assert_logged, fit, log_nodes, read

PROGRAM = "tests.programs.callbacks"


@pytest.mark.parametrize(
    "fields",
    [
        {},
        pytest.param(dict(lift="mesh", mesh={"model": 2}), marks=pytest.mark.slow),
        pytest.param(dict(clock={"method": "dpsgd"}), marks=pytest.mark.slow),
    ],
    ids=["simulated", "sharded", "clock"],
)
def test_callbacks_read_each_node(fields):
    assert_logged(fit(callbacks=[log_nodes], **fields).history)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*gradients")  # Threads may get unequal shares.
@pytest.mark.parametrize(
    "fields",
    [
        dict(engine="async", lift="auto"),
        dict(engine="async", clock={"method": "ad_psgd"}),
        dict(local_steps=2),
    ],
    ids=["threads", "ad_psgd", "local steps"],
)
def test_the_last_callback_sees_the_nodes_of_the_result(fields):
    result = fit(callbacks=[log_nodes], algorithm=None, **fields)
    for i in range(4):
        for name, value in read(result, i).items():
            assert result.summary[name] == value


@pytest.mark.slow
def test_a_module_and_its_optimizer_state_have_the_structure_of_the_result():
    seen = []
    result = fit(
        model=nnx.Sequential(
            nnx.BatchNorm(1, rngs=nnx.Rngs(0)), nnx.Dropout(0.1, rngs=nnx.Rngs(0))
        ),
        loss=lambda model, batch: ((model(batch[:, None]) - 1) ** 2).mean(),
        steps=2,
        callbacks=[lambda p: seen.append((nnx.state(p.node(-1)), p.optimizer_state(-1)))],
    )
    expected = nnx.state(result.node(3)), result.optimizer_state(3)
    assert jax.tree.all(jax.tree.map(lambda a, b: bool(jnp.all(a == b)), seen[0], expected))


@pytest.mark.slow
def test_logged_numbers_survive_a_resume_once_and_are_plotted(tmp_path, plots):
    def honest(progress):
        progress.log({"eval/honest_loss": jnp.bfloat16(abs(progress.step - 4))})

    def interrupt(progress):
        if progress.step == 4:
            raise ZeroDivisionError

    callbacks = [honest, jaxdec.KeepBest("eval/honest_loss")]
    with pytest.raises(ZeroDivisionError):
        fit(callbacks=[*callbacks, interrupt], workdir=tmp_path)
    fit(callbacks=callbacks, workdir=tmp_path)
    (tmp_path / "summary.json").unlink()  # As after a kill, so that step 6 is reported again.
    result = fit(callbacks=callbacks, workdir=tmp_path)
    logged = [x["step"] for x in runs.records(tmp_path) if "eval/honest_loss" in x]
    assert logged == [2, 4, 6]
    assert jaxdec.load_arrays(tmp_path).history["eval/honest_loss"] == {2: 2, 4: 0, 6: 2}
    assert "from_callbacks" not in result.history
    assert result.best.summary["steps"] == 4
    assert (tmp_path / "plots/logged_eval_honest_loss.png").exists()
    labels = [axes.get_ylabel() for axes in result.plot().axes]
    assert labels == ["loss", "consensus distance", "eval/honest_loss"]


@pytest.mark.slow
def test_compare_plots_and_tabulates_logged_numbers():
    def spread(progress):
        progress.log({"eval/spread": progress.node(3)["w"][0] - progress.node(1)["w"][0]})

    variants = {"ring": {}, "complete": dict(topology="complete")}
    fields = fit.keywords | dict(variants=variants, seeds=2, callbacks=[log_nodes, spread])
    study = jaxdec.compare(**fields)
    history = study.results["ring"][1].history
    assert_logged(history)
    spreads = [history["w/3"][6] - history["w/1"][6], 0]
    np.testing.assert_allclose([row["eval/spread"] for row in study.table], spreads, atol=1e-6)
    curve = study.plot(y="w/2").axes[0].lines[0].get_ydata()
    np.testing.assert_allclose(curve, list(history["w/2"].values()))


def test_mistakes_are_refused():
    kept = []

    def check(progress):
        kept.append(progress)
        for name in ("consensus_distance", "step", "train/x", "x_nodes", 3):
            with pytest.raises(ConfigError, match=f"cannot use the name {name!r}"):
                progress.log({name: 1.0})
        for value in ([1.0, 2.0], "1", None, 1j):
            with pytest.raises(ConfigError, match="one real number"):
                progress.log({"x": value})
        with pytest.raises(IndexError, match="has 4 nodes"):
            progress.node(4)

    fit(callbacks=[check], steps=2)
    with pytest.raises(ConfigError, match="inside the callback"):
        kept[0].node(0)


@pytest.mark.slow
def test_a_peer_reads_its_own_node(hub, monkeypatch):  # noqa: F811
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)
    fields = dict(engine="peers", nodes=1, local_steps=2, train=np.ones(8, np.float32))
    fields |= dict(algorithm=None, topology={}, lift="auto")
    result = fit(callbacks=[log_nodes], **fields)
    for name, value in read(result, 0).items():
        assert result.summary[name] == value != 0


@pytest.mark.hosts
def test_the_log_has_the_numbers_of_all_hosts(tmp_path):
    with Cluster(2, shared=[tmp_path]) as cluster:
        command = sys.executable, "-m", PROGRAM, "spmd"
        for pod in cluster.start_pods(*command, devices=2, cwd=tmp_path):
            pod.finish(0)


@pytest.mark.slow
def test_the_log_has_the_numbers_of_all_mpi_processes(start):  # noqa: F811
    job = start(4, PROGRAM, "host")
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err
    assert out.count("checked") == 4
