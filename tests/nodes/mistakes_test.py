"""Ordinary mistakes with the delayed all-reduce under `jaxdec.Nodes`, and the advice for each."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh

import jaxdec
from jaxdec.algorithms import by_name, delayed_allreduce, mean_gradients, scale_by_node_adam
from jaxdec.gossip import drift

N = 2
TARGETS = np.random.default_rng(0).standard_normal((N, 8, 16), np.float32)
START = dict(zip("vw", np.random.default_rng(1).standard_normal((2, 8, 16), "f"), strict=True))
LABELS = {"v": "frozen", "w": "trained"}
SGD = optax.sgd(0.25)


def make_nodes(wire_dtype="int4", kind=AxisType.Auto):
    mesh = Mesh(np.reshape(jax.devices()[:N], (N, 1)), ("node", "data"), (kind, kind))
    return jaxdec.Nodes(mesh, jaxdec.topology.complete(N), wire_dtype)


NODES = make_nodes()


def delayed(tx):
    return delayed_allreduce(tx, NODES.gossip)


def train(tx, phases=range(3), edit=lambda w: w, targets=TARGETS, params=START, nodes=NODES):
    """Returns the state after steps on ½‖x − target‖². It has decoys that look like parameters."""

    def train_step(state, target):
        x = state["params"]
        grads = jax.tree.map(lambda x: x - target.astype(x.dtype), x)
        extra = dict(value=target.mean(), weight=1 + (target.mean() > 0).astype(float))
        updates, opt_state = tx.update(grads, state["opt_state"], x, **extra)
        x = jax.tree.map(edit, optax.apply_updates(x, updates))
        average = optax.incremental_update(x, state["trail"], 0.5)
        return state | dict(params=x, opt_state=opt_state, trail=average)

    state = dict(params=params, opt_state=tx.init(params), trail=params, reference=params)
    state, step = nodes.stack(state), nodes.jit(train_step)
    batch = jax.device_put(np.concatenate(targets), jax.NamedSharding(nodes.mesh, jax.P("node")))
    for phase in phases:
        state = jax.block_until_ready(step(state, batch, phase=phase))
    return jax.device_get(state)


def common(state):
    ahead = optax.tree.get(state["opt_state"], "look_ahead_step")["w"]
    return state["params"]["w"] - ahead.astype("f")


def unit_rows(w):
    return w / jnp.linalg.norm(w, axis=1, keepdims=True)


@pytest.fixture(autouse=True)
def compare_after_every_update(monkeypatch):
    monkeypatch.setattr(drift, "_EVERY", 1)


@pytest.mark.slow
def test_a_projection_after_the_update_is_refused():
    advice = r"state\['params'\]\['v'\] differs .* into the optimizer that delayed_allreduce wraps"
    with pytest.raises(ValueError, match=advice):
        train(delayed(SGD), edit=unit_rows)


@pytest.mark.slow
def test_a_fixed_copy_of_the_parameters_does_not_hide_an_edit_when_steps_are_small():
    def own_rescaling(w):
        return w * (1 + 1e4 * (w - START["w"]).mean())

    with pytest.raises(ValueError, match="by more than their look-ahead"):
        train(delayed(optax.sgd(1e-4)), [0, 1], own_rescaling, params={"w": START["w"]})


@pytest.mark.slow
def test_a_projection_inside_the_optimizer_keeps_one_model_on_the_constraint():
    project = optax.stateless_with_tree_map(lambda update, w: unit_rows(w + update) - w)
    first, second = common(train(delayed(optax.chain(SGD, project)), range(40)))
    np.testing.assert_allclose(first, second, atol=1e-5)
    np.testing.assert_allclose(np.linalg.norm(first, axis=1), 1, atol=1e-5)
    mean = np.average(TARGETS, 0, 1 + (TARGETS.mean((1, 2)) > 0))
    assert np.sum(first * unit_rows(mean), axis=1).min() > 0.95


@pytest.mark.slow
def test_microbatches_inside_are_refused_even_if_the_optimizer_has_no_state():
    with pytest.raises(ValueError, match="with phase=None accumulate first"):
        train(delayed(optax.MultiSteps(SGD, 2)), [None, 0] * 3)


@pytest.mark.slow
@pytest.mark.oldest
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit], ids=["auto", "explicit"])
def test_the_optimizer_reads_the_weighted_mean_of_the_losses(kind):
    nodes = make_nodes(kind=kind)
    tx = delayed_allreduce(optax.chain(SGD, optax.contrib.reduce_on_plateau()), nodes.gossip)
    with jax.set_mesh(nodes.mesh):
        state = train(tx, targets=np.stack([0 * TARGETS[0] - 1, 0 * TARGETS[0] + 5]), nodes=nodes)
    np.testing.assert_allclose(optax.tree.get(state["opt_state"], "best_value"), [3, 3])


def frozen(tx):
    return optax.multi_transform({"trained": tx, "frozen": optax.set_to_zero()}, LABELS)


@pytest.mark.slow
@pytest.mark.oldest
def test_a_frozen_base_is_reported_and_is_not_sent_after_the_advice():
    with pytest.warns(UserWarning, match=r"128 frozen .* params\['v'\]; .* optax.multi_transform"):
        inside = train(delayed(optax.chain(optax.clip(9.0), frozen(SGD))))
    params = START | {"v": START["v"].astype(jnp.bfloat16)}
    with pytest.raises(ValueError, match=r"bfloat16.* optax.multi_transform"):
        delayed(frozen(SGD)).init(params)
    outside = train(frozen(delayed(SGD)), params=params)
    np.testing.assert_allclose(outside["params"]["w"], inside["params"]["w"], atol=1e-6)
    np.testing.assert_array_equal(outside["params"]["v"][1], params["v"])
    assert not jax.tree.leaves(optax.tree.get(outside["opt_state"], "gradient_errors")["v"])


@pytest.mark.parametrize(
    ("leftover", "advice"),
    [
        (mean_gradients(NODES.gossip), "mean_gradients inside .* remove it"),
        (scale_by_node_adam(16), "4 times too large; use optax.scale_by_adam"),
    ],
    ids=["mean_gradients", "scale_by_node_adam"],
)
def test_a_leftover_of_another_method_is_reported(leftover, advice):
    with pytest.raises((UserWarning, ValueError), match=advice):
        delayed(optax.chain(leftover, SGD)).init(START)
    leftover.init(START)
    delayed(optax.chain(optax.scale_by_adam(), SGD)).init(START)


@pytest.mark.parametrize("wire_dtype", ["int2", "bfloat16", None])
def test_another_format_is_refused_with_the_one_that_works(wire_dtype):
    with pytest.raises(ValueError, match=f"{wire_dtype=}; pass wire_dtype='int4' to Nodes"):
        delayed_allreduce(SGD, make_nodes(wire_dtype).gossip)


SKIPPING = {
    "delayed": delayed,
    "prompt": lambda tx: optax.chain(mean_gradients(NODES.gossip), tx),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", SKIPPING)
def test_apply_if_finite_is_refused_outside_and_skips_on_all_nodes_inside(method):
    with pytest.raises(ValueError, match=r"move it inside, as in delayed_allreduce\(optax.apply_"):
        train(optax.apply_if_finite(SKIPPING[method](SGD), 5))
    targets = np.stack([TARGETS[0], np.nan * TARGETS[1]])
    state = train(SKIPPING[method](optax.apply_if_finite(SGD, 5)), targets=targets)
    found = common(state) if method == "delayed" else state["params"]["w"]
    np.testing.assert_allclose(found, [START["w"]] * N, atol=1e-6)


def test_injected_hyperparameters_need_a_static_number_of_nodes():
    with pytest.raises(ValueError, match="pass static_args='nodes'"):
        optax.inject_hyperparams(scale_by_node_adam)(nodes=4).init(START)
    injected = optax.inject_hyperparams(scale_by_node_adam, static_args="nodes")(nodes=4, b2=0.9)
    found, wanted = (
        jax.jit(tx.update)(START, tx.init(START))[0]["w"]
        for tx in (injected, scale_by_node_adam(4, b2=0.9))
    )
    np.testing.assert_allclose(found, wanted, rtol=1e-5)


@pytest.mark.parametrize(("name", "switch"), [("allreduce", "scale_to_nodes"), ("dsgd", "delayed")])
def test_a_switch_that_an_algorithm_lacks_may_be_off(name, switch):
    gossip = jaxdec.Gossip(jaxdec.topology.complete(N))
    found, wanted = (by_name(name, gossip, 0.1, **off).init(START) for off in ({switch: False}, {}))
    assert jax.tree.structure(found) == jax.tree.structure(wanted)
    with pytest.raises(ValueError, match=f"algorithm.{switch} is set"):
        by_name(name, gossip, 0.1, **{switch: True})


@pytest.mark.slow
@pytest.mark.oldest
def test_simulated_nodes_take_the_same_steps_in_a_scan_as_in_a_loop():
    tx = delayed_allreduce(SGD, jaxdec.Gossip(jaxdec.topology.complete(N), wire_dtype="int4"))

    def step(state, target):
        updates, opt_state = tx.update(state[0] - target, state[1], state[0])
        return (state[0] + updates, opt_state), None

    first = START["w"], tx.init(START["w"])
    scanned = jaxdec.nodes.simulate(lambda x: jax.lax.scan(step, first, jnp.stack([x] * 3))[0][0])
    state, one_step = jax.tree.map(lambda x: np.stack([x] * N), first), jaxdec.nodes.simulate(step)
    for _ in range(3):
        state, _ = jax.jit(one_step)(state, TARGETS)
    np.testing.assert_allclose(scanned(TARGETS), state[0], atol=1e-5)
