"""Compares `muon_adamw` with NumPy, and checks which parameters of each kind of model use Muon."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.models.adapters.base import by_name
from jaxdec.models.lora import LoraAdapter
from jaxdec.run.build import build
from jaxdec.xla.tracing.jaxprs import walk
from tests.references.algorithms import orthogonalized

ALONE = jaxdec.Gossip(jaxdec.topology.isolated(1))


def _reference(x, gradients, is_muon, rate=0.1, decay=0.5, b2=0.7):
    m, v, beta = 0, 0, 0.8 if is_muon else 0.6
    for t, g in enumerate(gradients, 1):
        m, v = beta * m + (1 - beta) * g, b2 * v + (1 - b2) * g**2
        ahead = beta * m / (1 - beta ** (t + 1)) + (1 - beta) * g / (1 - beta**t)
        if is_muon:
            x = x - rate * (0.2 * max(x.shape[-2:]) ** 0.5 * orthogonalized(ahead) + decay * x)
        else:
            x = x - rate * ahead / (np.sqrt(v / (1 - b2**t)) + 1e-8)
    return x


@pytest.mark.slow
@pytest.mark.parametrize("scales", [{}, {"adam_scale": 0.5, "embedding_scale": 6}], ids=str)
def test_it_matches_numpy(scales):
    muon = {"kernel": (3, 5), "stack": (2, 6, 4), "multi_head_attention": (4, 4)}
    adam = {"bias": (4,), "Embed_0": (5, 3), "lm_head": (3, 5), "conv": (2, 2, 3, 4)}
    rng = np.random.default_rng(0)
    drawn = {name: np.float32(rng.normal(size=(4, *x))) for name, x in (muon | adam).items()}
    x, *gradients = ({name: each[t] for name, each in drawn.items()} for t in range(4))
    tx = jaxdec.algorithms.muon_adamw(ALONE, 0.1, 0.8, b1=0.6, b2=0.7, weight_decay=0.5, **scales)
    state, update = tx.init(x), jax.jit(tx.update)
    for g in gradients:
        updates, state = update(g, state, x)
        x = jax.tree.map(jnp.add, x, updates)
    rates = {"bias": 0.05, "conv": 0.05, "Embed_0": 0.3, "lm_head": 0.3} if scales else {}
    for name, each in drawn.items():
        first, *others = np.float64(each)
        expected = _reference(first, others, name in muon, rates.get(name, 0.1))
        np.testing.assert_allclose(x[name], expected, atol=2e-5, err_msg=name)


def _with_muon(model, **options):
    """Returns the last two parts of the names of the parameters that have Muon's momentum."""
    tx = jaxdec.algorithms.muon_adamw(ALONE, 0.1, **options)
    state = jax.eval_shape(tx.init, nnx.state(model, nnx.Param)).inner_states["muon"]
    return {".".join(name.split(".")[-3:-1]) for name in by_name(state) if ".mu." in name}


@pytest.mark.parametrize("scan_layers", [False, True])
def test_a_gpt_uses_muon_only_within_its_blocks(scan_layers):
    options = dict(layers=2, heads=2, width=8, tie_embeddings=False, scan_layers=scan_layers)
    model = nnx.eval_shape(lambda: jaxdec.models.Gpt((4,), 10, **options, rngs=nnx.Rngs(0)))
    kernels = {f"{name}.kernel" for name in ("qkv", "attention_out", "up", "down")}
    assert _with_muon(model) == kernels
    assert _with_muon(model, adam_for="embed|down") == kernels - {"down.kernel"}


@pytest.mark.slow
def test_lora_factors_use_muon_although_one_starts_with_a_zero_gradient():
    model = nnx.Dict(stacked=LoraAdapter((2, 6, 5), 3, np.random.default_rng(0)))
    assert _with_muon(model) == {"stacked.a", "stacked.b"}

    def loss(model, batch):
        return jnp.mean((model["stacked"].a[...] @ model["stacked"].b[...] - batch.mean()) ** 2)

    fields = dict(algorithm={"learning_rate": 0.2}, nodes=2, batch_size=2, local_steps=5, steps=40)
    result = jaxdec.fit(
        model, loss, train=np.ones(2), optimizer="muon_adamw", outer="local_sgd", **fields
    )
    assert loss(result.model, np.ones(1)) < 0.1


@pytest.mark.weekly(reason="repeats the runs with Muon in run_life_test and fit_local_steps_test")
def test_the_settings_of_pretrain_resume_exactly_and_restore_on_other_nodes(tmp_path):
    rng = np.random.default_rng(0)
    model = {"embedding": np.eye(8), "stack": rng.normal(size=(2, 8, 8)) / 3}
    model, rows = jax.tree.map(np.float32, (model, rng.normal(size=(48, 8))))

    def loss(model, x):
        return jnp.mean((x @ model["embedding"] @ model["stack"][0] @ model["stack"][1] - x) ** 2)

    def crash(progress):
        if progress.step == 25:
            raise OSError("crash")

    def fit(**fields):
        usual = dict(train=rows, test=rows, nodes=2, batch_size=12, steps=60, eval_every=25)
        rates = {"learning_rate": 0.05, "adam_scale": 0.25, "embedding_scale": 2.0}
        usual |= dict(optimizer="muon_adamw", algorithm=rates)
        usual |= dict(local_steps="auto", outer="diloco", topology="complete", wire_dtype="int8")
        return jaxdec.fit(model, loss, **usual | fields, verbose=False)

    with pytest.raises(OSError, match="crash"):
        fit(workdir=tmp_path, callbacks=[crash])
    resumed = fit(workdir=tmp_path)
    jax.tree.map(np.testing.assert_array_equal, resumed.model, fit().model)
    restored = fit(restore=tmp_path, nodes=3, steps=65)
    assert loss(restored.model, rows) < 0.1 * loss(model, rows)


@pytest.mark.parametrize("rate", [0.1, lambda _: 0.1], ids=["number", "schedule"])
def test_adam_scale_multiplies_only_the_updates_of_adam(rate):
    x = {"embedding": jnp.ones((2, 2)), "kernel": jnp.eye(2)}
    plain, scaled = (jaxdec.algorithms.muon_adamw(ALONE, rate, adam_scale=k) for k in (1, 3))
    expected, found = (tx.update(x, tx.init(x), x, phase=0)[0] for tx in (plain, scaled))
    np.testing.assert_allclose(found["embedding"], 3 * expected["embedding"], rtol=1e-6)
    np.testing.assert_array_equal(found["kernel"], expected["kernel"])


def test_a_bad_pattern_is_rejected():
    with pytest.raises(ValueError, match=r"adam_for='\(' must be a regular expression"):
        jaxdec.algorithms.muon_adamw(ALONE, 0.1, adam_for="(")


def test_a_bad_dtype_is_rejected():
    with pytest.raises(ValueError, match="dtype='int8' is unknown"):
        jaxdec.algorithms.muon(ALONE, 0.1, dtype="int8")


def _first_update(x, name="muon_adamw", **options):
    tx = getattr(jaxdec.algorithms, name)(ALONE, 1.0, **options)
    return jax.jit(tx.update)(x, tx.init(x), x)[0]


def _expected(gradient, shape):
    """The first update at a rate of 1, if `gradient` consists of matrices of that shape."""
    stack = orthogonalized(np.float64(gradient).reshape(-1, *shape))
    return -0.2 * max(shape) ** 0.5 * stack.reshape(gradient.shape)


def _random(**shapes):
    rng = np.random.default_rng(0)
    return {name: np.float32(rng.normal(size=shape)) for name, shape in shapes.items()}


@pytest.mark.parametrize("name", ["muon", "muon_adamw"])
def test_the_heads_of_stacked_attention_form_one_matrix_per_layer(name):
    x = {"query": _random(kernel=(3, 10, 2, 4), bias=(3, 2, 4))}
    x["out"] = _random(kernel=(3, 2, 4, 10), bias=(3, 10))
    found = _first_update(x, name)
    for layer, shape in {"query": (10, 8), "out": (8, 10)}.items():
        expected = _expected(x[layer]["kernel"], shape)
        np.testing.assert_allclose(found[layer]["kernel"], expected, atol=2e-5)
        adam = -(1 + 0.9 / 1.9) * np.sign(x[layer]["bias"])
        np.testing.assert_allclose(found[layer]["bias"], adam, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.skipif(
    "consistent_rms" not in inspect.signature(optax.contrib.muon).parameters,
    reason="this version of optax has another scaling",
)
def test_plain_matrices_get_the_state_and_the_updates_of_optax():
    x = _random(embedding=(6, 4), kernel=(4, 6), bias=(6,))
    ours = jaxdec.algorithms.muon(ALONE, 0.1, weight_decay=0.3)
    inner = optax.contrib.muon(0.1, weight_decay=0.3, consistent_rms=0.2)
    theirs = jaxdec.algorithms.decentralize(inner, ALONE)
    found, expected = (jax.jit(tx.update)(x, tx.init(x), x) for tx in (ours, theirs))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), found, expected)


@pytest.mark.slow
def test_it_warns_where_it_cannot_tell_and_takes_the_users_axes():
    x = _random(heads=(2, 6, 4), table=(4, 4))
    with pytest.warns(UserWarning, match=r"Muon cannot tell .* heads \[2, 6, 4\] as sio; set"):
        guessed = _first_update(x)
    np.testing.assert_allclose(guessed["heads"], _expected(x["heads"], (6, 4)), atol=2e-5)
    found = _first_update(x, matrix_axes="heads:oio table:adam")
    expected = _expected(x["heads"].swapaxes(0, 1), (6, 8)).swapaxes(0, 1)
    np.testing.assert_allclose(found["heads"], expected, atol=2e-5)
    np.testing.assert_allclose(abs(found["table"]), 1 + 0.9 / 1.9, rtol=1e-4)


@pytest.mark.parametrize(
    ("axes", "message"),
    [("w", "write PATTERN:AXES"), ("w:ii", "write"), ("(:io", "regular"), ("w:ioo", "fits no")],
)
def test_bad_axes_are_refused(axes, message):
    fields = dict(train=np.ones(2), optimizer="muon", nodes=1, batch_size=2, steps=1)
    algorithm = {"learning_rate": 0.1, "matrix_axes": axes}
    with pytest.raises(jaxdec.errors.ConfigError, match=f"matrix_axes=.*{message}"):
        jaxdec.fit(_random(w=(2, 2)), lambda x, _: x["w"].sum(), algorithm=algorithm, **fields)


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "error"), [(None, 1e-4), ("bfloat16", 0.04)])
def test_wide_layers_match_numpy_in_either_dtype(dtype, error):
    x = _random(stack=(2, 96, 72))
    found = _first_update(x, dtype=dtype)["stack"]
    expected = _expected(x["stack"], (96, 72))
    assert found.dtype == np.float32
    assert np.linalg.norm(found - expected) < error * np.linalg.norm(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "given"), [("bfloat16", None), ("float32", None), ("bfloat16", "float32")]
)
def test_a_run_multiplies_in_its_models_dtype_one_layer_at_a_time(dtype, given):
    config = jaxdec.default_config()
    config.update(nodes=2, batch_size=2, local_steps=2, lift="simulate")
    config.algorithm.update(name="muon_adamw", dtype=given)
    config.data.update(name="stdlib", context=4)
    config.model.update(name="gpt", layers=3, heads=2, width=72, scan_layers=True, dtype=dtype)
    run = build(config, abstract=True)
    update = run.program.algorithm.trace(run.program.gossip, run.program.model.params, 0)
    products = [x.outvars[0].aval for x in walk(update.eqns) if x.primitive.name == "dot_general"]
    assert {(x.dtype.name, x.ndim) for x in products} == {(given or dtype, 2)}


@pytest.mark.slow
def test_a_run_says_which_parameters_get_which_optimizer(capsys):
    model = _random(embed=(5, 2)) | {"layers": [_random(kernel=(2, 2), bias=(2,))] * 3}
    model["heads"] = _random(kernel=(2, 3, 4), bias=(3, 4))
    fields = dict(train=np.ones(2), optimizer="muon_adamw", nodes=1, batch_size=2, steps=1)
    jaxdec.fit(model, lambda x, _: x["embed"].sum(), algorithm={"learning_rate": 0.1}, **fields)
    lines = [line for line in capsys.readouterr().out.splitlines() if " updates " in line]
    assert lines == [
        "Muon updates 36 parameters: heads.kernel (ioo), *.kernel",
        "Adam updates 28 parameters: embed, heads.bias, *.bias",
    ]
