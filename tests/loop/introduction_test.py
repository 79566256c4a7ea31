"""A run says what it trains, and logs the learning rate that its optimizer applies."""

import json

import numpy as np
import optax
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

import jaxdec
from jaxdec.config import factories
from jaxdec.config.settings import resolve
from jaxdec.loop.reporting import learning_rate
from tests.support import runs

RATE = "train/learning_rate"


def fit(loss=lambda w, x: w * x.mean(), **options):
    """Every gradient is 1, so a step of SGD or Adam lowers the loss by the learning rate."""
    ones = np.ones(8, "f")
    sizes = dict(nodes=4, batch_size=4, steps=8, log_every=1, eval_every=1, lift="simulate")
    return jaxdec.fit(np.zeros((), "f"), loss, train=ones, test=ones, **sizes, **options)


@pytest.mark.parametrize("name", factories.SCHEDULES)
def test_the_rate_is_that_of_the_optax_schedule(name):
    config = jaxdec.default_config()
    config.update(steps=20, schedule=dict(name=name, warmup_steps=3, end=0.2, boundaries=(7, 12)))
    settings = resolve(config)
    rates = [learning_rate.rate_at_step(settings, step) for step in range(1, 21)]
    np.testing.assert_allclose(rates, settings.schedule(np.arange(20)), 1e-5)
    config.update(engine="async", asynchronous={"schedule": "local"})
    assert learning_rate.rate_at_step(resolve(config), 5) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("accumulated_adamw", {}),
        ("decentralized_adamw", {"scale_to_nodes": True}),
        ("allreduce", {"optimizer": "adamw", "delayed": True}),
    ],
)
def test_the_logged_rate_is_the_applied_one_also_after_a_resume(
    name, fields, tmp_path, monkeypatch
):
    def crash(progress):
        if progress.step == 3:
            raise InterruptedError

    monkeypatch.setattr(jaxdec.algorithms.scaling, "RAMP_STEPS", 5)
    options = dict(optimizer=name, algorithm={"learning_rate": 0.1, **fields}, workdir=tmp_path)
    options["schedule"] = {"name": "cosine", "warmup_steps": 2}
    with pytest.raises(InterruptedError):
        fit(callbacks=[crash], **options)
    history = fit(**options).history
    applied = -np.diff([0, *history["eval/loss"].values()])
    np.testing.assert_allclose(list(history[RATE].values()), applied, 1e-4)


@pytest.mark.slow
def test_a_users_own_rate_is_neither_guessed_nor_replaced():
    assert RATE not in fit(optimizer=optax.sgd(0.1)).history
    history = fit(
        lambda w, x: (w * x.mean(), {"learning_rate": x.mean()}), optimizer="dsgd"
    ).history
    assert set(history[RATE].values()) == {1}


@pytest.mark.slow
def test_a_run_begins_with_what_it_trains(tmp_path):
    fields = "steps=24 nodes=2 model.hidden=4 algorithm=allreduce wire_dtype=bfloat16"
    flags = (f"--config.{x}" for x in fields.split())
    done = runs.call("train", "--config=quickstart", f"--workdir={tmp_path}", *flags)
    assert done.stdout.splitlines()[1:5] == [
        "task: mlp on digits, 1,437 training examples",
        "optimizer: adamw, learning_rate=0.003 (cosine after 2 warm-up steps), weight_decay=0.01",
        "length: 24 steps of 128 examples (64 per node), 2.14 epochs",
        "wire format: bfloat16",
    ]
    assert runs.summary(tmp_path)["topology"] == "none"
    board = EventAccumulator(str(tmp_path)).Reload()
    [event] = board.Tensors("config/text_summary")
    assert json.loads(event.tensor_proto.string_val[0])["steps"] == 24
    assert [x.step for x in board.Scalars(RATE)] == [10, 20, 24]
