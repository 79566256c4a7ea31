"""Tests that running simulated nodes separately matches `vmap`, and where the step is split."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.run.tasks.tracing import make_objective
from jaxdec.xla.simulation import per_node
from jaxdec.xla.tracing.jaxpr_split import split
from jaxdec.xla.tracing.jaxprs import has_convolution, work_of

pytestmark = pytest.mark.oldest

N = 5  # Not divisible by the number of threads.
GOSSIP = jaxdec.Gossip(jaxdec.topology.random_matching(6, period=2))
ROUND = [(i, (i + 1) % N) for i in range(N)]
AXES = ({"step": None, "params": 0, "rest": 0, "opt_state": 0}, 0)


class Net(nnx.Module):
    """A model with every kind of per-node state: weights, batch statistics and dropout."""

    def __init__(self, width=4):
        rngs = nnx.Rngs(0)
        self.conv = nnx.Conv(1, width, (3, 3), rngs=rngs)
        self.norm = nnx.BatchNorm(width, rngs=rngs)
        self.drop = nnx.Dropout(0.3, rngs=rngs)
        self.head = nnx.Linear(width, 3, rngs=rngs)

    def __call__(self, x):
        return self.head(self.drop(nnx.relu(self.norm(self.conv(x)))).mean((1, 2)))


def _loss(model, batch):
    return optax.softmax_cross_entropy_with_integer_labels(model(batch["x"]), batch["y"]).mean()


def _training(gossip, width=4, examples=4):
    """Returns a per-node step, and the stacked initial state and batch."""
    n, rng = gossip.topology.n, np.random.default_rng(0)
    batch = {
        "x": rng.standard_normal((n, examples, 6, 6, 1)).astype(np.float32),
        "y": rng.integers(0, 3, (n, examples)),
    }
    made = make_objective(Net(width), _loss, jax.tree.map(lambda x: x[0], batch))
    tx = jaxdec.algorithms.decentralize(optax.sgd(0.1, momentum=0.9), gossip)

    def step(state, batch, *, phase):
        key = jax.random.fold_in(jax.random.key(1), state["step"])
        key = jax.random.fold_in(key, jax.lax.axis_index("node"))

        def value(params):
            value, _, rest = made(params, state["rest"], made.pure.frozen, batch, key, train=True)
            return value, rest

        (loss, rest), grads = jax.value_and_grad(value, has_aux=True)(state["params"])
        updates, opt_state = tx.update(grads, state["opt_state"], state["params"], phase=phase)
        params = optax.apply_updates(state["params"], updates)
        after = {"step": state["step"] + 1, "params": params, "rest": rest, "opt_state": opt_state}
        return after, loss

    state = jaxdec.nodes.stack(
        {
            "params": made.pure.params,
            "rest": made.pure.statistics,
            "opt_state": tx.init(made.pure.params),
        },
        n,
    )
    return step, state | {"step": jnp.zeros((), jnp.int32)}, batch


@pytest.mark.slow
def test_separate_nodes_match_vmap(monkeypatch):
    found = []
    # Stacking the gradients takes one executable at once, and two in place.
    for vmapped, most_nodes, executables in ((True, 6, 0), (False, 6, 3), (False, 5, 4)):
        monkeypatch.setattr(per_node, "STACKED_AT_ONCE_NODES", most_nodes)
        step, state, batch = _training(GOSSIP)
        lifted = jaxdec.nodes.simulate(step, AXES, AXES, vmapped=vmapped)
        for t in range(6):
            state, loss = lifted(state, batch, phase=t)
        found.append((jax.tree.map(_plain, state), loss))
        assert (lifted.note is None) is vmapped
        assert lifted._cache_size() == 1
        assert len(lifted._known) == executables  # All rounds share both stages.
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-5), *found[:2])
    jax.tree.map(np.testing.assert_array_equal, *found[1:])
    assert len(np.unique(found[0][1])) == 6


def _plain(x):
    return jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x


@pytest.mark.slow
def test_step_is_split_between_gradient_and_optimizer():
    step, state, batch = _training(GOSSIP)
    arguments = jax.tree.map(lambda x: x[0], (state | {"step": state["step"][None]}, batch))
    trace = jax.make_jaxpr(functools.partial(step, phase=0), axis_env=[("node", 6)])
    halves = split(trace(*arguments), [True] * len(jax.tree.leaves(arguments)))
    handed = sum(x.size for x in halves.alone.out_avals)
    weights = sum(x.size for x in jax.tree.leaves(arguments[0]["params"]))
    assert weights <= handed <= weights + 30  # the loss, statistics, keys
    assert has_convolution(halves.alone.jaxpr.eqns)
    assert not any(map(work_of, halves.together.jaxpr.eqns))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["decentralized_adamw", "accumulated_adamw"])
def test_joint_stage_does_not_copy_the_whole_model(name):
    n, leaves, width = 4, 8, 256
    gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(n))
    tx = getattr(jaxdec.algorithms, name)(gossip, 1e-3)

    def step(x, opt_state, batch):
        grads = jax.grad(lambda x: sum((batch @ w).sum() for w in x))(x)
        updates, opt_state = tx.update(grads, opt_state, x, phase=0)
        return optax.apply_updates(x, updates), opt_state

    x = [jnp.ones((width, width))] * leaves
    lifted = jaxdec.nodes.simulate(step, donate_argnums=(0, 1), vmapped=False)
    lifted(*jaxdec.nodes.stack((x, tx.init(x), jnp.ones((2, width))), n))
    (programs,) = lifted._programs.values()
    taken = programs.together.memory_analysis().temp_size_in_bytes
    assert taken < 2 * 4 * n * width**2


def test_products_after_a_collective_run_in_the_joint_stage():
    """The function averages over nodes and multiplies the result by a matrix."""

    def f(w, x, scale):
        hidden = x @ w
        centred = hidden - jax.lax.pmean(hidden, "node")
        return centred @ w.T, scale * 2, jax.lax.axis_index("node") * scale

    rng = np.random.default_rng(0)
    w, x = rng.standard_normal((N, 3, 4)), rng.standard_normal((N, 2, 3))
    lifted = jaxdec.nodes.simulate(f, (0, 0, None), (0, None, 0), donate_argnums=(), vmapped=False)
    centred, twice, scaled = lifted(w, x, 3.0)
    hidden = x @ w
    expected = (hidden - hidden.mean(0)) @ w.swapaxes(1, 2)
    np.testing.assert_allclose(centred, expected, rtol=1e-4, atol=1e-5)
    assert twice == 6
    np.testing.assert_array_equal(scaled, 3 * np.arange(N))


@pytest.mark.slow
def test_random_keys_pass_between_stages():
    def f(key, w):
        drawn, kept = jax.random.split(key)
        return jax.random.normal(drawn, (2, 3)) @ w, jax.lax.ppermute(kept, "node", ROUND)

    keys, w = jax.random.split(jax.random.key(0), N), np.ones((N, 3, 2), np.float32)
    found = [
        jaxdec.nodes.simulate(f, donate_argnums=(), vmapped=vmapped)(keys, w)
        for vmapped in (True, False)
    ]
    np.testing.assert_allclose(found[0][0], found[1][0], rtol=1e-5)
    np.testing.assert_array_equal(*(jax.random.key_data(x[1]) for x in found))


@pytest.mark.slow
@pytest.mark.parametrize(("width", "examples", "vmapped"), [(4, 4, True), (64, 200, False)])
def test_the_quicker_way_is_chosen(width, examples, vmapped):
    step, state, batch = _training(GOSSIP, width, examples)
    lifted = jaxdec.nodes.simulate(step, AXES, AXES)
    lifted(state, batch, phase=0)
    assert lifted.vmapped is vmapped
    assert state["params"]["head"]["kernel"].is_deleted()


def test_inside_another_program_nodes_are_vmapped():
    lifted = jaxdec.nodes.simulate(lambda w, x: x @ w, donate_argnums=(), vmapped=False)
    w, x = np.ones((N, 3, 2), np.float32), np.ones((N, 3), np.float32)
    np.testing.assert_array_equal(jax.jit(lifted)(w, x), 3)
    np.testing.assert_array_equal(jax.jit(lambda: lifted(w, x))(), 3)
    np.testing.assert_array_equal(jax.grad(lambda w: lifted(w, x).sum())(w), 1)


def test_constants_of_a_round_are_its_own():
    tables = [np.full((3, 2), 1.0 + phase, np.float32) for phase in range(3)]
    f = jaxdec.nodes.simulate(
        lambda x, *, phase: x @ tables[phase],
        donate_argnums=(),
        vmapped=False,
    )
    x = np.ones((N, 2, 3), np.float32)
    for phase in (0, 1, 2, 0):
        np.testing.assert_array_equal(f(x, phase=phase), 3 * (1 + phase))


@pytest.mark.slow
@pytest.mark.parametrize("reduce", ["gossip", "mean", "index"])
def test_a_loop_with_a_collective_runs_in_the_joint_stage(reduce):
    """The loop is long enough that splitting would otherwise be chosen."""
    gossip = jaxdec.Gossip(jaxdec.topology.ring(N))
    asked = {
        "gossip": lambda x: x + gossip(x, 0),
        "mean": lambda x: jax.lax.pmean(x, "node"),
        "index": lambda x: x + jax.lax.axis_index("node"),
    }[reduce]

    def run(w, x):
        def step(x, _):
            x = asked(x @ w)
            return x, x

        return jax.lax.scan(step, x, length=2000)[1]

    w, x = np.broadcast_to(np.eye(16, dtype=np.float32), (N, 16, 16)), np.ones((N, 16, 16))
    x = x * np.arange(N)[:, None, None]
    found = [
        jaxdec.nodes.simulate(run, donate_argnums=(), vmapped=vmapped)(w, x.astype(np.float32))
        for vmapped in (True, False, None)
    ]
    np.testing.assert_allclose(found[1], found[0], rtol=1e-5)
    np.testing.assert_allclose(found[2], found[0], rtol=1e-5)


@pytest.mark.parametrize("given", [1.0, np.ones(3)])
def test_a_missing_node_axis_is_rejected(given):
    with pytest.raises(ValueError, match="axis 1"):
        jaxdec.nodes.simulate(lambda x: x, 1, donate_argnums=())(given)
