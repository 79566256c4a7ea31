"""A study reports the models that validation data has kept, and the test set chooses nothing."""

import dataclasses
import json

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.loop.callbacks import Progress
from jaxdec.loop.reporting.decisions import Decisions
from jaxdec.studies import workdirs
from jaxdec.studies.outcome import RATE
from tests.support.outcomes import run

TRAIN, VALIDATION, TEST = 2.0, 1.0, 1.5
RATES = [0.002, 0.034, 0.4]


def loss(w, x):
    return ((w - x) ** 2).mean(), {"accuracy": (1 / (1 + (w - x) ** 2)).mean()}


def weight(rate, step):
    return TRAIN * (1 - (1 - 2 * rate) ** step)


def rows(value):
    return np.full(32, value, "f")


COMMON = dict(nodes=2, batch_size=8, steps=40, eval_every=10, lift="simulate", verbose=False)


def compare(*callbacks, **more):
    given = dict(train=rows(TRAIN), validation=rows(VALIDATION), test=rows(TEST), seeds=1)
    given |= dict(variants={"a": {}}, optimizer=optax.sgd(0.034), callbacks=callbacks)
    return jaxdec.compare(np.float32(0), loss, **given | COMMON | more)


@pytest.mark.parametrize("has_workdir", [False, True])
def test_a_study_tunes_on_the_kept_models_and_reports_them(tmp_path, has_workdir):
    callbacks = jaxdec.EarlyStopping("eval/accuracy", 2), jaxdec.KeepBest("eval/accuracy")
    folder = tmp_path if has_workdir else None
    study = compare(*callbacks, optimizer=optax.sgd, learning_rates=RATES, workdir=folder)
    best = {x: min((weight(x, t) - VALIDATION) ** 2 for t in (10, 20, 30, 40)) for x in RATES}
    for each in [study] + [jaxdec.Comparison(workdirs.read([x])) for x in [folder] if x]:
        assert each.tuning["a"] == pytest.approx(best, abs=1e-5)
        [row] = each.table
        assert row["learning_rate"] == 0.034
        assert row["eval/loss"] == pytest.approx((weight(0.034, 10) - TEST) ** 2, rel=1e-4)
        assert row["last/eval/loss"] == pytest.approx((weight(0.034, 30) - TEST) ** 2, rel=1e-4)
        assert row["best/eval/loss"] == row["eval/loss"]
        assert "Scores of the models kept by validation accuracy." in each.cells().footer
    assert study.results["a"][0].best.summary["steps"] == 10


def test_models_that_the_test_set_has_kept_are_not_reported():
    study = compare(jaxdec.KeepBest("eval/test/loss"), jaxdec.EarlyStopping("eval/test/loss", 1))
    [row] = study.table
    assert row["eval/loss"] == pytest.approx((weight(0.034, 30) - TEST) ** 2, rel=1e-4)
    assert row["best/eval/loss"] == pytest.approx((weight(0.034, 20) - TEST) ** 2, abs=1e-6)
    assert study.cells().footer == [
        "Scores of the last models, because the test set chose the kept ones.",
        "Stopped early by the test set.",
    ]
    with pytest.raises(ConfigError, match="let the test set choose"):
        compare(optimizer=optax.sgd, learning_rates=RATES, tune_on="eval/test/loss")


def test_a_stored_choice_of_the_test_set_is_reused_but_not_taken_for_validation(tmp_path):
    compare(jaxdec.KeepBest("eval/accuracy"), workdir=tmp_path)
    record = tmp_path / "a/seed_0/callbacks.json"
    content = json.loads(record.read_text())
    content["callbacks"][0]["reads"] = ["consensus_distance", "eval/accuracy"]  # As in 0.13.
    record.write_text(json.dumps(content))
    study = compare(jaxdec.KeepBest("eval/accuracy"), workdir=tmp_path)
    assert study.table[0]["eval/loss"] == study.table[0]["last/eval/loss"]
    assert "the test set chose" in study.cells().footer[0]
    with pytest.warns(UserWarning, match="has decided the run in .* by eval/accuracy"):
        jaxdec.fit(
            np.float32(0),
            loss,
            train=rows(TRAIN),
            test={"": rows(TEST), "validation": rows(VALIDATION)},
            optimizer=optax.sgd(0.034),
            callbacks=[jaxdec.KeepBest("eval/accuracy")],
            workdir=tmp_path / "a/seed_0",
            **COMMON,
        )


def kept(*losses, by="eval/loss", step=10, **options):
    return dataclasses.replace(run(*losses, **options), decisions=Decisions(step, [by]))


def test_validation_runs_tune_on_the_same_models_as_their_test_runs_report():
    tuning = [kept(1, 9, rate=1, tunes=True), kept(2, 3, rate=2, tunes=True)]
    assert jaxdec.Comparison({"a": tuning}).rows["a"].best == {RATE: 1}
    for tested in ([run(rate=x) for x in (1, 2)], [kept(4, 5, rate=x) for x in (1, 2)]):
        study = jaxdec.Comparison({"a": tuning + tested})
        assert study.rows["a"].best == {RATE: 2}
    assert study.table[0]["eval/loss"] == 5


def test_the_footer_names_the_methods_if_they_differ():
    runs = {"a": [kept(1, 9, tunes=True)], "b": [run(1, 9, tunes=True)]}
    runs["c"] = [kept(1, 9, by="train/loss", tunes=True)]
    study = jaxdec.Comparison(runs)
    assert [row["eval/loss"] for row in study.table] == [1, 9, 9]
    a, b, c = study.cells().footer
    assert a == "Scores of the models kept by validation loss (a)."
    assert b == "Scores of the last models, because none was kept (b)."
    assert c.startswith("Scores of the last models, because train/loss chose")


def test_a_callback_refuses_a_metric_that_only_the_test_set_has():
    names = "consensus_distance", "eval/loss", "eval/validation/loss", "eval/loss_worst_tenth"
    progress = Progress(1, {name: {1: 0.0} for name in names}, lambda: None, reserved=names)
    with pytest.raises(ConfigError, match="'eval/test/loss_worst_tenth'"):
        jaxdec.KeepBest("eval/loss_worst_tenth", "min")(progress)
    jaxdec.KeepBest("eval/test/loss_worst_tenth", "min")(progress)
    assert progress.keeps_model
