"""FSDP gives the plain gradient without holding a whole model, however the model is written."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import jaxdec
from jaxdec.run.build import build
from jaxdec.trainer import arguments
from tests.support.cluster import ROOT, Cluster

pytestmark = pytest.mark.oldest

LAYERS, WIDTH = 24, 128
STACKED = np.random.default_rng(0).normal(size=(LAYERS, WIDTH, WIDTH)).astype("f") / WIDTH
LISTED = list(STACKED)
X = np.random.default_rng(1).normal(size=(8, WIDTH)).astype("f")


def layer(x, w):
    return x + jnp.tanh(x @ w)


def chain(weights, x, apply=layer):
    for w in weights:
        x = apply(x, w)
    return x


def quantized(weights, x):
    rounded = [w + lax.stop_gradient(jnp.round(64 * w) / 64 - w) for w in weights]
    return chain([jnp.where(jnp.tri(WIDTH, dtype=bool), w.T, 0) for w in rounded], x)


def recurrent(x, w):
    return lax.scan(lambda h, _: (layer(h, w), None), x, length=2)[0]


@jax.custom_vjp
def product(x, w):
    return x @ w


product.defvjp(lambda x, w: (x @ w, (x, w)), lambda xw, dy: (dy @ xw[1].T, xw[0].T @ dy))


def convolution(x, w):
    return x + jnp.tanh(lax.conv(x[..., None], w[..., None], (1,), "SAME")[..., 0])


MODELS = {
    "unrolled": (LISTED, chain),
    "convolutions": (LISTED, lambda ws, x: chain(ws, x, convolution)),
    "jitted layers": (LISTED, lambda ws, x: chain(ws, x, jax.jit(layer))),
    "checkpointed layers": (LISTED, lambda ws, x: chain(ws, x, jax.checkpoint(layer))),
    "checkpointed model": (LISTED, jax.checkpoint(chain)),
    "quantized and masked": (LISTED, quantized),
    "regularized": (LISTED, lambda ws, x: chain(ws, x) + sum(jnp.vdot(w, w) for w in ws) / 100),
    "parallel heads": (LISTED, lambda ws, x: sum(jnp.tanh(x @ w) for w in ws)),
    "applied twice": (LISTED, lambda ws, x: chain(ws, x) * chain(ws, x[:, ::-1])),
    "recurrent layers": (LISTED, lambda ws, x: chain(ws, x, recurrent)),
    "recurrent model": (LISTED, lambda ws, x: lax.fori_loop(0, 2, lambda _, h: chain(ws, h), x)),
    "conditional": (LISTED, lambda ws, x: lax.cond(x.max() > 0, chain, lambda _, h: h, ws, x)),
    "custom derivative": (LISTED, lambda ws, x: chain(ws, x, lambda h, w: h + product(h, w))),
    "sliced": (STACKED, chain),
    "scanned": (STACKED, lambda ws, x: lax.scan(lambda h, w: (layer(h, w), None), x, ws)[0]),
    "indexed": (STACKED, lambda ws, x: lax.fori_loop(0, LAYERS, lambda i, h: layer(h, ws[i]), x)),
}


def train_one_step(weights, loss, tx=None):
    """Checks a step on eight shards against plain optax, and returns the run and the step."""
    tx = tx or optax.sgd(1.0)
    fields = dict(nodes=1, mesh={"model": 8}, batch_size=8, eval_batch=8, steps=1)
    config, optimizer = arguments.make_config(tx, fields)
    run = build(config, jaxdec.Task(weights, loss, X, X), optimizer)
    step = run.program.lower(0).compile()
    state, _ = step(
        run.program.initial_state(),
        run.program.placement.put_batch(X[None]),
        run.program.model.frozen,
    )
    trained = run.program.model.bind(jax.tree.map(lambda x: np.asarray(x)[0], state.params), {}, {})
    expected, _ = tx.update(jax.grad(loss)(weights, X), tx.init(weights), weights)
    assert np.isfinite(expected).all()
    np.testing.assert_allclose(np.subtract(trained, weights), expected, atol=1e-5)
    return run, step


def temporary_models(compiled):
    return compiled.memory_analysis().temp_size_in_bytes / STACKED.nbytes


@pytest.mark.slow
@pytest.mark.weekly(
    "jitted layers",
    "convolutions",
    "recurrent layers",
    "checkpointed model",
    "conditional",
    "applied twice",
    "sliced",
    "regularized",
    "checkpointed layers",
    "quantized and masked",
    "parallel heads",
    "recurrent model",
)
@pytest.mark.parametrize("name", MODELS)
def test_a_device_needs_less_temporary_memory_than_one_model(name):
    weights, apply = MODELS[name]
    run, step = train_one_step(weights, lambda ws, x: jnp.mean(apply(ws, x) ** 2))
    assert temporary_models(step) < 0.8  # Gathering all weights first takes 1.3 to 4.2.
    if name == "unrolled":
        assert all(temporary_models(x.compile()) < 0.2 for x in run.evaluator.lower().values())


@pytest.mark.slow
def test_muon_gathers_one_matrix_at_a_time():
    tx = optax.apply_if_finite(optax.contrib.muon(0.1, ns_steps=1), 1)  # Muon runs inside a `cond`.
    _, step = train_one_step(LISTED, lambda ws, x: jnp.mean(chain(ws, x) ** 2), tx)
    assert temporary_models(step) < 0.8


@pytest.mark.slow
def test_a_weight_can_initialize_a_mutable_reference():
    def loss(weights, x):
        fast_weights = jax.new_ref(weights[0])
        fast_weights[...] *= 2
        return jnp.mean(chain([fast_weights[...], *weights], x) ** 2)

    train_one_step(LISTED[:3], loss)


@pytest.mark.slow
def test_layers_that_need_no_gradient_are_not_differentiated():
    def loss(weights, x):
        target = chain(weights[1:], jnp.sqrt(0 * (x @ weights[0]) ** 2))  # Its derivative is NaN.
        _, target = lax.while_loop(  # It has no reverse-mode derivative.
            lambda c: c[0] < 2, lambda c: (c[0] + 1, layer(c[1] + 1, weights[0])), (0, target)
        )
        return jnp.mean((chain(weights, x) - lax.stop_gradient(target)) ** 2)

    train_one_step(LISTED[:4], loss)


@pytest.mark.hosts
@pytest.mark.weekly(reason="the tests above check the memory on one process")
@pytest.mark.parametrize("engine", ["spmd", "host"])
def test_no_program_of_a_run_on_two_hosts_holds_a_whole_model(engine, tmp_path):
    with Cluster(shared=[tmp_path]) as cluster:
        cluster.environment["JAX_NUM_CPU_DEVICES"] = {"spmd": "4", "host": "8"}[engine]
        job = cluster.mpirun("python", "-m", "tests.programs.fsdp", tmp_path, engine, cwd=ROOT)
        assert job.finish().count("passed") == 2
