"""Tests epochs, callbacks, Ctrl-C, graph objects and all-reduce against plain loops."""

import functools
import pickle
import signal
import sys

import jax
import networkx as nx
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.loop import callbacks
from jaxdec.loop.callbacks import Progress
from jaxdec.loop.reporting import callback_runner
from tests.support import runs
from tests.support.cluster import Cluster
from tests.support.scalar_problem import TARGETS, ZERO, fit, loss

STOPPING = [jaxdec.EarlyStopping(patience=3), jaxdec.KeepBest()]


def assert_stopped_early(result):
    assert (result.summary["steps"], result.best.summary["steps"]) == (12, 6)
    np.testing.assert_allclose([result.model, result.best.model], 2 - 2 * 0.9 ** np.r_[12, 6], 1e-5)
    assert result.best.summary["eval/loss"] == min(result.history["eval/loss"].values())


@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_callbacks_see_the_mean_model_and_stop_early(lift, capsys):
    seen = {}
    result = fit(lift=lift, callbacks=[*STOPPING, lambda p: seen.setdefault(p.step, p.model)])
    assert_stopped_early(pickle.loads(pickle.dumps(result)))
    np.testing.assert_allclose([*seen.values()], 2 - 2 * 0.9 ** np.arange(2, 13, 2), 1e-5)
    assert capsys.readouterr() == ("", "")


@pytest.mark.slow
@pytest.mark.parametrize("step", [6, 12])
def test_a_callback_that_raises_loses_no_training(step, tmp_path):
    with pytest.raises(ZeroDivisionError):
        fit(callbacks=[lambda p: 1 / (p.step - step), *STOPPING], workdir=tmp_path)
    seen = []
    assert_stopped_early(
        fit(callbacks=[lambda p: seen.append(p.step), *STOPPING], workdir=tmp_path)
    )
    assert seen[0] == step
    assert_stopped_early(jaxdec.load(tmp_path, ZERO))


@pytest.mark.parametrize(
    ("values", "options", "stops"),
    [
        ([3, 2, 2, 2], {}, True),
        ([3, 4, 2, 2], {}, False),
        ([3, 2.9, 2.8], dict(min_delta=0.5), True),
        ([1, 2, 3], dict(mode="max"), False),
        ([1, np.nan, np.nan], {}, True),
        ([np.nan, 1, 2], {}, False),
    ],
)
def test_patience_counts_evaluations_without_improvement(values, options, stops):
    history = {name: dict(enumerate(values)) for name in ("eval/loss", "consensus_distance")}
    progress = Progress(len(values), history, None)
    jaxdec.EarlyStopping(patience=2, **options)(progress)
    assert progress.stops == stops


def test_callbacks_read_each_record_a_few_times_at_most(monkeypatch):
    records, steps = [], []
    comparable, after = callback_runner.comparable, callbacks._steps_after
    monkeypatch.setattr(callback_runner, "comparable", lambda x: records.append(x) or comparable(x))
    monkeypatch.setattr(callbacks, "_steps_after", lambda *x: steps.extend(after(*x)) or after(*x))
    fit(steps=50, log_every=1, eval_every=1, callbacks=[jaxdec.KeepBest()])
    assert len(records) == 2 * 50
    assert len(steps) <= 4 * 50


@pytest.mark.usefixtures("interruptible")
def test_ctrl_c_saves_before_it_raises(tmp_path):
    with pytest.raises(KeyboardInterrupt, match="saved step 5"):
        fit(
            callbacks=[lambda p: p.step == 4 and signal.raise_signal(signal.SIGINT)],
            workdir=tmp_path,
        )
    assert jaxdec.load_arrays(tmp_path).step == 5
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert runs.untimed(fit(workdir=tmp_path).history) == runs.untimed(fit().history)


ON_HOSTS = """
import os, sys, time, jax, jaxdec, optax
jaxdec.initialize()
from tests.loop.loop_control_test import *

def interfere(progress):
    if jax.process_index() == 1:
        float(progress.model)
        if (sys.argv[1], progress.step) == ("raise", 2):
            raise ZeroDivisionError
        if (sys.argv[1], progress.step) == ("kill", 10):
            while not os.path.exists("run/checkpoints/8"):
                time.sleep(0.05)
            os.kill(os.getpid(), 9)

fit = functools.partial(fit, lift="mesh", verbose=True, steps=None, epochs=6, checkpoint_every=8)
assert_stopped_early(fit(callbacks=[interfere, *STOPPING], workdir="run"))
variants = {
    "wild": dict(optimizer=optax.sgd(1e9)),
    "short": dict(algorithm="allreduce", callbacks=[lambda _: jax.process_index() == 1]),
}
study = jaxdec.compare(**fit.keywords, variants=variants, seeds=1)
assert study.results["wild"] == [None] and study.results["short"][0].summary["steps"] == 2
assert study.outcomes["short"][0].config.steps == 21
study.results["short"][0].export("exported")
"""


@pytest.mark.weekly(reason="repeats the tests above on two hosts")
@pytest.mark.release
@pytest.mark.hosts
def test_two_hosts_stop_early_across_a_failed_callback_and_a_kill(tmp_path):
    with Cluster(2, shared=[tmp_path]) as cluster:
        start = functools.partial(
            cluster.start_pods, sys.executable, "-c", ON_HOSTS, devices=2, cwd=tmp_path
        )
        for action, codes, saved in (("raise", (1, 1), 2), ("kill", (1, -9), 8), ("", (0, 0), 12)):
            for pod, code in zip(start(action), codes, strict=True):
                pod.finish(code)
            assert jaxdec.load_arrays(tmp_path / "run").step == saved
    exported = ocp.StandardCheckpointer().restore(tmp_path / "exported", {"value": ZERO})
    np.testing.assert_allclose(exported["value"], 2 - 2 * 0.9**2, 1e-5)


class Loader:
    def __len__(self):
        return 3

    def __iter__(self):
        return iter(np.ones((3, 8), np.float32))


@pytest.mark.parametrize(
    ("options", "steps"),
    [({}, 7), (dict(train=np.ones(42, np.float32)), 11), (dict(train=Loader()), 6)],
)
def test_epochs_count_the_examples_of_all_nodes(options, steps):
    assert fit(steps=None, epochs=2, **options).summary["steps"] == steps


@pytest.mark.parametrize("options", [{}, dict(lift="mesh", accumulate=2), dict(vmapped=False)])
def test_a_loss_receives_the_step(options):
    result = fit(
        loss=lambda w, batch, step: (w * step, {"at": step}), steps=4, log_every=1, **options
    )
    assert result.history["train/at"] == {1: 0, 2: 1, 3: 2, 4: 3}
    assert result.history["eval/at"] == {2: 2, 4: 4}
    np.testing.assert_allclose(result.model, -0.1 * (0 + 1 + 2 + 3), 1e-6)


def test_a_step_with_a_default_keeps_it():
    np.testing.assert_allclose(fit(loss=lambda w, _, step=0.5: w * step, steps=2).model, -0.1, 1e-6)


PATH = np.array([[2, 1, 0, 0], [1, 1, 1, 0], [0, 1, 1, 1], [0, 0, 1, 2]]) / 3


@pytest.mark.parametrize(
    "graph", [PATH, PATH.tolist(), nx.path_graph(4), jaxdec.topology.from_matrices(PATH)]
)
def test_a_graph_object_mixes_with_its_matrix(graph):
    result, x = fit(topology=graph, nodes=None, steps=4), np.zeros(4)
    for _ in range(4):
        x = PATH @ x - 0.1 * (x - TARGETS)
    np.testing.assert_allclose([result.node(i) for i in range(4)], x, 1e-5)


def test_the_workdir_keeps_the_graph(tmp_path):
    fit(topology=PATH, steps=2, workdir=tmp_path)
    saved = jaxdec.load_arrays(tmp_path).config["topology"]["graph"]
    np.testing.assert_allclose(jaxdec.topology.serialization.from_json(saved).matrix(0), PATH)
    with pytest.raises(ConfigError, match=r"holds another run, with topology\.graph"):
        fit(topology=(PATH + np.eye(4)) / 2, steps=2, workdir=tmp_path)


@pytest.mark.weekly("lbfgs-simulate", "adam-mesh", "polyak-mesh", "multisteps-mesh")
@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
@pytest.mark.parametrize(
    "tx",
    [
        optax.chain(optax.clip_by_global_norm(1.8), optax.adam(0.1)),
        optax.polyak_sgd(),
        optax.MultiSteps(optax.lion(0.1), 2),
        optax.lbfgs(),
    ],
    ids=["adam", "polyak", "multisteps", "lbfgs"],
)
def test_allreduce_equals_a_plain_loop_on_the_pooled_batch(tx, lift):
    def pooled(w):
        return (TARGETS * (w - TARGETS) ** 2).sum() / 2 / TARGETS.sum()

    @jax.jit
    def step(w, state):
        value, grad = jax.value_and_grad(pooled)(w)
        update, state = tx.update(grad, state, w, value=value, grad=grad, value_fn=pooled)
        return w + update, state

    expected, _ = step(*step(ZERO, tx.init(ZERO)))
    result = fit(
        loss=lambda w, batch: (loss(w, batch), {"weight": batch.sum()}),
        optimizer=tx,
        algorithm="allreduce",
        steps=2,
        lift=lift,
    )
    np.testing.assert_allclose([result.node(i) for i in range(4)], expected, 1e-5)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (dict(epochs=1), "epochs=1 and steps=20 conflict"),
        (dict(epochs=0, steps=None), "epochs=0 must be a positive number"),
        (dict(epochs=1, steps=None, train=iter(())), "needs the length of train"),
        (dict(topology=np.ones((4, 4))), "is not stochastic"),
        (dict(topology=jaxdec.topology.ring), "pass a name, a Topology"),
        (dict(topology=nx.path_graph(3)), "topology has 3 nodes, but nodes=4"),
        (dict(algorithm="dmsgd", optimizer="dsgd"), "name two algorithms"),
        (dict(algorithm="allreduce", optimizer=lambda gossip: 0), "needs an optax transform"),
        (dict(callbacks=[jaxdec.KeepBest]), "must be a list of functions"),
        (dict(callbacks=[jaxdec.KeepBest("val/loss")]), "did you mean eval/loss"),
    ],
)
def test_invalid_arguments(options, message):
    with pytest.raises(ConfigError, match=message):
        fit(**options)
