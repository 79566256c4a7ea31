"""Workers get ordinary datasets: with memory maps, lazily opened files and random augmentation."""

import contextlib
import mmap
import os
import pickle
import random
import subprocess
import sys
import threading
import types

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import copied_code, data
from jaxdec.data import copies, indexed, workers
from jaxdec.data.dataset import StepsPlan
from tests.support import runs

VALUES = np.arange(60_000).reshape(-1, 3)
RNG = np.random.default_rng(0)


@pytest.fixture
def path(tmp_path):
    np.save(tmp_path / "a b.npy", VALUES)
    return tmp_path / "a b.npy"


@pytest.mark.parametrize("mode", ["r", "r+", "c"])
def test_views_of_a_map_are_pickled_without_their_values(mode, path):
    whole = np.load(path, mode)
    with open(path, "rb") as file:
        raw = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    views = [whole, whole[900:][::-2, 1], np.asarray(whole).T, memoryview(whole), whole[:0]]
    views += [np.memmap(path, "u2", mode, offset=70_002), np.frombuffer(raw, "u4", offset=8)]
    pickled = copies.dumps(views)
    assert len(pickled) < 2000
    for ours, theirs in zip(pickle.loads(pickled), views, strict=True):
        np.testing.assert_array_equal(ours, theirs, strict=True)


def test_a_map_that_differs_from_its_file_is_copied(path):
    changed, replaced = np.load(path, "c"), np.load(path, "r")
    changed += 1
    np.testing.assert_array_equal(pickle.loads(copies.dumps(changed)), VALUES + 1)
    path.unlink()
    np.save(path, -VALUES)
    np.testing.assert_array_equal(pickle.loads(copies.dumps(replaced)), VALUES)


@pytest.mark.parametrize("options", [{"mode": "rb"}, {"encoding": "utf-8"}])
def test_an_open_file_gets_its_own_position(options, tmp_path):
    (tmp_path / "a").write_bytes("é\nü\n".encode())
    with open(tmp_path / "a", **options) as file:
        file.seek(3)
        with pickle.loads(copies.dumps(file)) as copy:
            assert copy.read() == file.read() != file.read()


def test_the_training_process_shares_the_arrays_of_its_copy():
    source = types.SimpleNamespace(values=VALUES, files={})
    copy = copies.sharing_arrays(source)
    assert (copy.values is VALUES, copy.files is source.files) == (True, False)


class Noisy:
    def __init__(self):
        self.own = [np.random.default_rng(0), np.random.RandomState(0), random.Random(0)]

    def __len__(self):
        return 4

    def __getitem__(self, i):
        return np.array([each.random() for each in (*self.own, RNG, random, np.random)])


def test_noise_depends_on_the_seed_node_and_step_but_not_on_the_worker():
    def read(seed, start, batch, first=0):
        batches = data.NodeBatches(
            indexed.Indexed(Noisy(), "train"), [np.arange(4)] * 2, 6, seed, 2
        )
        in_worker = pickle.loads(copies.dumps(StepsPlan([batches], start)))
        return np.concatenate(in_worker.read(batch, first, 12, {}))

    drawn = np.array([read(0, 0, 0), read(0, 0, 1), read(1, 0, 0)])
    assert len(np.unique(drawn)) == drawn.size
    np.testing.assert_array_equal(read(0, 1, 0, first=3), drawn[1, 3:])


@pytest.mark.slow
def test_a_worker_opens_what_cannot_be_pickled_itself():
    class Rows:
        handle = None

        def __len__(self):
            return 8

        def __getitem__(self, i):
            self.handle = self.handle or threading.Lock()
            return np.float32(i)

    rows = Rows()
    fields = dict(nodes=1, batch_size=8, steps=1, data={"workers": 1}, verbose=False)
    model, optimizer = np.zeros((), np.float32), optax.sgd(1.0)
    result = jaxdec.fit(model, lambda w, x: w * x.mean(), train=rows, optimizer=optimizer, **fields)
    assert (result.model, rows.handle) == (-3.5, None)


MANY = """
import resource
import psutil
from jaxdec.data import workers

def describe(_):
    import scipy.linalg
    return psutil.Process().num_threads()

hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
workers.grain.MapDataset  # Importing Grain opens files.
resource.setrlimit(resource.RLIMIT_NOFILE, (psutil.Process().num_fds() + 12, hard))
running = workers.Workers(describe, count=2, processes=2, size=0)
print(*running)
running.close()
resource.setrlimit(resource.RLIMIT_NOFILE, (psutil.Process().num_fds() + 12,) * 2)
workers.Workers(describe, count=2, processes=8, size=0)
"""


@pytest.mark.slow
def test_workers_have_few_threads_and_exceed_the_soft_limit_of_open_files():
    done = subprocess.run(
        [sys.executable, "-c", MANY],
        env=os.environ | {"OPENBLAS_NUM_THREADS": "8"},
        capture_output=True,
        text=True,
        timeout=runs.HANGS,
    )
    assert done.stdout == "2 2\n", done.stderr  # The second waits for the parent's end.
    assert "raise the hard limit (ulimit -Hn), or lower data.workers" in done.stderr


@pytest.mark.slow
def test_a_worker_imports_the_copied_code_of_its_parent(tmp_path, monkeypatch):
    (file := tmp_path / "edited.py").write_text("VALUE = 2")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(copied_code, "sources", {str(file): "VALUE = 1"})
    monkeypatch.setattr(copied_code, "paths", {"edited": str(file)})
    with contextlib.closing(workers.Workers(lambda _: __import__("edited").VALUE, 1, 1, 0)) as pool:
        assert list(pool) == [1]
