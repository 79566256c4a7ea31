"""The runs of a sweep share a task and its traces, unless the task could tell them apart."""

import pathlib

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.run import build, memo
from jaxdec.studies import rows
from tests.support import runs

pytestmark = pytest.mark.slow

CONFIG = """
import copy, numpy as np, jaxdec

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=4, steps=1, batch_size=8, target=1.0, lift="simulate")
    config.algorithm.name, config.algorithm.learning_rate = "dsgd", 0.5
    config.schedule.name = "constant"
    return config

def task(config):
    {statement}
    loss, x = lambda w, x: (((w - x - {target}) ** 2).mean(), dict(w=w)), np.zeros(8, "f")
    return jaxdec.Task(np.zeros((), "f"), loss, x, x)

def sweep(add):
    for target, graph in (1.0, "ring"), (1.0, "complete"), (3.0, "ring"):
        add(**{{"target": target, "topology.name": graph}})
"""


@pytest.mark.parametrize(
    ("statement", "target", "traces"),
    [
        ("target = config.target", "target", 2),
        ("target = copy.deepcopy(config).target", "target", 3),
        ("pass", "config.target", 3),
    ],
    ids=["reads one field", "copies the config", "keeps the config"],
)
def test_a_model_is_traced_once_for_each_value_that_its_task_reads(
    statement, target, traces, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    calls, trace = [], build.make_objective
    monkeypatch.setattr(build, "make_objective", lambda *x, **y: calls.append(x) or trace(*x, **y))
    pathlib.Path("mine.py").write_text(CONFIG.format(statement=statement, target=target))
    assert runs.call("sweep", "--config=mine.py", "--workdir=w").returncode == 0
    found = rows.read(pathlib.Path("w")).values()
    assert [row["eval/w"] for row in found] == [row["overrides"]["target"] for row in found]
    assert (len(found), len(calls)) == (3, traces)


def test_further_methods_and_graphs_do_not_trace_the_loss_again():
    def traces(*variants, **options):
        calls = []

        def loss(w, x, train):
            calls.append(train)
            return ((w - x) ** 2).mean()

        x, names = np.arange(8, dtype="f"), ("optimizer", "topology")
        options |= dict(train=x, test=x, nodes=4, batch_size=8, steps=2, seeds=1, lift="simulate")
        variants = {str(each): dict(zip(names, each, strict=True)) for each in variants}
        with jax.default_device(jax.devices()[0]):
            jaxdec.compare(np.zeros((), "f"), loss, variants=variants, verbose=False, **options)
        return len(calls)

    first, *others = ("dsgd", "ring"), ("dmsgd", "one_peer_exponential"), ("decentlam", "complete")
    assert traces(first, *others) == traces(first)
    assert traces(first, *others, disable_passes="shared_executables") > 2 * traces(first)
    takes_value = optax.polyak_sgd(0.1)
    assert traces((takes_value, "ring"), (takes_value, "complete")) == traces((takes_value, "ring"))


def test_the_memo_drops_what_was_used_least_recently(monkeypatch):
    monkeypatch.setattr(memo, "MAX_BYTES", 8)
    kept = memo.Memo()
    for key, size in ("a", 4), ("b", 4), ("a", 4), ("c", 4), ("too large", 5):
        kept.setdefault(key, key, memoryview(bytes(size)))
    assert [kept.get(key) for key in ("a", "b", "c", "too large")] == ["a", None, "c", None]
