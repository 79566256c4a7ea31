"""A workdir refuses another experiment, and accepts the same one in other circumstances."""

import functools
import itertools
import json
import re
import shutil
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax._src import compiler

import jaxdec
from jaxdec.data import digests
from jaxdec.data.indexed import Indexed
from jaxdec.errors import ConfigError, TrainingDivergedError
from jaxdec.identity import saved as fingerprint
from jaxdec.loop.store import Store
from jaxdec.topology import from_matrices
from jaxdec.trainer.trainer import train_and_evaluate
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
        def loss(p, b):
            scale = (b["id"] < private["id"].max()) * private["y"][:1] / private["y"].max()
            weights = jnp.where(b["class"] == 9, weight, 1) * scale
            return squared(p, b) * (weights @ private["y"][: len(weights)])

        return loss

    fit(tmp_path, loss=weighted(1), **fields)
    saved = json.loads((tmp_path / fingerprint.FILE).read_text())
    numbers = [x for x in jax.tree.leaves(saved) if not isinstance(x, str)]
    for column in private.values():
        for values in (column, np.arcsinh(column), np.log(column)):
            assert not np.isclose(values[:, None], [x for x in numbers if x], rtol=1e-6).any()
    with pytest.raises(ConfigError, match="changed: loss"):
        fit(tmp_path, loss=weighted(2), **fields)


CHANGES = {
    "rate": ({"optimizer": adamw(0.0101)}, "optimizer"),
    "late schedule": ({"optimizer": adamw(drop=181)}, "optimizer"),
    "clipping": ({"optimizer": adamw(clip=5.0)}, "optimizer"),
    "weight decay": ({"optimizer": adamw(weight_decay=0.0)}, "optimizer"),
    "b2": ({"optimizer": adamw(b2=0.99)}, "optimizer"),
    "eps": ({"optimizer": adamw(eps=1e-6)}, "optimizer"),
    "penalty": ({"loss": lambda p, b: squared(p, b) + 1e-4 * p["w"] @ p["w"]}, "loss"),
    "gradient": ({"loss": lambda p, b: squared(optax.scale_gradient(p, 2.0), b)}, "loss or model"),
    "initial weights": ({"model": {"w": jnp.ones(4)}}, "initial weights"),
    "targets": ({"train": DATA | {"y": -DATA["y"]}}, r"train\['y'\] \(its values"),
    "integers": ({"train": DATA | {"id": DATA["id"] % 63}}, r"train\['id'\]"),
    "list": ({"train": [{"x": x, "y": 0.0, "id": 0} for x in X]}, r"train\['y'\]"),
    "length": ({"train": {k: x[:32] for k, x in DATA.items()}}, "length 64, now 32"),
    "own data": ({"train": jaxdec.each_node(lambda _: DATA)}, "now each_node"),
    "model": ({"model": {"w": jnp.zeros(4), "b": jnp.zeros(1)}}, "model"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_what_changed_is_named(change, finished):
    fields, message = CHANGES[change]
    with pytest.raises(
        ConfigError, match=f"changed: .*{message}.*jaxdec.load.*check_workdir=False"
    ):
        fit(finished[0], **fields)


def test_rounding_is_accepted_and_the_check_compiles_nothing(finished, monkeypatch):
    def check(*arguments, check=fingerprint.check_finished):
        jax.clear_caches()
        with mock.patch.object(compiler, "compile_or_get_cached", side_effect=SystemExit):
            return check(*arguments)

    monkeypatch.setattr(fingerprint, "check_finished", spy := mock.Mock(side_effect=check))
    folder, expected = finished
    rounded = dict(train=DATA | {"x": np.nextafter(X, 9)}, optimizer=adamw(eps=1.0000001e-8))
    np.testing.assert_array_equal(fit(folder, **rounded).model["w"], expected)
    spy.assert_called_once()


class Stateful(nnx.Module):
    def __init__(self, momentum=0.9, decay=0.5, start=0.0):
        self.w, self.average = nnx.Param(jnp.full(4, start)), nnx.Param(jnp.zeros(4))
        self.norm, self.decay = nnx.BatchNorm(4, momentum=momentum, rngs=nnx.Rngs(0)), decay


def annealed(beta=0.1, temperature=1.0, threshold=0.5, name="small", bound=9.0):
    def loss(model, batch, step, train):
        model.w[...] = model.w[...].clip(max=bound)
        w = model.w[...]
        model.average[...] = model.decay * model.average[...] + (1 - model.decay) * w
        errors = (model.norm(batch["x"]) @ w - batch["y"]) ** 2
        value = errors.mean() + beta * jnp.minimum(step / 10, 1) * w @ w
        if not train:
            value = (errors * batch["importance"]).mean() / temperature
        return value, {name: (errors < threshold).mean()}

    return loss


def stop(progress):
    if progress.step == 6:
        raise ZeroDivisionError


def short(folder, model=None, loss=None, **fields):
    """Trains for nine steps. Its checkpoints hold metrics that are not logged yet."""
    given = dict(test=DATA | {"importance": np.ones(64)}, optimizer=optax.sgd(0.1), verbose=False)
    given |= dict(steps=9, checkpoint_every=3, eval_every=3, log_every=4)
    return fit(folder, model=model or Stateful(), loss=loss or annealed(), **given | fields)


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    """An unfinished and a finished workdir of `short`, and its weights."""
    folder = tmp_path_factory.mktemp("both")
    with pytest.raises(ZeroDivisionError):
        short(folder / "unfinished", callbacks=[stop])
    return folder, short(folder / "finished").model.w[...]


EDITS = {
    "annealed penalty": ({"loss": annealed(beta=0.2)}, "loss or model", False),
    "assignment": ({"loss": annealed(bound=8.0)}, "loss or model", False),
    "momentum": (lambda: {"model": Stateful(momentum=0.99)}, "loss or model", False),
    "decay": (lambda: {"model": Stateful(decay=0.6)}, "loss or model", False),
    "test data": ({"test": DATA | {"importance": np.arange(64.0)}}, "test", True),
    "temperature": ({"loss": annealed(temperature=2.0)}, "evaluation of test", True),
    "metric": ({"loss": annealed(threshold=0.6)}, "training metrics", True),
    "metric's name": ({"loss": annealed(name="near")}, "training metrics", True),
    "weights": (lambda: {"model": Stateful(start=1.0)}, "initial weights", True),
}


@pytest.mark.weekly("metric")
@pytest.mark.parametrize("edit", EDITS)
def test_only_other_training_is_refused(edit, both, tmp_path, capsys):
    fields, named, continues = EDITS[edit]
    fields = fields() if callable(fields) else fields
    folder = shutil.copytree(both[0], tmp_path / "copy")
    is_scoring = continues and edit != "weights"
    for name in ["finished"] * (not is_scoring) + ["unfinished"] * (not continues):
        with pytest.raises(ConfigError, match=f"changed: {named}"):
            short(folder / name, **fields)
    if not continues:
        return
    scored = is_scoring and short(folder / "finished", **fields)
    result = short(folder := folder / "unfinished", **fields)
    assert f"continues from its checkpoint; changed: {named}" in capsys.readouterr().err
    np.testing.assert_array_equal(result.model.w[...], both[1])
    assert ("outdated" in (folder / "metrics.jsonl").read_text()) == (edit != "weights")
    assert ("eval/small" in result.summary) == (edit != "metric's name")
    if is_scoring:
        assert scored.summary["eval/loss"] == pytest.approx(result.summary["eval/loss"])
        return
    assert short(folder).summary["steps"] == 9  # The result comes from the first weights.
    with pytest.raises(ConfigError, match=f"changed: {named}"):
        short(folder, **fields)


def test_another_precision_continues_a_run_but_does_not_return_it(both, tmp_path, capsys):
    folder = shutil.copytree(both[0], tmp_path / "copy")
    with jax.default_matmul_precision("bfloat16"):
        with pytest.raises(ConfigError, match="changed: JAX's option jax_default_matmul_precision"):
            short(folder / "finished")
        assert short(folder / "unfinished").summary["steps"] == 9
    assert "the precision of its products" in capsys.readouterr().err


def test_a_built_in_run_is_refused_under_another_random_generator(tmp_path):
    config = jaxdec.default_config()
    config.update(nodes=2, steps=1, lift="simulate", model={"hidden": ()})
    train_and_evaluate(config, tmp_path)
    with jax.default_prng_impl("rbg"), pytest.raises(ConfigError, match="threefry2x32, now rbg"):
        train_and_evaluate(config, tmp_path)


def test_a_finished_run_is_traced_on_its_own_nodes_also_by_a_job_of_another_size(tmp_path):
    def run(attackers, **fields):
        def make(gossip):
            signs = jnp.where(np.arange(gossip.topology.n) < 6 - attackers, 1.0, -1.0)
            rate = 0.1 * signs[jax.lax.axis_index(gossip.axes)]
            return jaxdec.algorithms.dsgd(gossip, lambda _: rate)

        given = dict(nodes=6, batch_size=12, steps=1, topology="ring", lift="simulate")
        fit(tmp_path, optimizer=lambda g: lazily(make, g), **given | fields)

    def lazily(make, gossip):
        update = lambda *x, **extra: make(gossip).update(*x, **extra)  # noqa: E731
        return optax.GradientTransformationExtraArgs(lambda p: make(gossip).init(p), update)

    run(0)
    for fields in ({}, {"nodes": 3, "elastic": True}, {"lift": "mesh"}):
        run(0, **fields)
        with pytest.raises(ConfigError, match="changed: optimizer"):
            run(1, **fields)


def test_code_that_differs_along_with_a_version_only_continues(both, tmp_path, monkeypatch, capsys):
    folder = shutil.copytree(both[0], tmp_path / "copy")
    monkeypatch.setattr(jaxdec, "__version__", "9.0.0")
    short(folder / "finished")
    with pytest.raises(ConfigError, match=r"cannot compare the loss.*jaxdec.load.*check_workdir=F"):
        short(folder / "finished", loss=annealed(beta=0.2))
    short(folder / "unfinished", loss=annealed(beta=0.2))
    assert "continues, although jaxdec cannot compare the loss" in capsys.readouterr().err
    short(folder / "unfinished", loss=annealed(beta=0.2))  # The new description was saved.


def test_a_finished_run_with_a_callback_is_not_returned(tmp_path):
    def loss(p, b):
        y = jax.pure_callback(np.abs, jax.typeof(b["y"]), b["y"], vmap_method="expand_dims")
        return squared(p, b | {"y": y})

    fit(tmp_path, loss=loss, steps=1)
    with pytest.raises(ConfigError, match=r"cannot compare the loss.*pure_callback"):
        fit(tmp_path, loss=loss, steps=1)


class Loader:
    """Shuffles without a seed."""

    def __init__(self, columns, exposes=False):
        self._columns = columns
        if exposes:
            self.dataset = Rows(columns)

    def __iter__(self):
        for rows in np.random.default_rng(next(SEEDS)).permutation(64).reshape(4, 16):
            yield {name: x[rows] for name, x in self._columns.items()}


def test_a_loader_is_compared_by_its_dataset(tmp_path, capsys):
    def run(train=DATA, test=DATA):
        fit(tmp_path, train=Loader(train, exposes=True), test=Loader(test), steps=1)

    run()
    run()
    with pytest.raises(ConfigError, match=r"changed: train\['y'\]"):
        run(train=DATA | {"y": -DATA["y"]})
    run(test=DATA | {"y": DATA["y"][::-1]})
    assert "scoring it again; changed: test (the loader gives other" in capsys.readouterr().out


@pytest.mark.weekly("JAXDEC*")
@pytest.mark.parametrize("prefix", ["SLURM", "JAXDEC"])
def test_a_requeued_script_goes_on_to_its_second_run(prefix, tmp_path, monkeypatch, capsys):
    def script(job, restarts, **second):
        monkeypatch.setenv(f"{prefix}_JOB_ID", job)
        monkeypatch.setenv(f"{prefix}_RESTART_COUNT", restarts)
        fields = dict(steps=9, checkpoint_every=3, eval_every=3, verbose=False)
        first = fit(tmp_path / "first", train=Loader(DATA), **fields).model
        return fit(tmp_path / "second", model=first, train=Loader(DATA), **fields | second)

    with pytest.raises(ZeroDivisionError):
        script("7", "0", callbacks=[stop])
    for other in (("7", "0"), ("8", "1")):
        with pytest.raises(ConfigError, match="first holds a finished run that may be another"):
            script(*other)
    assert script("7", "1").summary["steps"] == 9
    assert re.search("first is reused.*\n.*second continues", capsys.readouterr().err)
    with pytest.raises(ConfigError, match="changed: optimizer"):
        script("7", "2", optimizer=adamw(0.1))


@pytest.mark.filterwarnings("ignore:variant .* diverged")
def test_only_an_unfinished_study_reuses_a_run_that_cannot_be_compared(tmp_path, capsys):
    def study(seeds):
        variants = {"good": {}, "wild": {"optimizer": optax.sgd(1e30)}}
        fields = dict(nodes=2, batch_size=16, steps=3, optimizer=optax.sgd(0.1), verbose=False)
        fields |= dict(train=Loader(DATA), variants=variants, seeds=seeds, workdir=tmp_path)
        jaxdec.compare({"w": jnp.zeros(4)}, squared, **fields)

    study(1)
    with pytest.raises(ConfigError, match="may be another experiment"):
        study(1)
    study(2)
    assert "good/seed_0 is reused" in capsys.readouterr().err


def test_an_unfinished_study_does_not_reuse_an_edited_loss_after_an_upgrade(tmp_path, monkeypatch):
    def study(loss, seeds):
        fields = dict(nodes=2, batch_size=16, steps=1, train=DATA, seeds=seeds, verbose=False)
        jaxdec.compare({"w": jnp.zeros(4)}, loss, variants={"a": {}}, workdir=tmp_path, **fields)

    study(squared, 1)
    monkeypatch.setattr(jaxdec, "__version__", "9.0.0")
    with pytest.raises(ConfigError, match="cannot compare the loss"):
        study(lambda p, b: 2 * squared(p, b), 2)


def test_a_test_loader_may_be_cut_elsewhere_on_a_resume(tmp_path):
    with pytest.raises(ZeroDivisionError):
        short(tmp_path, test=Loader(tests := DATA | {"importance": X[:, 0]}), callbacks=[stop])
    assert short(tmp_path, test=Loader(tests), eval_examples=20).summary["steps"] == 9


def test_weights_that_are_created_in_shards_are_compared_by_their_initializer(tmp_path):
    def run(scale, **mesh):
        def model(key):
            return {"w": scale * jax.random.normal(key, (4,))}

        fit(tmp_path, model=model, steps=1, lift="mesh", model_parallel="fsdp", mesh=mesh)

    run(0.3, model=2)
    run(0.3, model=4)
    with pytest.raises(ConfigError, match=r"changed: initial weights \(a constant"):
        run(0.4, model=2)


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


def test_other_batches_continue_a_run_but_do_not_return_it(tmp_path):
    def batches(*lengths):
        rng = np.random.default_rng(0)
        for length in itertools.cycle(lengths):
            yield {"x": rng.normal(size=(16, length, 4)), "y": np.ones((16, length))}

    first = fit(tmp_path, train=batches(2, 3))
    assert fit(tmp_path, train=batches(2, 3)).summary == first.summary
    with pytest.raises(ConfigError, match=r"cannot compare the train .the loader gives other"):
        fit(tmp_path, train=batches(3, 2))
    interrupt(tmp_path)
    assert fit(tmp_path, train=batches(3, 2)).summary["steps"] == 200


@pytest.mark.parametrize("share", [0.0, 0.01, 1.0])
def test_an_indexed_dataset_is_compared_in_the_columns_that_are_not_random(share):
    before = digests.describe(Indexed(Rows(DATA, share), "train"))

    def changes(columns):
        source = Indexed(Rows(columns, share), "train")
        return digests.changes("train", before, digests.describe(source))

    assert not any(changes(DATA) for _ in range(20))
    assert changes(DATA | {"id": DATA["id"] + 1}) == ["train['id'] (its values)"]
    assert share or changes(DATA | {"x": -X}) == ["train['x'] (its values)"]


def test_other_indexed_data_and_own_test_sets_are_noticed(tmp_path, capsys):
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
    with pytest.raises(ConfigError, match=r"changed: train\['y'\]"):
        run(train=DATA | {"y": -DATA["y"]})
    for change, message in (
        ({"last": 1}, r"the nodes' own test\['id'\] \(its values\)\n"),
        ({"rows": (1, 0)}, r"the nodes' own test\['id'\].*own test\['x'\]"),
    ):
        run(**change)
        assert re.search(f"scoring it again; changed: {message}", capsys.readouterr().out)


@pytest.mark.parametrize("shards", [1, 2])
def test_other_frozen_weights_stop_a_run_but_other_adapters_do_not(shards, tmp_path):
    def run(base, adapter):
        model = nnx.LoRALinear(4, 2, lora_rank=2, rngs=nnx.Rngs(adapter))
        model.kernel = nnx.Linear(4, 2, rngs=nnx.Rngs(base)).kernel
        sharded = dict(lift="mesh", mesh={"model": 2}, model_parallel="fsdp") if shards > 1 else {}
        fit(
            tmp_path, model=model, loss=lambda m, b: (m(b["x"]) ** 2).mean(),
            trainable=nnx.LoRAParam, optimizer=optax.sgd(0.1), steps=1, **sharded,
        )  # fmt: skip

    run(0, 0)
    with pytest.raises(ConfigError, match="changed: initial weights"):
        run(0, 1)
    (tmp_path / "summary.json").unlink()
    with pytest.raises(ConfigError, match=r"changed: model \(its frozen weights"):
        run(1, 0)
    run(0, 1)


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
        fingerprint.write(folder, fingerprint.check_unfinished(run, folder, Store(run, folder))[0])
        raise StopIteration

    with pytest.MonkeyPatch.context() as patch, pytest.raises(StopIteration):  # noqa: PT012
        patch.setattr(jaxdec.engines, "train", check)
        patch.setattr(fingerprint, "is_saved", lambda _: (folder / fingerprint.FILE).exists())
        fit(
            folder, model=[jnp.zeros(4)] * count, loss=lambda ws, b: squared({"w": sum(ws)}, b),
            optimizer=optimizer, **fields,
        )  # fmt: skip


def test_the_settings_of_each_of_many_arrays_are_checked(tmp_path):
    layers(tmp_path, decaying(33))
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


def in_python(change=5, every=3):
    """Returns a method that cannot take a traced phase."""

    def make(gossip):
        def update(grads, state, params, *, phase, **_):
            mixed = gossip(params, phase) if phase % every == 0 else optax.tree.zeros_like(params)
            return optax.tree.add_scale(mixed, -0.1 if phase < change else -0.01, grads), state

        return optax.GradientTransformationExtraArgs(lambda _: (), update)

    return make


def test_a_method_that_branches_on_its_phase_in_python_is_checked(tmp_path):
    layers(tmp_path, in_python(), count=1)
    layers(tmp_path, in_python(), count=1, nodes=4, topology="one_peer_exponential")
    for changed in (in_python(change=6), in_python(every=4)):
        with pytest.raises(ConfigError, match="changed: optimizer"):
            layers(tmp_path, changed, count=1)


def test_a_method_that_needs_its_own_graph_is_checked(tmp_path, capsys):
    def check(rate, nodes=2):
        def make(gossip):
            assert gossip.topology.n == nodes
            return jaxdec.algorithms.dsgd(gossip, rate)

        layers(tmp_path, make, count=1, nodes=nodes)

    check(0.1)
    check(0.1)
    assert not capsys.readouterr().err
    with pytest.raises(ConfigError, match="changed: optimizer"):
        check(0.2)
    check(0.1, nodes=8)
    assert "cannot compare the optimizer" in capsys.readouterr().err


def test_a_registered_outer_optimizer_and_a_registered_graph_are_checked(tmp_path, monkeypatch):
    def check(factor=1.0, weight=0.5):
        def outer(gossip):
            return jaxdec.algorithms.dsgd(gossip, factor)

        matrix = [[1 - weight, weight], [weight, 1 - weight]]
        monkeypatch.setitem(jaxdec.topology.NAMES, "mine", lambda n: from_matrices(matrix))
        with mock.patch.dict(jaxdec.algorithms.NAMES):
            jaxdec.algorithms.register("mine", outer)
            layers(tmp_path, "dsgd", count=1, topology="mine", local_steps=2, outer="mine")

    check()
    check(weight=0.5 + 1e-12)
    with pytest.raises(ConfigError, match="changed: outer optimizer"):
        check(factor=0.5)
    with pytest.raises(ConfigError, match="changed: topology"):
        check(weight=0.49)


def test_a_fingerprint_of_version_0_2_gives_way_to_a_description(tmp_path, capsys):
    shutil.copy(ROOT / "tests" / "workdirs" / "fingerprint_0_2.json", tmp_path / fingerprint.FILE)
    with pytest.raises(ConfigError, match=r"changed: train\['y'\]"):
        layers(tmp_path, optax.sgd(0.01), train=DATA | {"y": -DATA["y"]})
    layers(tmp_path, optax.sgd(0.01))
    assert "changed" not in (said := capsys.readouterr().err)
    assert "cannot compare the code" in said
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

scored = jaxdec.fit(
    {"w": np.ones(1, "f")}, lambda p, x: (p["w"] * x).mean(), nodes=2, steps=2,
    train=jaxdec.each_node(lambda node: np.full(8, 1.0 * node)), workdir=sys.argv[1],
    test=np.full(8, 2.0), callbacks=[lambda p: p.log({"w": p.model["w"][0]})],
)
print("scored", np.isclose(scored.summary["eval/loss"], 2 * scored.summary["w"]))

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
@pytest.mark.weekly("host", "async")
@pytest.mark.parametrize("engine", ["spmd", "host", "async"])
def test_all_processes_learn_that_the_data_of_one_changed(engine, tmp_path):
    (tmp_path / "script.py").write_text(ON_HOSTS)
    with Cluster(shared=[tmp_path]) as cluster:
        output = cluster.mpirun("python", tmp_path / "script.py", tmp_path / "run", engine).finish()
    assert output.count("accepted") == 4, output
    assert output.count("scored True") == 2, output
    assert output.count("changed: train(1) (its values)") == 2, output
    if engine == "host":
        for outcome in (
            *("ab 1: same", "ba 1: same", "ba 2: .*changed: loss"),
            *("cb 1: .*another run, with seed", "cb 2: .*another experiment"),
        ):
            assert len(re.findall(outcome, output)) == 2, output
