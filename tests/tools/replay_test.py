"""`jaxdec replay` accepts rounding differences only where the hardware explains them."""

import dataclasses
import re
import shutil

import jax
import pytest

from jaxdec.engines.asynchronous import trace
from jaxdec.engines.asynchronous.worker import LAST_CUT
from jaxdec.tools import replay
from jaxdec.trainer.trainer import train_and_evaluate
from tests.support.asynchronous_configs import SGD, asynchronous_config

CPU, GPU = trace.Machine("cpu", "Xeon", "0.10.2"), trace.Machine("gpu", "H100", "0.10.2")


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    workdir = tmp_path_factory.mktemp("recorded")
    train_and_evaluate(
        asynchronous_config(steps=12, log_every=4, checkpoint_every=4, **SGD), workdir
    )
    return workdir


@pytest.fixture
def replayed(recorded, tmp_path, monkeypatch, capsys):
    """Returns a function that replays the run, and adds `error` to each entry of each gradient."""
    workdir = shutil.copytree(recorded, tmp_path / "run")
    path, exact = workdir / "trace_00000000.npz", replay.make_gradient_fn

    def run(there, here, error, *flags, deterministic=False):
        def inexact(run):
            gradient_fn = exact(run)

            def gradient(*arguments):
                metrics, grads, statistics = gradient_fn(*arguments)
                return metrics, jax.tree.map(lambda x: x + error * abs(x), grads), statistics

            return gradient

        found = trace.load(path)
        assert found.machine == trace.this_machine()
        config = found.config | ({"deterministic": True} if deterministic else {})
        dataclasses.replace(found, machine=there, config=config).save(workdir)
        monkeypatch.setattr(replay, "this_machine", lambda: here)
        monkeypatch.setattr(replay, "make_gradient_fn", inexact)
        return replay.main(["replay", str(path), *flags]), "".join(capsys.readouterr())

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("there", "here", "error", "deterministic", "code", "message"),
    [
        (GPU, GPU, 1e-6, False, 0, r"a GPU without.*within a tolerance of 0.002.*12 is \d\S"),
        (GPU, GPU, 1e-6, True, 1, "worker . differs from the recorded one\n$"),
        (GPU, CPU, 1e-6, True, 0, "recorded on H100.*replayed on Xeon.*equal within"),
        (None, CPU, 1e-6, False, 0, "does not say which hardware.*equal within"),
        (CPU, CPU, 1e-6, False, 1, "largest relative difference.*must be exact"),
        (GPU, GPU, 0.5, False, 1, "the models differ.*above --tolerance=0.002"),
    ],
)
def test_the_exit_code(there, here, error, deterministic, code, message, replayed):
    found, printed = replayed(there, here, error, deterministic=deterministic)
    assert re.search(message, printed, re.DOTALL), printed
    assert found == code


@pytest.mark.slow
@pytest.mark.parametrize(("tolerance", "code"), [("1e-12", 1), ("-1", 2), ("nan", 2), ("x", 2)])
def test_the_tolerance_is_a_flag(tolerance, code, replayed):
    found, printed = replayed(GPU, GPU, 1e-6, f"--tolerance={tolerance}")
    assert (found, f"--tolerance={tolerance}" in printed) == (code, True)


@pytest.mark.slow
def test_differing_checksums_fail_without_a_checkpoint(replayed, tmp_path):
    shutil.rmtree(tmp_path / "run" / "checkpoints")
    code, printed = replayed(GPU, GPU, 1e-6)
    assert (code, "has no checkpoint" in printed) == (1, True)


def test_a_resumed_run_continues_from_the_checkpoint_if_it_failed_in_the_same_step():
    saved, failed = trace.Mark(8, 1, ["saved"]), trace.Mark(8, LAST_CUT, ["one gradient later"])
    leg = trace.Trace({}, 0, [0], [], [saved, failed], [])
    assert replay.marks_of(leg, until=8) == [saved]
