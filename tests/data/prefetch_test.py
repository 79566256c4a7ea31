"""Tests of reading ahead: the same batches from threads and processes, in bounded memory."""

import io
import itertools
import json
import multiprocessing
import os
import shutil
import signal
import sys
import threading
import types

import grain
import jax
import numpy as np
import optax
import psutil
import pytest
from PIL import Image

import jaxdec
from configs import imagenet_decentlam
from jaxdec import data
from jaxdec.config import factories
from jaxdec.data import indexed, prefetch, sources
from jaxdec.data.dataset import StepsPlan
from jaxdec.data.prefetch import Budget
from jaxdec.data.vision import images
from jaxdec.data.vision.stored_images import Crop, StoredImages
from jaxdec.errors import ConfigError
from jaxdec.run import reading
from jaxdec.run.tasks.builtin import make_task
from jaxdec.tools.launch import local
from tests.support import cluster, runs

pytestmark = pytest.mark.oldest


def photographs(count=23):
    """Returns JPEGs of many aspect ratios, whose crops need different numbers of draws."""
    rng, encoded = np.random.default_rng(0), []
    for _ in range(count):
        pixels = rng.integers(256, size=(*rng.integers(8, 60, 2), 3), dtype=np.uint8)
        Image.fromarray(pixels).save(file := io.BytesIO(), "JPEG")
        encoded.append({"image": file.getvalue(), "label": len(encoded)})
    records = types.SimpleNamespace(take=lambda indices: [encoded[i] for i in indices], place="")
    return StoredImages(records, Crop(8), augment=True, labels=np.arange(count)).pixels


def batches_of(examples, nodes=2, rows=5, steps=7):
    parts = data.split("iid", examples.groups, nodes, seed=0)
    return data.NodeBatches(examples, parts, rows, seed=3, steps=steps)


def assert_same(found, batches, start):
    expected = [batches[step] for step in range(start, len(batches))]
    for ours, theirs in zip(found, expected, strict=True):
        jax.tree.map(lambda x, y: np.testing.assert_array_equal(x, y, strict=True), ours, theirs)


def source_of(read, count=64):
    return type("Source", (), {"__len__": lambda _: count, "__getitem__": lambda _, i: read(i)})()


@pytest.mark.slow
@pytest.mark.parametrize(("cores", "room"), [(1, 10**9), (3, 10**9), (16, 10**9), (3, 60_000)])
@pytest.mark.parametrize("rows", [1, 5, 70])
def test_pieces_make_the_batches_that_are_read_whole(cores, room, rows, monkeypatch, caplog):
    monkeypatch.setattr(os, "cpu_count", lambda: cores)
    monkeypatch.setattr(prefetch, "_PIECE_EXAMPLES", 4)
    batches = batches_of(data.EvenlySpaced(photographs(), 20), rows=rows, steps=5)
    assert_same(data.prefetched(batches, 2, Budget(0, bytes=room)), batches, 2)
    assert not caplog.records  # Grain warns of options that leave threads idle.


def test_memory_is_reused_only_when_no_view_or_device_needs_it(monkeypatch):
    monkeypatch.setattr(prefetch, "_PIECE_BYTES", 1000)
    batches = batches_of(photographs(), steps=30)
    keep = [lambda x: x[1, 2:], jax.device_put, np.copy]
    drawn = data.prefetched(batches, 0, Budget(0))
    kept = [keep[step % 3](batch["inputs"]) for step, batch in enumerate(drawn)]
    for step, x in enumerate(kept):
        np.testing.assert_array_equal(x, keep[step % 3](batches[step]["inputs"]))


def test_a_reader_skips_only_at_the_start_of_its_span(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    examples, skipped = photographs(), []
    examples.skip = lambda indices, rng: skipped.append(len(indices))
    list(data.prefetched(batches_of(examples, 1, rows=256, steps=1), 0, Budget(0)))
    assert sum(skipped) <= 256


def test_readers_that_share_a_batch_read_each_image_once(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 16)
    examples, read = photographs(64), []
    take = examples._source.take
    examples._source.take = lambda indices: read.extend(indices) or take(indices)
    list(data.prefetched(batches_of(examples, 1, rows=64, steps=1), 0, Budget(0)))
    assert sorted(read[1:]) == list(range(64))  # The first read finds the size of an example.


def test_grain_pipelines_keep_their_random_numbers():
    pipeline = grain.MapDataset.range(12).random_map(lambda i, rng: (i, rng.random()), seed=1)
    batches = batches_of(indexed.Indexed(pipeline, "train"))
    assert_same(data.prefetched(batches, 1), batches, 1)


def test_pieces_are_joined_as_by_numpy(monkeypatch):
    monkeypatch.setattr(prefetch, "_PIECE_EXAMPLES", 2)

    def read(*examples):
        split = indexed.Indexed(grain.MapDataset.source(examples), "test")
        return list(indexed.InOrder(split, 4))

    np.testing.assert_array_equal(read(1, 2, 0.5, 1.5), [[1, 2, 0.5, 1.5]])
    with pytest.raises(ConfigError, match="different shapes"):
        read([1, 2], [1, 2], [3], [3])
    with pytest.raises(ConfigError, match="the same columns"):
        read({"x": 1}, {"x": 1}, {"y": 1}, {"y": 1})


@pytest.mark.parametrize("is_own", [False, True])
def test_one_test_batch_is_read_by_several_threads(is_own, monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    began = {i: threading.Event() for i in (1, 7)}

    def read(i):
        if i in began:
            began[i].set()
            assert all(each.wait(runs.HANGS) for each in began.values())
        return np.float32(i)

    test = grain.MapDataset.source(source_of(read, 8))
    result = jaxdec.fit(
        {"w": np.zeros((), np.float32)},
        lambda model, batch: model["w"] * 0 + batch.mean(),
        train=np.zeros(8, np.float32),
        test=jaxdec.each_node(lambda _: test) if is_own else test,
        optimizer=optax.sgd(0.1),
        nodes=1,
        steps=1,
        check_workdir=False,
        verbose=False,
    )
    assert result.summary["eval/loss"] == 3.5


def test_an_unknown_source_is_evaluated_in_the_calling_thread():
    split = indexed.Indexed(source_of(lambda _: threading.get_ident() % 2**31), "test")
    assert set(np.concatenate(list(indexed.InOrder(split, 8)))) == {threading.get_ident() % 2**31}


@pytest.mark.parametrize("examples", [data.load("digits").train, indexed.Indexed([1] * 9, "train")])
def test_data_in_memory_starts_no_process(examples):
    before, batches = multiprocessing.active_children(), batches_of(examples)
    drawn = data.prefetched(batches, 0, Budget(workers=2))
    first = next(drawn)
    assert multiprocessing.active_children() == before
    assert_same([first, *drawn], batches, 0)


@pytest.mark.parametrize("cores", [2, 16, 128])
@pytest.mark.parametrize("size", imagenet_decentlam.BATCHES.values())
@pytest.mark.parametrize("image_bytes", [224 * 224 * 3, 224 * 224 * 12])
def test_imagenet_holds_8_gb_or_two_batches(cores, size, image_bytes, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=10**12))
    plan = StepsPlan([batches_of(photographs(), 8, size // 8, steps=1000)], 0)
    layout = prefetch.choose_layout(plan, image_bytes, Budget(cores=cores))
    assert layout.bytes + prefetch.EVALUATION_BYTES <= max(8e9, 2 * size * image_bytes)
    assert (layout.has_processes, layout.readers) == (True, cores)


@pytest.mark.slow
@pytest.mark.parametrize("is_on_demand", [False, True])
def test_reading_stays_within_its_budget(is_on_demand, monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 16)
    monkeypatch.setattr(prefetch, "_PIECE_EXAMPLES", 1)
    read, example = [], np.zeros(1000, np.uint8)
    source = source_of(lambda i: read.append(i) or example)
    split = indexed.Indexed(grain.MapDataset.source(source) if is_on_demand else source, "train")
    budget = Budget(bytes=5 * 64 * example.nbytes)
    drawn = data.prefetched(batches_of(split, rows=32, steps=30), 0, budget)
    for taken, _ in enumerate(itertools.islice(drawn, 20), 1):
        cluster.until(lambda taken=taken: len(read) >= 64 * (taken + 1))  # It does read ahead.
        assert (len(read) - 64 * taken) * example.nbytes <= budget.bytes


def test_a_batch_of_ten_gigabytes_is_made_one_ahead():
    made = []
    batches = source_of(lambda i: made.append(i) or np.broadcast_to(np.uint8(0), (10**10,)))
    for step, _ in enumerate(data.prefetched(batches)):
        assert max(made) <= step + 1


def test_processes_on_a_host_share_its_cores(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 32)
    monkeypatch.setattr(prefetch.per_node, "cores", lambda: 32)
    monkeypatch.setenv("SLURM_STEP_TASKS_PER_NODE", "4(x2)")
    assert reading.budget(None).cores == 8
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    assert reading.budget(None).cores == 4
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")  # Its processes share the job's cores.
    monkeypatch.setattr(prefetch.per_node, "cores", lambda: 16)
    assert reading.budget(None).cores == 2


def test_launched_processes_share_the_cores_that_the_launcher_may_use(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(prefetch.per_node, "cores", lambda: 12)
    monkeypatch.setattr(os, "environ", local._environment(processes=4, devices=None))
    assert reading.budget(None).cores == 3


@pytest.mark.parametrize("is_thread_safe", [False, True])
@pytest.mark.parametrize("shards", [(True, False), (False, True, True, False)])
def test_only_the_needed_shards_are_read_with_the_same_draws(shards, is_thread_safe, monkeypatch):
    monkeypatch.setattr(prefetch, "_PIECE_EXAMPLES", 3)
    examples, read = photographs(48), []
    examples.is_thread_safe = is_thread_safe
    batches = batches_of(examples, rows=8, steps=3)
    expected, needed = [batches[step] for step in (1, 2)], np.repeat(shards, 8 // len(shards))
    take = examples._source.take
    examples._source.take = lambda indices: read.extend(indices) or take(indices)
    found = data.prefetched(batches, 1, Budget(0, shards=shards))
    for ours, whole in zip(found, expected, strict=True):
        np.testing.assert_array_equal(ours["inputs"][:, needed], whole["inputs"][:, needed])
    assert set(read) == set(np.ravel([x["labels"][:, needed] for x in expected]))


def test_too_little_shared_memory_leaves_the_threads(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=10))
    monkeypatch.setattr(prefetch, "_SHARED_MEMORY", "/")
    batches = batches_of(photographs())
    with pytest.warns(UserWarning, match="--shm-size"):
        assert_same(data.prefetched(batches, 0, Budget(2)), batches, 0)


def test_a_source_that_cannot_be_copied_is_refused():
    source = source_of(float)
    source.lock = threading.Lock()
    with pytest.raises(ConfigError, match=r"cannot be pickled.*grain\.MapDataset\.source"):
        next(data.prefetched(batches_of(indexed.Indexed(source, "train")), 0, Budget(1)))


@pytest.mark.slow
@pytest.mark.parametrize("abstract", [False, True])
def test_imagenet_stays_uint8_until_the_loss(abstract):
    config = imagenet_decentlam.get_config()
    config.data.synthetic = True
    dataset = factories.make_dataset(config, abstract=abstract)
    batch = dataset.train.take(np.arange(2))
    assert batch["inputs"].dtype == dataset.test.take(np.arange(1))["inputs"].dtype == np.uint8
    seen = []
    loss = make_task(config, dataset, lazy=True).loss
    loss(lambda x: seen.append(x) or x[:, 0, 0], jax.device_put(batch), None, False)
    expected = images.standardize(batch["inputs"], (0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
    np.testing.assert_allclose(seen[0], expected, atol=1e-6, strict=True)


@pytest.mark.slow
def test_processes_decode_the_same_photographs():
    before, batches = multiprocessing.active_children(), batches_of(photographs(), 3, 70)
    drawn = data.prefetched(batches, 2, Budget(cores=2))
    first = next(drawn)
    assert len(multiprocessing.active_children()) == len(before) + 2
    assert_same([first, *drawn], batches, 2)
    assert multiprocessing.active_children() == before


@pytest.mark.slow
def test_nodes_with_their_own_data_share_the_processes():
    def own(node):
        return source_of(lambda i: {"x": node * 100 + i, "pid": os.getpid()})

    user = sources.UserData(jaxdec.each_node(own), None, 12, nodes=3)
    batches = user.batches([None] * 3, 4, seed=0, steps=3)
    found = list(sources.drawn(batches, 1, Budget(1)))
    np.testing.assert_equal([x["x"] for x in found], [x["x"] for x in sources.drawn(batches, 1)])
    [pid] = np.unique([x["pid"] for x in found])
    assert pid != os.getpid()


@pytest.mark.slow
def test_a_process_returns_any_size_and_reports_an_error():
    def read(i):  # Later examples are far larger than the first.
        return np.full(1 + i // 8 * 1000, 1 / (i - 20))

    batches = iter(indexed.InOrder(indexed.Indexed(source_of(read), "test"), 8, Budget(1)))
    for first in (0, 8):
        np.testing.assert_array_equal(next(batches), [read(first + i) for i in range(8)])
    with pytest.raises(ConfigError, match=r"ZeroDivisionError.*data\.workers=0"):
        next(batches)


UNGUARDED = """
import os, time
import numpy as np
from jaxdec import data
from jaxdec.data import indexed, prefetch

print("the script runs", flush=True)

class Source:
    def __len__(self):
        return 64

    def __getitem__(self, i):
        if os.path.exists("hang"):
            open("hanging", "w").close()
            time.sleep(1000)
        return np.zeros(3)

batches = data.NodeBatches(indexed.Indexed(Source(), "train"), [np.arange(64)], 4, 0, 10**6)
drawn = data.prefetched(batches, 0, prefetch.Budget(1))
next(drawn)
open("began", "w").close()
for batch in drawn:
    pass
"""


@pytest.mark.slow
@pytest.mark.usefixtures("interruptible")
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_workers_run_no_script_and_end_only_with_it(ending, tmp_path):
    (tmp_path / "script.py").write_text(UNGUARDED)
    script = cluster.Process([sys.executable, "script.py"], cwd=tmp_path)
    with script.log:
        try:
            cluster.until((tmp_path / "began").exists, script)
            children = psutil.Process(script.pid).children()
            for child, number in itertools.product(children, (signal.SIGINT, signal.SIGTERM)):
                child.send_signal(number)
            (tmp_path / "hang").touch()
            cluster.until((tmp_path / "hanging").exists, script)
            script.send_signal(ending)
            output = script.finish(-ending)
        finally:
            script.kill()
    assert output.count("the script runs") == 1
    cluster.until(lambda: not any(map(is_alive, children)))


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


SHARED = """
import json
import jax, numpy as np, optax, jaxdec

jaxdec.initialize()
read = []

class Test:
    def __len__(self):
        return 27

    def __getitem__(self, i):
        read.append(i)
        length = 3 if i // 4 == 2 else 2  # One batch has another shape.
        return {"x": np.full(length, i, np.float32), "odd": i % 2 == 1, "small": np.int16(-i)}

def loss(model, batch, key):
    error = ((batch["x"] - model["w"]) ** 2).mean()
    drawn = jax.random.uniform(key)
    return error, {"odd": batch["odd"].mean(), "small": batch["small"].mean(), "drawn": drawn}

def fit(test):
    rows = Test()
    train = jaxdec.each_node(lambda node: [rows[node]] * 8)
    options = dict(nodes=2, batch_size=8, mesh={"data": 2}, eval_batch=4, steps=1, verbose=False)
    model = {"w": np.zeros((), np.float32)}
    result = jaxdec.fit(model, loss, train=train, test=test, optimizer=optax.sgd(0.1), **options)
    return {name: x for name, x in result.summary.items() if name.startswith("eval/")}

in_memory = fit([Test()[i] for i in range(27)])
read.clear()
shared = fit(Test())
found = {"read": [i for i in read if i > 1], "is_same": shared == in_memory, "all": shared}

class Train:
    def __len__(self):
        return 32

    def __getitem__(self, i):
        read.append(i)
        return np.float32(i)

def train(examples, mesh):
    options = dict(nodes=1, batch_size=8, accumulate=2, mesh=mesh, steps=4, verbose=False)
    loss = lambda w, x: ((x - w) ** 2).mean()
    result = jaxdec.fit(np.zeros(()), loss, train=examples, optimizer=optax.sgd(0.1), **options)
    return float(result.model)

read.clear()
found["weights"] = [train(x, {"data": 4}) for x in (Train(), np.arange(32, dtype="f"))]
found["trained"] = sorted(set(read))
with open(f"{jax.process_index()}.json", "w") as file:
    json.dump(found, file)
"""


@pytest.mark.slow
def test_each_process_reads_its_share_of_the_examples(tmp_path):
    (tmp_path / "script.py").write_text(SHARED)
    launch = [sys.executable, "-m", "jaxdec.cli", "launch", "--processes=2", "--devices=2"]
    job = cluster.Process([*launch, "script.py"], cwd=tmp_path)
    with job.log:
        job.finish()
    for process in range(2):
        found = json.loads((tmp_path / f"{process}.json").read_text())
        share = [i for i in range(2, 27) if i // 4 % 2 == process]
        # The first batch checks the exact form. That ends at the round with the other shape.
        assert found["read"] == [2, 3, *(i for i in share if i < 16), *share]
        assert found["is_same"]
        assert found["weights"][0] == found["weights"][1] > 0
        assert len(found["trained"]) <= 16 + 4  # A few examples are read to check the data.
        assert found["all"]["eval/odd_nodes"] == pytest.approx([13 / 27] * 2)
