"""Compares local steps with the NumPy reference and torchft, and inspects the compiled steps."""

import json
import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.algorithms import local_steps, outer
from tests.references import algorithms as reference
from tests.references import local_steps as local_steps_reference
from tests.support import execution_modes, marks
from tests.support.combinations import covering

pytestmark = [marks.TRACED_ROUNDS]

N = 4
GOSSIP = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(N))
MATRICES = reference.mixing_matrices("one_peer_exponential", N)
A, B = reference.least_squares(N, rows=5, dim=6, noise=1.0)


def _train(tx, mode, steps, *, data=lambda t: (A, B), x0=None, leaves=1, phases="static"):
    """Returns the models after each step on least squares, the compiled step and its arguments."""
    x0 = np.ones((N, 6)) if x0 is None else x0

    def node_step(carry, batch, t, *, phase=None):
        (params, state), (A, b) = carry, batch
        grads = jnp.split(A.T @ (A @ jnp.concatenate(params) - b), leaves)
        phase, key = t if phases == "traced" else phase, jax.random.key(t)
        updates, state = tx.update(grads, state, params, phase=phase, key=key)
        return optax.apply_updates(params, updates), state

    step = execution_modes.lift(node_step, mode, len(x0), in_axes=(0, 0, None))
    params = np.split(x0, leaves, axis=1)
    carry, models = execution_modes.placed((params, jax.vmap(tx.init)(params)), mode, len(x0)), []
    for t in range(steps):
        carry = step(carry, data(t), t, **({"phase": t} if phases == "static" else {}))
        models.append(np.concatenate(carry[0], axis=1))
    return np.array(models), step, (carry, data(0), 0)


@pytest.mark.parametrize(
    ("name", "every", "delay", "fragments", "phases", "mode"),
    covering(
        [
            ("nesterov", 4, 0, 1, "static"),
            ("nesterov", 4, 4, 1, "static"),
            ("nesterov", 5, 3, 3, "static"),
            ("nesterov", 4, 1, 2, "traced"),
            ("nesterov", 4, 0, 2, "counted"),
            ("local_sgd", 1, 1, 1, "static"),
            ("noloco", 4, 0, 2, "static"),
            ("gasloc", 4, 2, 2, "static"),
            ("decentlam", 3, 1, 1, "counted"),
        ],
        execution_modes.LIFTS,
    ),
)
def test_matches_the_reference(name, every, delay, fragments, phases, mode):
    momentum = {} if name == "local_sgd" else {"momentum": 0.6}
    made = (outer.NAMES | jaxdec.algorithms.NAMES)[name](GOSSIP, 0.8, **momentum)
    tx = local_steps(optax.sgd(0.02, 0.5), made, every, delay=delay, fragments=fragments)
    x0, velocity = np.random.default_rng(0).normal(size=(N, 6)), np.zeros((N, 6))

    def inner(x, t):
        velocity[:] = 0.5 * velocity + reference.least_squares_gradient(A, B)(x, t)
        return x - 0.02 * velocity

    with jax.enable_x64(True):
        found, *_ = _train(tx, mode, 25, x0=x0, leaves=fragments, phases=phases)
    options = dict(every=every, rate=0.8, delay=delay, columns=np.split(np.arange(6), fragments))
    expected = local_steps_reference.trajectory(name, MATRICES, x0, inner, 25, **options | momentum)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "delay", "fragments"), [("simulate", 0, 1), ("mesh", 3, 2), ("apart", 1, 1)]
)
def test_sparseloco_matches_the_reference_with_bitwise_equal_anchors(mode, delay, fragments):
    sparse = outer.sparseloco(jaxdec.Gossip(jaxdec.topology.complete(N)), 0.8, 0.6, keep=0.2)
    tx = local_steps(optax.sgd(0.1), sparse, 3, delay=delay, fragments=fragments)
    targets = np.random.default_rng(0).normal(size=(N, 50))

    def node_step(carry, target, *, phase):
        params, state = carry
        grads = jnp.split(jnp.concatenate(params) - target, fragments)
        with jax.numpy_dtype_promotion("strict"):
            updates, state = tx.update(grads, state, params, phase=phase)
        return optax.apply_updates(params, updates), state

    def inner(x, t):
        return x - 0.1 * (x - targets)

    options = dict(every=3, rate=0.8, momentum=0.6, keep=0.2, delay=delay)
    options["columns"], x0 = np.split(np.arange(50), fragments), np.zeros((N, 50))
    expected = local_steps_reference.trajectory("sparseloco", [None], x0, inner, 25, **options)
    with jax.enable_x64(True):
        step, params = execution_modes.lift(node_step, mode, N), np.split(x0, fragments, axis=1)
        carry = execution_modes.placed((params, jax.vmap(tx.init)(params)), mode, N)
        for t, models in enumerate(expected):
            carry = step(carry, targets, phase=t)
            np.testing.assert_allclose(np.hstack(carry[0]), models, rtol=0, atol=1e-10)
            anchors = np.hstack(jax.tree.leaves([each.anchor for each in carry[1].fragments]))
            assert len({row.tobytes() for row in anchors}) == 1
    assert step._cache_size() <= 3


@pytest.mark.slow
@pytest.mark.parametrize("mode", [*execution_modes.LIFTS, "apart"])
def test_diloco_matches_torchft(mode):
    saved = json.loads((pathlib.Path(__file__).parent / "torchft_diloco.json").read_text())
    X, y, x0 = np.array(saved["X"]), np.array(saved["y"]), np.array([saved["w0"]] * 2)
    diloco = outer.diloco(jaxdec.Gossip(jaxdec.topology.complete(2)))
    tx = local_steps(optax.sgd(saved["inner_sgd_lr"] / X.shape[2]), diloco, saved["H"])
    with jax.enable_x64(True):
        found, *_ = _train(tx, mode, 12, data=lambda t: (X[:, t], y[:, t]), x0=x0)
    np.testing.assert_allclose(found, saved["params_after_step"], rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("every", [3, 50])
def test_local_steps_share_one_executable_without_collectives(every):
    tx = local_steps(optax.adam(0.01), outer.nesterov(GOSSIP), every)
    _, step, arguments = _train(tx, "mesh", 5 * every)
    assert step._cache_size() == 1 + GOSSIP.topology.period
    local, exchange = (step.lower(*arguments, phase=t).as_text() for t in (0, every - 1))
    assert not any(name in local for name in ("collective", "all_reduce", "all_gather"))
    assert exchange.count("collective_permute") == 1


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", ["bfloat16", "int8"])
def test_wire_formats_perturb_the_nodes_but_not_their_mean(wire_dtype):
    def after_one_exchange(gossip):
        tx = local_steps(optax.sgd(0.02), outer.nesterov(gossip), 2, delay=1)
        return _train(tx, "simulate", 3)[0][-1]

    exact = after_one_exchange(GOSSIP)
    rounded = after_one_exchange(jaxdec.Gossip(GOSSIP.topology, wire_dtype=wire_dtype))
    assert 1e-4 < np.abs(rounded - exact).max() < 0.03
    np.testing.assert_allclose(rounded.mean(0), exact.mean(0), atol=1e-6)


@pytest.mark.parametrize("name", ["noloco", "gasloc", "nesterov"])
@pytest.mark.parametrize("momentum", [0.5, 0.75, 0.95])
def test_the_stability_check_predicts_the_reference(name, momentum):
    topology = jaxdec.topology.one_peer_exponential(8)
    matrices = reference.mixing_matrices("one_peer_exponential", 8)
    models = local_steps_reference.trajectory(
        name, matrices, np.eye(8), lambda x, t: x, 900, every=1, rate=0.7, momentum=momentum
    )
    if models[-1].std(axis=0).max() < 1:
        jaxdec.analysis.check_outer(name, topology, momentum=momentum)
    else:
        with pytest.raises(ValueError, match=f"{name} .* is unstable .* momentum up to"):
            jaxdec.analysis.check_outer(name, topology, momentum=momentum)


@pytest.mark.slow
def test_multi_steps_belongs_inside():
    averaging = outer.local_sgd(GOSSIP)
    plain = local_steps(optax.sgd(0.02), averaging, 2)
    with pytest.raises(ValueError, match="MultiSteps around local_steps"):
        _train(optax.MultiSteps(plain, 2), "simulate", 1)
    inside = local_steps(optax.MultiSteps(optax.sgd(0.02), 2), averaging, 4)
    found, expected = _train(inside, "simulate", 8)[0], _train(plain, "simulate", 4)[0]
    np.testing.assert_allclose(found[1::2], expected, atol=1e-6)


def test_muon_adds_an_orthogonalized_gradient_to_the_average():
    x, g = np.random.default_rng(0).normal(size=(2, N, 3, 9)).astype(np.float32)
    tx = jaxdec.algorithms.muon(GOSSIP, 0.1)
    found = jaxdec.nodes.simulate(lambda x, g: x + tx.update(g, tx.init(x), x, phase=0)[0])(x, g)
    direction = (np.tensordot(MATRICES[0], x, 1) - found) / (0.1 * 0.2 * 9**0.5)
    U, _, Vt = np.linalg.svd(g, full_matrices=False)
    # Newton-Schulz brings the singular values only roughly to one.
    np.testing.assert_allclose(U.mT @ direction @ Vt.mT, [np.eye(3)] * N, rtol=0.35, atol=1e-3)
