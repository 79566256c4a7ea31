"""Whole runs on packed sentence pairs, combined with the other features."""

import shutil

import jax
import numpy as np
import pytest
from safetensors.numpy import load_file

import jaxdec
from configs import transformer_wmt14
from jaxdec.config import elastic
from jaxdec.loop import introduction
from jaxdec.run.build import build
from jaxdec.trainer.trainer import train_and_evaluate
from tests.contrib.peers.conftest import hub  # noqa: F401
from tests.support import runs
from tests.support.host_jobs import start  # noqa: F401

# ruff: noqa: F811 (the imported fixtures)

# Three of the 4,096 pairs fill 18 tokens of a row, and a node takes four rows.
FIELDS = {
    **{"nodes": 2, "batch_size": 152, "data.pack": 20, "steps": 4, "eval_examples": 4},
    **{"model.width": 8, "model.mlp": 8, "topology.name": "complete", "topology.local": None},
    **{"algorithm.name": "dsgd", "algorithm.learning_rate": 0.1, "log_every": 1},
    **{f"algorithm.{name}": None for name in ("window", "b1", "b2", "eps")},
    **{"lift": "simulate", "checkpoint_every": 2, "keep_every": 2},
}


def config_of(**fields):
    config = transformer_wmt14.get_config("tiny")
    config.update_from_flattened_dict(FIELDS | fields)
    return config


def flags(folder, **fields):
    given = (f"--config.{name}={value}" for name, value in (FIELDS | fields).items())
    return "--config=transformer_wmt14:tiny", f"--workdir={folder}", *given


def assert_same_models(folder, other, atol):
    ours, theirs = (jaxdec.load_arrays(each).params for each in (folder, other))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=0, atol=atol), ours, theirs)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    train_and_evaluate(config_of(), folder)
    return folder


def test_a_run_gives_its_true_counts():
    run = build(config_of(steps=1000))
    said = "\n".join(introduction.lines(run.data))
    assert "4,096 training examples" in said
    # Each node fills 683 rows, so a step takes 8 of 1,366.
    assert "1,000 steps of 160 tokens per language (144 without padding), 5.86 epochs" in said
    assert run.program.executables == 1


@pytest.mark.slow
def test_the_speed_counts_sentence_pairs(plain):
    summary = jaxdec.load(plain).summary
    assert summary["examples_per_second"] == pytest.approx(2 * 4 * 3 * summary["steps_per_second"])


@pytest.mark.slow
def test_a_restored_run_continues_to_the_bit_and_is_exported(plain, tmp_path):
    train_and_evaluate(config_of(restore=f"{plain}/checkpoints/2"), tmp_path / "run")
    assert_same_models(tmp_path / "run", plain, atol=0)
    done = runs.call("export", str(tmp_path / "run"), str(tmp_path / "model.safetensors"))
    assert done.returncode == 0, done.stderr
    exported = load_file(tmp_path / "model.safetensors")
    embedding = jaxdec.load(plain).model.embed.embedding[...]
    np.testing.assert_allclose(exported["embed.embedding"], embedding, atol=1e-6)


@pytest.mark.slow
def test_microbatches_and_fsdp_change_nothing(plain, tmp_path):
    fields = {"lift": "mesh", "mesh.model": 2, "model_parallel": "fsdp", "accumulate": 2}
    train_and_evaluate(config_of(**fields), tmp_path)
    assert_same_models(tmp_path, plain, atol=1e-5)


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.weekly(reason="tests/data/packed_pairs_test.py checks the rows after a resize")
@pytest.mark.usefixtures("single_steps")
def test_an_interrupted_run_resumes_on_fewer_nodes_with_the_same_rows(tmp_path, monkeypatch):
    config = config_of(**{"algorithm.name": "allreduce", "elastic": True, "batch_size": 160})
    train_and_evaluate(config, tmp_path)
    wanted = runs.records(tmp_path)
    (tmp_path / "summary.json").unlink()
    shutil.rmtree(tmp_path / "checkpoints" / "4")
    monkeypatch.setattr(elastic, "_nodes_for_devices", lambda _: 1)
    summary = train_and_evaluate(config, tmp_path)
    assert summary["nodes"] == 1
    assert summary["eval/loss"] == pytest.approx(wanted[-1]["eval/loss"], abs=1e-5)


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.weekly(reason="all engines get their batches from the same object")
def test_the_host_engine_trains_the_same_models(plain, start, tmp_path):
    job = start(2, "jaxdec", *flags(tmp_path, engine="host"))
    _, error = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, error
    assert_same_models(tmp_path, plain, atol=1e-5)


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.weekly(reason="all engines get their batches from the same object")
@pytest.mark.parametrize("engine", ["async", "peers"])
def test_the_other_engines_learn(engine, plain, request, tmp_path, monkeypatch):
    fields = {"engine": engine, "steps": 40, "keep_every": None}
    if engine == "peers":
        monkeypatch.setenv("JAXDEC_HUB", request.getfixturevalue("hub").options().hub)
        fields |= {"local_steps": 5, "outer.name": "diloco"}
    summary = train_and_evaluate(config_of(**fields), tmp_path)
    assert summary["eval/loss"] < runs.summary(plain)["eval/loss"] - 0.1
