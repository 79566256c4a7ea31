"""`scale_to_nodes` and `gossip_momentum`, as optax transforms."""

import re
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

import jaxdec
from jaxdec import Gossip, algorithms, topology
from jaxdec.algorithms import scaling
from tests import ROOT
from tests.references import scaling as reference
from tests.support.few_bits_inputs import PAIRS, noise


def train(tx, X, gradients):
    """Takes a step for each of the `gradients`, which have the axes [steps, nodes, entries]."""

    def run(x, gradients):
        def step(t, carry):
            x, state = carry
            key = jax.random.fold_in(jax.random.key(0), t)
            updates, state = tx.update(gradients[t], state, x, phase=t, key=key)
            return optax.apply_updates(x, updates), state

        return jax.lax.fori_loop(0, len(gradients), step, (x, tx.init(x)))[0]

    return np.asarray(jax.jit(jax.vmap(run, (0, 1), axis_name="node"))(X, gradients), float)


def with_momentum(graph, wire_dtype=None, inner=None, beta=0.95, **options):
    gossip = Gossip(graph, wire_dtype=wire_dtype)
    return algorithms.decentralize(inner or optax.sgd(1.0), gossip, gossip_momentum=beta, **options)


@pytest.mark.oldest
@pytest.mark.parametrize(("steps", "injects"), [(1100, False), (30, True)])
def test_both_options_follow_numpy_beyond_the_ramp(steps, injects):
    make = algorithms.decentralized_adamw
    make = optax.inject_hyperparams(make, "gossip") if injects else make
    X, G = np.float64(noise(4, 16)), np.float64(noise(steps, 4, 16, seed=1))
    with jax.enable_x64():
        tx = make(Gossip(PAIRS), **reference.SETTINGS, scale_to_nodes=True, gossip_momentum=0.95)
        found = train(tx, X, G)
    expected = reference.adamw(X, lambda X, t: G[t], PAIRS.matrix, steps)
    np.testing.assert_allclose(found, expected, atol=5e-4)


@pytest.mark.parametrize(("given", "used"), [(0.84, 0.99), (0.99, 0.999), (0.9999, 0.9999)])
def test_b2_grows_only_up_to_a_limit(given, used):
    for b2 in given, jnp.float32(given):
        assert scaling.for_nodes(16, b2).b2 == pytest.approx(used)


def of_the_manual(n):
    """Returns the optimizer of docs/own-loop.md for `n` nodes, or the one that it replaces."""
    page = (ROOT / "docs" / "own-loop.md").read_text()
    found = re.search(r"(?s)optimizer replaces `(.*?)`:\s+```python\n(.*?)\nstate = ", page)
    names = dict(jaxdec=jaxdec, optax=optax, mesh=types.SimpleNamespace(shape={"node": n}))
    exec(found[2] if n > 1 else f"tx = {found[1]}", names)
    return names["tx"]


def paces(tx, state, G):
    """Returns the mean state, and the size of each step of the mean model."""
    x = jnp.zeros(G.shape[-1], G.dtype)

    def run(gradients):
        return jax.lax.scan(lambda state, g: tx.update(g, state, x)[::-1], state, gradients)

    states, updates = jax.jit(jax.vmap(run))(G)
    assert updates.dtype == G.dtype
    return jaxdec.nodes.mean(states), np.float32(updates).mean(0).std(1)


@pytest.mark.slow
@pytest.mark.oldest
@pytest.mark.weekly("float32")
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_the_manuals_optimizer_keeps_the_pace_from_a_plain_checkpoint_and_back(dtype, tmp_path):
    x, found = jnp.zeros(512, dtype), []
    state = of_the_manual(1).init(x)
    for i, (n, steps) in enumerate([(1, 1000), (16, 300), (2, 100), (64, 50), (1, 50)]):
        tx = of_the_manual(n)
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(tmp_path / str(i), state)
            state = checkpointer.restore(tmp_path / str(i), tx.init(x))
        state, sizes = paces(tx, state, jnp.asarray(n**0.5 * noise(n, steps, 512, seed=i), dtype))
        found.append(sizes)
    np.testing.assert_allclose(np.concatenate(found[1:]), found[0][-100:].mean(), rtol=0.2)


@pytest.mark.oldest
def test_the_second_moment_decays_in_bfloat16_too():
    tx, x = algorithms.scale_by_node_adam(16, b2=0.95), jnp.zeros(1, jnp.bfloat16)
    saved = optax.ScaleByAdamState(jnp.int32(10_000), x, x + 1)
    _, state = tx.update(x, saved)
    assert jax.tree.map(jnp.result_type, state) == jax.tree.map(jnp.result_type, tx.init(x))
    state, _ = paces(tx, state, jnp.zeros((1, 499, 1), x.dtype))
    np.testing.assert_allclose(state.nu, (1 - 0.05 / 16) ** 500, rtol=1e-3)


@pytest.mark.oldest
def test_on_one_node_the_rule_is_optaxs_adam():
    options = dict(b1=0.8, b2=0.9, eps=0.1, eps_root=0.2, mu_dtype=jnp.bfloat16, nesterov=True)
    ours, theirs = algorithms.scale_by_node_adam(1, **options), optax.scale_by_adam(**options)
    found, expected = (paces(tx, tx.init(jnp.ones(8)), noise(1, 5, 8)) for tx in (ours, theirs))
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        assert x.dtype == y.dtype
        np.testing.assert_allclose(np.float32(x), np.float32(y), rtol=1e-5)


@pytest.mark.parametrize("wrong", [{"nodes": 0}, {"nodes": 0.9}, {"b2": 1.0}, {"eps_root": -1.0}])
def test_the_rule_refuses_a_setting_out_of_range(wrong):
    [(name, value)] = wrong.items()
    with pytest.raises(ValueError, match=f"{name}={value} must be"):
        algorithms.scale_by_node_adam(**{"nodes": 4} | wrong)


@pytest.mark.slow
@pytest.mark.weekly("16-None", "64-None", "6-None", "2-int2", "16-int2", "64-int2")
@pytest.mark.parametrize(
    ("n", "wire_dtype"),
    [(n, x) for n in (2, 6, 16, 64) for x in (None, "int2")]
    + [(2, x) for x in ("bfloat16", "float16", "int8", "int4")],
)
def test_momentum_keeps_the_mean_while_the_nodes_come_together(n, wire_dtype):
    graph = topology.base_k(n) if n == 6 else topology.one_peer_exponential(n, symmetric=True)
    X = noise(n, 256)
    found = train(with_momentum(graph, wire_dtype), X, np.zeros((200, n, 1), "f"))
    assert (found.mean(0) - X.mean(0)).std() < 0.01
    assert found.std(0).mean() < 0.01


def test_momentum_holds_nodes_closer_whose_optimizer_has_momentum():
    X, G = np.zeros((4, 256), "f"), noise(200, 4, 256)
    inner = optax.sgd(1.0, 0.95)
    plain, held = (train(with_momentum(PAIRS, None, inner, x), X, G) for x in (None, 0.95))
    assert held.var(0).mean() < 0.4 * plain.var(0).mean()


def test_a_node_that_skips_an_update_keeps_its_momentum():
    X, G = noise(4, 8), np.zeros((5, 4, 8), "f")
    tx = with_momentum(PAIRS, inner=optax.apply_if_finite(optax.sgd(1.0), 3))
    expected = train(tx, X, G)
    G[2, 1] = np.nan
    np.testing.assert_array_equal(train(tx, X, G), expected)


def test_graphs_are_refused_if_unstable_and_warned_of_if_slow():
    with pytest.raises(ValueError, match=r"0.95 is unstable on base_k\(35.* 1.0009"):
        with_momentum(topology.base_k(35))
    for n, radius in (47, "0.9969"), (63, "0.9934"):
        with pytest.warns(UserWarning, match=rf"is slow on base_k\({n}.* {radius}"):
            with_momentum(topology.base_k(n))
    for graph in topology.ring(256), topology.isolated(4), topology.complete(1):
        with_momentum(graph)  # Plain gossip is no faster.


def test_what_momentum_cannot_do_is_refused_by_name():
    with pytest.raises(ValueError, match=r"gossip_momentum=0.95 .* order='atc'"):
        with_momentum(PAIRS, order="atc")
    with pytest.raises(ValueError, match="gossip_momentum=1 must be in"):
        with_momentum(PAIRS, beta=1.0)
    tx = with_momentum(PAIRS, inner=optax.contrib.schedule_free_sgd(0.1))
    with pytest.raises(ValueError, match=r"gossip_momentum .* schedule_free"):
        train(tx, noise(4, 8), noise(1, 4, 8))


def test_the_state_has_one_more_copy_in_bfloat16_and_shows_the_optimizers():
    inner = optax.inject_hyperparams(optax.sgd)(0.5)
    state = with_momentum(PAIRS, "int2", inner).init(jnp.ones(100))
    assert [x.dtype for x in jax.tree.leaves(state) if x.ndim] == [jnp.bfloat16] * 3
    assert state.inner_state.inner_state.hyperparams["learning_rate"] == 0.5
