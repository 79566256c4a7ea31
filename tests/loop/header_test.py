"""A run checks its workdir and says what it does, before it compiles."""

import re
import threading

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import console
from jaxdec.errors import ConfigError
from jaxdec.loop import memory_check, stepper
from jaxdec.run import device_memory

X = np.ones((32, 250), np.float32)


def fit(**options):
    options = dict(optimizer=optax.sgd(1e-3), nodes=4, batch_size=8, steps=2) | options
    return jaxdec.fit(np.zeros(250, np.float32), lambda w, x: (x @ w).mean(), train=X, **options)


@pytest.fixture
def too_large(monkeypatch):
    """Stands for a device whose memory check fails. Returns the list of its calls."""
    calls = []

    def refuse(*arguments):
        calls.append(arguments)
        raise ConfigError("the step is too large")

    monkeypatch.setattr(device_memory, "limit", lambda: 2**40)
    monkeypatch.setattr(memory_check, "check", refuse)
    return calls


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (
            {},
            "1.0 kB per step, and all-reduce would send 1.5 kB per step; the graph is not complete",
        ),
        ({"topology": "ring", "nodes": 2}, "1.0 kB per step; the graph is complete"),
        ({"topology": "ring", "wire_dtype": "bfloat16"}, "sends 1.0 kB per step, and all-reduce"),
        ({"algorithm": "allreduce"}, "traffic: a node sends 1.5 kB per step\n"),
    ],
)
def test_the_header_precedes_the_compilation_and_gives_the_traffic(
    options, line, too_large, capsys
):
    with pytest.raises(ConfigError, match="too large"):
        fit(**options)
    assert line in capsys.readouterr().out


def test_a_wrong_workdir_is_refused_before_the_compilation(too_large, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="file"):
        fit(workdir=tmp_path / "file" / "run")
    assert not too_large


def test_a_step_that_is_too_large_leaves_the_workdir_to_a_smaller_one(too_large, tmp_path):
    for batch_size in (16, 8):
        with pytest.raises(ConfigError, match="too large"):
            fit(workdir=tmp_path, batch_size=batch_size)


def test_only_a_slow_block_is_reported(monkeypatch):
    lines, said = [], threading.Event()
    monkeypatch.setattr(console, "SLOW_SECONDS", 1e6)
    with console.if_slow(lines.append, "quick"):
        pass
    monkeypatch.setattr(console, "SLOW_SECONDS", 0)
    with console.if_slow(lambda line: (lines.append(line), said.set()), "slow"):
        assert said.wait(60)
    assert lines == ["slow"]


@pytest.mark.slow
@pytest.mark.parametrize("module", [stepper, device_memory], ids=["cpu", "with a memory limit"])
def test_each_compilation_has_its_number(module, monkeypatch):
    lines, if_slow = [], console.if_slow
    monkeypatch.setattr(module, "if_slow", lambda say, x: lines.append(x) or if_slow(say, x))
    if module is device_memory:
        monkeypatch.setattr(device_memory, "limit", lambda: 2**40)
    fit(lift="mesh", steps=4)
    assert lines == ["compiling step 1 of 2", "compiling step 2 of 2"]


@pytest.mark.slow
def test_asynchronous_workers_are_called_ad_psgd_and_not_simulated(capsys):
    summary = fit(engine="async", nodes=2).summary
    output = capsys.readouterr().out
    assert re.search(r"^AD-PSGD with optax on .*: 2 nodes", output, re.M)
    assert "1.0 kB per averaging" in output
    assert (summary["method"], summary["lift"]) == ("ad_psgd", "threads")
    assert "simulate" not in output
