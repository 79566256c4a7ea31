"""A study is scored again, and extended, without repeating a step."""

import pathlib
import shutil

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.loop import lockstep
from jaxdec.studies import rows, workdirs
from jaxdec.tools import sweep as sweeps
from tests.support import runs

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:the best learning rate")]

# Each of 3 methods tries 3 rates, and then trains 2 seeds at the best one.
CONFIG = """
import numpy as np
import jaxdec

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=4, steps=6, batch_size=8, log_every=2, eval_every=2, lift="simulate")
    config.algorithm.name, config.topology.name = "dsgd", "ring"
    return config

def loss(w, x):
    return ((w - x) ** 2).mean(), {"gap": abs(w - 0.9)}

def task(config):
    x = np.random.default_rng(0).normal(1, 0.1, 48).astype("f")
    return jaxdec.Task(np.zeros((), "f"), loss, x[:40], x[40:])

def sweep(add):
    for name in ("allreduce", "dsgd", "dmsgd"):
        for rate in (0.01, 0.03, 0.1):
            run = {"algorithm.name": name, "algorithm.learning_rate": rate}
            add(label=name, tune_on="min:eval/gap", **run, **{"data.validation_split": 0.2})
            for seed in (1, 2):
                add(label=name, tune_on="min:eval/gap", **run, seed=seed)
"""
SMALL = CONFIG.replace('"allreduce", "dsgd", "dmsgd"', '"dsgd",').replace("0.01, 0.03,", "0.01,")


@pytest.fixture(autouse=True)
def steps(tmp_path, monkeypatch):
    """Counts the steps of all runs, in an empty folder."""
    taken, advance = [], lockstep.Lockstep.advance
    monkeypatch.setattr(lockstep.Lockstep, "advance", lambda x: taken.append(n := advance(x)) or n)
    monkeypatch.chdir(tmp_path)
    with jax.default_device(jax.devices()[0]):
        yield taken


def sweep(source, folder, steps, /, **flags):
    """Returns the number of steps, and the scores of the runs that have them."""
    pathlib.Path("mine.py").write_text(source)
    steps.clear()
    lines = sweeps.sweep(sweeps.read("mine.py", flags), folder, file="mine.py")
    scores = [{k: x for k, x in line.items() if k.startswith("eval/")} for line in lines]
    return sum(steps), [
        float(x) for line in scores for k in sorted(line) for x in np.ravel(line[k])
    ]


def study(folder):
    return jaxdec.Comparison(workdirs.read([pathlib.Path(folder)]))


def test_a_metric_is_added_to_a_sweep_of_15_runs_without_a_step(steps):
    assert sweep(CONFIG, "w", steps)[0] == 15 * 6
    curve = study("w").outcomes["dsgd"][0].history["eval/loss"]
    edited = CONFIG.replace('{"gap":', '{"error": abs(w - x).mean(), "gap":')
    taken, scores = sweep(edited, "w", steps)
    assert taken == 0
    assert scores == pytest.approx(sweep(edited, "fresh", steps)[1], 1e-5)
    assert len(rows.read(pathlib.Path("w"))) == len(list(pathlib.Path("w/runs").iterdir())) == 15
    assert study("w").outcomes["dsgd"][0].history["eval/loss"] == pytest.approx(curve)
    assert study("w").cells(y="eval/error", reach="<=9").rows[0][-3] == "earlier scores are missing"
    assert sweep(edited, "w", steps) == (0, scores)


def test_a_sweep_tunes_anew_and_trains_only_what_an_edit_needs(steps):
    first = sweep(SMALL, "w", steps)
    assert study("w").table[0]["learning_rate"] == 0.1
    assert sweep(SMALL.replace("w - 0.9", "w - 0.1"), "w", steps)[0] == 2 * 6  # The new winner's.
    assert study("w").table[0]["learning_rate"] == 0.01
    pathlib.Path("mine.py").write_text(SMALL)
    done = runs.call("sweep", "--config=mine.py", "--workdir=w", "--print=slurm")
    assert "Not tuned until all runs" in done.stderr
    assert done.stdout.count("validation_split=0.2") == 2  # These jobs only score.
    assert sweep(SMALL, "w", steps)[0] == 0
    assert study("w").table[0]["eval/gap"] == pytest.approx(abs(0.1 - 0.8**6), abs=0.03)
    assert sweep(SMALL.replace("** 2", "** 4"), "w", steps)[0] == first[0]


def test_an_edit_of_a_datasets_code_is_other_training(steps):
    dataset = """
class Rows:
    def __len__(self): return 999
    def __getitem__(self, i): return np.float32(1 + (i == 1))
"""
    source = SMALL[: SMALL.index("def sweep")].replace("x[:40]", "Rows()") + dataset
    source += "def sweep(add): add(seed=0)"
    edits = source, source.replace("0.9", "0.5"), source.replace("i == 1", "i == 2")
    assert [sweep(each, "w", steps)[0] for each in edits] == [6, 0, 6]


def test_a_sweep_is_extended(steps):
    sweep(SMALL, "short", steps)
    taken, scores = sweep(SMALL, "long", steps, restore="short", steps="8")
    assert taken == 4 * 2
    assert scores == pytest.approx(sweep(SMALL, "whole", steps, steps="8")[1], 1e-5)
    assert study("long").cells(reach=0.5) == study("whole").cells(reach=0.5)
    flags = "--config=mine.py", "--config.restore=short", "--config.steps=9", "--print=slurm"
    for job in runs.call("sweep", "--workdir=jobs", *flags).stdout.splitlines():
        rate = job.partition("learning_rate=")[2].split()[0]
        assert f"restore=short/runs/algorithm_dsgd-learning_rate_{rate}-validation" in job
    shutil.rmtree("short")
    assert sweep(SMALL, "long", steps, restore="short", steps="8") == (0, scores)
    with pytest.raises(ConfigError, match="without a checkpoint for any"):
        sweep(SMALL.replace("dsgd", "dmsgd"), "other", steps, restore="long", steps="9")


def compare(workdir, loss=lambda w, x: ((w - x) ** 2).mean(), **fields):
    x = np.random.default_rng(0).normal(1, 0.1, 48).astype("f")
    given = dict(variants={"ring": {"topology": "ring"}}, seeds=2, learning_rates=[0.01, 0.1])
    given |= dict(
        train=x, test=x, optimizer=optax.sgd, nodes=4, batch_size=8, steps=6, eval_every=2
    )
    given |= dict(lift="simulate", verbose=False)
    return jaxdec.compare(np.zeros((), "f"), loss, workdir=workdir, **given | fields)


def test_compare_tunes_anew_on_other_validation_data_and_another_reported_loss(steps):
    def reporting(w, x):
        return ((w - x) ** 2).mean(), {"loss": w**2}

    def best(**fields):
        return compare("w", **fields).table[0]["learning_rate"]

    assert best() == 0.1
    steps.clear()
    assert [best(validation=np.zeros(8, "f")), best(loss=reporting), best()] == [0.01, 0.01, 0.1]
    assert not steps


def test_compare_advises_and_makes_an_extension(steps):
    compare("short")
    compare("runs/config.v2")
    with pytest.raises(ConfigError, match=r"another workdir with restore=runs/config\.v2$"):
        compare("runs/config.v2", steps=8)
    for fields, advice in (
        ({"steps": 8}, "use another workdir with restore=short$"),
        ({"optimizer": optax.adam}, "can start from restore=short,"),
        ({"skip_batches": (2, 3)}, "can start from restore=short/checkpoints/STEP$"),
        ({"restore": "short"}, "restore=short is this study"),
    ):
        with pytest.raises(ConfigError, match=advice):
            compare("short", **fields)
    steps.clear()
    with pytest.warns(UserWarning, match="2 runs begin at step 0.*ring/lr_0.01/seed_2"):
        longer = compare("long", steps=8, restore="short", seeds=3)
    assert sum(steps) == 4 * 2 + 2 * 8
    for ours, theirs in zip(longer.runs["ring"], compare(None, steps=8, seeds=3).runs["ring"]):  # noqa: B905
        assert ours.history["eval/loss"] == pytest.approx(theirs.history["eval/loss"], 1e-5)
