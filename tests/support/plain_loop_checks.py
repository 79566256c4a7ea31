"""Compares `fit` with plain loops on assigned, noisy and infinite parameters."""

import functools
import itertools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT

import jaxdec

X = np.random.default_rng(0).normal(size=(4, 2)).astype(np.float32)
DECAYED = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.1))
close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6)


def fit(model, loss, optimizer, nodes=2, steps=4, **fields):
    """Every node sees the same batches, so averaging changes nothing."""
    train = jaxdec.each_node(lambda _: itertools.repeat(X))
    fields = {"train": train, "batch_size": len(X) * nodes, "verbose": False} | fields
    return jaxdec.fit(model, loss, optimizer=optimizer, nodes=nodes, steps=steps, **fields)


class Byol(nnx.Module):
    def __init__(self):
        self.student = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
        self.teacher = nnx.Linear(2, 2, rngs=nnx.Rngs(1))
        self.ema = nnx.EMA(self.student, decay=0.5)


def parts(model):
    if isinstance(model, dict):
        return model
    return {"student": model.student, "teacher": model.teacher, "ema": model.ema}


def byol_loss(model, x):
    student, teacher, ema = (parts(model)[name] for name in ("student", "teacher", "ema"))
    student.kernel[...] = student.kernel[...].clip(-0.3, 0.3)
    ema.update(student)
    target = jax.lax.stop_gradient(teacher(x))
    followed = jax.tree.map(lambda t, s: 0.9 * t + 0.1 * s, nnx.state(teacher), nnx.state(student))
    nnx.update(teacher, followed)
    return ((student(x) - target) ** 2).mean()


STUDENT = nnx.PathContains("student")


@functools.cache
def byol_loop(accumulate=1, tx=DECAYED):
    model = Byol()
    optimizer = nnx.Optimizer(model, tx, wrt=STUDENT)

    @nnx.jit
    def step(model, optimizer):
        gradient = nnx.grad(byol_loss, argnums=nnx.DiffState(0, STUDENT))
        grads = [gradient(model, X[i::accumulate]) for i in range(accumulate)]
        optimizer.update(model, jax.tree.map(lambda *g: sum(g) / accumulate, *grads))

    for _ in range(4):
        step(model, optimizer)
    return model


def assert_same_parts(ours, theirs):
    jax.tree.map(close, jax.tree.leaves(parts(ours)), jax.tree.leaves(parts(theirs)))


NOISY = optax.chain(optax.add_noise(1.0, 0.0, key=0), optax.sgd(1.0))
ZEROS = {"w": np.zeros(2000, np.float32)}


def noise(optimizer, nodes=3, **fields):
    """Returns each node's model, which is the sum of its noise if the nodes do not average."""
    result = fit(ZEROS, lambda model, x: 0 * model["w"].sum(), optimizer, nodes, **fields)
    return np.stack([result.node(i)["w"] for i in range(nodes)])


def assert_independent(rows, variance):
    np.testing.assert_allclose(np.cov(rows) / variance, np.eye(len(rows)), atol=0.12)


def check_asynchronous_noise(**fields):
    """Each update adds N(1, 1) to the sum of the models. Shared noise would raise the variance."""
    result = fit(ZEROS, lambda model, x: -model["w"].sum(), NOISY, 2, 20, engine="async", **fields)
    total = 2 * np.asarray(result.model["w"])
    assert total.var() == pytest.approx(total.mean(), rel=0.12)


def masked():
    return {"logits": jnp.array([0, 1, -jnp.inf, 0]), "bound": jnp.full(2, jnp.inf)}


def masked_loss(model, x):
    return -jax.nn.log_softmax(model["logits"].clip(max=model["bound"][0]))[0]


def masked_loop(steps=4):
    model = masked()
    for _ in range(steps):
        model = jax.tree.map(lambda x, g: x - 0.1 * g, model, jax.grad(masked_loss)(model, X))
    return model


def check_over_mpi(folder):
    """Runs in each of two MPI processes."""
    named = {"algorithm": {"learning_rate": 0.1, "momentum": 0.0}, "schedule": {"name": "constant"}}
    result = fit(Byol(), byol_loss, "awc_dmsgd", engine="host", **named)
    assert_same_parts(result.model, byol_loop(tx=optax.sgd(0.1)))
    assert_independent(noise(NOISY, nodes=2, steps=1, engine="host"), variance=1)
    delayed = {"local_steps": 2, "delay": 1, "outer": NOISY, "engine": "host"}
    assert noise(optax.sgd(1.0), nodes=2, **delayed)[0].var() == pytest.approx(1 / 2, rel=0.12)
    check_asynchronous_noise(workdir=folder)
    for name in ("awc_dmsgd", "allreduce"):
        check_shared_state([np.full((2, 2), 0.5)] * 4, optimizer=name, engine="host", **named)
    check_asynchronous_state()
    for check in (check_schedule_free, check_fp8_maxima):
        for workdir in (None, folder.with_name(check.__name__)):
            check(engine="host", workdir=workdir)
    check_fp8_maxima(engine="host", algorithm="allreduce")
    check_callbacks_of_asynchronous_schedule_free()
    for engine in ("host", "async"):
        check_complex_consensus(engine=engine)
    # Asynchronous processes may apply more gradients than the steps call for.
    for engine, name, atol in (("host", "awc_dmsgd", 1e-6), ("async", "dmsgd", 1)):
        result = fit(masked(), masked_loss, name, test=X, engine=engine, **named)
        jax.tree.map(functools.partial(close, atol=atol), result.model, masked_loop())
        assert 0 <= result.summary["consensus_distance"] < 0.5


def remembering(pair, x):
    """Reads a state that it computes from its batch."""
    value = (pair.model * pair.state["memory"]).sum()
    return value, {}, {"memory": pair.state["memory"] / 2 + x.mean(0)}


def check_shared_state(matrices, **fields):
    """Compares each node's state with NumPy, given the mixing matrix of each of the four steps."""
    nodes = len(matrices[0])
    model = jaxdec.Stateful(np.ones(2, "f"), {"memory": np.zeros(2, "f")})
    train = jaxdec.each_node(lambda node: X + node**2)
    fields = {"optimizer": DECAYED, "learned_state": "shared", "nodes": nodes} | fields
    result = fit(model, remembering, train=train, **fields)
    expected = np.zeros((nodes, 2))
    for matrix in matrices:
        expected = matrix @ (expected / 2 + [X.mean(0) + i**2 for i in range(nodes)])
    close([result.node(i).state["memory"] for i in range(nodes)], expected)
    return result


def check_asynchronous_state(**fields):
    """The workers add their gradients to a parameter and to a state, which so stay equal."""

    def loss(pair, x):
        value = -pair.model * x[0, 0] + 0 * pair.state.sum()
        return value, {}, pair.state + x[0, 0]

    model = jaxdec.Stateful(np.zeros((), "f"), np.zeros(1, "f"))
    train = jaxdec.each_node(lambda node: np.full((4, 1), 1 + 9 * node, "f"))
    fields |= dict(engine="async", learned_state="shared", train=train, steps=200)
    result = fit(model, loss, optax.sgd(1.0), **fields)
    assert result.summary["exchanges"] > 0
    for node in map(result.node, range(2)):
        close(node.state, [node.model], rtol=1e-4)


FP8 = functools.partial(nn.Fp8DirectDotGeneralOp, amax_history_length=2)


class Twice(nn.Module):
    @nn.compact
    def __call__(self, x):
        dense = nn.Dense(1, dot_general_cls=FP8)
        return dense(x) + dense(2 * x)


def largest_input(variables):
    [layer] = variables[OVERWRITE_WITH_GRADIENT]["Dense_0"].values()
    return layer["input_amax_history"].max()


def check_fp8_maxima(**fields):
    """Node 1 has the larger inputs, whose maximum this returns."""
    train, first = jaxdec.each_node(lambda node: X * (1 + node)), 2 * abs(X).max()
    result = fit(Twice(), lambda m, x: m(x).mean(), DECAYED, train=train, test=X, **fields)
    models = result.node(0), result.node(1), result.model
    expected = [2 if "algorithm" in fields else 1, 2, 2]
    close([largest_input(model.variables) / first for model in models], expected)
    return 2 * first


def check_callbacks_of_asynchronous_schedule_free():
    """Only one process runs callbacks, so it must not need the others for the mean model."""

    def loss(w, x):
        return ((x @ w - 1) ** 2).mean()

    def compare(progress):
        close(loss(progress.model, X), progress.history["eval/loss"][progress.step])

    tx, fields = optax.contrib.schedule_free_sgd(0.01), dict(test=X, eval_every=2, engine="async")
    result = fit(np.ones(2, "f"), loss, tx, callbacks=[compare], **fields)
    close(result.summary["eval/loss"], loss(result.model, X))


def check_complex_consensus(**fields):
    """The nodes differ in their imaginary parts."""
    train = jaxdec.each_node(lambda node: X + node)
    start, fields = np.zeros(1, np.complex64), fields | {"train": train, "test": X}
    result = fit(start, lambda w, x: w.imag.sum() * x.mean(), optax.sgd(0.1), **fields)
    close(result.summary["consensus_distance"], abs(result.node(0) - result.node(1))[0] / 2)


def check_schedule_free(**fields):
    """Nodes with the same data follow the plain loop. Returns the result and that loop's model."""

    def loss(params, x):
        return ((x @ params["w"] - 1) ** 2).mean()

    tx, start = optax.contrib.schedule_free_sgd(0.01), {"w": np.ones((2, 2), "f")}
    params, state = start, tx.init(start)
    for _ in range(4):
        updates, state = tx.update(jax.grad(loss)(params, X), state, params)
        params = optax.apply_updates(params, updates)
    expected = optax.contrib.schedule_free_eval_params(state, params)
    result = fit(start, loss, tx, test=X, **fields)
    close([result.model["w"], result.node(1)["w"]], [expected["w"]] * 2)
    close(result.summary["eval/loss"], loss(expected, X))
    return result, expected["w"]
