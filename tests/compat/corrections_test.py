"""A run from before a correction continues and says so, and a study repeats it elsewhere."""

import json
import pathlib
import signal
import sys

import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import TrainingInterruptedError
from jaxdec.migration import corrections
from jaxdec.studies import rows, workdirs
from jaxdec.trainer import arguments
from tests.support import runs

ROWS = np.arange(16, dtype="f")
MASKS = "the layers' random numbers"
SWEEP = """
import numpy as np
from flax import nnx
import jaxdec

class Dropping(nnx.Module):
    def __init__(self):
        self.drop, self.head = nnx.Dropout(0.5), nnx.Linear(1, 2, rngs=nnx.Rngs(0))

    def __call__(self, x, rngs=None):
        return self.head(self.drop(x, rngs=rngs))

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=1, batch_size=4)
    return config

def task(config):
    rows = {"inputs": np.ones((16, 1), "f"), "labels": np.zeros(16, np.int32)}
    return jaxdec.Task(Dropping(), jaxdec.make_loss(), rows, rows)

def sweep(add):
    for seed in (0, 1):
        add(label="Ours", seed=seed)
"""


def squared(w, x):
    return ((w - x) ** 2).mean()


def make_old(folder, version):
    """Makes a workdir look as if an earlier version had written it."""
    config = json.loads((folder / "config.json").read_text())
    config["jaxdec"]["version"] = version
    (folder / "config.json").write_text(json.dumps(config))
    (folder / corrections.FILE).unlink(missing_ok=True)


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
    make_old(tmp_path, "0.11.0")
    (said, marks), again = fit(), fit()
    assert said
    assert marks > 0
    assert again == (False, marks)


@pytest.mark.slow
def test_a_sweep_leaves_out_runs_with_one_mask_and_repeats_them(tmp_path, monkeypatch):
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
    make_old(first, "0.13.0")
    assert len(workdirs.read([first, second])) == 2
    with pytest.warns(UserWarning, match="seed_0.* is outdated"):
        assert finished() == [1]
    before = runs.contents(first)
    for _ in range(2):
        [job] = sweep("--print=slurm").stdout.splitlines()
        assert f"--workdir=sweep/runs/repeated-{first.name}" in job

    make_old(second, "0.13.0")  # Now only a model can tell that it is outdated.
    before |= runs.contents(second)
    assert f"1 of its runs, such as runs/{second.name}" in sweep().stderr
    assert "does not reuse" not in sweep().stderr
    assert finished() == [0, 1]
    assert runs.contents(first) | runs.contents(second) == before
    found = {row["workdir"]: "outdated" in row for row in rows.read(folder).values()}
    assert found == {
        f"runs/{prefix}{x.name}": not prefix
        for x in (first, second)
        for prefix in ("", "repeated-")
    }


class Dropping(nnx.Module):
    def __init__(self, rate):
        self.drop, self.head = nnx.Dropout(rate), nnx.Linear(1, 2, rngs=nnx.Rngs(0))

    def __call__(self, x, rngs=None):
        return self.head(self.drop(x, rngs=rngs))


LABELLED = {"inputs": ROWS[:, None], "labels": np.zeros(16, np.int32)}


@pytest.mark.parametrize(("rate", "expected"), [(0.0, []), (0.5, [MASKS])])
def test_the_masks_concern_a_model_that_draws_from_rngs(rate, expected):
    run = arguments.parse(Dropping(rate), jaxdec.make_loss(), train=LABELLED, batch_size=8).build()
    assert corrections.of_run(run) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "rate", "is_reused"),
    [("0.13.0", 0.5, False), ("0.12.0", 0.0, True), ("0.11.0", 0.0, False)],
)
def test_compare_repeats_an_old_run_beside_it(version, rate, is_reused, tmp_path, capsys):
    def compare(folder, **others):
        fields = dict(train=LABELLED, nodes=2, batch_size=4, steps=1, seeds=2, verbose=False)
        fields |= dict(variants={"ours": dict(optimizer=optax.sgd(0.1))}, workdir=folder)
        return jaxdec.compare(Dropping(rate), jaxdec.make_loss(), **fields | others)

    compare(study := tmp_path / "study")
    row = first, _ = study / "ours/seed_0", study / "ours/seed_1"
    assert len(workdirs.read(row)) == 1
    longer = dict(folder=tmp_path / "longer", restore=study, steps=2, seeds=1)
    if rate:
        compare(**longer)
        make_old(tmp_path / "longer/ours/seed_0", version)
    make_old(first, version)
    assert len(workdirs.read(row)) == (2 if rate else 1)
    before = runs.contents(first)
    for _ in range(2):
        compare(study)
    assert capsys.readouterr().err.count("does not reuse 1 of its runs") == (not is_reused)
    assert runs.contents(first) == before
    path = "ours/seed_0" if is_reused else "ours/repeated-seed_0"
    assert [x["folder"] for x in workdirs.read_index(study)["runs"]] == [path, "ours/seed_1"]
    if rate:
        extended = compare(**longer)
        assert extended.runs["ours"][0].config.restore == str(study / path)


def test_a_run_with_one_mask_stays_apart_after_it_has_continued(tmp_path, capsys):
    for name, version in {"old": "0.13.0", "new": jaxdec.__version__}.items():
        (folder := tmp_path / name).mkdir()
        (folder / "config.json").write_text(json.dumps({"jaxdec": {"version": version}}))
        noted, has_other_scores = corrections.continued([MASKS], folder)
        (folder / corrections.FILE).write_text(json.dumps(noted))
        assert not has_other_scores
        assert corrections.continued([MASKS], folder) == (None, False)
    assert capsys.readouterr().err.count(f"began before jaxdec corrected {MASKS}") == 1
    assert corrections.outdated(tmp_path, ["old", "new"]) == {"old": {MASKS}}
    assert corrections.followed(tmp_path / "old") != corrections.followed(tmp_path / "new")
