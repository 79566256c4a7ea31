"""A workdir refuses another experiment, and accepts the same one in other circumstances."""

import contextlib
import functools
import itertools
import json
import re
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.data import digests
from jaxdec.data.indexed import Indexed
from jaxdec.errors import ConfigError, TrainingDivergedError
from jaxdec.loop.identity import fingerprint
from jaxdec.loop.store import Store
from tests import ROOT
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
DATA = {"x": X, "y": X.sum(1), "id": np.arange(64)}
SEEDS = itertools.count()


def squared(params, batch):
    return ((batch["x"] @ params["w"] - batch["y"]) ** 2).mean()


class Rows:
    """A dataset that is read by index, and adds noise to a share of its inputs."""

    def __init__(self, columns, share=0.0):
        self.columns, self.share, self.rng = columns, share, np.random.default_rng(next(SEEDS))

    def __len__(self):
        return len(self.columns["x"])

    def __getitem__(self, i):
        row = {name: x[i] for name, x in self.columns.items()}
        return row | {
            "x": row["x"] + np.float32(self.rng.normal() * (self.rng.random() < self.share))
        }


def adamw(rate=0.01, drop=180, clip=1.0, **options):
    schedule = optax.join_schedules([optax.linear_schedule(0, rate, 20), lambda _: 1e-3], [drop])
    return optax.chain(optax.clip_by_global_norm(clip), optax.adamw(schedule, **options))


def fit(workdir, **fields):
    given = dict(model={"w": jnp.zeros(4)}, loss=squared, train=DATA, optimizer=adamw())
    given |= dict(nodes=2, topology="complete", batch_size=16, steps=200, checkpoint_every=100)
    return jaxdec.fit(workdir=workdir, **given | fields)


def interrupt(folder):
    (folder / "summary.json").unlink()
    shutil.rmtree(folder / "checkpoints" / "200")


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished")
    return folder, fit(folder).model["w"]


def test_a_fingerprint_holds_no_values_of_examples_but_notices_a_rare_class(tmp_path):
    rng = np.random.default_rng(0)
    private = {"id": rng.integers(10**8, 10**9, 64, np.int32), "y": np.float32(DATA["y"] + 10)}
    fields = {"train": DATA | private | {"class": np.arange(64) % 10}, "steps": 1}

    def weighted(weight):
        return lambda p, b: squared(p, b) * jnp.where(b["class"] > 3, weight, 1).mean()

    fit(tmp_path, loss=weighted(1), **fields)
    saved = json.loads((tmp_path / fingerprint.FILE).read_text())
    numbers = [x for x in jax.tree.leaves(saved) if not isinstance(x, str)]
    for column in private.values():
        assert not np.isin(column.astype(float), numbers).any()
    with pytest.raises(ConfigError, match="changed: loss"):
        fit(tmp_path, loss=weighted(2), **fields)


CHANGES = {
    "rate": ({"optimizer": adamw(0.0101)}, "optimizer"),
    "late schedule": ({"optimizer": adamw(drop=190)}, "optimizer"),
    "clipping": ({"optimizer": adamw(clip=5.0)}, "optimizer"),
    "weight decay": ({"optimizer": adamw(weight_decay=0.0)}, "optimizer"),
    "b2": ({"optimizer": adamw(b2=0.99)}, "optimizer"),
    "eps": ({"optimizer": adamw(eps=1e-6)}, "optimizer"),
    "penalty": ({"loss": lambda p, b: squared(p, b) + 1e-4 * p["w"] @ p["w"]}, "loss"),
    "gradient": ({"loss": lambda p, b: squared(optax.scale_gradient(p, 2.0), b)}, "its gradient"),
    "metric": ({"loss": lambda p, b: (squared(p, b), {"one": 1})}, "metric 'one'"),
    "targets": ({"train": DATA | {"y": -DATA["y"]}}, r"train\['y'\] \(its values"),
    "integers": ({"train": DATA | {"id": DATA["id"] % 63}}, r"train\['id'\]"),
    "list": ({"train": [{"x": x, "y": 0.0, "id": 0} for x in X]}, r"train\['y'\]"),
    "own tests": ({"test": jaxdec.each_node(lambda _: DATA)}, r"own test \(added"),
    "length": ({"train": {k: x[:32] for k, x in DATA.items()}}, "length 64, now 32"),
    "test": ({"test": DATA}, "test"),
    "own data": ({"train": jaxdec.each_node(lambda _: DATA)}, "now each_node"),
    "model": ({"model": {"w": jnp.zeros(4), "b": jnp.zeros(1)}}, "model"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_what_changed_is_named(change, finished):
    fields, message = CHANGES[change]
    with pytest.raises(ConfigError, match=f"changed: .*{message}.*check_workdir=False"):
        fit(finished[0], **fields)


def test_rounding_is_accepted_and_other_weights_only_warn(finished):
    folder, expected = finished
    rounded = DATA | {"x": np.nextafter(X, 9)}
    result = fit(folder, train=rounded, loss=lambda p, b: squared(p, b) / 3 * 3)
    np.testing.assert_array_equal(result.model["w"], expected)
    with pytest.warns(UserWarning, match="other initial weights"):
        np.testing.assert_array_equal(fit(folder, model={"w": jnp.ones(4)}).model["w"], expected)


def test_one_entry_in_a_million_changes_a_digest():
    x = np.random.default_rng(0).normal(size=(1000, 1000))
    before = digests.digest(x)
    x[777, 3] += 0.5
    assert not digests.same_digest(before, digests.digest(x))


def test_the_override_continues_with_the_new_program(finished, tmp_path):
    folder = shutil.copytree(finished[0], tmp_path / "run")
    faster = functools.partial(fit, folder, optimizer=adamw(0.1))
    np.testing.assert_array_equal(faster(check_workdir=False).model["w"], finished[1])
    interrupt(folder)
    with pytest.raises(ConfigError, match="changed: optimizer"):
        faster()
    assert not np.array_equal(faster(check_workdir=False).model["w"], finished[1])
    with pytest.raises(ConfigError, match="changed: optimizer"):
        fit(folder)


def test_a_workdir_without_a_checkpoint_accepts_a_corrected_program(finished, tmp_path):
    with pytest.raises(TrainingDivergedError):
        fit(tmp_path, optimizer=optax.sgd(1e30))
    np.testing.assert_array_equal(fit(tmp_path).model["w"], finished[1])


def test_augmentation_and_the_order_of_lengths_are_accepted(tmp_path):
    rng = np.random.default_rng(0)

    def batches(*lengths):
        for length in itertools.cycle(lengths):
            yield {"x": rng.normal(size=(16, length, 4)), "y": np.ones((16, length))}

    first = fit(tmp_path, train=batches(2, 3))
    assert fit(tmp_path, train=batches(3, 2)).summary == first.summary
    with pytest.raises(ConfigError, match=r"example shape \[2, 4\], now \[5, 4\]"):
        fit(tmp_path, train=batches(5))


@pytest.mark.parametrize("share", [0.0, 0.01, 1.0])
def test_an_indexed_dataset_is_compared_in_the_columns_that_are_not_random(share):
    before = digests.describe(Indexed(Rows(DATA, share), "train"))

    def changes(columns):
        source = Indexed(Rows(columns, share), "train")
        return digests.changes("train", before, digests.describe(source), source)

    assert not any(changes(DATA) for _ in range(20))
    assert changes(DATA | {"id": DATA["id"] + 1}) == ["train['id'] (its values)"]
    assert share or changes(DATA | {"x": -X}) == ["train['x'] (its values)"]


def test_other_indexed_data_and_own_test_sets_are_refused(tmp_path):
    def run(train=DATA, rows=(0, 1), last=0):
        def own(node):
            row = {name: x[rows[node]][None] for name, x in DATA.items()}
            return row | {"id": row["id"] + last * node}

        fit(tmp_path, train=Rows(train, 1.0), test=jaxdec.each_node(own), steps=1)

    run()
    saved = json.loads((tmp_path / fingerprint.FILE).read_text())
    numbers = np.array([x for x in jax.tree.leaves(saved) if isinstance(x, float)])
    for y in DATA["y"][:2]:  # The digest of a node's only test example would reveal it.
        assert not np.isclose(numbers, digests.digest(y[None])[0], rtol=1e-6).any()
    run()
    for change, message in (
        ({"train": DATA | {"y": -DATA["y"]}}, r"train\['y'\]"),
        ({"rows": (1, 0)}, r"the nodes' own test\['id'\].*own test\['x'\]"),
        ({"last": 1}, r"the nodes' own test\['id'\] \(its values\);"),
    ):
        with pytest.raises(ConfigError, match=f"changed: {message}"):
            run(**change)

    del saved["own_tests"]  # Version 0.10 had neither of these.
    saved["data"]["train"]["digests"] = {}
    (tmp_path / fingerprint.FILE).write_text(json.dumps(saved))
    run()


@pytest.mark.parametrize("shards", [1, 2])
def test_other_frozen_weights_are_refused_but_not_other_adapters(shards, tmp_path):
    def run(base, adapter):
        model = nnx.LoRALinear(4, 2, lora_rank=2, rngs=nnx.Rngs(adapter))
        model.kernel = nnx.Linear(4, 2, rngs=nnx.Rngs(base)).kernel
        sharded = dict(lift="mesh", mesh={"model": 2}, model_parallel="fsdp") if shards > 1 else {}
        fit(
            tmp_path, model=model, loss=lambda m, b: (m(b["x"]) ** 2).mean(),
            trainable=nnx.LoRAParam, optimizer=optax.sgd(0.1), steps=1, **sharded,
        )  # fmt: skip

    run(0, 0)
    with pytest.warns(match="other initial weights") if shards == 1 else contextlib.nullcontext():
        run(0, 1)
    with pytest.raises(ConfigError, match=r"changed: model \(its frozen weights"):
        run(1, 0)


def test_other_random_numbers_only_warn(tmp_path):
    def noisy(params, batch, key):
        return squared({"w": params["w"] + jax.random.normal(key, (4,))}, batch)

    fit(tmp_path, loss=noisy)
    with jax.threefry_partitionable(False), pytest.warns(UserWarning, match="other random numbers"):
        fit(tmp_path, loss=noisy)


def test_an_elastic_run_may_divide_its_data_anew(tmp_path):
    def shards(n, last=1):
        return jaxdec.each_node(lambda i: {"x": X[i::n], "y": X[i::n, 0] * (last if i == 7 else 1)})

    fit(tmp_path, train=shards(2))
    interrupt(tmp_path)
    assert fit(tmp_path, train=shards(8), elastic=True).summary["nodes"] == 8
    with pytest.raises(ConfigError, match=r"changed: train\(7\)\['y'\]"):
        fit(tmp_path, train=shards(8, last=2), elastic=True)


def test_restore_brings_the_frozen_parameters(tmp_path):
    def make(seed):
        return nnx.LoRALinear(4, 1, lora_rank=2, rngs=nnx.Rngs(seed))

    def lora(folder, seed, rate, **fields):
        return fit(
            folder, model=make(seed), loss=lambda m, b: (m(b["x"]) ** 2).mean(),
            trainable=nnx.LoRAParam, optimizer=optax.sgd(rate), **fields,
        ).model(X)  # fmt: skip

    expected = lora(tmp_path / "a", 0, 0.01, steps=2)
    for folder in (None, tmp_path / "b"):
        found = lora(folder, 1, 0.0, steps=3, restore=str(tmp_path / "a"))
        np.testing.assert_allclose(found, expected, atol=1e-5)
    np.testing.assert_allclose(jaxdec.load(folder, model=make(2)).model(X), expected, atol=1e-5)


def decaying(count, rate=0.01):
    return adamw(rate, mask=[i < count for i in range(34)])


def layers(folder, optimizer, count=34, **fields):
    """Checks or records the fingerprint of a model with `count` arrays, without training it."""

    def check(run, *_):
        fingerprint.check(run, folder, Store(run, folder), finished=False)
        raise StopIteration

    with pytest.MonkeyPatch.context() as patch, pytest.raises(StopIteration):  # noqa: PT012
        patch.setattr(jaxdec.engines, "train", check)
        patch.setattr(fingerprint, "is_saved", lambda _: (folder / fingerprint.FILE).exists())
        fit(
            folder, model=[jnp.zeros(4)] * count, loss=lambda ws, b: squared({"w": sum(ws)}, b),
            optimizer=optimizer, **fields,
        )  # fmt: skip


def test_a_sample_of_many_arrays_is_compiled_and_each_is_checked(tmp_path):
    layers(tmp_path, decaying(33))
    probe = json.loads((tmp_path / fingerprint.FILE).read_text())["probes"]["optimizer"]
    assert len(probe["values"]["its updates"]) == 128 + 2  # The arrays are all of one kind.
    layers(tmp_path, decaying(33))
    for changed in (decaying(32), decaying(33, rate=0.0101)):
        with pytest.raises(ConfigError, match="changed: optimizer"):
            layers(tmp_path, changed)


@pytest.mark.parametrize(
    ("name", "graph"), [("relay_sgd", "chain"), ("slowmo", {"name": "complete", "mean_every": 2})]
)
def test_an_optimizer_that_refuses_a_ring_is_checked(name, graph, tmp_path):
    def check(rate):
        make = functools.partial(getattr(jaxdec.algorithms, name), learning_rate=rate)
        layers(tmp_path, make, count=1, topology=graph)

    check(0.1)
    with pytest.raises(ConfigError, match="changed: optimizer"):
        check(0.2)


def test_a_fingerprint_of_version_0_2_still_matches(tmp_path):
    shutil.copy(ROOT / "tests" / "workdirs" / "fingerprint_0_2.json", tmp_path / fingerprint.FILE)
    layers(tmp_path, optax.sgd(0.01))
    with pytest.raises(ConfigError, match="changed: optimizer"):
        layers(tmp_path, optax.sgd(0.011))


ON_HOSTS = """
import os, sys, jaxdec, numpy as np

jaxdec.initialize(engine=sys.argv[2])
for scale in (1.0, 1.0, 2.0):
    try:
        jaxdec.fit(
            {"w": np.ones(1, "f")}, lambda p, x: (p["w"] * x).mean(), nodes=2, steps=2,
            train=jaxdec.each_node(lambda node: np.full(8, scale * node)), workdir=sys.argv[1],
        )
        print("accepted")
    except jaxdec.errors.ConfigError as error:
        print(error)

# A folder stands for a host's own disk, and its name for that host's private data.
def on_disks(disks, power=1, **fields):
    disk = disks[int(os.environ["OMPI_COMM_WORLD_RANK"])]
    try:
        jaxdec.fit(
            {"w": np.ones(1, "f")}, lambda p, x: (p["w"] * x**power).mean(), nodes=2, steps=2,
            train=jaxdec.each_node(lambda _: np.full(8, ord(disk), "f")),
            workdir=sys.argv[1] + disk, **fields,
        )
        print(f"{disks} {power}: same")
    except jaxdec.errors.ConfigError as error:
        print(f"{disks} {power}: {error}")

if sys.argv[2] == "host":
    on_disks("ab", elastic=True)
    on_disks("ba", power=2, elastic=True)
    on_disks("ba", elastic=True)
    on_disks("cb", seed=1, elastic=True)
    assert not os.path.exists(sys.argv[1] + "c/config.json")
    on_disks("cb", power=2, elastic=True)
"""


@pytest.mark.hosts
@pytest.mark.weekly("host")
@pytest.mark.parametrize("engine", ["spmd", "host"])
def test_all_processes_learn_that_the_data_of_one_changed(engine, tmp_path):
    (tmp_path / "script.py").write_text(ON_HOSTS)
    with Cluster(shared=[tmp_path]) as cluster:
        output = cluster.mpirun("python", tmp_path / "script.py", tmp_path / "run", engine).finish()
    assert output.count("accepted") == 4, output
    assert output.count("changed: train(1) (its values)") == 2, output
    if engine == "host":
        for outcome in (
            *("ab 1: same", "ba 1: same", "ba 2: .*changed: loss"),
            *("cb 1: .*another run, with seed", "cb 2: .*another experiment"),
        ):
            assert len(re.findall(outcome, output)) == 2, output
