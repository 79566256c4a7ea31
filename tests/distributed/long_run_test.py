"""Jobs on emulated hosts lose and gain hosts, are killed, and go back to a milestone."""

import collections
import json
import re
import types
from unittest import mock

import numpy as np
import pytest

import jaxdec
from jaxdec.distributed import hosts
from jaxdec.workdir import stored
from tests import ROOT
from tests.support import runs
from tests.support.cluster import Cluster
from tests.support.crashing_run import uses_in

BATCH, CONTEXT, STEPS, SKIPPED = 48, 16, 116, 4
SMALL = {"model.layers": 1, "model.heads": 2, "model.width": 32, "model.dtype": "float32"}
SMALL |= {"data.vocabulary": 64, "data.context": CONTEXT, "data.data_dir": ".", "mesh.data": 2}
SMALL |= {"batch_size": BATCH, "steps": STEPS, "schedule.warmup_steps": 10, "elastic": True}
SMALL |= {"algorithm.learning_rate": 0.01, "checkpoint_every": 10, "keep_every": 40}


def _write_tokens(path, rows, seed):
    """Writes a random walk over the vocabulary, and returns its rows."""
    tokens = np.random.default_rng(seed).integers(1, 5, rows * CONTEXT + 1).cumsum() % 64
    path.parent.mkdir(exist_ok=True)
    tokens.astype(np.uint16).tofile(path)
    return list(map(tuple, tokens[:-1].reshape(rows, CONTEXT).tolist()))


def _take_rows(folder):
    """Returns the rows of each step of the latest job."""
    rows = collections.defaultdict(list)
    for path in folder.glob("rows.*"):
        for step, nodes in map(json.loads, path.read_text().splitlines()):
            rows[step] += [tuple(row) for node in nodes for row in node]
        path.unlink()
    return rows


@pytest.mark.weekly(reason="a long study of events that each have their own test")
@pytest.mark.hosts
def test_an_eventful_run_uses_each_row_once_and_reaches_the_same_loss(tmp_path):
    epoch = _write_tokens(tmp_path / "openwebtext/train.bin", (STEPS + SKIPPED) * BATCH, seed=0)
    _write_tokens(tmp_path / "openwebtext/test.bin", 768, seed=1)

    def train(workdir, count, killed_at=0, devices=2, **fields):
        flags = [f"--config.{name}={x}" for name, x in (SMALL | fields).items()]
        words = [killed_at, "train", "--config=gpt2_small:fast", f"--workdir={workdir}", *flags]
        program = "python", ROOT / "tests/programs/eventful.py", *words
        for pod in cluster.start_pods(*program, count=count, devices=devices, cwd=tmp_path):
            assert pod.wait(runs.HANGS) in ((-9, 1) if killed_at else (0,)), pod.output()
        assert killed_at not in stored.steps(tmp_path / workdir)
        return _take_rows(tmp_path)

    with Cluster(4, [tmp_path]) as cluster:
        calm = train("calm", 1, devices=8)
        history = train("run", 4, killed_at=30)
        history |= train("run", 3, killed_at=60)
        history |= train("run", 4, killed_at=105, checkpoint_every=7, eval_every=50, log_every=5)
        assert sorted(stored.steps(tmp_path / "run")) == [40, 80, 91, 98]
        history |= train("again", 4, restore="run/checkpoints/80", skip_batches=(85, 85 + SKIPPED))
    losses = jaxdec.load_arrays(tmp_path / "run").history["train/loss_nodes"]
    assert [len(losses[step]) for step in (20, 30, 50, 55)] == [4, 3, 3, 4]
    used = [row for rows in history.values() for row in rows]
    skipped = [row for step in range(85, 85 + SKIPPED) for row in calm[step]]
    assert sorted(used + skipped) == sorted(epoch)
    final, expected = (runs.summary(tmp_path / x)["eval/loss"] for x in ("again", "calm"))
    print(f"{len(used)} rows used, {len(skipped)} skipped; loss {final:.4f}, calm {expected:.4f}")
    assert final == pytest.approx(expected, rel=0.02)
    assert final < np.log(64) / 2


RESTORES = """
import jaxdec, numpy as np
from jaxdec.workdir.stored_arrays import StoredArray

def fit(name, rate, **fields):
    rows = np.random.default_rng(0).normal(size=(24, 8)).astype("f")
    return jaxdec.fit(
        {"w": rows[:8]}, lambda m, x: ((x @ m["w"]) ** 2).mean(), train=rows, batch_size=12,
        optimizer=name, algorithm={"learning_rate": rate}, topology="chain", verbose=False, **fields
    )

if __name__ == "__main__":
    jaxdec.initialize()
    row = StoredArray.row
    StoredArray.row = lambda x, i, *index: print("read", name, x.name, i) or row(x, i, *index)
    for name in ("dsgd", "allreduce"):
        result = fit(name, 0.0, nodes=2, mesh={"data": 2}, steps=2, restore=name)
        print("model", name, result.node(1)["w"].tolist())
    StoredArray.row = row
    fields = dict(nodes=2, mesh={"model": 2}, steps=4)
    whole = fit("allreduce", 0.1, workdir="saved", keep_every=2, **fields)
    again = fit("allreduce", 0.1, restore="saved/checkpoints/2", **fields)
    np.testing.assert_array_equal(again.node(1)["w"], whole.node(1)["w"])
"""


@pytest.mark.hosts
def test_a_resized_job_behind_a_proxy_reads_each_saved_row_once(tmp_path):
    exec(RESTORES, program := {"__name__": "program"})
    saved = {
        name: program["fit"](name, 0.1, nodes=3, steps=1, workdir=tmp_path / name)
        for name in ("dsgd", "allreduce")
    }
    proxy = "env", "http_proxy=http://127.0.0.1:1", "https_proxy=http://127.0.0.1:1", "no_proxy=a"
    with Cluster(2, [tmp_path]) as cluster:
        pods = cluster.start_pods(*proxy, "python", "-c", RESTORES, devices=2, cwd=tmp_path)
        output = "".join(pod.finish() for pod in pods)
    for name, rows in (("dsgd", ["0", "1", "2"]), ("allreduce", ["0"])):
        assert sorted(re.findall(rf"read {name} params\S+ (\d)", output)) == rows
        mean = np.mean([saved[name].node(i)["w"] for i in range(3)], axis=0)
        found = json.loads(re.search(f"model {name} (.*)", output)[1])
        np.testing.assert_allclose(found, mean, atol=1e-6)


WITH_MPI = """
import sys, jaxdec
from tests.support.crashing_run import count_uses

jaxdec.initialize(engine="host")
fields = dict(engine="host", elastic=True, topology="chain", checkpoint_every=2)
if sys.argv[1] == "first":
    count_uses(6, workdir="run", keep_every=3, **fields)
else:
    count_uses(workdir="run", **fields)
    fields |= dict(restore="run/checkpoints/3", skip_batches=(4, 6), steps=10)
    count_uses(workdir="again", **fields)
"""


@pytest.mark.weekly(reason="engines/disks_test.py shrinks an MPI job too")
@pytest.mark.release
@pytest.mark.hosts
def test_an_mpi_job_keeps_its_milestones_and_its_data_when_it_shrinks(tmp_path):
    (tmp_path / "program.py").write_text(WITH_MPI)
    with Cluster(0, [tmp_path]) as cluster:
        for count, job in ((4, "first"), (2, "second")):
            launch = "jaxdec", "launch", "--engine=host", f"--processes={count}", "program.py", job
            cluster.head.run(*launch, cwd=tmp_path)
    assert sorted(stored.steps(tmp_path / "run")) == [3, 6, 10, 12]
    for path, expected in (
        ("run", 1),
        ("run/nodes/0/checkpoints/3", uses_in(range(3))),
        ("again", 1 - uses_in([4, 5])),
    ):
        found = jaxdec.load_arrays(tmp_path / path).params["uses"]
        np.testing.assert_allclose(found, expected, atol=1e-5)


def test_processes_that_share_one_gpu_are_warned(monkeypatch, capsys):
    client = mock.Mock()
    exchanged = [["a", ["0"]], "127.0.0.1", True], []  # The host, and then its cards.
    reports = [[(i, json.dumps([i, x])) for i in range(2)] for x in exchanged]
    client.key_value_dir_get.side_effect = reports
    monkeypatch.setattr("orbax.checkpoint.multihost.get_jax_distributed_client", lambda: client)
    monkeypatch.setattr(hosts, "jax", mock.Mock(default_backend=lambda: "gpu"))
    monkeypatch.setattr(hosts, "_own_address", str)
    monkeypatch.setattr(hosts, "_hostnames", [])
    monkeypatch.setattr(hosts.gpus, "claim", mock.Mock())
    gpu = types.SimpleNamespace(platform="gpu", process_index=1, slice_index=0)
    assert hosts.host_of(gpu) == 0
    hosts._prepare_backend(0, spans_hosts=True)
    assert "2 processes on a see only CUDA_VISIBLE_DEVICES=0" in capsys.readouterr().err
    assert hosts.host_of(gpu) == "a"
