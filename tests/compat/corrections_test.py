"""A run from before a correction continues and says so, and a study repeats it."""

import json
import pathlib
import shutil
import signal
import sys

import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import TrainingInterruptedError
from jaxdec.migration import corrections
from jaxdec.studies import workdirs
from jaxdec.trainer import arguments
from tests.support import runs

ROWS = np.arange(16, dtype="f")
SWEEP = """
import numpy as np
import jaxdec

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=2, batch_size=4, eval_examples=3)
    return config

def task(config):
    rows = np.arange(16, dtype="f")
    return jaxdec.Task(np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), rows, rows)

def sweep(add):
    for seed in (0, 1):
        add(label="Ours", seed=seed)
"""


def squared(w, x):
    return ((w - x) ** 2).mean()


def make_old(folder):
    """Makes a workdir look as if version 0.11.0 had written it."""
    config = json.loads((folder / "config.json").read_text())
    config["jaxdec"]["version"] = "0.11.0"
    (folder / "config.json").write_text(json.dumps(config))
    (folder / corrections.FILE).unlink()


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, []),
        ({"eval_examples": 16}, []),
        ({"eval_examples": 3}, ["eval_examples"]),
        ({"loss": lambda w, x: (w - x).mean() ** 2}, ["test batches"]),
        ({"loss": lambda w, x: (w - x).mean() ** 2, "eval_batch": 4}, []),
        ({"accumulate": 2, "node_microbatches": (3, 1)}, ["unequal shares"]),
        (
            {"train": jaxdec.each_node(lambda i: ROWS[4 * i :]), "weight_nodes": "examples"},
            ["the nodes' weights"],
        ),
    ],
)
def test_only_the_corrections_that_concern_a_run_are_named(fields, expected):
    usual = dict(loss=squared, train=ROWS, test=ROWS, nodes=2, batch_size=8, lift="simulate")
    run = arguments.parse(np.zeros((), "f"), **usual | fields).build()
    assert corrections.of_run(run) == expected


@pytest.mark.slow
def test_an_unfinished_run_says_so_once_and_marks_its_earlier_scores(tmp_path, capsys):
    def fit():
        fields = dict(train=ROWS, test=ROWS, optimizer=optax.sgd(0.1), nodes=2, batch_size=4)
        fields |= dict(eval_examples=3, eval_every=1, workdir=tmp_path, verbose=False)
        fields["callbacks"] = lambda progress: signal.raise_signal(signal.SIGTERM)
        with pytest.raises(TrainingInterruptedError):
            jaxdec.fit(np.zeros((), "f"), squared, steps=50, **fields)
        marks = (tmp_path / "metrics.jsonl").read_text().count('"outdated": 1')
        return "corrected eval_examples" in capsys.readouterr().err, marks

    assert fit() == (False, 0)
    make_old(tmp_path)
    (said, marks), again = fit(), fit()
    assert said
    assert marks > 0
    assert again == (False, marks)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*is outdated and counts as unfinished")
def test_a_sweep_leaves_out_an_old_run_and_repeats_it(tmp_path, monkeypatch):
    def sweep(*flags):
        done = runs.call("sweep", "--config=mine.py", "--workdir=sweep", *flags)
        assert done.returncode == 0, done.stderr
        return done

    def finished():
        return [run.config.seed for run in workdirs.read([folder])["Ours"] if run.summary]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    pathlib.Path("mine.py").write_text(SWEEP)
    sweep()
    folder = pathlib.Path("sweep")
    first, second = sorted(folder.glob("runs/seed*"))
    make_old(first)
    assert len(workdirs.read([first, second])) == 2
    with pytest.warns(UserWarning, match="seed_0.* is outdated"):
        assert finished() == [1]
    [job] = sweep("--print=slurm").stdout.splitlines()
    assert first.name in job
    aside = folder / "runs" / "outdated" / first.name
    assert corrections.is_old(aside)

    shutil.rmtree(first)
    aside.rename(first)
    make_old(second)  # Now only a model can tell that they are outdated.
    assert sweep().stderr.count("so it is repeated") == 2
    assert finished() == [0, 1]
    assert not any(map(corrections.is_old, (first, second)))


class Dropping(nnx.Module):
    def __init__(self, rate):
        self.drop, self.head = nnx.Dropout(rate), nnx.Linear(1, 2, rngs=nnx.Rngs(0))

    def __call__(self, x, rngs=None):
        return self.head(self.drop(x, rngs=rngs))


LABELLED = {"inputs": ROWS[:, None], "labels": np.zeros(16, np.int32)}


@pytest.mark.parametrize(("rate", "expected"), [(0.0, []), (0.5, ["the layers' random numbers"])])
def test_the_masks_concern_a_model_that_draws_from_rngs(rate, expected):
    run = arguments.parse(Dropping(rate), jaxdec.make_loss(), train=LABELLED, batch_size=8).build()
    assert corrections.of_run(run) == expected


@pytest.mark.slow
def test_a_run_with_one_mask_shares_no_row_with_corrected_ones(tmp_path, capsys):
    def compare():
        fields = dict(train=LABELLED, nodes=2, batch_size=4, steps=1, seeds=2, verbose=False)
        fields["variants"] = {"Ours": dict(optimizer=optax.sgd(0.1))}
        jaxdec.compare(Dropping(0.5), jaxdec.make_loss(), workdir=tmp_path, **fields)

    compare()
    row = first, _ = sorted(x.parent for x in tmp_path.rglob(corrections.FILE))
    assert not corrections.outdated(row)
    assert len(workdirs.read(row)) == 1
    [found] = json.loads((first / corrections.FILE).read_text())["corrected"]
    (first / corrections.FILE).unlink()
    for _ in "as 0.13 left it", "after it has continued":
        assert list(corrections.outdated(row)) == [first]
        assert len(workdirs.read(row)) == 2
        assert not corrections.note([found], first)
    assert capsys.readouterr().err.count(f"began before jaxdec corrected {found}") == 1
    compare()
    assert capsys.readouterr().err.count("so it is repeated") == 1
    assert not corrections.outdated(row)
