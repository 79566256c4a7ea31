"""On GPUs, asynchronous workers exchange flat messages, and each keeps only its own state."""

import os
import signal

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from configs import _tiny, adpsgd_imagenet
from jaxdec.engines.asynchronous import host_state, trace
from jaxdec.run.build import build
from jaxdec.trainer import arguments, trainer
from jaxdec.workdir import stored
from tests import ON_GPUS
from tests.support import gpus, mpi_jobs, replays, runs
from tests.support.card import Card
from tests.support.waiting import wait_until

N = 4
X = np.random.default_rng(0).normal(size=(32, 3)).astype(np.float32)
FIELDS = dict(engine="async", topology="ring", nodes=N, batch_size=8, train=X, deterministic=True)
FIELDS |= dict(optimizer=optax.sgd(0.1, momentum=0.9))


def model():
    rngs = nnx.Rngs(0)
    return nnx.Sequential(nnx.Linear(3, 5, rngs=rngs), nnx.BatchNorm(5, rngs=rngs))


def loss(model, x):
    return (jax.nn.tanh(model(x) - 1) ** 2).mean()


def built(**fields):
    request = arguments.parse(model(), loss, **FIELDS | fields)
    return build(request.config, request.task, request.optimizer)


@pytest.mark.slow
def test_models_in_host_memory_get_the_same_scores():
    run = built(test=X, recalibrate_batches=1)
    state, rng = run.program.initial_state(), np.random.default_rng(0)
    models = jax.tree.map(
        lambda x: np.float32(x + rng.random(x.shape)), (state.params, state.statistics)
    )
    expected = run.evaluator.create()(*models)
    found = run.with_program(processes=host_state.Threads()).evaluator.create()(*models)
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_allclose(found[name], value, rtol=1e-5, err_msg=name)


@pytest.mark.slow
@pytest.mark.gpu(cards=2)
def test_threads_stack_their_states_only_on_the_host_and_replay(monkeypatch, tmp_path):
    earlier = {id(x): x for x in jax.live_arrays()}  # They belong to other tests.

    def check(progress):
        assert not [x for x in jax.live_arrays() if x.shape == (N, 3, 5) and id(x) not in earlier]
        assert progress.node(1).layers[0].kernel.shape == (3, 5)
        progress.log({"checked": 1.0})

    if not ON_GPUS:
        trace.this_machine()  # It is cached, and later tests must not see the stand-in.
        Card(monkeypatch)
    first, second = tmp_path / "first", tmp_path / "second"
    restored = dict(steps=30, restore=str(first))
    for fields in dict(steps=2, workdir=first), restored | dict(workdir=second):
        result = jaxdec.fit(model(), loss, test=X, callbacks=[check], **FIELDS | fields)
        assert result.history["checked"][fields["steps"]]
    assert result.summary["exchanges"]
    assert not replays.differences(built(**restored), [*map(trace.load, second.glob("trace_*"))])


FIT_TWICE = """
import sys, numpy as np, optax, jaxdec
data = np.ones((8, 1), "float32")
for _ in range(2):  # The second call restores the run.
    result = jaxdec.fit(
        {"w": np.ones(3, "float32")}, lambda model, x: (model["w"] ** 2).mean() * x.mean(),
        train=data, test=data, optimizer=optax.sgd(0.1), engine="async", topology="odd_hops",
        nodes=2, steps=4, batch_size=8, workdir=sys.argv[1],
    )
    assert 0.6 < result.params["w"][0] < 0.85  # About (1 - 0.2 / 3) ** 4.
"""


@pytest.mark.gpu(only=True, cards=2)
def test_threads_need_no_cpu_backend(tmp_path):
    gpus.run("-c", FIT_TWICE, tmp_path, cards=2, env={"JAX_PLATFORMS": "cuda"})


@pytest.mark.slow
def test_workers_with_several_devices_load_on_one(monkeypatch, tmp_path):
    config = _tiny.on_digits(adpsgd_imagenet.get_config("fast"))
    config.update(nodes=2, steps=2, mesh={"data": 2})
    trainer.train_and_evaluate(config, tmp_path)
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    assert jaxdec.load(tmp_path).summary["steps"] == 2


SHRUNKEN = """
from jaxdec.recipes import _tiny, adpsgd_imagenet

def get_config():
    config = _tiny.on_digits(adpsgd_imagenet.get_config("fast"))
    config.update(nodes=2, steps=60, checkpoint_every=10, deterministic=True, eval_examples=32)
    config.update(batch_size=8, mesh={"data": 2}, model={"hidden": (8,)})
    return config
"""


@pytest.mark.gpu(only=True, cards=4, long=True)
@pytest.mark.parametrize("wire_dtype", ["int8", None])
def test_the_fast_recipe_resumes_after_a_kill_replays_and_exports(wire_dtype, tmp_path):
    (tmp_path / "shrunken.py").write_text(SHRUNKEN)
    folder = tmp_path / "run"
    train = ["-m", "jaxdec", "train", f"--config={tmp_path}/shrunken.py", f"--workdir={folder}"]
    train.append(f"--config.wire_dtype={wire_dtype}")
    with gpus.under_mpirun(*train, cards=2) as job:
        wait_until(lambda: job.poll() is not None or (folder.exists() and stored.steps(folder)))
        assert job.poll() is None, job.output()
        for pid in [mpi_jobs.process_of(folder, rank) for rank in (0, 1)]:
            os.kill(pid, signal.SIGKILL)
        job.wait()
    with gpus.under_mpirun(*train, cards=2) as job:
        assert "continuing from the checkpoint" in job.finish(0)
    assert runs.summary(folder)["exchanges"]
    last = max(folder.glob("trace_*.npz"))
    gpus.run("-m", "jaxdec", "replay", last, "--tolerance=0", cards=2)
    assert "the mean model of step 60" in gpus.run(
        "-m", "jaxdec", "export", folder, tmp_path / "model", cards=0
    )
