"""Processes of one run have the same config, packages, model and data, or all say what differs."""

import importlib.metadata
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.identity.processes import built
from jaxdec.run.build import build
from jaxdec.run.optimizer.own_optimizer import own_algorithm
from jaxdec.run.processes import Processes
from tests import ROOT
from tests.support import runs
from tests.support.loopback_hosts import free_port


class Recorded(Processes):
    """A fake process that gathers the recorded report of another process."""

    nodes = 2

    def __init__(self):
        self.everyone = []

    def gather(self, said):
        self.everyone.append(said)
        return self.everyone

    def on_first(self, f, error):
        return f()


def _data(rows=64, first=0.0, label=0):
    x = np.linspace(first, 1, rows, dtype=np.float32)
    return {"x": x, "label": np.full(rows, label)}


def _loss(line, batch):
    return ((line["slope"] * batch["x"]) ** 2).mean()


def _say(processes, *, slope=(), train=None, test=None, loss=_loss, tx=None, **fields):
    """Returns the report that one process sends."""
    config = jaxdec.default_config()
    config.update_from_flattened_dict(
        {"nodes": 2, "steps": 2, "batch_size": 4, "schedule.warmup_steps": 0} | fields
    )
    config.task.file = "jaxdec.fit"
    task = jaxdec.Task({"slope": np.zeros(slope, np.float32)}, loss, train or _data(), test)
    own = None
    if tx is not None:
        config.algorithm.name, own = own_algorithm(tx)
    return built(config, lambda: build(config, task, own), processes)


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ({"seed": 5}, "config.seed: 0 vs. 5"),
        ({"nodes": 3}, "config.nodes: 2 vs. 3"),  # which could not be built
        ({"slope": (1,)}, r"parameters.*slope.*: \(\) float32 vs. \(1,\) float32"),
        ({"train": _data(rows=65)}, "data.train: 64 examples .* vs. 65 examples"),
        ({"train": _data(first=0.5)}, "data.train: 64 examples"),
        ({"train": _data(label=1)}, "data.train: 64 examples"),
        ({"test": _data()}, "data.test: none"),
    ],
    ids=str,
)
def test_what_differs_is_named_with_both_values(other, message):
    processes = Recorded()
    _say(processes)
    with pytest.raises(ConfigError, match=f"process 0 and process 1 differ in .*{message}"):
        _say(processes, **other)


def test_what_each_process_has_for_itself_may_differ(tmp_path):
    """File paths and per-process options are not compared."""
    processes = Recorded()
    for number in range(2):
        path = tmp_path / f"{number}.npy"
        np.save(path, np.full((1, 2, 2), 0.5))
        _say(
            processes,
            **{"topology.name": "from_matrices", "topology.matrices": str(path)},
            watchdog_seconds=50.0 + number,
            wandb=["here", None][number],
        )
    np.save(path, np.eye(2)[np.newaxis] / 2 + 0.25)
    with pytest.raises(ConfigError, match=r"config.topology.matrices: .* vs. "):
        _say(processes, **{"topology.name": "from_matrices", "topology.matrices": str(path)})


def test_other_packages_are_named(monkeypatch):
    processes, version = Recorded(), importlib.metadata.version
    _say(processes)
    monkeypatch.setattr(
        importlib.metadata, "version", lambda name: "9.9" if name == "optax" else version(name)
    )
    with pytest.raises(ConfigError, match=r"version of.optax: \S+ vs. 9.9"):
        _say(processes)


def test_an_error_of_one_is_raised_by_all():
    processes = Recorded()
    with pytest.raises(ConfigError, match="batch_size=5"):
        _say(processes, batch_size=5)
    with pytest.raises(ConfigError, match="batch_size=5"):
        _say(processes, batch_size=5)


class Threaded(Processes):
    """One of two processes, which run as threads and share the list `sent`."""

    nodes = 2

    def __init__(self, rank, sent, barrier):
        self.rank, self.sent, self.barrier = rank, sent, barrier

    def gather(self, said):
        for rank in range(2):
            if rank == self.rank:
                self.sent.append(said)
            self.barrier.wait()
        everyone = self.sent[-2:]
        self.barrier.wait()
        return everyone

    def on_first(self, f, error):
        return f()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "named"),
    [
        ({}, None),
        ({"loss": jax.jit(_loss)}, None),
        ({"loss": lambda line, batch: _loss(line, {"x": batch["x"] + 1})}, "loss or model"),
        (
            {"loss": lambda line, batch: _loss(optax.scale_gradient(line, 2), batch)},
            "loss or model",
        ),
        ({"tx": optax.sgd(0.2)}, "optimizer"),
    ],
)
def test_all_refuse_another_loss_or_optimizer(other, named):
    """The nodes' private data differs, and must neither be refused nor be sent."""
    sent, barrier = [], threading.Barrier(2, timeout=runs.HANGS)

    def process(rank, **fields):
        private = jaxdec.each_node(lambda _: {"x": np.full(8, 7654321.0 * rank, np.float32)})
        fields |= {"train": private, "tx": optax.sgd(0.1)} | (other if rank else {})
        return _say(Threaded(rank, sent, barrier), **fields)

    with ThreadPoolExecutor(2) as pool:
        for each in [pool.submit(process, rank) for rank in range(2)]:
            error = each.exception()
            assert f"process 1 differ in the {named} (" in str(error) if named else error is None
        assert len(sent) == 2
        if named:
            list(pool.map(lambda rank: process(rank, check_workdir=False), range(2)))
    assert "7654321" not in "".join(sent)


TASK = """
import os
import jaxdec, numpy as np

def get_config():
    config = jaxdec.default_config()
    config.nodes = config.steps = 2
    config.batch_size = 4
    config.schedule.warmup_steps = 0
    return config

def task(config):
    x = np.ones(int(os.environ["ROWS"]), np.float32)
    return jaxdec.Task({"a": x[:1]}, lambda p, batch: (p["a"] * batch["x"]).sum(), {"x": x})
"""


@pytest.mark.weekly("--config.seed*")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "rows", "message"),
    [("--config.seed=5", 8, "config.seed: 0 vs. 5"), ("", 9, "data.train: 8 examples")],
)
def test_both_processes_end_with_two_and_the_same_line(flag, rows, message, tmp_path):
    (tmp_path / "mine.py").write_text(TASK)
    run = [f"--config={tmp_path}/mine.py", f"--workdir={tmp_path}/run", "--processes=2"]
    address = f"--coordinator=127.0.0.1:{free_port()}"
    started = [
        subprocess.Popen(
            [sys.executable, "-m", "jaxdec", *run, address, f"--process={i}", *own],
            cwd=ROOT,
            env=os.environ | {"ROWS": str(count)},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        for i, own, count in ((0, [], 8), (1, [flag] if flag else [], rows))
    ]
    errors = [process.communicate(timeout=runs.HANGS)[1] for process in started]
    assert [process.returncode for process in started] == [2, 2], errors
    assert errors[0] == errors[1]
    assert message in errors[0]
    assert errors[0].count("\n") == 1
    assert not (tmp_path / "run").exists()


def test_the_same_run_is_let_through():
    processes = Recorded()
    for _ in range(2):
        run = _say(processes)
    assert jax.tree.leaves(run.program.model.params)[0].shape == ()
