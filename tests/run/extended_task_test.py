"""`extend_task` adds metrics, scores and callbacks to a recipe, and leaves its training alone."""

import pathlib
import sys

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from tests.support import runs

FILE = """
import jax, jaxdec
from jaxdec.recipes import {recipe} as recipe
get_config = recipe.get_config
def metrics(model, batch):
    return {{"largest": batch["labels"].max(), "mean": batch["labels"].mean(dtype="float32")}}
def task(config):
    log = lambda progress: progress.log({{"seen": progress.step}})
    return jaxdec.extend_task(
        {base}, metrics=metrics, scores=lambda model: {{"one": 1.0}}, callbacks=log
    )
"""
SMALL = "nodes=2 steps=2 lift=simulate schedule.warmup_steps=1 eval_nodes=False"
PAIRS = "data.name=synthetic_pairs model.layers=1 model.width=8 model.mlp=8 model.heads=1"


@pytest.mark.parametrize(
    ("recipe", "flags"),
    [
        ("quickstart", "model.hidden=()"),
        pytest.param(
            "trans_de_en", f"{PAIRS} batch_size=128 eval_examples=8", marks=pytest.mark.slow
        ),
        pytest.param(
            "small_batches", "eval_examples=8 data.synthetic=True", marks=pytest.mark.slow
        ),
    ],
)
@jax.numpy_rank_promotion("allow")
def test_a_recipe_trains_as_before(recipe, flags, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    base = "recipe.task(config)" if recipe == "small_batches" else "config"
    pathlib.Path("mine.py").write_text(FILE.format(recipe=recipe, base=base))
    words = [f"--config.{x}" for x in f"{SMALL} {flags}".split()]
    for name, config in ("plain", recipe), ("mine", "mine.py"):
        done = runs.call("train", f"--config={config}", f"--workdir={name}", *words)
        assert done.returncode == 0, done.stderr
    plain, mine = jaxdec.load("plain"), jaxdec.load("mine")
    jax.tree.map(np.testing.assert_array_equal, plain.params, mine.params)
    scores = {k: x for k, x in plain.summary.items() if k.startswith("eval/")}
    assert {k: mine.summary.get(k) for k in scores} == pytest.approx(scores, rel=1e-5)
    assert (mine.summary["eval/one"], mine.summary["seen"]) == (1, 2)
    if recipe == "quickstart":
        labels = jaxdec.data.load("digits").test.groups
        assert mine.summary["eval/mean"] == pytest.approx(labels.mean())
        assert mine.summary["eval/largest"] == labels.max()


def test_metrics_get_images_as_the_model_does():
    config, seen = jaxdec.default_config(), []
    config.data.update(name="imagenet2012", synthetic=True)
    task = jaxdec.extend_task(config, metrics=lambda _, batch: seen.append(batch["inputs"]) or {})
    batch = task.train.test.take(np.arange(1))
    task.loss(lambda x: seen.append(x) or np.zeros((1, 1000), "f"), batch, key=None, train=False)
    assert batch["inputs"].dtype == np.uint8
    np.testing.assert_array_equal(*seen)


def test_a_name_of_the_task_is_refused():
    base = jaxdec.Task(np.zeros(()), lambda w, x: (w, {"accuracy": w}), np.ones(4))
    task = jaxdec.extend_task(base, metrics=lambda w, x: {"accuracy": w})
    with pytest.raises(ConfigError, match="metrics returned 'accuracy', which the task has"):
        task.loss(0.0, None, train=False)
