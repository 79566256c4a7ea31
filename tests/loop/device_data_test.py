"""Where the training data lives changes no bit of a run."""

import pathlib
import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import data
from jaxdec.data import resident
from jaxdec.data.dataset import NodeBatches, Subset, all_pairs
from jaxdec.data.indexed import ArraySource
from jaxdec.data.text import tokens
from jaxdec.data.vision import images
from jaxdec.distributed.placement import Placement
from jaxdec.errors import ConfigError
from jaxdec.loop import device_data
from jaxdec.run import execution
from jaxdec.run.evaluation.own_tests import OwnTests
from tests import ON_GPUS
from tests.support import runs
from tests.support.card import Card

RNG = np.random.default_rng(0)
PIXELS, LABELS = RNG.integers(256, size=(40, 6, 5, 3), dtype=np.uint8), RNG.integers(9, size=40)
NORMS = (0.49, 0.48, 0.44), (0.24, 0.23, 0.26)
SPLITS = {
    "arrays": ArraySource({"x": RNG.normal(size=(40, 3)), "y": {"z": LABELS}}, "train"),
    "images": images.ImageExamples(PIXELS, LABELS, *NORMS),
    "augmented": images.ImageExamples(PIXELS, LABELS, *NORMS, images.crop_and_flip),
}
SPLITS["subset"] = Subset(SPLITS["augmented"], RNG.permutation(40)[:30])
FILES = tokens.TokenShards([RNG.integers(2**16, size=n).astype(np.uint16) for n in (61, 3, 44)])
SPLITS["tokens"] = tokens.Windows(FILES, FILES.ends, context=4)
TRAIN = {"x": RNG.normal(size=(96, 8)).astype("f"), "y": RNG.normal(size=96).astype("f")}
OWN = jaxdec.each_node(lambda i: jax.tree.map(lambda x: x[20 * i : 21 * i + 9], TRAIN))


@pytest.mark.gpu("arrays", "subset")
@pytest.mark.parametrize("name", SPLITS)
def test_a_device_makes_the_batches_of_the_host(name, monkeypatch):
    monkeypatch.setattr(tokens, "_PIECE", 30)
    examples = SPLITS[name]
    split, parts = resident.as_resident(examples), np.array_split(np.arange(len(examples)), 3)
    batches = NodeBatches(examples, parts, batch_size=4, seed=5, steps=9)
    expected = jax.tree.map(lambda *x: np.concatenate(x), *(batches[i] for i in range(2, 9)))
    draws = batches.draws(*all_pairs(np.arange(2, 9), 3), split.draw)
    made = jax.jit(split.take)(split.join(split.arrays, jax.device_put), draws)
    jax.tree.map(np.testing.assert_array_equal, made, jax.device_put(expected))
    jax.tree.map(np.testing.assert_array_equal, batches.of_steps(2, 7), expected)


@pytest.fixture
def copies(monkeypatch):
    """Gives the devices a limit. Returns a function that counts the copies since its last call."""
    if not ON_GPUS:
        Card(monkeypatch).memory = 10**8
    made, replicate = [], Placement.replicate

    def counted(placement, tree, *specs):
        made.extend([1] * (isinstance(tree, dict) and tree.keys() == TRAIN.keys()))
        return replicate(placement, tree, *specs)

    def count():
        found, made[:] = len(made), []
        return found

    monkeypatch.setattr(Placement, "replicate", counted)
    return count


def loss(w, batch):
    return ((batch["x"] @ w - batch["y"]) ** 2).mean()


FIELDS = dict(train=TRAIN, optimizer=optax.adam(0.1), nodes=4, batch_size=16, steps=9)
FIELDS |= dict(verbose=False, lift="simulate", deterministic=True)
SINGLE, ON_HOST = ["step_loop"], ["step_loop", device_data.PASS]


def fit(passes=SINGLE, loss=loss, **fields):
    return jaxdec.fit(np.zeros(8, "f"), loss, disable_passes=passes, **FIELDS | fields)


@pytest.mark.slow
@pytest.mark.gpu("skipping", "loop", "tape")
@pytest.mark.parametrize(
    "fields",
    [
        dict(skip_batches=[(2, 4)], accumulate=2),
        dict(data={"partition": "reshuffled"}, seed=3),
        dict(lift="mesh", nodes=16),
        dict(lift="mesh", nodes=2, mesh={"data": 2}),
        dict(passes=[], skip_batches=[(2, 4)], log_every=4),
        dict(passes=[], engine="async", clock={"seconds": 0.1}, topology="ring"),
        dict(train=OWN),
        dict(train=OWN, passes=[], engine="async", clock={"seconds": 0.1}, topology="ring"),
    ],
    ids=["skipping", "reshuffled", "shared devices", "mesh", "loop", "tape", "own", "own tape"],
)
def test_a_run_has_the_bits_of_one_with_its_data_on_the_host(fields, copies):
    expected = fit(**fields | {"passes": [*fields.get("passes", SINGLE), device_data.PASS]})
    assert copies() == 0
    found = fit(**fields)
    assert copies() == 1
    np.testing.assert_array_equal(found.model, expected.model)


@pytest.mark.slow
@pytest.mark.gpu("small")
@pytest.mark.parametrize(
    "fields",
    [{"passes": []}, {}, dict(lift="mesh", nodes=16), dict(lift="mesh", nodes=2, mesh={"data": 2})],
    ids=["small", "large", "shared devices", "mesh"],
)
def test_test_sets_on_the_device_give_the_same_scores(fields, copies, monkeypatch):
    fields = fields | dict(test=jax.tree.map(lambda x: x[:23] + 1, TRAIN), eval_batch=6)
    on_host = [*fields.get("passes", SINGLE), device_data.PASS]
    expected = fit(eval_every=4, **fields | {"passes": on_host}).history
    monkeypatch.setattr(Placement, "put", None)  # No batch goes through the host.
    found = fit(eval_every=4, **fields).history
    assert copies() == 2
    for name in ("eval/loss", "eval/loss_nodes"):
        np.testing.assert_equal(found[name], expected[name])


@pytest.mark.slow
@pytest.mark.usefixtures("copies")
def test_the_nodes_own_test_sets_are_sent_once(monkeypatch):
    expected = fit(ON_HOST, test=OWN, eval_every=3).history
    passes, read = [], OwnTests._on_host
    monkeypatch.setattr(OwnTests, "_on_host", lambda x: passes.append(x) or read(x))
    found = fit(test=OWN, eval_every=3).history
    assert len(passes) == 1
    for name in ("eval/loss", "eval/loss_nodes"):
        np.testing.assert_equal(found[name], expected[name])


@pytest.mark.slow
def test_a_run_that_began_on_the_host_resumes_on_the_device(copies, tmp_path):
    def interrupt(_):
        raise KeyError

    with pytest.raises(KeyError):
        fit(ON_HOST, workdir=tmp_path, eval_every=4, callbacks=[interrupt])
    resumed = fit(workdir=tmp_path, eval_every=4)
    assert copies() == 1
    np.testing.assert_array_equal(resumed.model, fit(ON_HOST).model)


@pytest.mark.slow
def test_a_later_run_sees_arrays_that_were_changed_in_place(copies):
    train = jax.tree.map(np.copy, TRAIN)
    with pytest.raises(ZeroDivisionError) as kept:  # Its traceback holds the run, as in a notebook.
        fit(train=train, callbacks=[lambda _: 1 / 0])
    train["y"] *= 2
    np.testing.assert_array_equal(fit(train=train).model, fit(ON_HOST, train=train).model)
    del kept


def table():
    """Returns a base, and data that views it. A CPU device cannot share arrays of float64."""
    base = np.column_stack([TRAIN["x"], TRAIN["y"]]).astype(float)
    return base, {"x": base[:, :8], "y": base[:, 8]}


@pytest.mark.slow
@pytest.mark.gpu("loop")
@pytest.mark.parametrize(
    "fields",
    [{}, dict(passes=[]), dict(passes=[], engine="async", clock={"seconds": 0.1}, topology="ring")],
    ids=["single", "loop", "tape"],
)
def test_a_callbacks_change_takes_effect_in_the_next_step(fields, copies):
    def run(*off):
        base, train = table()

        def relabel(progress):
            base[:, 8] += 100

        options = dict(train=train, test=jax.tree.map(lambda x: x[:8], train), batch_size=32)
        options |= dict(steps=16, eval_every=8, callbacks=[relabel])
        return fit(**fields | options | {"passes": [*fields.get("passes", SINGLE), *off]})

    expected, found = run(device_data.PASS), run()
    assert copies() == 4  # Both splits, before and after the change.
    np.testing.assert_array_equal(found.model, expected.model)
    assert found.history["eval/loss"] == expected.history["eval/loss"]
    assert found.history["eval/loss"][16] > 1000


@pytest.mark.slow
@pytest.mark.usefixtures("copies")
def test_the_nodes_own_test_sets_follow_a_change():
    base, rows = table()

    def relabel(progress):
        base[:, 8] = 100

    own = jaxdec.each_node(lambda i: jax.tree.map(lambda x: x[8 * i : 8 * i + 8], rows))
    history = fit(test=own, eval_every=8, callbacks=[relabel]).history
    assert history["eval/loss"][8] < 10 < 1000 < history["eval/loss"][9]


@pytest.mark.slow
@pytest.mark.usefixtures("copies")
def test_the_scores_of_one_run_change_the_data_of_the_next():
    base, rows = table()

    def scores(model):
        base[:, 8] += 100
        return {}

    options = dict(variants={"ring": {"topology": "ring"}}, seeds=2, disable_passes=SINGLE)
    with jax.default_device(jax.devices()[0]):
        study = jaxdec.compare(np.zeros(8, "f"), loss, test=rows, scores=scores, **FIELDS | options)
    first, second = (result.summary["eval/loss"] for result in study.results["ring"])
    assert first < 10 < 1000 < second


class Rows:
    def __len__(self):
        return 8

    def __getitem__(self, i):
        return jax.tree.map(lambda x: x[i], TRAIN)


def reporting_loss(w, batch):
    jax.debug.callback(lambda: None)
    return loss(w, batch)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "count"),
    [
        (dict(callbacks=[jaxdec.KeepBest()], test=TRAIN, eval_every=3), 1),
        (dict(callbacks=[lambda _: None], eval_every=3), 0),
        (dict(test=Rows()), 0),
        (dict(train=iter([jax.tree.map(lambda x: x[:16], TRAIN)] * 9), test=TRAIN), 0),
        (dict(loss=reporting_loss), 0),
    ],
    ids=["built-in callback", "frequent callback", "dataset", "iterator", "host callback"],
)
def test_only_the_users_code_keeps_data_on_the_host(fields, count, copies):
    fit(**fields)
    assert copies() == count


@pytest.mark.slow
def test_the_runs_of_a_study_share_one_copy(copies):
    def compare(passes):
        options = dict(variants={"ring": {"topology": "ring"}}, seeds=3, disable_passes=passes)
        with jax.default_device(jax.devices()[0]):
            study = jaxdec.compare(np.zeros(8, "f"), loss, **FIELDS | options)
        return [result.model for result in study.results["ring"]]

    found = compare(SINGLE)
    assert copies() == 1
    np.testing.assert_array_equal(found, compare(ON_HOST))


SWEEP = """
import jaxdec

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, batch_size=8, steps=9, log_every=1, eval_every=4, lift="simulate")
    config.data.update(name="fashion_mnist", partition="dirichlet", alpha=1.0)
    config.model.hidden, config.topology.name = (4,), "ring"
    return config

def sweep(add):
    for seed in range(2):
        add(seed=seed)
"""


@pytest.fixture
def on_images(monkeypatch, tmp_path):
    """Returns a function that runs a command on a CPU, with one of `SPLITS` as a built-in dataset.

    That function returns how often the images were copied to a device, and the runs' records.
    """
    (config := tmp_path / "images.py").write_text(SWEEP)
    replicate = Placement.replicate

    def run(command, name, *fields):
        dataset, made = data.Dataset(SPLITS[name], SPLITS[name], PIXELS.shape[1:], 9), []

        def counted(placement, tree, *specs):
            made.extend(x for x in jax.tree.leaves(tree) if x is PIXELS)
            return replicate(placement, tree, *specs)

        monkeypatch.setitem(data.NAMES, "fashion_mnist", lambda data_dir: dataset)
        monkeypatch.setattr(Placement, "replicate", counted)
        folder = pathlib.Path(tempfile.mkdtemp(dir=tmp_path))
        flags = (f"--config.{field}" for field in fields)
        with jax.default_device(jax.devices()[0]):
            done = runs.call(command, f"--config={config}", f"--workdir={folder}", *flags)
        workdirs = sorted(x.parent for x in folder.rglob("summary.json"))
        assert done.returncode == 0, done.stderr
        assert workdirs
        return len(made), list(map(runs.records, workdirs))

    return run


@pytest.mark.slow
@pytest.mark.parametrize("has_small_batches", [True, False], ids=["stacked", "in turns"])
def test_a_sweep_on_a_cpu_keeps_its_examples(has_small_batches, on_images, monkeypatch):
    monkeypatch.setattr(execution, "has_small_batches", lambda _: has_small_batches)
    arguments = "sweep", "images", "data.validation_split=0.25"
    count, expected = on_images(*arguments, f"disable_passes={device_data.PASS}")
    assert count == 0
    assert on_images(*arguments) == (1, expected)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "lift"), [("augmented", "simulate"), ("images", "mesh")])
def test_a_cpu_leaves_images_to_the_host_if_that_is_as_fast(name, lift, on_images):
    count, _ = on_images("train", name, f"lift={lift}")
    assert count == 0


@pytest.mark.slow
def test_data_that_leaves_too_little_room_stays_on_the_host(copies):
    train = {name: np.broadcast_to(x[0], (2**21, *x.shape[1:])) for name, x in TRAIN.items()}
    stops = jaxdec.EarlyStopping("consensus_distance", patience=1, min_delta=1e9, mode="min")
    fit(train=train, steps=2**18, eval_every=1, callbacks=[stops])
    assert copies() == 0


@pytest.mark.slow
def test_data_of_which_a_run_reads_little_stays_on_the_host(copies):
    fit(steps=2)
    assert copies() == 0


@pytest.mark.slow
@pytest.mark.parametrize("length", [8, 3])
def test_the_tokens_of_text_are_still_counted(length, copies, monkeypatch):
    monkeypatch.setattr(NodeBatches, "of_steps", None)  # The host makes no batch.
    text = {"tokens": np.ones((32, 8), np.int32)}
    text |= {"attention_mask": np.tile(np.arange(8) < length, (32, 1))} if length < 8 else {}
    summary = fit([], lambda w, batch: jnp.mean(batch["tokens"] @ w), train=text).summary
    assert summary["tokens_per_second"] / summary["examples_per_second"] == pytest.approx(length)


@pytest.mark.slow
def test_an_integer_that_the_device_would_truncate_is_refused(copies, monkeypatch):
    monkeypatch.setattr(data.indexed, "SCANNED_BYTES", 16)
    wide = TRAIN | {"y": np.where(np.arange(96) == 5, 2**40, 0)}
    with pytest.raises(ConfigError, match="does not fit 32 bits"):
        fit(train=wide)
