"""`jaxdec.fit` with users' own models, losses and data."""

import itertools

import equinox as eqx
import flax.linen as nn
import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec import data
from jaxdec.algorithms import decentlam, decentralize
from jaxdec.errors import ConfigError

DIGITS = data.load("digits")


def _arrays(split, count):
    batch = split.take(np.arange(min(count, len(split))))
    return {"image": batch["inputs"], "label": batch["labels"]}


TRAIN, TEST = _arrays(DIGITS.train, 1437), _arrays(DIGITS.test, 360)
X = np.linspace(-1, 1, 96, dtype=np.float32)
LINE = {"x": X, "y": 3 * X}


def classify(logits, labels):
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    return loss.mean(), {"accuracy": (logits.argmax(-1) == labels).mean()}


class Cnn(nnx.Module):
    def __init__(self, rngs):
        self.conv = nnx.Conv(1, 4, (3, 3), strides=2, rngs=rngs)
        self.norm = nnx.BatchNorm(4, rngs=rngs)
        self.drop = nnx.Dropout(0.1, rngs=rngs)
        self.head = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, x):
        x = nnx.relu(self.norm(self.conv(x[..., None])))
        return self.head(self.drop(x.reshape(len(x), -1)))


class Mlp(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.relu(nn.Dense(32)(x.reshape(len(x), -1)))
        return nn.Dense(10)(nn.Dropout(0.1, deterministic=not train)(x))


def equinox_mlp():
    return eqx.nn.MLP(64, 10, 32, 1, key=jax.random.key(0))


def of_nnx(model, batch):
    return classify(model(batch["image"]), batch["label"])


def of_linen(model, batch, train):
    return classify(model(batch["image"], train=train), batch["label"])


def of_equinox(model, batch):
    return classify(jax.vmap(model)(batch["image"].reshape(-1, 64)), batch["label"])


KINDS = {
    "nnx": (lambda: Cnn(nnx.Rngs(0)), of_nnx),
    "linen": (Mlp, of_linen),
    "equinox": (equinox_mlp, of_equinox),
}


def squared(model, batch):
    return jnp.mean((model["slope"] * batch["x"] - batch["y"]) ** 2)


def line(**fields):
    settings = {"nodes": 4, "topology": "ring", "batch_size": 32, "steps": 8, "eval_every": 8}
    settings |= {"train": LINE, "optimizer": optax.sgd(0.5)}
    return jaxdec.fit({"slope": jnp.zeros(())}, squared, **settings | fields)


@pytest.mark.slow
@pytest.mark.weekly("nnx", "linen")
@pytest.mark.parametrize("kind", KINDS)
def test_any_model_trains_alike_under_both_lifts(kind):
    make, loss = KINDS[kind]
    found = []
    with jax.enable_x64(True):
        train = jax.tree.map(lambda x: x.astype(float) if x.dtype == np.float32 else x, TRAIN)
        for lift in ("simulate", "mesh"):
            result = jaxdec.fit(
                jax.tree.map(_in_float64, make()) if kind != "linen" else make(),
                loss, train=train, optimizer=optax.adam(1e-2), lift=lift,
                topology="ring", steps=10, log_every=1, batch_size=64,
            )  # fmt: skip
            found.append(list(result.history["train/loss"].values()))
    assert len(found[0]) == 10
    np.testing.assert_allclose(*found, rtol=0, atol=1e-5)


def _in_float64(x):
    return x.astype(float) if eqx.is_inexact_array(x) else x


@pytest.mark.slow
def test_gossip_makes_the_mean_model_better():
    make, loss = KINDS["equinox"]
    fields = {"train": TRAIN, "test": TEST, "optimizer": optax.adam(1e-2), "steps": 60}
    together = jaxdec.fit(make(), loss, topology="ring", **fields)
    alone = jaxdec.fit(make(), loss, topology="isolated", allow_unstable=True, **fields)
    assert together.summary["eval/loss"] < alone.summary["eval/loss"]
    assert isinstance(together.model, eqx.nn.MLP)
    logits = jax.vmap(together.model)(TEST["image"].reshape(-1, 64))
    accuracy = (logits.argmax(-1) == TEST["label"]).mean()
    assert accuracy == pytest.approx(together.history["eval/accuracy"][60], abs=1e-6)


class Noisy(nnx.Module):
    def __init__(self, rngs):
        self.weight = nnx.Param(jnp.zeros(()))
        self.drop = nnx.Dropout(0.5, rngs=rngs)


@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_every_node_drops_other_units_at_every_step(lift):
    def kept(model, batch):
        mask = model.drop(jnp.ones(24)) > 0
        return model.weight[...] ** 2, {"mask": jnp.dot(mask, 2.0 ** jnp.arange(24))}

    result = jaxdec.fit(
        Noisy(nnx.Rngs(0)), kept, train=LINE, test=LINE, nodes=4, topology="ring", batch_size=32,
        steps=3, log_every=1, lift=lift,
    )  # fmt: skip
    masks = np.array(list(result.history["train/mask_nodes"].values()))
    assert len(np.unique(masks)) == masks.size == 12
    assert result.history["eval/mask"][3] == 2**24 - 1  # nothing is dropped in evaluation


@pytest.mark.slow
def test_a_part_of_a_model_trains_alone_and_the_rest_is_held_once(tmp_path):
    class Adapted(nnx.Module):
        def __init__(self, rngs):
            self.base = nnx.Linear(1, 1, rngs=rngs)
            self.adapter = nnx.LoRA(1, 1, 1, rngs=rngs)

        def __call__(self, x):
            return self.base(x) + self.adapter(x)

    def loss(model, batch):
        return jnp.mean((model(batch["x"][:, None])[:, 0] - batch["y"]) ** 2)

    def fitted(seed, **fields):
        return jaxdec.fit(
            Adapted(nnx.Rngs(seed)), loss, train=LINE, trainable=nnx.LoRAParam, nodes=4,
            topology="ring", batch_size=32, optimizer=optax.adam(0.1), workdir=tmp_path / "run",
            **fields,
        )  # fmt: skip

    before = Adapted(nnx.Rngs(0))
    result = fitted(0, steps=100)
    assert {path[0] for path, _ in nnx.to_flat_state(result.params)} == {"adapter"}
    np.testing.assert_array_equal(result.model.base.kernel[...], before.base.kernel[...])
    assert result.history["train/loss"][100] < 0.01
    # A model made anew has another base; the run's own is kept.
    again = jaxdec.load(tmp_path / "run", model=Adapted(nnx.Rngs(7)))
    np.testing.assert_array_equal(again.model(X[:, None]), result.model(X[:, None]))


@pytest.mark.slow
@pytest.mark.weekly("nnx", "linen")
@pytest.mark.parametrize("kind", KINDS)
def test_the_same_call_resumes_after_a_stop_and_load_gives_its_result(tmp_path, kind):
    make, loss = KINDS[kind]
    fields = {"optimizer": optax.adam(1e-2), "topology": "ring", "eval_every": 4}
    fields |= {"train": TRAIN, "test": TEST, "batch_size": 64}
    whole = jaxdec.fit(make(), loss, steps=8, **fields)

    run = tmp_path / "run"
    jaxdec.fit(make(), loss, steps=8, checkpoint_every=4, workdir=run, **fields)
    for name in ("summary.json", "checkpoints/8"):
        _remove(run / name)
    resumed = jaxdec.fit(make(), loss, steps=8, checkpoint_every=4, workdir=run, **fields)
    loaded = jaxdec.load(run, model=make())
    # The mean over devices is summed in another order.
    for found, tolerance in ((resumed, 0), (loaded, 1e-6)):
        assert found.history["eval/loss"] == whole.history["eval/loss"]
        for ours, theirs in zip(*map(_leaves, (found, whole)), strict=True):
            np.testing.assert_allclose(ours, theirs, rtol=0, atol=tolerance)


def _leaves(result):
    return [x for x in jax.tree.leaves(result.params) if eqx.is_array(x)]


def _remove(path):
    if path.is_dir():
        for each in path.iterdir():
            _remove(each)
        path.rmdir()
    else:
        path.unlink()


class Rows:
    """An indexable source, with text that no loss can take."""

    def __len__(self):
        return len(X)

    def __getitem__(self, i):
        return {"x": X[i], "y": 3 * X[i], "file_name": f"{i}.png"}


def batches(rows=32):
    for step in itertools.count():
        chosen = np.arange(step * 32, step * 32 + rows) % len(X)
        yield {"x": X[chosen], "y": 3 * X[chosen]}


@pytest.mark.slow
@pytest.mark.parametrize(
    "train",
    [
        lambda: Rows(),
        lambda: grain.MapDataset.source(Rows()).map(lambda row: row),
        batches,
        lambda: list(itertools.islice(batches(), 3)) and _Epochs(),
        lambda: jaxdec.each_node(lambda node: {"x": X[node::4], "y": 3 * X[node::4]}),
        lambda: jaxdec.each_node(lambda node: ({"x": X[:8], "y": 3 * X[:8]} for _ in range(99))),
    ],
    ids=["indexable", "grain", "iterator", "epochs", "own arrays", "own iterators"],
)
def test_common_data_formats_are_accepted(train):
    assert line(train=train(), steps=20).model["slope"] == pytest.approx(3, abs=0.1)


class _Epochs:
    def __iter__(self):
        return itertools.islice(batches(), 3)


def test_batches_that_were_taken_are_left_out_on_resume(tmp_path, capsys):
    seen = []

    def counted():
        for batch in batches():
            seen.append(len(seen))
            yield batch

    whole = line(train=batches())
    fields = {"workdir": tmp_path / "run", "checkpoint_every": 4}
    line(train=batches(), **fields)
    for name in ("summary.json", "checkpoints/8"):
        _remove(tmp_path / "run" / name)
    resumed = line(train=counted(), **fields)
    assert "skipping the first 4 batches of train" in capsys.readouterr().out
    np.testing.assert_array_equal(resumed.model["slope"], whole.model["slope"])
    assert len(seen) >= 8


@pytest.mark.slow
def test_batches_are_averaged_by_their_weight():
    """Microbatches and test batches, of which the last is shorter."""

    def loss(model, batch):
        counts = batch["x"] > 0.2
        errors = (model["slope"] * batch["x"] - batch["y"]) ** 2
        mean = jnp.where(counts, errors, 0).sum() / jnp.maximum(counts.sum(), 1)
        return mean, {"weight": counts.sum()}

    found = [
        jaxdec.fit(
            {"slope": jnp.zeros(())}, loss, train=LINE, test=LINE, nodes=2, topology="complete",
            batch_size=64, steps=4, optimizer=optax.sgd(0.1), accumulate=accumulate, eval_batch=40,
        )
        for accumulate in (1, 4)
    ]  # fmt: skip
    np.testing.assert_allclose(*[each.model["slope"] for each in found], rtol=1e-5)
    slope, counts = float(found[0].model["slope"]), X > 0.2
    expected = np.mean((slope * X - 3 * X)[counts] ** 2)
    assert found[0].summary["eval/loss"] == pytest.approx(expected, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "name"),
    [
        (lambda gossip: decentlam(gossip, 0.1, momentum=0.5), "own"),
        ("decentralized_adamw", "decentralized_adamw"),
        (optax.chain(optax.clip_by_global_norm(1.0), optax.adam(0.1)), "optax"),
    ],
)
def test_optimizers_come_in_three_forms(optimizer, name):
    result = line(optimizer=optimizer)
    assert result.summary["algorithm"] == name
    assert result.summary["bytes_sent_per_node_per_step"] == 8  # a float32 to two neighbours


def test_a_result_can_be_inspected(tmp_path):
    pandas = pytest.importorskip("pandas")
    result = line(test=LINE)
    assert list(result.history["eval/loss"]) == [8]
    assert pandas.DataFrame(result.history)["eval/loss"].notna().sum() == 1
    result.plot().savefig(tmp_path / "run.png")
    assert float(result.node(0)["slope"]) != float(result.node(2)["slope"])


def _fails(**fields):
    def call():
        line(**fields)

    return call


def _own(model, loss=squared, **fields):
    def call():
        jaxdec.fit(model, loss, train=LINE, nodes=4, batch_size=32, **fields)

    return call


LOSSES = {
    "vector": lambda model, batch: model["slope"] * batch["x"],
    "integer": lambda model, batch: jnp.int32(1),
    "list": lambda model, batch: (jnp.float32(1), [1]),
}


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (
            _own({"slope": jnp.zeros(())}, LOSSES["vector"]),
            r"its value of shape \(8,\).*\.mean\(\)",
        ),
        (_own({"slope": jnp.zeros(())}, LOSSES["integer"]), "returned int32.*return a float"),
        (
            _own({"slope": jnp.zeros(())}, LOSSES["list"]),
            "returned list as its second.*a dict of metrics",
        ),
        (_own({"slope": 0.0}), "model=dict has no parameters.*jax.numpy arrays"),
        (_own({"slope": jnp.zeros((), int)}), "a parameter of int32, slope.*trainable="),
        (_fails(train={"x": X, "y": X[1:]}), "unequal length.*x 96, y 95"),
        (_fails(train=batches(rows=20)), "batches of 20 examples, but batch_size requires 32"),
        (
            _fails(train=itertools.islice(batches(), 2)),
            "train ended after 2 batches.*set steps=2",
        ),
        (_fails(train=3), "train=int is not a data source.*a dict of arrays"),
        (_fails(optimizer=3), "optimizer must be an optax transform.*got 3"),
        (
            _fails(optimizer=decentralize(optax.sgd(0.1), jaxdec.Gossip(jaxdec.topology.ring(4)))),
            "optimizer gossips already.*pass the plain optax transform",
        ),
        (_fails(optimizer="adamw"), "^optimizer='adamw' is unknown; .*accumulated_adamw"),
        (_fails(algorithm={"learning_rate": 1.0}), "cannot be combined with a custom optimizer"),
        (_fails(data={"name": "digits"}), "data.name does not apply when you pass train and test"),
        (_fails(label_smoothing=0.1), "label_smoothing=0.1 is not an option of fit"),
        (
            _fails(learning_rate=0.1),
            "is not an option of fit; use algorithm={'learning_rate': 0.1}",
        ),
        (
            _fails(topologie="ring"),
            "topologie='ring' is not an option of fit; did you mean topology",
        ),
        (_fails(batch_size=30), "^batch_size=30 is not divisible by nodes=4; use a multiple"),
        (_fails(steps="many"), "steps='many'"),
        (_fails(data={"partition": "by_class"}), "needs class labels, but the label in row 1"),
        (_fails(train=batches(), engine="async"), "train as an iterator.*each_node"),
    ],
)
def test_invalid_arguments_give_one_line_errors(call, said):
    with pytest.raises(ConfigError, match=said) as error:
        call()
    assert "\n" not in str(error.value)


def test_a_loss_that_reads_a_batch_otherwise_is_told_what_it_was_given():
    def loss(model, batch):
        return jnp.mean((model * batch["x"] - batch["y"]) ** 2)

    with pytest.raises(TypeError, match="indices must be") as error:
        jaxdec.fit(jnp.zeros(()), loss, train=(np.ones(64), np.ones((64, 2))), nodes=2, steps=1)
    assert "('float32[64]', 'float32[64, 2]')" in error.value.__notes__[0]


def test_a_run_of_fit_needs_its_model_to_be_loaded(tmp_path):
    line(workdir=tmp_path / "run", steps=2)
    with pytest.raises(ConfigError, match=r"not save the model's code.*model="):
        jaxdec.load(tmp_path / "run")
    with pytest.raises(ConfigError, match="a different model: slope"):
        jaxdec.load(tmp_path / "run", model={"slope": jnp.zeros(2)})
