"""Runs from before the momentum followed the learning rate in a bounded way keep their steps."""

import collections
import pathlib
import runpy
import shutil

import numpy as np
import pytest

from jaxdec.errors import ConfigError
from jaxdec.studies import workdirs
from tests import ROOT
from tests.references import algorithms as reference
from tests.support import runs

pytestmark = pytest.mark.slow

(W,) = reference.mixing_matrices("ring", 4)
TARGETS = np.array([[node, 1.0] for node in range(4)])
RATES = 0.05 * (1 + np.cos(np.pi * np.arange(8) / 8))
SAVED = 5  # The step of the checkpoints.


@pytest.fixture(autouse=True)
def program(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "tests/workdirs/momentum_0_14", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for name in "INTERRUPT", "SEEDS":
        monkeypatch.delenv(name, raising=False)
    for path in tmp_path.rglob("co*.json"):
        path.write_text(path.read_text().replace("FOLDER", str(tmp_path)))
    return runpy.run_path("programs.py")


def expected(rescales, rates=RATES):
    """Returns the nodes' last models. `rescales` gives the form of each step, or of all."""
    x, state = np.zeros((4, 2)), collections.defaultdict(float)
    for t, (rate, form) in enumerate(np.broadcast(rates, rescales)):
        options = dict(momentum=0.5, rescale_momentum=form)
        x = reference._decentlam(state, t, x, x - TARGETS, W, rate, **options)
    return x


def check(result, wanted):
    np.testing.assert_allclose([result.node(i)["w"] for i in range(4)], wanted, atol=2e-6)


def loss_of(rescales):
    return pytest.approx(np.square(expected(rescales).mean(axis=0) - 1).sum() / 2, rel=1e-4)


@pytest.mark.parametrize("name", ["default", "rescaled", "wrapped_rescaled"])
def test_the_same_call_resumes_a_run_in_its_form(name, program, capsys):
    check(program["fit"](name), expected(name != "default"))
    printed = "".join(capsys.readouterr())
    assert f"from the checkpoint of step {SAVED}" in printed
    assert ("keeps algorithm.rescale_momentum=False" in printed) == (name == "default")
    assert program["fit"](name).summary["eval/loss"] == loss_of(name != "default")


def test_a_run_does_not_resume_in_the_other_form(program):
    with pytest.raises(ConfigError, match=r"rescale_momentum: False vs\. True"):
        program["fit"]("default", **program["RUNS"]["rescaled"])
    program["fit"](
        "default", **program["named"]("decentlam", rescale_momentum=False), workdir="new"
    )
    with pytest.raises(ConfigError, match=r"rescale_momentum: False vs\. True"):
        program["fit"]("default", workdir="new")


def test_a_wrapper_resumes_once_it_names_its_form(program):
    with pytest.raises(ConfigError, match="pass rescale_momentum=False where your optimizer"):
        program["fit"]("wrapped_default")
    result = program["fit"]("wrapped_default", **program["wrapped"](rescale_momentum=False))
    check(result, expected(False))


def test_an_outer_decentlam_resumes(program):
    x, velocity = np.zeros((4, 2)), 0
    for _ in range(4):
        local = TARGETS + 0.9**2 * (x - TARGETS)
        velocity = 0.5 * velocity + x - W @ (x - 0.7 * (x - local))
        x = x - velocity
    check(program["fit"]("outer"), x)


@pytest.mark.parametrize(
    ("name", "rescales"), [("default", None), ("rescaled", False), ("rescaled", None)]
)
def test_a_restore_converts_the_momentum(name, rescales, program):
    """The rate rises 10-fold, so that the bound applies."""
    fields = program["named"]("decentlam", rescale_momentum=rescales, learning_rate=0.5)
    result = program["fit"](name, **fields | dict(schedule="constant"), restore=name, workdir=None)
    is_saved = np.arange(8) < SAVED
    forms = np.where(is_saved, name == "rescaled", rescales is None)
    check(result, expected(forms, np.where(is_saved, RATES, 0.5)))


@pytest.mark.parametrize("name", ["qg_dmsgd", "slowmo"])
def test_a_momentum_that_was_divided_by_the_rate_restores_and_resumes(name, program):
    def after(rates):
        outer = dict(every=2, slow_momentum=0.5, slow_learning_rate=1) if name == "slowmo" else {}
        problem = lambda _: W, 0 * TARGETS, lambda x, _: x - TARGETS, rates.item, 8
        return reference.trajectory(name, *problem, momentum=0.5, **outer)[-1]

    fields = program["named"](name, learning_rate=0.5) | dict(schedule="constant", restore=name)
    restored = program["fit"](name, **fields, workdir=None)
    check(restored, after(np.where(np.arange(8) < SAVED, RATES, 0.5)))
    check(program["fit"](name), after(RATES))


def test_an_all_reduce_takes_over_the_papers_momentum(program):
    fields = program["named"]("allreduce") | dict(restore="rescaled")
    x, momentum = 0, 0  # The mean model of DecentLaM follows momentum SGD on this loss.
    for rate in RATES:
        momentum = 0.5 * momentum + x - TARGETS.mean(axis=0)
        x = x - rate * momentum
    check(program["fit"]("rescaled", **fields, workdir=None), [x] * 4)


def test_a_momentum_whose_rate_is_unknown_is_not_converted(program):
    fields = program["wrapped"](rescale_momentum=False) | dict(restore="wrapped_rescaled")
    with pytest.raises(ConfigError, match="do not match this run's state"):
        program["fit"]("wrapped_rescaled", **fields, workdir=None)


def losses(*folders):
    rows = workdirs.read([pathlib.Path(x) for x in folders]).values()
    return [[run.summary["eval/loss"] for run in row] for row in rows]


def test_further_seeds_of_a_comparison_get_its_form(program):
    before = runs.contents(saved := pathlib.Path("study/ours/seed_0/checkpoints"))
    program["study"](2)
    assert losses("study") == [[loss_of(False)] * 2]
    assert runs.contents(saved) == before


def test_further_seeds_of_a_sweep_get_its_form(monkeypatch):
    assert losses("sweep") == [[loss_of(False)]]
    (saved,) = pathlib.Path("sweep").rglob("checkpoints")
    before = runs.contents(saved)
    monkeypatch.setenv("SEEDS", "2")
    done = runs.call("sweep", "--config=mine.py", "--workdir=sweep")
    assert done.returncode == 0, done.stderr
    assert losses("sweep") == [[loss_of(False)] * 2]
    assert runs.contents(saved) == before
    assert len(list(pathlib.Path("sweep/runs").iterdir())) == 2


def test_the_jobs_of_a_sweep_get_its_form(monkeypatch):
    monkeypatch.setenv("SEEDS", "2")
    done = runs.call("sweep", "--config=mine.py", "--workdir=sweep", "--print=slurm")
    (job,) = done.stdout.splitlines()
    assert "--config.algorithm.rescale_momentum=False" in job


def test_the_two_forms_share_no_row(program):
    program["fit"]("default")
    program["fit"]("default", seed=1, workdir="new")
    assert losses("default", "new") == [[loss_of(False)], [loss_of(True)]]
