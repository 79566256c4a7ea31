"""Sharded models: builders, Flax annotations, optimizer states and evaluation."""

import functools
import math
import re
import shutil
import subprocess
import sys

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from jax import P

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.models.pure import arrays
from jaxdec.run.build import build
from jaxdec.run.evaluation import eval_batches, plans
from jaxdec.trainer import arguments
from jaxdec.workdir.array_names import named_leaves
from tests.support import runs

X = np.random.default_rng(0).normal(size=(43, 24)).astype("f")
INIT = nn.initializers.lecun_normal()
FIELDS = {"nodes": 2, "batch_size": 16, "steps": 2, "mesh": {"model": 4}}


class Nnx(nnx.Module):
    def __init__(self, rngs, names=("fsdp", "model")):
        self.up = nnx.Linear(24, 200, kernel_init=nnx.with_partitioning(INIT, names), rngs=rngs)
        self.norm = nnx.BatchNorm(200, rngs=rngs)
        self.drop = nnx.Dropout(0.1, rngs=rngs)
        self.down = nnx.Linear(200, 24, rngs=rngs)

    def __call__(self, x):
        return self.down(self.drop(self.norm(jnp.tanh(self.up(x)))))


class Linen(nn.Module):
    names: tuple = ("fsdp", "model")

    @nn.compact
    def __call__(self, x):
        x = nn.Dense(200, kernel_init=nn.with_logical_partitioning(INIT, self.names), name="up")(x)
        return nn.Dense(24, name="down")(jnp.tanh(x))


def equinox(key):
    return eqx.nn.MLP(24, 24, 200, 1, key=key)


def loss(model, x):
    model = model[0] if isinstance(model, list) else model
    return jnp.mean(((jax.vmap(model) if isinstance(model, eqx.Module) else model)(x) - x) ** 2)


def make_run(model, optimizer=None, loss=loss, trainable=None, **fields):
    config, own = arguments.make_config(optimizer, FIELDS | fields)
    return build(config, jaxdec.Task(model, loss, X, X, trainable=trainable), own)


def is_head(path, _):
    return "down" in path or "1" in path


def matrices(model):
    return [x for x in jax.tree.leaves(arrays(model)) if x.ndim == 2]


def on_own_mesh():
    with jax.set_mesh(jax.make_mesh((2, 2), ("fsdp", "model"))):
        return Nnx(nnx.Rngs(0))


@pytest.mark.slow
@pytest.mark.parametrize("framework", [lambda names: functools.partial(Nnx, names=names), Linen])
@pytest.mark.parametrize(
    ("names", "style", "spec"),
    [
        (("fsdp", "model"), "fsdp", P("model")),
        (("fsdp", "model"), "tensor", P(None, "model")),
        (("embed", "mlp"), "tensor", P("model")),
        ((None, None), "fsdp", P()),
        (("unknown", None), "fsdp", P(None, "model")),
    ],
)
def test_annotations_choose_the_sharded_axis(framework, names, style, spec):
    with nn.logical_axis_rules([("embed", "model"), ("mlp", None)]):
        specs = named_leaves(make_run(framework(names), model_parallel=style).program.gossip.specs)
    assert specs["up.kernel"] == spec
    assert specs["down.kernel"] == (P("model") if style == "fsdp" else P())


def test_invalid_builders_and_missing_annotations_are_errors():
    with pytest.raises(ConfigError, match="requires the argument 'width'"):
        make_run(lambda width: jnp.ones(width))
    with pytest.raises(ConfigError, match="annotate parameters"):
        make_run(equinox, model_parallel="tensor")


@pytest.mark.slow
@pytest.mark.weekly("container", "linen", "equinox", "own mesh")
@pytest.mark.parametrize(
    ("make", "fields"),
    [
        (lambda: Nnx, {"trainable": is_head}),
        (Linen, {"model_parallel": "tensor"}),
        (lambda: equinox, {"trainable": is_head}),
        (lambda: lambda rngs: [Nnx(rngs)], {}),
        (on_own_mesh, {"model_parallel": "tensor"}),
    ],
    ids=["nnx", "linen", "equinox", "container", "own mesh"],
)
@pytest.mark.gpu("nnx", cards=8)
def test_a_sharded_run_resumes_loads_and_matches_the_simulation(make, fields, tmp_path):
    fit = functools.partial(
        jaxdec.fit, make(), loss, train=X, test=X, optimizer=optax.sgd(0.1, 0.9), **FIELDS | fields
    )
    expected = fit(lift="simulate")
    first = fit(workdir=tmp_path, checkpoint_every=1)
    (tmp_path / "summary.json").unlink()
    shutil.rmtree(tmp_path / "checkpoints" / "2")
    resumed = fit(workdir=tmp_path, checkpoint_every=1)
    np.testing.assert_array_equal(*(matrices(each.model)[0] for each in (first, resumed)))
    for result in (resumed, jaxdec.load(tmp_path, make())):
        for name in ("eval/loss", "eval/loss_nodes"):
            assert result.summary[name] == pytest.approx(expected.summary[name], rel=1e-5)
        np.testing.assert_allclose(loss(result.node(1), X), loss(expected.node(1), X), rtol=1e-5)
        for ours, theirs in zip(matrices(result.model), matrices(expected.model), strict=True):
            np.testing.assert_allclose(ours, theirs, atol=1e-6)
            assert ours.addressable_data(0).size == ours.size // 4


@pytest.mark.slow
def test_no_device_holds_a_whole_initial_mean_or_frozen_matrix():
    before = jax.live_arrays()
    run = make_run(Nnx, trainable=is_head)
    state = run.program.initial_state()
    mean, _ = run.evaluator.create().mean_model(state.params, state.statistics)
    new = {id(x): x for x in jax.live_arrays()}
    for x in before:
        new.pop(id(x), None)
    assert id(named_leaves(mean)["down.kernel"]) in new
    assert max(x.addressable_data(0).size for x in new.values()) == 24 * 200 // 4
    for name in ("parameters", "frozen"):
        text = run.program.lower_initialization()[name].compile().as_text()
        assert "200,24]" not in text
        assert "24,200]" not in text


@pytest.mark.slow
def test_one_process_can_shard_a_model_over_different_meshes():
    for shards in (2, 4):
        assert (
            f'"model"={shards}'
            in make_run(Linen(), mesh={"model": shards}).program.lower(0).as_text()
        )


LAYERS, WIDTH = 48, 96


class ScannedNnx(nnx.Module):
    def __init__(self, rngs):
        make = nnx.vmap(lambda key: nnx.Linear(WIDTH, WIDTH, rngs=nnx.Rngs(key)))
        self.layers = make(jax.random.split(rngs.params(), LAYERS))

    def __call__(self, x):
        layer = nnx.remat(lambda x, linear: x + jnp.tanh(linear(x)) / LAYERS)
        return nnx.scan(layer, out_axes=nnx.Carry)(x, self.layers)


class Residual(nn.Module):
    @nn.compact
    def __call__(self, x):
        return x + jnp.tanh(nn.Dense(WIDTH)(x)) / LAYERS, None


class ScannedLinen(nn.Module):
    @nn.jit
    @nn.compact
    def __call__(self, x):
        axes = dict(variable_axes={"params": 1}, split_rngs={"params": True})
        return nn.scan(nn.remat(Residual), length=LAYERS, **axes)()(x)[0]


@pytest.mark.weekly("linen")
@pytest.mark.slow
@pytest.mark.parametrize("model", [ScannedNnx, ScannedLinen()], ids=["nnx", "linen"])
def test_fsdp_gathers_one_layer_of_a_users_scan_at_a_time(model):
    def wide_loss(model, x):
        return loss(model, jnp.tile(x, (1, WIDTH // 24)))

    trained = []
    for lift in ("simulate", "mesh"):
        run = make_run(model, optax.sgd(10.0), wide_loss, lift=lift)
        batch = run.program.placement.put_batch(next(run.data.batches()))
        trained.append(
            run.program.train_step()(run.program.initial_state(), batch, phase=0)[0].params
        )
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), *trained)
    for lowered in (run.program.lower(0), *run.evaluator.lower().values()):
        shapes = re.findall(r"f32\[([\d,]+)\]", lowered.compile().as_text())
        largest = max(math.prod(map(int, shape.split(","))) for shape in shapes)
        assert largest == LAYERS * WIDTH**2 // 4


OPTIMIZERS = {
    "muon": optax.contrib.muon(0.01),
    "adafactor": optax.adafactor(0.01, min_dim_size_to_factor=8, momentum=0.9),
    "partition": optax.multi_transform(
        {"a": optax.adam(0.01), "b": optax.sgd(0.1, 0.9)}, {"up": "a", "down": "b"}
    ),
    "lbfgs": optax.lbfgs(0.1, memory_size=3, linesearch=None),
    "flatten": optax.flatten(optax.sgd(0.1, 0.9)),
}


@pytest.mark.slow
@pytest.mark.weekly("lbfgs", "adafactor", "muon")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_any_optimizer_state_is_sharded(name):
    states = []
    for lift in ("simulate", "mesh"):
        run = make_run(Linen(), OPTIMIZERS[name], lift=lift)
        state, step = run.program.initial_state(), run.program.train_step()
        for batch in run.data.batches():
            state, _ = step(state, run.program.placement.put_batch(batch), phase=0)
        states.append(state.params)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-4), *states)
    large = [x for x in jax.tree.leaves(state.opt_state) if x.size >= 2 * 24 * 200]
    assert {x.size // x.addressable_data(0).size for x in large} == {8}


def test_the_mean_model_sees_each_test_batch_on_one_node(monkeypatch):
    monkeypatch.setattr(plans, "MOST_BYTES", 0)  # The callback then gets the batches.
    seen = []

    def watched(w, x):
        jax.debug.callback(lambda w, x: seen.append((float(w), len(x))), w, x)
        return jax.lax.pmean(w * jnp.mean(x**2), "node") ** 2

    run = make_run(jnp.ones(()), loss=watched, nodes=4, mesh={}, eval_batch=5)
    params = run.program.placement.put({"value": np.float32([0, 1, 3, 4])})
    scores = run.evaluator.create()(params, {})
    jax.effects_barrier()
    assert seen.count((2.0, 5)) == seen.count((3.0, 5)) == 8
    assert scores["eval/loss"] == pytest.approx((2 * np.mean(X[:43] ** 2)) ** 2)


@pytest.mark.slow
def test_the_default_test_batch_shrinks_to_the_training_microbatch(monkeypatch):
    assert make_run(Linen()).evaluator.rows == 1000
    monkeypatch.setattr(eval_batches, "SMALL_BYTES", 1000)
    run = make_run(Linen(), batch_size=32, accumulate=2)
    [batches] = run.evaluator.create().test_sets.values()
    assert [len(batch) for batch in batches] == [8] * 5 + [3]
    step, *others = (
        each.compile().memory_analysis().temp_size_in_bytes
        for each in (run.program.lower(0), *run.evaluator.lower().values())
    )
    assert max(others) <= step
    assert make_run(Linen(), eval_batch=30).evaluator.rows == 30


JOB = """
import jax, numpy as np, optax, jaxdec

result = jaxdec.fit(
    lambda: {"w": jax.numpy.zeros((2, 2)), "scale": jax.numpy.ones((2, 2))},
    lambda model, x: (model["w"] * model["scale"]).sum() * x.mean(),
    train=jaxdec.each_node(lambda i: np.full(2, i + 1, "f")), test=np.ones(5, "f"),
    trainable={"w": True, "scale": False}, optimizer=optax.sgd(1.0),
    nodes=2, mesh={"model": 2}, batch_size=4, steps=1, workdir="run",
)
assert list(result._nodes.held) == [jax.process_index()]
if jax.process_index() == 1:  # None of this may wait for the other process.
    assert [result.node(i)["w"].mean() for i in range(2)] == [-1, -2]
result.export("model")
"""


@pytest.mark.slow
def test_a_process_holds_its_own_node_and_reads_the_others_alone(tmp_path):
    (tmp_path / "job.py").write_text(JOB)
    launch = [sys.executable, "-m", "jaxdec.cli", "launch", "--processes=2", "--devices=2"]
    subprocess.run([*launch, "job.py"], cwd=tmp_path, check=True, timeout=runs.HANGS)
    exported = ocp.StandardCheckpointer().restore(tmp_path / "model")
    np.testing.assert_equal(exported, {"w": np.full((2, 2), -1.5), "scale": np.ones((2, 2))})


class Tied(nnx.Module):
    def __init__(self, rngs, names):
        self.embed = nnx.Embed(64, 16, embedding_init=nnx.with_partitioning(INIT, names), rngs=rngs)
        init = nnx.with_partitioning(INIT, (None, "model"))
        self.up = nnx.Linear(16, 32, kernel_init=init, rngs=rngs)
        self.down = nnx.Linear(32, 16, rngs=rngs)

    def __call__(self, tokens):
        return self.embed.attend(self.down(jnp.tanh(self.up(self.embed(tokens)))))


def gpt(**fields):
    return lambda rngs: jaxdec.models.Gpt(
        (8,), 64, layers=1, width=16, heads=2, rngs=rngs, **fields
    )


def indexing_loss(model, batch):
    logits = model(batch["inputs"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()


@pytest.mark.slow
@pytest.mark.weekly("llama", "one row", "columns", "rows")
@pytest.mark.parametrize(
    ("model", "loss", "batch_size"),
    [
        (gpt(), indexing_loss, 16),
        (gpt(style="llama", tie_embeddings=False), jaxdec.make_loss(), 16),
        (gpt(), indexing_loss, 4),
        (functools.partial(Tied, names=("model", None)), indexing_loss, 16),
        (functools.partial(Tied, names=(None, "model")), jaxdec.make_loss(), 16),
    ],
    ids=["gpt", "llama", "one row", "rows", "columns"],
)
@pytest.mark.gpu("gpt", cards=8, long=True)
def test_tensor_parallelism_with_a_divided_batch_matches_the_simulation(model, loss, batch_size):
    tokens = np.random.default_rng(0).integers(64, size=(35, 9))
    data = {"inputs": tokens[:, :-1], "labels": tokens[:, 1:]}
    fields = dict(
        train=data, test=data, optimizer=optax.sgd(0.1), nodes=2, steps=2, batch_size=batch_size
    )
    expected = jaxdec.fit(model, loss, lift="simulate", **fields)
    found = jaxdec.fit(model, loss, mesh={"data": 2, "model": 2}, model_parallel="tensor", **fields)
    for ours, theirs in zip(matrices(found.node(1)), matrices(expected.node(1)), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)
