"""A lost host costs only the minutes since a checkpoint, and the others keep their microbatches."""

import itertools
import json
import types

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.training.checkpointing.checkpoint import Checkpoints
from jaxdec.training.configuration import elastic
from jaxdec.training.loop import reporter
from tests.trainer.long_runs_test import count_uses


@pytest.fixture
def job_of(monkeypatch):
    """Returns a function that sets the number of nodes for which the job has devices."""
    return lambda nodes: monkeypatch.setattr(elastic, "_nodes_for_devices", lambda _: nodes)


def saved_sizes(folder):
    config = json.loads((folder / "config.json").read_text())
    return config["nodes"], config["batch_size"], config["accumulate"]


@pytest.mark.usefixtures("single_steps")
def test_a_run_saves_when_the_minutes_or_the_steps_are_due(tmp_path, monkeypatch):
    clock, saved = types.SimpleNamespace(seconds=0), []
    advance, save = reporter.Reporter.advance, Checkpoints.save

    def slow_step(self, steps):
        clock.seconds += 50
        advance(self, steps)

    def slow_save(self, step, *arguments):
        clock.seconds += 500
        saved.append(step)
        save(self, step, *arguments)

    monkeypatch.setattr(reporter, "time", types.SimpleNamespace(monotonic=lambda: clock.seconds))
    monkeypatch.setattr(reporter.Reporter, "advance", slow_step)
    monkeypatch.setattr(Checkpoints, "save", slow_save)
    count_uses(workdir=tmp_path, checkpoint_minutes=2, checkpoint_every=7, eval_every=100)
    assert saved == [3, 6, 7, 10, 12]


@pytest.mark.parametrize("minutes", [0.0, -1.0, np.inf, np.nan])
def test_the_minutes_must_be_positive(minutes):
    with pytest.raises(ConfigError, match=f"checkpoint_minutes={minutes} must be above 0"):
        count_uses(checkpoint_minutes=minutes)


def test_microbatches_never_grow_and_a_batch_that_divides_stays():
    config = jaxdec.default_config()
    for nodes, accumulate, rows in itertools.product((2, 4, 7), (1, 3), (1, 8, 11)):
        config.update(nodes=nodes, accumulate=accumulate, batch_size=nodes * accumulate * rows)
        for fewer in range(1, nodes):
            found = elastic.with_more_microbatches(config, fewer)
            microbatch, rest = divmod(found.batch_size, fewer * found.accumulate)
            assert (found.nodes, rest) == (fewer, 0)
            assert rows / 8 <= microbatch <= rows
            assert found.batch_size == config.batch_size or config.batch_size % fewer


def test_a_run_starts_on_fewer_hosts_and_uses_each_row_once(tmp_path, job_of):
    fields = dict(workdir=tmp_path, elastic=True)
    job_of(3)
    count_uses(4, **fields)
    assert saved_sizes(tmp_path) == (3, 12, 2)
    job_of(4)
    assert set(count_uses(**fields, checkpoint_minutes=5)) == {1}
    assert saved_sizes(tmp_path) == (4, 12, 1)


def test_a_resume_accepts_another_accumulate_but_no_other_batch(tmp_path):
    count_uses(4, workdir=tmp_path)
    with pytest.raises(ConfigError, match=r"batch_size: 12 vs. 24"):
        count_uses(workdir=tmp_path, accumulate=3, batch_size=24)
    assert set(count_uses(workdir=tmp_path, accumulate=3)) == {1}


@pytest.mark.slow
@pytest.mark.parametrize(("has_statistics", "rows"), [(False, 2), (True, 4)])
def test_only_a_model_with_batch_statistics_gets_larger_microbatches(has_statistics, rows, job_of):
    def loss(model, x):
        return jnp.mean(model(x) ** 2), {"rows": jnp.float32(len(x)), "mean": x.mean()}

    model = (nnx.BatchNorm if has_statistics else nnx.LayerNorm)(1, rngs=nnx.Rngs(0))
    train = (np.full((12, 1), step, "f") for step in itertools.count())
    fields = dict(nodes=4, batch_size=12, steps=2, log_every=1, lift="simulate", topology="ring")
    job_of(3)
    result = jaxdec.fit(model, loss, train=train, optimizer=optax.sgd(0.1), elastic=True, **fields)
    assert result.history["train/rows"] == {1: rows, 2: rows}
    assert result.history["train/mean"] == {1: 0, 2: 1}


def test_batches_that_cannot_be_split_keep_their_accumulate(job_of):
    def loss(weight, graph):
        return (weight * graph["nodes"].sum() - graph["edges"].sum()) ** 2

    graph = {"nodes": np.ones(5, "f"), "edges": np.ones(7, "f")}
    train = jaxdec.each_node(lambda _: itertools.repeat(graph))
    fields = dict(nodes=4, batch_size=12, steps=1, lift="simulate", topology="ring", elastic=True)
    job_of(3)
    with pytest.warns(UserWarning, match="the run keeps accumulate=1, because a batch of train"):
        result = jaxdec.fit(jnp.zeros(()), loss, train=train, optimizer=optax.sgd(0.1), **fields)
    assert result.model == pytest.approx(7)
