"""A finished run with another scoring is scored again, and then equals a fresh run at its end."""

import json
import shutil
import threading
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec import storage
from jaxdec.config.task import Lines
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.loop import lockstep
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.slow

X = np.ones(64, "f")


def squared(**metrics):
    def loss(w, x):
        return ((w - x) ** 2).mean(), {name: (abs(w - x) * k).mean() for name, k in metrics.items()}

    return loss


def fit(workdir, loss=squared(error=1), model=np.zeros((), "f"), **fields):  # noqa: B008
    """The test loss is lowest at step 4, where w = 1 − 0.8⁴."""
    given = dict(train=X, test=0.6 * X, optimizer=optax.sgd(0.1), nodes=2, batch_size=8, steps=12)
    given |= dict(eval_every=2, log_every=2, lift="simulate", verbose=False)
    return jaxdec.fit(model, loss, workdir=workdir, **given | fields)


def again(*arguments, **fields):
    with mock.patch.object(lockstep.Lockstep, "advance", side_effect=SystemExit("it trained")):
        return fit(*arguments, **fields)


def scores(result):
    return {k: x for k, x in result.summary.items() if k.startswith("eval/")}


def assert_scores(result, expected):
    assert scores(result).keys() == scores(expected).keys()
    for name, x in scores(expected).items():
        np.testing.assert_allclose(result.summary[name], x, 1e-5, err_msg=name)


def logger(name, factor=1.0, reads=None):
    def log(progress):
        progress.log({name: factor * (progress.metrics[reads] if reads else progress.model)})

    return log


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


LOGGERS = [logger("eval/w"), logger("eval/twice", 2, reads="eval/error")]
CURVES = {"train/loss", "train/error", "eval/loss", "eval/error", "eval/w", "eval/twice"}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    return folder, fit(folder, callbacks=LOGGERS, scores=lambda w: {"final": w})


@pytest.fixture
def folder(trained, tmp_path):
    return shutil.copytree(trained[0], tmp_path / "run")


CHANGES = {
    "added metric": ({"loss": squared(error=1, other=3)}, set()),
    "edited metric": ({"loss": squared(error=2)}, {"train/error", "eval/error", "eval/twice"}),
    "test data": ({"test": 0.1 * X}, {"eval/loss", "eval/error", "eval/twice"}),
    "added test set": ({"test": {"": 0.6 * X, "hard": -X}}, set()),
    "scores": ({"scores": lambda w: {"last": 2 * w}}, set()),
    "edited callback": ({"callbacks": [logger("eval/w", 3), LOGGERS[1]]}, {"eval/w"}),
    "removed callback": ({"callbacks": LOGGERS[:1]}, {"eval/twice"}),
    "added callback": ({"callbacks": [*LOGGERS, logger("eval/new", 5)]}, set()),
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_final_scores_are_new_and_only_known_curves_stay(change, trained, folder):
    usual = dict(callbacks=LOGGERS, scores=lambda w: {"final": w})
    fields, lost = CHANGES[change]
    result, before = again(folder, **usual | fields), trained[1].history
    assert_scores(result, fit(None, **usual | fields))
    for name in CURVES:
        curve = result.history.get(name, {})
        assert set(curve) <= {12} if name in lost else curve == pytest.approx(before[name]), name
    assert jaxdec.load(folder, np.zeros((), "f")).history == result.history
    saved = files(folder)
    assert again(folder, **usual | fields).summary == result.summary
    assert files(folder) == saved
    undone = again(folder, **usual)
    assert undone.summary == trained[1].summary
    assert undone.history == before


def test_an_unchanged_callback_with_state_is_not_called_again(tmp_path):
    def counter(seen):
        return lambda p: seen.append(p.step) or p.log({"calls": len(seen)})

    first = fit(tmp_path, callbacks=[counter(seen := [])])
    for callback in (counter(seen), counter(new := [])):
        assert again(tmp_path, callbacks=[callback]).history == first.history
    assert (len(seen), new) == (6, [])
    assert again(tmp_path, squared(error=2), callbacks=[counter([])]).summary["calls"] == 6


def test_a_callback_that_takes_all_metrics_depends_on_each(tmp_path):
    def count(progress):
        progress.log({"count": len(jax.tree.map(np.size, progress.metrics))})

    fit(tmp_path, callbacks=[count])
    assert list(again(tmp_path, squared(error=2), callbacks=[count]).history["count"]) == [12]


def test_an_interrupted_scoring_is_repeated(trained, folder):
    usual = dict(callbacks=LOGGERS, scores=lambda w: {"final": w})

    def full(target, *arguments, write=storage.write_atomically, **options):
        if target.name == "fingerprint.json":
            raise OSError("No space left on device")
        write(target, *arguments, **options)

    with mock.patch.object(storage, "write_atomically", full), pytest.raises(CheckpointError):
        again(folder, test=-X, **usual)
    assert again(folder, **usual).history == trained[1].history


@pytest.mark.usefixtures("plots")
def test_the_plots_follow_and_the_users_files_stay(tmp_path):
    fit(tmp_path)
    own = [tmp_path / "plots/samples.png", tmp_path / "notes.txt"]
    for path in own:
        path.write_text("mine")
    again(tmp_path, squared(other=1))
    assert {"other.png", "error.png"} & {x.name for x in tmp_path.glob("plots/*")} == {"other.png"}
    with pytest.raises(ConfigError, match=r"would overwrite .*samples\.png"):
        again(tmp_path, squared(samples=1))
    with pytest.raises(ConfigError, match=r"would overwrite .*notes\.txt"):
        again(tmp_path, squared(other=1), scores=lambda _: {"notes": Lines(["a"])})
    assert [path.read_text() for path in own] == ["mine", "mine"]


def test_scores_that_read_a_callbacks_state_keep_their_values(tmp_path):
    def script(call, loss, power=1, decay=0.5):
        average = 0.0

        def collect(progress):
            nonlocal average
            average = decay * average + (1 - decay) * float(progress.model)

        scores = lambda _: {"average": average**power}  # noqa: E731
        return call(tmp_path, loss, callbacks=[collect], scores=scores).summary

    # The scores come before the last call of the callbacks.
    expected = sum(0.5 ** (6 - i) * (1 - 0.8 ** (2 * i)) for i in range(1, 6))
    assert script(fit, squared())["eval/average"] == pytest.approx(expected)
    for loss in squared(error=1), squared(error=2):
        summary = script(again, loss)
        assert "eval/error" in summary
        assert summary["eval/average"] == pytest.approx(expected)
    with pytest.raises(ConfigError, match=r"scores, which need .* state \(variable average\)"):
        script(again, loss, power=2)
    with pytest.raises(ConfigError, match=r"collect, whose state scores need .*variable decay"):
        script(again, loss, decay=0.9)


def test_new_scores_cannot_read_the_state_of_a_new_callback(folder):
    seen = []
    with pytest.raises(ConfigError, match=r"need a callback's state \(variable seen\)"):
        again(folder, callbacks=[lambda p: seen.append(1)], scores=lambda _: {"n": len(seen)})


def test_scores_are_compared_exactly_or_computed_again(tmp_path, capsys):
    def run(references, held=None):
        def scores(_):
            references.sort()
            return {"sum": sum(references) + 0 * (held is None)}

        total = fit(tmp_path, scores=scores, verbose=True).summary["eval/sum"]
        return total, capsys.readouterr().out.partition("has already finished; ")[2].strip()

    assert run(rows := [2, 1] * 2000)[0] == 6000
    assert run(rows) == run([2, 1] * 2000) == (6000, "nothing to do")
    changed = "scoring it again; changed: scores (variable {})"
    assert run([2, 1] * 1999 + [2, 5]) == (6004, changed.format("references"))
    run([1], threading.Lock())
    assert run([1], threading.Lock()) == (1, changed.format("held cannot be hashed"))


def test_a_silent_callback_costs_nothing_and_an_unchanged_one_is_not_called(tmp_path):
    def timer(start, steps):
        def write(progress):
            steps.append(progress.step)
            (tmp_path / "steps").write_text(f"{len(steps)} since {start}")

        return write

    fit(tmp_path, callbacks=[timer(1.5, [])])
    before = files(tmp_path)
    for callbacks in [timer(2.5, [])], []:
        again(tmp_path, callbacks=callbacks)
        assert files(tmp_path) == before
    again(tmp_path, squared(error=2), callbacks=[timer(3.5, [])])
    assert (tmp_path / "steps").read_text() == "6 since 1.5"


def test_only_the_code_of_some_callbacks_is_compared(tmp_path, capsys):
    def logging(held, factor):
        return lambda p: p.log({"w": factor * p.model * bool(held)})

    def steps(callback):
        return list(fit(tmp_path, callbacks=[callback]).history["w"])

    whole = steps(logging(threading.Lock(), 1))
    assert steps(logging(threading.Lock(), 1)) == whole
    assert "of callback <lambda> (variable held cannot be hashed)" in capsys.readouterr().err
    saved = json.loads((path := tmp_path / "callbacks.json").read_text())
    del saved["callbacks"][0]["state"]
    path.write_text(json.dumps(saved))
    assert steps(logging(1, 1)) == whole
    assert "(an earlier version of jaxdec has recorded it)" in capsys.readouterr().err
    assert steps(logger("w")) == [12]


def test_a_callback_that_has_decided_belongs_to_the_training(tmp_path):
    stop, keep = jaxdec.EarlyStopping("eval/w", 2, mode="min"), jaxdec.KeepBest()
    first = fit(tmp_path, callbacks=[LOGGERS[0], stop, keep])
    assert (first.summary["steps"], first.best.summary["steps"]) == (6, 4)
    other = jaxdec.EarlyStopping("eval/w", 3, mode="min")
    for message, fields in {
        "EarlyStopping.*edited or removed": {"callbacks": [LOGGERS[0], other, keep]},
        "KeepBest.*edited or removed": {"callbacks": [LOGGERS[0], stop]},
        "EarlyStopping.*watches eval/w": {"callbacks": [logger("eval/w", -1), stop, keep]},
        "KeepBest.*would replace the best": {
            "callbacks": [LOGGERS[0], stop, keep, jaxdec.KeepBest("eval/w", "max")]
        },
        "KeepBest.*watches eval/loss": {"test": X},
        "KeepBest.*watches eval/validation/loss": {"test": {"": 0.6 * X, "validation": X}},
    }.items():
        with pytest.raises(ConfigError, match=f"another experiment; changed: callback {message}"):
            again(tmp_path, **{"callbacks": [LOGGERS[0], stop, keep]} | fields)
    fields = dict(loss=squared(error=2), scores=lambda w: {"f": w})
    fields |= dict(callbacks=[LOGGERS[0], stop, keep])
    result, fresh = again(tmp_path, **fields), fit(None, **fields)
    assert_scores(result, fresh)
    for name in ("steps", "eval/loss", "eval/error", "eval/f"):
        assert result.best.summary[name] == pytest.approx(fresh.best.summary[name])


def test_a_new_callback_may_not_need_earlier_models(folder):
    for callback in (jaxdec.EarlyStopping(), jaxdec.KeepBest(), lambda p: p.step > 3):
        with pytest.raises(ConfigError, match="it is new or edited"):
            again(folder, callbacks=[callback])
    callbacks = [jaxdec.EarlyStopping(patience=5), jaxdec.KeepBest("eval/loss", "max")]
    with pytest.raises(ConfigError, match="KeepBest"):  # The loss was highest at the start.
        again(folder, test=X, callbacks=callbacks)
    result = again(folder, callbacks=[*LOGGERS, callbacks[0], jaxdec.KeepBest("eval/w", "max")])
    assert result.best.summary["steps"] == 12
    assert again(folder).best is None


@pytest.mark.parametrize(
    "fields",
    [
        {"lift": "mesh"},
        {"engine": "async", "topology": "ring"},
        {"engine": "async", "topology": "ring", "clock": {"seconds": 0.1}},
        {"engine": "peers", "nodes": 1, "local_steps": 2, "outer": "diloco"},
    ],
    ids=["mesh", "threads", "clock", "peer"],
)
@pytest.mark.weekly("peer")
def test_other_engines_score_their_checkpoint(fields, tmp_path, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", "")  # A peer starts a hub on loopback.
    first = fit(tmp_path, **fields)
    result = again(tmp_path, squared(error=1, other=3), callbacks=LOGGERS, **fields)
    assert result.summary["eval/other"] == pytest.approx(3 * abs(first.model - 0.6))
    assert result.summary["eval/w"] == pytest.approx(first.model)
    assert result.history.get("virtual_seconds") == first.history.get("virtual_seconds")


def test_statistics_are_recalibrated_on_an_iterators_last_batches(tmp_path):
    def run(call, test):
        batches = (np.full((8, 1), i, "f") + np.arange(8)[:, None] for i in range(99))
        model = nnx.BatchNorm(1, rngs=nnx.Rngs(0))
        loss = lambda m, x: (m(x) ** 2).mean()  # noqa: E731
        return call(tmp_path, loss, model, train=batches, test=test, recalibrate_batches=2)

    first = run(fit, {"": X[:, None]})
    result = run(again, {"": X[:, None], "copy": X[:, None]})
    assert result.summary["eval/copy/loss"] == pytest.approx(first.summary["eval/loss"])


def test_an_elastic_run_is_scored_with_its_own_nodes(folder):
    with pytest.raises(ConfigError, match=r"needs a checkpoint of 4 nodes.*has one of 2"):
        again(folder, nodes=4, elastic=True)


def test_a_run_of_version_0_12_is_scored_again(tmp_path):
    from tests.workdirs.formats_0_12 import programs

    def loss(model, batch):
        value, metrics = programs.loss(model, batch)
        return value, metrics | {"twice": 2 * value}

    folder = shutil.copytree(ROOT / "tests/workdirs/formats_0_12/run", tmp_path / "run")
    before = json.loads((folder / "summary.json").read_text())
    for _ in range(2):
        summary = programs.fit(folder, loss).summary
        assert summary["eval/twice"] == pytest.approx(2 * before["eval/loss"], 1e-5)
    assert programs.fit(folder).summary["train/loss"] == before["train/loss"]


def test_fit_evaluates_a_checkpoint_without_writing(trained, folder):
    (folder / "summary.json").unlink()
    before = files(folder)
    result = again(folder, test=0 * X, mode="evaluate", scores=lambda w: {"w": w})
    w = float(trained[1].model)
    assert result.model == w
    assert [result.summary[x] for x in ("steps", "eval/loss", "eval/w")] == pytest.approx(
        [12, w**2, w]
    )
    assert files(folder) == before
    with pytest.raises(ConfigError, match="pass workdir"):
        fit(None, mode="evaluate")


def test_a_restored_run_has_the_history_that_holds_for_it(trained):
    def longer(**fields):
        return fit(None, steps=16, **{"restore": trained[0], "callbacks": LOGGERS} | fields).history

    whole = runs.untimed(longer(restore=None))
    assert runs.untimed(longer()) == whole
    other = longer(loss=squared(error=2), optimizer=optax.sgd(0.01))
    assert {name: min(other[name]) for name in ("eval/loss", "eval/w", "eval/twice")} == {
        "eval/loss": 2, "eval/w": 2, "eval/twice": 14,
    }  # fmt: skip
    assert min(longer(train=2 * X)["consensus_distance"]) == 14
    # These callbacks are not the source's, whose best model is gone.
    best = fit(None, steps=16, restore=trained[0], callbacks=[jaxdec.KeepBest()]).best
    assert best.summary["steps"] == 14


def test_a_restored_run_goes_on_with_its_callbacks_and_its_clock(tmp_path):
    fields = dict(callbacks=[jaxdec.EarlyStopping(patience=3)], clock={"seconds": 0.5})
    fit(tmp_path, steps=8, **fields)
    result, whole = fit(None, restore=tmp_path, **fields), fit(None, **fields)
    assert result.summary["steps"] == whole.summary["steps"] == 10
    assert result.history["virtual_seconds"] == pytest.approx(
        whole.history["virtual_seconds"], 0.01
    )


@pytest.mark.parametrize("form", ["arrays", "own"])
def test_an_edit_that_shows_only_on_many_rows_is_scored_again(form, tmp_path):
    def with_cutoff(k):
        return lambda w, x: (((w - x) ** 2).mean(), {"top": jax.numpy.sort(x)[:k].mean()})

    rows = np.arange(60, dtype="f")
    test = rows if form == "arrays" else jaxdec.each_node(lambda i: rows[: 5 + 55 * i])
    first = fit(tmp_path, with_cutoff(20), test=test, steps=4)
    second = again(tmp_path, with_cutoff(50), test=test, steps=4)
    assert [x.summary["eval/top_nodes"][1] for x in (first, second)] == [9.5, 24.5]
    assert list(second.history["eval/top"]) == [4]
    assert second.history["eval/loss"] == first.history["eval/loss"]


def test_another_eval_pooled_scores_the_run_again(tmp_path):
    def loss(w, x):
        return ((w - x) ** 2).mean(), {"root": x.mean() ** 0.5}

    first = fit(tmp_path, loss, test=iter([X, 49 * X]), steps=4)
    second = again(tmp_path, loss, test=iter([X, 49 * X]), steps=4, eval_pooled=False)
    assert [x.summary["eval/root"] for x in (first, second)] == pytest.approx([5, 4])
    assert list(second.history["eval/root"]) == [4]
    assert second.history["eval/loss"] == first.history["eval/loss"]
