"""Tests that stack inspection can be turned off, and fails loudly after upstream renames."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import jaxdec
from jaxdec.gossip import stack_inspection
from tests.support import marks
from tests.support.bytecode import renamed

pytestmark = [pytest.mark.oldest, marks.TRACED_ROUNDS]

TOPOLOGY = jaxdec.topology.one_peer_exponential(4)
GOSSIP = jaxdec.Gossip(TOPOLOGY)
X = np.arange(4, dtype=np.float32)


@pytest.fixture
def no_inspection(monkeypatch):
    monkeypatch.setattr(stack_inspection, "_frames", lambda _: pytest.fail("read the call stack"))


def _trace_on_mesh(f):
    mesh, spec = jaxdec.nodes.make_mesh(node=4), jax.P("node")
    return jax.eval_shape(jax.shard_map(f, mesh=mesh, in_specs=spec, out_specs=spec), X)


@pytest.mark.usefixtures("no_inspection")
@pytest.mark.parametrize("name", jaxdec.algorithms.NAMES)
def test_an_explicit_phase_never_reads_the_stack(name):
    topology = jaxdec.topology.with_mean(TOPOLOGY, 3)
    fields = {}
    if jaxdec.algorithms.TABLE[name].needs_tree:
        topology = jaxdec.topology.chain(4)
    if jaxdec.algorithms.TABLE[name].compresses:
        topology, fields = jaxdec.topology.ring(4), {"consensus_rate": 0.5}
    gossip = jaxdec.Gossip(topology, explicit_phase=True, allow_unstable=True)
    tx = jaxdec.algorithms.by_name(name, gossip, 0.1, **fields)
    assert _trace_on_mesh(lambda x: tx.update(x, tx.init(x), x, phase=1)[0]).shape == X.shape


@pytest.mark.parametrize(("explicit", "expected_round"), [(True, 1), (False, 0)])
def test_an_explicit_phase_overrides_the_count_of_multi_steps(explicit, expected_round):
    gossip = jaxdec.Gossip(TOPOLOGY, explicit_phase=explicit)
    tx = optax.MultiSteps(jaxdec.algorithms.dsgd(gossip, 0.0), 1)
    step = jaxdec.nodes.simulate(lambda x: x + tx.update(x, tx.init(x), x, phase=1)[0])
    np.testing.assert_allclose(step(X), TOPOLOGY.matrix(expected_round) @ X)


def _mix(x):
    return x + GOSSIP(x, 0)


CONTROL_FLOW = {
    "cond": lambda x: lax.cond(x[0] > 1, lambda x: _mix(x), lambda x: x, x),
    "switch": lambda x: lax.switch(jnp.int32(x[0]), [lambda x: _mix(x), lambda x: x], x),
    "while_loop": lambda x: lax.while_loop(lambda x: x[0] < 1, lambda x: _mix(x), x),
}


@pytest.mark.parametrize("name", CONTROL_FLOW)
def test_divergent_control_flow_in_a_users_shard_map_is_rejected(name):
    with pytest.raises(ValueError, match=f"inside lax.{name} would deadlock"):
        _trace_on_mesh(CONTROL_FLOW[name])


@pytest.mark.parametrize(
    ("function", "name", "reported"),
    [
        (optax.MultiSteps.update, "state", "optax.MultiSteps"),
        (optax.apply_if_finite, "apply_if_finite", "optax.apply_if_finite"),
        (lax.cond, "cond", "lax.cond"),
        (lax.cond, "pred", "lax.cond"),
        (lax.switch, "index", "lax.switch"),
        (lax.while_loop, "cond_jaxpr", "lax.while_loop"),
    ],
)
def test_an_upstream_rename_is_an_error(function, name, reported, monkeypatch):
    function = inspect.unwrap(function)
    monkeypatch.setattr(function, "__code__", renamed(function.__code__, name, "renamed"))
    stack_inspection._verify_optax_detectors.cache_clear()
    stack_inspection._verify_jax_detectors.cache_clear()
    tx = optax.MultiSteps(jaxdec.algorithms.dsgd(GOSSIP, 0.1), 2)
    with pytest.raises(RuntimeError, match=f"cannot detect {reported} .*explicit_phase=True"):
        _trace_on_mesh(lambda x: tx.update(x, tx.init(x), x)[0])
