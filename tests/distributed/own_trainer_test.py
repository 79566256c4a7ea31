"""Runs the trainer of docs/own-loop.md before and after its diff, and on two hosts."""

import json
import re

import numpy as np
import pytest

from tests import ROOT
from tests.cluster import Cluster

PAGE = (ROOT / "docs" / "own-loop.md").read_text()
COMMON, DIFF = (re.search(rf"(?s)```{kind}\n(.*?)```", PAGE)[1] for kind in ("python", "diff"))
REPORT = """
from jax.experimental.multihost_utils import process_allgather
results = process_allgather(state.params, tiled=True), nodes.mean(loss)
results += nodes.consensus_distance(state.params), nodes.mean(nodes.stack(jnp.ones(2)))
results += (jax.random.uniform(nodes.mean(nodes.stack(jax.random.key(0)))),)
found = np.concatenate([np.ravel(x) for x in results]).tolist()
print("from", start, found)
"""


def program(dropped):
    lines = [line[1:] for line in DIFF.splitlines() if not line.startswith(dropped)]
    return COMMON + "\n".join(lines)


def run(text):
    exec(text, names := {})
    return names


@pytest.mark.slow
def test_the_plain_trainer_learns_and_needs_five_new_lines(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(program(dropped="+"))["loss"] < 0.6
    assert DIFF.count("\n+") == 5


@pytest.mark.hosts
def test_two_hosts_equal_one_process_across_a_resume(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = program(dropped="-") + REPORT
    alone = run(text)
    assert np.mean(alone["loss"]) < 0.6
    (folder := tmp_path / "hosts").mkdir()
    with Cluster(2, shared=[tmp_path]) as cluster:
        for steps in (7, 20):
            (folder / "train.py").write_text(text.replace("STEPS = 20", f"STEPS = {steps}"))
            pods = cluster.start_pods("python", "train.py", devices=4, cwd=folder)
            outputs = [pod.finish() for pod in pods]
    for output in outputs:
        found = json.loads(re.search(r"from 7 (\[.*\])", output)[1])
        np.testing.assert_allclose(found, alone["found"], atol=1e-5)
