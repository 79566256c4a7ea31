"""Assignments in the loss, optimizer noise and infinite entries act as in a user's own loop."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.algorithms import decentralize, dsgd
from jaxdec.algorithms.data_parallel import data_parallel
from jaxdec.errors import ConfigError
from jaxdec.run.tasks.tracing import make_objective
from tests.support import runs
from tests.support.host_jobs import start
from tests.support.plain_loop_checks import (
    DECAYED,
    NOISY,
    STUDENT,
    ZEROS,
    Byol,
    X,
    assert_independent,
    assert_same_parts,
    byol_loop,
    byol_loss,
    check_asynchronous_noise,
    close,
    fit,
    masked,
    masked_loop,
    masked_loss,
    noise,
    parts,
)

__all__ = ["start"]  # A fixture.


@pytest.fixture(autouse=True)
def _broadcast_as_users_do():
    with jax.numpy_rank_promotion("allow"):
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"lift": "mesh", "accumulate": 2, "recalibrate_batches": 2},
        {"lift": "simulate", "vmapped": False, "trainable": STUDENT},
        {"local_steps": 2, "outer": "local_sgd"},
    ],
    ids=["mesh", "frozen", "local steps"],
)
def test_assignments_in_the_loss_match_the_plain_loop(fields):
    result = fit(Byol(), byol_loss, DECAYED, **fields)
    assert_same_parts(result.model, byol_loop(fields.get("accumulate", 1)))


@pytest.mark.slow
def test_assigned_parameters_of_a_container_are_saved_and_loaded(tmp_path):
    fit(parts(Byol()), byol_loss, DECAYED, workdir=tmp_path)
    assert_same_parts(jaxdec.load(tmp_path, parts(Byol())).model, byol_loop())


def test_all_reduce_averages_assignments_to_trained_parameters():
    def loss(model, x):
        model.bias[...] += x.mean(0)
        return model.bias[...].sum()

    train = jaxdec.each_node(lambda node: X + node)
    model = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    result = fit(model, loss, optax.sgd(0.1), algorithm="allreduce", train=train)
    for node in range(2):
        close(result.node(node).bias[...], 4 * (X.mean(0) + 0.5 - 0.1))


@pytest.mark.parametrize("assigns", [False, True])
def test_variables_that_nnx_transforms_only_write_back_are_not_assigned(assigns):
    def layer(x, linear):
        if assigns:
            linear.bias[...] *= 2
        return nnx.jit(nnx.Linear.__call__)(linear, x)

    def loss(model, x):
        scan = nnx.scan(nnx.remat(layer), in_axes=(nnx.Carry, 1), out_axes=nnx.Carry)
        return scan(x, model).sum()

    model = jax.tree.map(lambda x: jnp.stack([x, x], 1), nnx.Linear(2, 2, rngs=nnx.Rngs(0)))
    found = make_objective(model, loss, X)
    assert (found.assigned, found.assigned_state) == ({"bias.value"} if assigns else set(), set())


class Langevin(NamedTuple):
    key: Any
    count: Any


def langevin(key):
    """Draws from a key that never changes."""

    def update(grads, state, params=None):
        noise = optax.tree.random_like(jax.random.fold_in(state.key, state.count), grads)
        return noise, Langevin(state.key, state.count + 1)

    return optax.GradientTransformation(lambda _: Langevin(key, jnp.int32(0)), update)


ALONE = {"topology": jaxdec.topology.isolated(3), "allow_unstable": True}


def noise_loop(tx):
    params, state = ZEROS, tx.init(ZEROS)
    for _ in range(4):
        updates, state = tx.update(ZEROS, state, params)
        params = optax.apply_updates(params, updates)
    return params["w"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tx", "wrap", "fields"),
    [
        (NOISY, False, {"lift": "mesh"} | ALONE),
        (NOISY, True, {"lift": "simulate", "vmapped": False} | ALONE),
        (langevin(jax.random.PRNGKey(0)), False, {"local_steps": 2, "outer": "local_sgd"} | ALONE),
    ],
    ids=["typed", "factory", "raw with local steps"],
)
def test_nodes_draw_independent_noise_and_node_0_that_of_the_plain_loop(tx, wrap, fields):
    rows = noise(functools.partial(decentralize, tx) if wrap else tx, **fields)
    assert_independent(rows, variance=4)
    close(rows[0], noise_loop(tx))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "fields"),
    [(NOISY, {"algorithm": "allreduce"}), (functools.partial(data_parallel, NOISY), {})],
    ids=["named", "factory"],
)
def test_replicas_stay_identical_with_all_reduce(optimizer, fields):
    first, *others = noise(optimizer, **fields)
    close(first, noise_loop(NOISY))
    np.testing.assert_array_equal(others, [first] * 2)


@pytest.mark.parametrize("wrap", [decentralize, data_parallel])
def test_registering_a_method_does_not_change_its_noise(wrap, monkeypatch):
    monkeypatch.setitem(
        jaxdec.algorithms.NAMES, "noisy", lambda gossip, learning_rate: wrap(NOISY, gossip)
    )
    rows = noise("noisy", **ALONE)
    close(rows[0], noise_loop(NOISY))
    if wrap is decentralize:
        assert_independent(rows, variance=4)
    else:
        np.testing.assert_array_equal(rows[1:], rows[:-1])


def of_node_key():
    def update(grads, state, params, *, node_key):
        return optax.tree.random_like(node_key, grads), state

    return optax.GradientTransformation(lambda _: (), update)


@pytest.mark.slow
@pytest.mark.weekly("local_steps", "delayed")
@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"lift": "mesh"}, id="mesh"),
        pytest.param({"local_steps": 2, "outer": "local_sgd"}, id="local_steps"),
        pytest.param({"algorithm": "allreduce"}, id="allreduce"),
        pytest.param({"algorithm": {"name": "allreduce", "delayed": True}}, id="delayed"),
    ],
)
def test_node_key_differs_by_node_and_step_except_in_an_all_reduce(fields):
    if "algorithm" in fields:
        rows = noise(of_node_key(), **fields)
        np.testing.assert_array_equal(rows[1:], rows[:-1])
    else:
        assert_independent(noise(of_node_key(), **fields, **ALONE), variance=4)


def test_nodes_draw_independent_noise_in_the_outer_optimizer():
    rows = noise(optax.sgd(1.0), local_steps=1, outer=NOISY, **ALONE)
    assert_independent(rows, variance=4)
    close(rows[0], noise_loop(NOISY))


def test_the_key_of_a_users_decentralized_algorithm_stays_shared():
    tx = langevin(jax.random.key(0))
    rows = noise(lambda gossip: optax.chain(tx, dsgd(gossip, 1.0)), **ALONE)
    close(rows, [-noise_loop(tx)] * 3)


@pytest.mark.slow
def test_noise_is_independent_after_a_restore_onto_more_nodes(tmp_path):
    [before] = noise(NOISY, nodes=1, steps=2, workdir=tmp_path)
    rows = noise(NOISY, restore=str(tmp_path), **ALONE)
    assert_independent(rows - before, variance=2)
    close(rows[0], noise_loop(NOISY))


@pytest.mark.slow
def test_asynchronous_workers_draw_independent_noise():
    check_asynchronous_noise()


PRIVATE = optax.chain(
    optax.contrib.differentially_private_aggregate(1.0, 0.0, key=0), optax.sgd(1.0)
)


@pytest.mark.parametrize("shape", [(), (2, 2)])
@pytest.mark.parametrize(
    "fields",
    [
        {"optimizer": PRIVATE, "algorithm": "allreduce"},
        {"optimizer": optax.MultiSteps(PRIVATE, 2), "local_steps": 2},
        {"optimizer": functools.partial(decentralize, PRIVATE)},
        {"optimizer": DECAYED, "local_steps": 2, "outer": PRIVATE},
    ],
)
def test_transforms_of_per_example_gradients_are_refused(fields, shape):
    with pytest.raises(ConfigError, match="one gradient per example"):
        fit({"w": jnp.ones(shape)}, lambda model, x: model["w"].sum(), **fields)


def test_a_wrapper_may_pass_the_batch_as_one_example():
    def update(grads, state, params=None):
        return PRIVATE.update(jax.tree.map(lambda g: g[None], grads), state)

    tx = optax.GradientTransformation(PRIVATE.init, update)
    result = fit({"w": jnp.zeros(2)}, lambda model, x: model["w"] @ jnp.array([3.0, 4.0]), tx)
    close(result.model["w"], [-4 * 0.6, -4 * 0.8])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "fields", "atol"),
    [
        (masked(), {"wire_dtype": "int8", "topology": "ring", "nodes": 4, "accumulate": 2}, 0.02),
        (masked(), {"local_steps": 2, "outer": "local_sgd", "delay": 1, "fragments": 2}, 1e-6),
        (masked, {"mesh": {"model": 2}}, 1e-6),
    ],
    ids=["int8", "local steps", "sharded builder"],
)
def test_infinite_entries_stay_constant(make, fields, atol):
    result = fit(make, masked_loss, optax.sgd(0.1), test=X, **fields)
    jax.tree.map(functools.partial(close, atol=atol), result.model, masked_loop())
    assert 0 <= result.summary["consensus_distance"] < 0.5


@pytest.mark.slow
def test_asynchronous_workers_exchange_models_with_infinite_entries():
    result = fit(
        masked(), masked_loss, optax.sgd(0.02), steps=90, engine="async", wire_dtype="int8"
    )
    assert result.summary["exchanges"] > 0
    jax.tree.map(functools.partial(close, atol=0.05), result.model, masked_loop(steps=18))


@pytest.mark.slow
def test_a_fast_asynchronous_worker_says_why_it_needs_more_batches_than_steps():
    train = jaxdec.each_node(lambda _: iter([X] * 3))
    with pytest.raises(ConfigError, match=r"train\(.\) has run out .* steps × nodes = 8; use"):
        fit(masked(), masked_loss, optax.sgd(0.02), engine="async", train=train)


@pytest.mark.weekly(reason="repeats the tests above under mpirun")
@pytest.mark.release
@pytest.mark.slow
def test_over_mpi(tmp_path, start):
    job = start(2, "tests.programs.plain_loop", str(tmp_path / "run"))
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err


@pytest.mark.slow
def test_an_asynchronous_worker_assigns_as_the_plain_loop_does():
    """Assignments accumulate, so the models' sum counts the gradients of both workers."""

    def loss(model, x):
        model.bias[...] += 1
        return model.bias[...].sum()

    result = fit(nnx.Linear(2, 2, rngs=nnx.Rngs(0)), loss, optax.sgd(0.1), engine="async")
    close(result.model.bias[...], 4 * (1 - 0.1))
