"""Runs the trainer of docs/own-loop.md before and after its diff, and on two hosts."""

import json
import re

import numpy as np
import pytest

from tests import ROOT
from tests.support.cluster import Cluster

PAGE = (ROOT / "docs" / "own-loop.md").read_text()
COMMON, DIFF = (re.search(rf"(?s)```{kind}\n(.*?)```", PAGE)[1] for kind in ("python", "diff"))
REPORT = """
from jax.experimental.multihost_utils import process_allgather
results = process_allgather(state.params, tiled=True), nodes.mean(loss)
results += nodes.consensus_distance(state.params), nodes.mean(nodes.stack(jnp.ones(2)))
results += (jax.random.uniform(nodes.mean(nodes.stack(jax.random.key(0)))),)
for ours, theirs in process_allgather(step.buffers["references"][0], tiled=True):
    assert ours.tobytes() == theirs.tobytes()
found = np.concatenate([np.ravel(x) for x in results]).tolist()
print("from", start, found)
"""
# Makes the trainer print how often a step saw each of the rows that any host loads.
COUNTING = """
STEPS, printed, plain_step = 3, [], train_step
print = printed.append
loaded = np.concatenate([process_allgather(load(t), tiled=True) for t in range(STEPS)])
def train_step(state, x):
    return plain_step(state, x)[0], (x[:, None] == loaded[None]).all(-1).sum(0, float)
"""
MISTAKES = """
import pytest
step = lambda x: nodes.jit(lambda w, x: w + x.sum(), None, [0])(nodes.stack(0.0), x, phase=None)
place = lambda x: jax.make_array_from_process_local_data(NamedSharding(mesh, P("data")), x)
for convert in (place, np.asarray):
    with pytest.raises(ValueError, match="hosts hold different rows"):
        step(convert(load(0)))
    assert nodes.mean(step(convert(np.arange(8.0)))) == 14
nodes = jaxdec.Nodes(mesh, jaxdec.topology.one_peer_exponential(n), "int8")
w = nodes.stack(1.0)
with jax.transfer_guard("disallow"):
    nodes.jit(lambda w, x: w + x.sum(), lambda w: w)(w, x, phase=0)
"""


def applied(diff, dropped):
    return "".join(line[1:] + "\n" for line in diff.splitlines() if not line.startswith(dropped))


def program(dropped):
    # JAX alone does not recognize emulated hosts.
    return COMMON + applied(DIFF, dropped).replace("jax.distributed", "import jaxdec; jaxdec")


def with_saved_buffers(text):
    text = text.replace("state: state.params)", "state: state.params, gossip_momentum=0.95)")
    text = text.replace("state = manager.", "step.reset(state); state, step.buffers = manager.")
    return re.sub(r"(Standard\w+)\(state\)", r"\1((state, step.buffers))", text)


def counting_rows():
    """Returns the manual's trainer without checkpoints, and its version with all-reduce in int4."""
    text = applied(DIFF, dropped="-")
    text = re.sub(r"(?s)with ocp.*?(?=    for t)", "for start in [0]:\n", text)
    text = re.sub(r".*manager\.save.*\n", "", text)
    lines = re.search(r'nodes = .*"int4"\)\ntx = .*\n', PAGE)[0].replace("(4", "(n")
    all_reduce = re.sub(r"(?m)^nodes = .*\n", lines, text)
    versions = text, all_reduce.replace(", params=lambda state: state.params", "")
    check = "assert (n * np.sum(printed, 0)).tolist() == [1] * 192, printed\nprinted.clear()\n"
    return COUNTING + "".join(each + check for each in versions)


def run(text):
    exec(text, names := {})
    return names


@pytest.mark.slow
def test_the_plain_trainer_learns_and_needs_eleven_new_lines(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(program(dropped="+"))["loss"] < 0.6
    assert len(re.findall(r"(?m)^\+", DIFF)) == 11
    assert "eleven lines" in (ROOT / "README.md").read_text()


@pytest.mark.hosts
def test_two_hosts_equal_one_process_across_a_resume_and_use_every_row_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = with_saved_buffers(program(dropped="-")) + REPORT
    alone = run(text.replace("n = jax.process_count()", "n = 2"))
    assert np.mean(alone["loss"]) < 0.6
    (folder := tmp_path / "hosts").mkdir()
    with Cluster(2, shared=[tmp_path, ROOT]) as cluster:
        for steps, more in ((7, counting_rows() + MISTAKES), (20, "")):
            (folder / "train.py").write_text(text.replace("STEPS = 20", f"STEPS = {steps}") + more)
            pods = cluster.start_pods("python", "train.py", devices=4, cwd=folder)
            outputs = [pod.finish() for pod in pods]
    for output in outputs:
        found = json.loads(re.search(r"from 7 (\[.*\])", output)[1])
        np.testing.assert_allclose(found, alone["found"], atol=1e-5)
