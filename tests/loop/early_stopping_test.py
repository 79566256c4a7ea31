"""The test set chooses nothing, and the last and the best model both get their `scores`."""

import numpy as np
import optax
import pytest

import jaxdec
from tests.contrib.peers.conftest import hub  # noqa: F401

X = np.ones(64, "f")


def loss(w, batch):
    return ((w - batch) ** 2).mean()


def fit(**fields):
    usual = dict(train=X, optimizer=optax.sgd(0.01), nodes=2, batch_size=8, steps=200)
    usual |= dict(eval_every=10, verbose=False, scores=lambda w: {"w": w})
    usual |= dict(callbacks=[jaxdec.EarlyStopping(patience=2), jaxdec.KeepBest()])
    return jaxdec.fit(np.zeros((), "f"), loss, **usual | fields)


def assert_scored(result):
    assert result.best.summary["steps"] < result.summary["steps"]
    for each in (result, result.best):
        assert each.summary["eval/w"] == pytest.approx(each.model)


@pytest.mark.parametrize("target", [0.1, 0.9])
def test_the_validation_data_chooses_by_default(target):
    result = fit(test={"": target * X, "validation": 0.5 * X})
    steps = np.arange(10, 200, 10)
    best = steps[abs(1 - 0.98**steps - 0.5).argmin()]
    assert (result.best.summary["steps"], result.summary["steps"]) == (best, best + 20)
    assert_scored(result)


@pytest.mark.slow
def test_scores_that_fail_lose_no_step_and_are_loaded_with_the_run(tmp_path):
    with pytest.raises(ZeroDivisionError):
        fit(test=0.5 * X, workdir=tmp_path, scores=lambda w: 1 / 0)
    assert_scored(fit(test=0.5 * X, workdir=tmp_path))
    assert_scored(jaxdec.load(tmp_path, np.zeros((), "f")))


def test_the_best_model_of_a_run_that_takes_all_steps_is_scored():
    assert_scored(fit(test=0.5 * X, steps=60, callbacks=[jaxdec.KeepBest()]))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*gradients")  # Threads may get unequal shares.
@pytest.mark.parametrize("engine", ["async", "peers"])
def test_other_engines_score_a_run_that_stops(engine, request, monkeypatch):
    fields = {}
    if engine == "peers":
        monkeypatch.setenv("JAXDEC_HUB", request.getfixturevalue("hub").options().hub)
        fields = dict(nodes=1, local_steps=2)
    result = fit(test=-X, steps=2000, engine=engine, **fields)
    assert result.summary["steps"] < 2000
    assert_scored(result)
