"""Tests that the rounds of simulated nodes share an executable, and still differ in effect."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import nodes, topology
from jaxdec.gossip import references
from jaxdec.xla.simulation import shared_rounds

pytestmark = pytest.mark.oldest
N = 8
GRAPH = topology.one_peer_exponential(N)
START = np.random.default_rng(0).normal(size=(N, 5)).astype("f")


@pytest.fixture
def compiled(monkeypatch):
    """Returns the names of the functions that XLA compiles during a test."""
    from jax._src import compiler

    names, compile_ = [], compiler.compile_or_get_cached

    def counted(backend, module, *args, **kwargs):
        names.append(module.operation.attributes["sym_name"].value)
        return compile_(backend, module, *args, **kwargs)

    monkeypatch.setattr(compiler, "compile_or_get_cached", counted)
    return names


@pytest.mark.gpu
@pytest.mark.parametrize("vmapped", [True, False])
@pytest.mark.parametrize(("graph", "kinds"), [(GRAPH, 1), (topology.with_mean(GRAPH, 4), 2)])
def test_rounds_compile_once_for_each_kind(graph, kinds, vmapped, compiled):
    gossip = jaxdec.Gossip(graph)
    step = nodes.simulate(lambda x, phase: jnp.sin(x) + gossip(x, phase), vmapped=vmapped)
    x, expected = jnp.asarray(START), START
    for t in range(graph.period):
        x = step(x, phase=t)
        expected = np.sin(expected) + graph.matrix(t) @ expected - expected
    np.testing.assert_allclose(x, expected, atol=1e-5)
    assert sum(name in ("jit_lifted", "jit_run_round") for name in compiled) == kinds


@pytest.mark.gpu
def test_rounds_that_use_different_references_share_a_program_that_works_in_place():
    gossip = jaxdec.Gossip(topology.one_peer_exponential(N, symmetric=True), wire_dtype="int2")

    def mix(state, phase):
        delta, moved = references.exchange(gossip, *state, phase)
        return state[0] + delta, moved

    results = []
    for disabled, programs in [((), 1), ("shared_executables", 3)]:
        step = nodes.simulate(mix, vmapped=True, disable_passes=disabled)
        x = jnp.asarray(START)
        state = x, jax.vmap(lambda x: references.initial_references(gossip, x))(x)
        for t in range(3):
            buffers = [x.unsafe_buffer_pointer() for x in state[1]]
            state = step(state, phase=t)
            assert buffers == [x.unsafe_buffer_pointer() for x in state[1]]
        assert step._cache_size() == programs
        results.append(state)
    jax.tree.map(np.testing.assert_array_equal, *results)


@pytest.mark.parametrize("vmapped", [True, False])
def test_rounds_with_different_callbacks_share_nothing(vmapped):
    gossip = jaxdec.Gossip(GRAPH)

    def step(x, phase):
        factor = int(phase) + 1
        scaled = jax.pure_callback(lambda x: factor * x, x, x, vmap_method="broadcast_all")
        return scaled + gossip(x, phase)

    step = nodes.simulate(step, donate_argnums=(), vmapped=vmapped)
    for t in range(3):
        expected = t * START + GRAPH.matrix(t) @ START
        np.testing.assert_allclose(step(START, phase=t), expected, atol=1e-6)


@pytest.mark.parametrize("vmapped", [True, False])
def test_rounds_that_discard_different_arguments_are_told_apart(vmapped):
    gossip = jaxdec.Gossip(GRAPH)

    def step(x, y, phase):
        chosen = (jnp.sin(x), jnp.sin(y))[phase % 2]
        return chosen + gossip((x + 1, y + 1)[phase % 2], phase)

    step = nodes.simulate(step, donate_argnums=(), vmapped=vmapped)
    for t, shapes in enumerate([(5, 5), (5, 5), (5, 2)]):
        x, y = START[:, : shapes[0]], -START[:, : shapes[1]]
        used = (x, y)[t % 2]
        expected = np.sin(used) + GRAPH.matrix(t) @ used - used
        np.testing.assert_allclose(step(x, y, phase=t), expected, atol=1e-6)


def test_other_settings_of_jax_trace_a_round_again():
    gossip = jaxdec.Gossip(GRAPH)
    step = nodes.simulate(lambda x, phase: gossip(x, phase) + x[None], 0, donate_argnums=())
    with jax.numpy_rank_promotion("allow"):
        assert step(START, phase=0).shape == (N, 1, 5)
    with jax.numpy_rank_promotion("raise"), pytest.raises(ValueError, match="broadcast"):
        step(START, phase=0)


def own_method(gossip):
    def update(grads, state, params, *, phase, key):
        return gossip(params, phase, key) - 0.1 * grads, state

    return optax.GradientTransformationExtraArgs(lambda params: (), update)


FEATURES = {
    "own method": ({"optimizer": own_method}, 1),
    "local steps": ({"optimizer": optax.sgd(0.1), "local_steps": 2}, 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("in_loop", [True, False])
@pytest.mark.parametrize(("options", "kinds"), FEATURES.values(), ids=FEATURES)
def test_a_run_compiles_each_kind_of_step_once(options, kinds, in_loop, monkeypatch, compiled):
    def train(*disabled):
        data = START if in_loop else itertools.repeat(START)
        sizes = {"nodes": N, "steps": 7, "batch_size": N, "lift": "simulate", "verbose": False}
        arguments = sizes | options | {"disable_passes": disabled, "train": data}
        return jaxdec.fit(jnp.zeros(5), lambda w, x: jnp.mean((w - x[0]) ** 2), **arguments)

    branches, switch = [], shared_rounds.lax.switch

    def counted(index, functions, *args):
        branches.append(len(functions))
        return switch(index, functions, *args)

    monkeypatch.setattr(shared_rounds.lax, "switch", counted)
    shared = train()
    if in_loop:
        assert set(branches) == {kinds}
    else:
        assert compiled.count("jit_run_round") == 1
    plain = train("shared_executables")
    for node in range(N):
        np.testing.assert_allclose(shared.node(node), plain.node(node), atol=1e-6)
