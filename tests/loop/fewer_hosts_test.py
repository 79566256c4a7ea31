"""A lost host costs only the minutes since a checkpoint, and no loss changes without a warning."""

import itertools
import json
import types

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.config import elastic, factories
from jaxdec.data.parallel_text.translation import END, PairsDataset, SentencePairs, Texts
from jaxdec.errors import ConfigError
from jaxdec.loop import reporter
from jaxdec.trainer.experiment import Experiment
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import workdir
from jaxdec.workdir.checkpoint import Checkpoints
from tests.support import runs
from tests.support.crashing_run import count_uses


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


def test_a_run_starts_on_fewer_hosts_and_uses_each_row_once(tmp_path, job_of, capsys):
    fields = dict(workdir=tmp_path, elastic=True)
    job_of(3)
    with pytest.warns(UserWarning, match="your loss gets 4 examples at a time instead of 3"):
        count_uses(4, **fields)
    assert saved_sizes(tmp_path) == (3, 12, 1)
    job_of(4)
    assert set(count_uses(**fields, checkpoint_minutes=5)) == {1}
    assert "nodes: 3 vs. 4, so your loss gets 3 examples at a time" in capsys.readouterr().err
    assert saved_sizes(tmp_path) == (4, 12, 1)


@pytest.mark.parametrize("is_elastic", [False, True])
def test_a_resume_accepts_another_accumulate_but_no_other_batch(is_elastic, tmp_path, capsys):
    fields = dict(workdir=tmp_path, elastic=is_elastic)
    count_uses(4, **fields)
    with pytest.raises(ConfigError, match=r"batch_size: 12 vs. 24"):
        count_uses(**fields, accumulate=3, batch_size=24)
    assert set(count_uses(**fields, accumulate=3)) == {1}
    assert "accumulate: 1 vs. 3, so your loss gets 1 examples" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "is_refused"),
    [
        (dict(accumulate=2), True),
        (dict(elastic=True, batch_size=256), True),
        (dict(elastic=True, batch_size=256, accumulate=2), True),
        (dict(elastic=True, batch_size=120, accumulate=3), False),
        (dict(elastic=True, batch_size=126, nodes=3), False),
        (dict(restore_rule="nearest"), False),
    ],
)
def test_a_finished_run_does_not_pass_for_one_with_other_settings(
    changes, is_refused, tmp_path, capsys
):
    config = jaxdec.default_config()
    workdir.create(tmp_path, config)
    workdir.write_json(tmp_path / "summary.json", {"steps": 1})
    workdir.finished_summary(tmp_path, config)
    assert not capsys.readouterr().err
    names = sorted(changes.keys() - {"elastic"})
    expected = "; ".join(f"{name}: {config[name]} vs. {changes[name]}" for name in names)
    config.update(changes)
    if is_refused:
        with pytest.raises(ConfigError, match=f"holds another run, with {expected}"):
            workdir.finished_summary(tmp_path, config)
    else:
        assert workdir.finished_summary(tmp_path, config) == {"steps": 1}
        assert f"holds a finished run with {expected}" in capsys.readouterr().err


def test_a_users_loss_gets_the_whole_batch_of_a_node(job_of):
    def loss(weight, x):
        return weight * x.var(), {"rows": jnp.float32(len(x))}

    fields = dict(batch_size=16, steps=1, lift="simulate", elastic=True, optimizer=optax.sgd(0.1))
    job_of(2)
    with pytest.warns(UserWarning, match="gets 8 examples at a time instead of 2; set nodes=2"):
        result = jaxdec.fit(jnp.zeros(()), loss, train=np.arange(16, dtype="f"), **fields)
    assert result.history["train/rows"] == {1: 8}


@pytest.mark.parametrize(("model", "accumulate"), [("mlp", 2), ("norm", 1)])
def test_a_builtin_task_takes_more_microbatches_unless_it_has_batch_statistics(
    model, accumulate, job_of, monkeypatch
):
    if model == "norm":
        norm = runs.SmallNorm((8, 8, 1), 10, rngs=nnx.Rngs(0))
        monkeypatch.setattr(factories, "make_model", lambda *_, **__: norm)
    config = jaxdec.default_config()
    config.update(elastic=True, lift="simulate")
    job_of(4)
    assert Experiment(config).build().config.accumulate == accumulate


@pytest.mark.slow
def test_batches_that_cannot_be_split_keep_their_accumulate(job_of, tmp_path, monkeypatch):
    texts = Texts.of([[5] * 7 + [END]] * 16)
    pairs = SentencePairs(texts, texts, shape=(8, 8))
    dataset = PairsDataset(pairs, pairs, input_shape=(8, 8), classes=8)
    monkeypatch.setattr(factories, "_load", lambda *_: dataset)
    config = jaxdec.default_config()
    config.update(elastic=True, lift="simulate", nodes=3, batch_size=24, steps=1)
    config.update(data={"name": "trans_de_en"}, algorithm={"name": "dsgd"})
    config.model.update(name="transformer", layers=1, width=8, heads=1, mlp=8)
    job_of(2)  # Two microbatches would have 6 tokens each.
    with pytest.warns(UserWarning, match="keeps accumulate=1, because .* the longest example"):
        summary = train_and_evaluate(config, tmp_path)
    assert np.isfinite(summary["eval/loss"])
    assert saved_sizes(tmp_path) == (2, 24, 1)
