"""A method's rounds, loss and bytes are the ones that it asked for, or the run says so."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax import lax

import jaxdec
from jaxdec import topology
from jaxdec.errors import ConfigError
from tests.support import methods
from tests.support.method_runs import built
from tests.support.methods import NODES, RATE, SIZE, Mixing, fit, models, sgd_models, stateless

STEPS, MODEL = 6, 4 * SIZE
STAR, ONE_PEER = topology.star(NODES), topology.one_peer_exponential(NODES)


def after_sgd(rule):
    """Returns the method whose next model is `rule(gossip, x, phase, step)`, after an SGD step."""

    def method(gossip):
        def update(grads, x, *, phase, step, **_):
            return rule(gossip, x - RATE * grads, phase, step) - x

        return stateless(update)

    return method


def some_links(step):
    """The step's number of links: 0, 2, 4, 0 and so on."""
    W = np.eye(NODES)
    for i in range(0, 2 * (step % 3), 2):
        W[i : i + 2, i : i + 2] = 0.5
    return W


def total(rule, **fields):
    run = built(after_sgd(rule), **dict(steps=STEPS, lift="simulate") | fields)
    return run.traffic.bytes_until(STEPS) * NODES


def test_other_messages_do_not_follow_the_graph():
    def rule(gossip, x, phase, step):
        return lax.pmean(x, "node") + gossip(x, phase) + gossip.on(STAR)(x, phase)

    assert total(rule, topology=some_links) == pytest.approx(MODEL * (STEPS * (6 + 6) + 12))


@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_copy_of_gossip_with_another_topology_runs_on_that_graph(lift):
    graphs = topology.ring(NODES), STAR, topology.complete(NODES)

    def rule(gossip, x, phase, step):
        return x + dataclasses.replace(gossip, topology=graphs[phase % 3])(x, phase)

    result = fit(after_sgd(rule), topology="ring", weight_nodes="examples", steps=5, lift=lift)
    expected = sgd_models(5, Mixing(lambda t: graphs[t % 3].matrix(0)))
    np.testing.assert_allclose(models(result), expected, atol=1e-5)


def test_calls_of_other_sizes_count_with_their_own_rounds():
    def rule(gossip, x, phase, step):
        return x + gossip(x, 2 * phase) + gossip(x[0], 2 * phase + 1)

    links = [2 * (t % 3) for t in range(2 * STEPS - 2)]
    run = built(after_sgd(rule), topology=some_links, steps=STEPS, lift="simulate")
    sent = run.traffic.bytes_until(STEPS - 1) * NODES
    assert sent == pytest.approx(MODEL * sum(links[::2]) + 4 * sum(links[1::2]))


def test_a_link_that_was_already_two_way_is_not_doubled_for_absent_nodes():
    graph = topology.exponential(NODES)
    W, undirected = graph.matrix(0), topology.changing.undirected(graph)
    np.testing.assert_allclose(undirected.matrix(0), (W + W.T) / 2)
    assert undirected.messages(0) == NODES * (NODES - 1)


def test_the_traced_step_is_counted_exactly():
    assert total(lambda g, x, _, step: x + g(x, step), topology=some_links) == 12 * MODEL


def test_collectives_count_as_on_a_ring_and_within_their_groups():
    def rule(gossip, x, phase, step):
        pairs = lax.psum(x, "node", axis_index_groups=[[0, 1], [2, 3]])
        scattered = lax.psum_scatter(jnp.stack([x] * NODES), "node")
        return pairs + scattered + lax.ppermute(x, "node", [(0, 0), (1, 2)])

    assert total(rule, lift="mesh") == pytest.approx(STEPS * MODEL * (4 + 12 + 1))


@pytest.mark.slow
def test_the_summary_counts_the_steps_that_ran():
    graph = topology.from_matrices([some_links(t) for t in (2, 1, 0, 0)] + [STAR.matrix(0)])
    result = fit(optax.sgd(RATE), topology=graph, steps=2, lift="simulate")
    assert result.summary["bytes_sent_per_node_per_step"] == pytest.approx(MODEL * 6 / NODES / 2)


@pytest.mark.slow
@pytest.mark.weekly("mesh")
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_second_graph_leaves_out_absent_nodes(lift):
    def rule(gossip, x, phase, step):
        x = x + gossip(x, phase)
        return x + gossip.on(ONE_PEER)(x, phase, every=2)

    result = fit(after_sgd(rule), topology=STAR, participation=0.75, steps=STEPS, lift=lift)
    first, second, X = Mixing(STAR.matrix, 0.75), Mixing(ONE_PEER.matrix, 0.75), np.zeros((4, SIZE))
    for t in range(STEPS):
        new = second(first(X - RATE * (X - methods.TARGETS), t), t, 2)
        X = np.where(first.present(t)[:, None], new, X)
    np.testing.assert_allclose(models(result), X, atol=1e-5)
    assert result.history["bytes_sent_per_node"][STEPS] == first.sent + second.sent


@pytest.mark.slow
def test_nodes_that_choose_their_rounds_get_them():
    def rule(gossip, x, phase, step):
        return x + gossip(x, step + lax.axis_index("node"))

    def after(X, t):
        return np.array([ONE_PEER.matrix(t + i)[i] @ X for i in range(NODES)])

    result = fit(after_sgd(rule), topology=ONE_PEER, steps=3, lift="simulate")
    np.testing.assert_allclose(models(result), sgd_models(3, after), atol=1e-5)


def _own_gossip(gossip, x, phase, step):
    return x + jaxdec.Gossip(STAR)(x, phase)


def _if_large(gossip, x, phase, step):
    return lax.cond(lax.pmax(x[0], "node") > 1, lambda: x + gossip(x, phase), lambda: x)


def _growing(gossip, x, phase, step):
    return lax.fori_loop(0, step, lambda _, x: x + gossip(x, phase), x)


def _by_node(gossip, x, phase, step):
    return x + gossip(x, lax.axis_index("node"))


def _twice(gossip, x, phase, step):
    return x + gossip(x, 2 * phase) + gossip(x, 2 * phase + 1)


@pytest.mark.parametrize(
    ("rule", "fields", "messages"),
    [
        (_growing, {}, ["loop of unknown length"]),
        (_if_large, {}, ["branch that depends on more than the step"]),
        (_own_gossip, {"participation": 0.5}, ["read absent nodes too.*use gossip.on"]),
        (_by_node, {"participation": 0.5}, ["rounds differ all run the same", "in a branch"]),
        (_by_node, {"topology": some_links}, ["holds the first 6 graphs", "a traced round"]),
        (_twice, {"topology": some_links, "lift": "mesh"}, ["holds the first 6 graphs"]),
    ],
    ids=["loop", "branch", "absent", "rounds differ", "traced on a function", "past the graphs"],
)
def test_what_is_not_exact_gets_a_warning(rule, fields, messages):
    with pytest.warns(UserWarning, match="|".join(messages)) as said:
        total(rule, **fields)
    assert len(said) == len(messages)


def test_gossip_in_init_gets_a_warning():
    def method(gossip):
        return optax.GradientTransformation(lambda x: gossip(x, 0), lambda g, state, x: (-g, state))

    with pytest.warns(UserWarning, match="init calls gossip, whose bytes are not counted"):
        built(method, topology="ring", steps=2)


def test_a_loss_that_communicates_gets_a_warning():
    def loss(x, batch):
        return ((x - lax.pmean(batch.mean(axis=0), "node")) ** 2).sum()

    with pytest.warns(UserWarning, match="bytes sent leave out"):
        built(optax.sgd(RATE), loss=loss, steps=2)


@pytest.mark.parametrize(
    ("second", "message"),
    [
        (lambda g: dataclasses.replace(g, topology=topology.lazy(g.topology)), "does not hold the"),
        (lambda g: g.on(topology.lazy(g.topology)), "does not hold the graphs"),
        (lambda g: jaxdec.Gossip(g.topology), "does not hold the graphs"),
    ],
    ids=["replaced", "derived", "rebuilt"],
)
def test_the_placeholder_for_a_function_never_runs(second, message):
    with pytest.raises(ConfigError, match=message):
        total(lambda gossip, x, phase, _: x + second(gossip)(x, phase), topology=some_links)


def test_a_numpy_table_on_a_function_does_not_get_a_constant_phase():
    table = np.arange(20, dtype=np.float32)

    def method(gossip):
        def update(grads, x, *, phase, **_):
            return gossip(x, phase) - table[phase] * grads

        return stateless(update)

    with pytest.raises(ConfigError, match=r"uses phase as a Python int.*jnp.take on the keyword"):
        built(method, topology=some_links, steps=20, lift="simulate")


class Noisy(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(3, 4, rngs=rngs)
        self.norm = nnx.BatchNorm(4, rngs=rngs)
        self.dropout = nnx.Dropout(0.3, rngs=rngs)

    def __call__(self, x):
        return self.dropout(jnp.tanh(self.norm(self.linear(x))))


@pytest.mark.slow
@pytest.mark.parametrize(("accumulate", "lift"), [(3, "simulate"), (1, "mesh")])
def test_value_fn_has_the_gradient_that_the_method_got(accumulate, lift):
    def loss(model, x):
        counts = x[:, 0] > 0.8  # Some microbatches have no example that counts.
        losses = ((model(x) - 1) ** 2).sum(axis=1)
        return (losses * counts).sum() / counts.sum(), {"weight": counts.sum()}

    def method(gossip):
        def update(grads, worst, params, *, value, value_fn, **_):
            again, other = jax.value_and_grad(value_fn)(params)
            error = optax.tree.norm(optax.tree.sub(other, grads)) + abs(again - value)
            error += abs(value_fn(params) - value)
            return optax.tree.scale(-RATE, grads), worst + jnp.array([error, value])

        return optax.GradientTransformationExtraArgs(lambda _: jnp.zeros(2), update)

    train = np.random.default_rng(0).normal(size=(72, 3)).astype(np.float32)
    fields = dict(nodes=2, batch_size=24, steps=3, accumulate=accumulate, lift=lift, verbose=False)
    result = jaxdec.fit(Noisy(nnx.Rngs(0)), loss, train=train, optimizer=method, **fields)
    errors, values = np.array([result.optimizer_state(i) for i in range(2)]).T
    assert errors.max() < 1e-4 < values.min()
