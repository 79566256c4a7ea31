"""Methods of later papers, written with the manual's calls, match NumPy and a count of bytes."""

import functools
import inspect
import re

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest
from jax import lax

import jaxdec
from jaxdec import topology
from tests import ROOT

NODES, SHAPE, ROWS, STEPS, RATE = 5, (3, 2), 4, 8, 0.05
SIZE = np.prod(SHAPE)
_rng = np.random.default_rng(0)
INPUTS, TARGETS = (_rng.normal(size=(STEPS, NODES, ROWS, width)) for width in SHAPE)
START, EYE = _rng.normal(size=SHAPE), np.eye(NODES)
GRAPH = topology.from_networkx(nx.house_graph())
W = GRAPH.matrix(0)
Transform = optax.GradientTransformationExtraArgs

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def float64():
    jax.config.update("jax_enable_x64", True)
    with jax.numpy_rank_promotion("allow"):  # As for users.
        yield
    jax.config.update("jax_enable_x64", False)


def from_manual(name):
    """Returns a function of docs/edges.md, with its source."""
    page = (ROOT / "docs" / "edges.md").read_text()
    source = re.search(rf"^def {name}\(.*?\n(?=\n\n|```)", page, re.S | re.M)[0]
    names = {"jax": jax, "jnp": jnp, "np": np, "optax": optax, "jaxdec": jaxdec}
    exec(source, names)
    names[name].source = source
    return names[name]


def loss(x, batch):
    inputs = batch["inputs"] - batch["inputs"].mean(axis=0)  # As BatchNorm does.
    return jnp.sum((inputs @ x - batch["targets"]) ** 2) / len(inputs) / 2


def gradient(X, t, accumulate=1):
    total = 0
    for i in range(accumulate):
        inputs, targets = INPUTS[t, :, i::accumulate], TARGETS[t, :, i::accumulate]
        inputs = inputs - inputs.mean(axis=1, keepdims=True)
        total += inputs.mT @ (inputs @ X.reshape(NODES, *SHAPE) - targets) / ROWS
    return total.reshape(NODES, SIZE)


def problem():
    def batches(i):
        return ({"inputs": INPUTS[t, i], "targets": TARGETS[t, i]} for t in range(STEPS))

    train = jaxdec.each_node(batches)
    return dict(train=train, nodes=NODES, steps=STEPS, batch_size=NODES * ROWS, verbose=False)


def fit(optimizer, **fields):
    return jaxdec.fit(START, loss, optimizer=optimizer, **problem() | fields)


def models(result):
    return np.array([result.node(i).ravel() for i in range(NODES)])


class Network:
    """Runs a dense recursion, and counts the numbers that it sends between present nodes."""

    def __init__(self, participation=1.0):
        self.participation, self.sent, self.t = participation, 0, 0

    def __call__(self, rule):
        X, state = np.tile(START.ravel(), (NODES, 1)), {}
        for self.t in range(STEPS):
            before = dict(state)
            X = self.kept(rule(self, X, self.t, state), X)
            for name in state.keys() & {"Y", "w"}:
                state[name] = self.kept(state[name], before.get(name, float(name == "w")))
        return X

    @property
    def present(self):
        order = np.random.default_rng([0, 2**31, self.t]).permutation(NODES)
        return order < round(self.participation * NODES)

    def kept(self, new, old):
        return np.where(self.present[:, None], new, old)

    def links(self, matrix, numbers):
        """Returns the weights of the links in use, each of which carries `numbers`."""
        links = matrix * (1 - EYE) * np.outer(self.present, self.present)
        self.sent += numbers * np.count_nonzero(links)
        return links

    def pull(self, matrix, X):
        links = self.links(matrix, X.shape[1])
        return X + links @ X - links.sum(axis=1)[:, None] * X

    def push(self, matrix, X):
        links = self.links(matrix, X.shape[1])
        return X + links @ X - links.sum(axis=0)[:, None] * X

    def check(self, result, rule, *, counts=True):
        np.testing.assert_allclose(models(result), self(rule), rtol=0, atol=1e-11)
        if counts:
            total = STEPS * result.summary["bytes_sent_per_node_per_step"]
            assert total == pytest.approx(8 * self.sent / NODES, rel=1e-12)
            assert result.history["bytes_sent_per_node"][STEPS] == pytest.approx(total, rel=1e-12)


def digraph(t):
    links = EYE + np.roll(EYE, 1, axis=0) + (np.random.default_rng(t).random(EYE.shape) < 0.25)
    return (links > 0) / (links > 0).sum(axis=0)


def two_digraphs(t):
    return digraph(t % 2)


def two_rings(t):
    order = np.random.default_rng(t % 2).permutation(NODES)
    return topology.ring(NODES).matrix(0)[np.ix_(order, order)]


FAILING = topology.drop_links(GRAPH, 0.4, period=3)
FAILING_ONE_WAY = topology.drop_links(topology.exponential(NODES), 0.15, period=3)
# The argument of `fit`, and the matrix of each step.
DIRECTED = {
    "static": (topology.column_stochastic(digraph(0)), lambda t: digraph(0)),
    "function": (topology.column_stochastic(two_digraphs), two_digraphs),
    "failing": (FAILING_ONE_WAY, FAILING_ONE_WAY.matrix),
}
UNDIRECTED = {
    "static": (GRAPH, GRAPH.matrix),
    "function": (two_rings, two_rings),
    "failing": (FAILING, FAILING.matrix),
    "complete": ("complete", lambda t: np.full(EYE.shape, 1 / 3)),  # For three present nodes.
}
LIFTS = pytest.mark.parametrize("lift", ["simulate", "mesh"])


def sgp_with_adam(matrix, network, X, t, state):
    G, w = gradient(X, t), state.get("w", np.ones((NODES, 1)))
    m = state["m"] = 0.9 * state.get("m", 0) + 0.1 * G
    v = state["v"] = 0.999 * state.get("v", 0) + 0.001 * G**2
    step = -RATE * m / (1 - 0.9 ** (t + 1)) / (np.sqrt(v / (1 - 0.999 ** (t + 1))) + 1e-8)
    state["w"] = network.push(matrix(t), w)
    return network.push(matrix(t), w * X + step) / state["w"]


@LIFTS
@pytest.mark.weekly("static-simulate", "failing-mesh", "function-mesh")
@pytest.mark.parametrize("graph", DIRECTED)
def test_push_sum_with_adam(graph, lift):
    given, matrix = DIRECTED[graph]
    result = fit(optax.adam(RATE), topology=given, lift=lift)
    Network().check(result, functools.partial(sgp_with_adam, matrix))


def push_diging(gossip):
    def init(x):
        return {"push_weight": jnp.ones(()), "correction": jnp.zeros_like(x)}

    def update(grad, state, x, *, phase, key=None):
        w, y = state["push_weight"], state["correction"] + grad
        mass, w, y = gossip.push((w * x - RATE * y, w, y), phase, key)
        return mass / w - x, {"push_weight": w, "correction": y - grad}

    return Transform(init, update)


def push_diging_rule(matrix, network, X, t, state):
    G, w = gradient(X, t), state.get("w", np.ones((NODES, 1)))
    Y = state.get("Y", 0) + G
    state["w"], state["Y"] = network.push(matrix(t), w), network.push(matrix(t), Y) - G
    return network.push(matrix(t), w * X - RATE * Y) / state["w"]


@LIFTS
@pytest.mark.weekly("static-0.6-simulate", "function-0.6-mesh", "function-1.0-simulate")
@pytest.mark.parametrize(
    ("graph", "participation"), [("function", 1.0), ("function", 0.6), ("static", 0.6)]
)
def test_push_diging(graph, participation, lift):
    given, matrix = DIRECTED[graph]
    result = fit(push_diging, topology=given, lift=lift, participation=participation)
    Network(participation).check(result, functools.partial(push_diging_rule, matrix))
    weights = [result.optimizer_state(i)["push_weight"] for i in range(NODES)]
    np.testing.assert_allclose(result.model.ravel(), np.average(models(result), 0, weights))


@LIFTS
@pytest.mark.weekly("0.6-mesh", "1.0-simulate")
@pytest.mark.parametrize("participation", [1.0, 0.6])
def test_push_pull_on_two_changing_graphs(participation, lift):
    pulled = two_rings if participation < 1 else lambda t: two_digraphs(t + 1).T
    C = np.stack([digraph(3), digraph(4)])
    method = functools.partial(from_manual("push_pull"), learning_rate=RATE, C=C)
    fields = dict(lift=lift, participation=participation, allow_unstable=True)

    def rule(network, X, t, state):
        Y = state.get("Y", 0) + gradient(X, t)
        state["Y"] = network.push(C[t % 2], Y) - gradient(X, t)
        return network.pull(pulled(t), X - RATE * Y)

    Network(participation).check(fit(method, topology=pulled, **fields), rule)


def edge_consensus(gossip):
    """ECL, with one dual variable per edge."""

    def update(grad, duals, x, *, phase, key=None):
        sign = jnp.sign(gossip.peers - lax.axis_index("node"))[:, None, None]
        new = (x / RATE - grad + 4 * (sign * duals).sum(0)) / (1 / RATE + 4 * abs(sign).sum())
        theirs, weights = gossip.send(duals - 2 * sign * new, phase, key)
        return new - x, jnp.where(weights[:, None, None] > 0, (duals + theirs) / 2, duals)

    return Transform(lambda x: jnp.zeros((gossip.slots, *x.shape)), update)


def edge_consensus_rule(network, X, t, state):
    Z = state.get("Z", np.zeros((NODES, NODES, SIZE)))
    sign = np.sign(np.arange(NODES) - np.arange(NODES)[:, None])[..., None] * (W > 0)[..., None]
    X = (X / RATE - gradient(X, t) + 4 * (sign * Z).sum(1)) / (1 / RATE + 4 * abs(sign).sum(1))
    arrived = (Z - 2 * sign * X[:, None]).swapaxes(0, 1)
    state["Z"] = np.where(network.links(W, SIZE)[..., None] > 0, (Z + arrived) / 2, Z)
    return X


@LIFTS
def test_edge_consensus_learning(lift):
    Network().check(fit(edge_consensus, topology=GRAPH, lift=lift), edge_consensus_rule)


def power_gossip_rule(matrix, network, X, t, state):
    links = network.links(matrix(t), SHAPE[1 - t % 2])
    return power_recursion(X, gradient(X, t), links, RATE, state, t)


@LIFTS
@pytest.mark.weekly("static-*", "complete-*-mesh", "function-1.0-simulate", "failing-1.0-mesh")
@pytest.mark.parametrize(
    ("graph", "participation"),
    [("static", 1.0), ("failing", 1.0), ("function", 1.0), ("function", 0.6), ("complete", 0.6)],
)
def test_power_gossip(graph, participation, lift):
    given, matrix = UNDIRECTED[graph]
    method = functools.partial(from_manual("power_gossip"), learning_rate=RATE)
    result = fit(method, topology=given, lift=lift, participation=participation)
    Network(participation).check(result, functools.partial(power_gossip_rule, matrix))


def clipped_with_attacker(gossip):
    """ClippedGossip, in which node 0 pushes each of its neighbours in another direction."""

    def update(grad, state, x, *, phase, key=None):
        new = x - RATE * grad
        lies = new + (gossip.peers * (-1) ** gossip.peers)[:, None, None]
        rows = jnp.where(lax.axis_index("node") == 0, lies, new)
        theirs, weights = gossip.send(rows, phase, key)
        lengths = jnp.linalg.norm(theirs - new, axis=(1, 2))
        pull = jnp.tensordot(weights * 0.1 / jnp.maximum(lengths, 0.1), theirs - new, 1)
        return new + pull - x, state

    return Transform(lambda x: (), update)


@LIFTS
def test_an_attacker_tells_each_neighbour_something_else(lift):
    def rule(network, X, t, state):
        X = X - RATE * gradient(X, t)
        D = X[None] - X[:, None]
        D[:, 0] += (np.arange(NODES) * (-1) ** np.arange(NODES))[:, None]
        shares = 0.1 / np.maximum(np.linalg.norm(D, axis=2), 0.1)
        return X + np.einsum("ij,ijk->ik", network.links(W, SIZE) * shares, D)

    Network().check(fit(clipped_with_attacker, topology=GRAPH, lift=lift), rule)


def consensus_control(gossip):
    def update(grad, state, x, *, phase, key=None):
        mean = lax.pmean(x - RATE * grad, "node")

        def is_apart(y):
            return lax.pmean(jnp.sum((y - mean) ** 2), "node") > 1e-3

        return lax.while_loop(is_apart, lambda y: y + gossip(y, phase), x - RATE * grad) - x, state

    return Transform(lambda x: (), update)


@LIFTS
def test_consensus_control_warns_of_its_loop(lift):
    def rule(network, X, t, state):
        X = X - RATE * gradient(X, t)
        while X.var(axis=0).sum() > 1e-3:
            X = W @ X
        return X

    with pytest.warns(UserWarning, match="loop of unknown length, so the bytes sent"):
        result = fit(consensus_control, topology=GRAPH, lift=lift)
    Network().check(result, rule, counts=False)


def growing_rounds(gossip):
    """MG-DSGD, whose accelerated rounds of gossip become more as it trains."""

    def update(grad, state, x, *, phase, key=None):
        new = old = x - RATE * grad
        for _ in range(min(1 + phase // 3, 3)):
            new, old = 1.2 * (new + gossip(new, phase)) - 0.2 * old, new
        return new - x, state

    return Transform(lambda x: (), update)


@pytest.mark.parametrize(("graph", "lift"), [("function", "simulate"), ("static", "mesh")])
def test_multiple_rounds_that_grow(graph, lift):
    given, matrix = UNDIRECTED[graph]

    def rule(network, X, t, state):
        X = old = X - RATE * gradient(X, t)
        for _ in range(1 + t // 3):
            X, old = 1.2 * network.pull(matrix(t), X) - 0.2 * old, X
        return X

    Network().check(fit(growing_rounds, topology=given, lift=lift), rule)


def sharpness_aware(gossip):
    def update(grad, state, x, *, phase, value_fn, key=None):
        step = -RATE * jax.grad(value_fn)(x + 0.1 * grad / jnp.linalg.norm(grad))
        return step + gossip(x + step, phase), state

    return Transform(lambda x: (), update)


@LIFTS
def test_sam_with_microbatches(lift):
    def rule(network, X, t, state):
        G = gradient(X, t, 2)
        ascended = X + 0.1 * G / np.linalg.norm(G, axis=1, keepdims=True)
        return network.pull(W, X - RATE * gradient(ascended, t, 2))

    Network().check(fit(sharpness_aware, topology=GRAPH, lift=lift, accumulate=2), rule)


def storm(gossip):
    """A recursive estimate of the gradient, from two models on the same batch."""

    def update(grad, state, x, *, phase, step, value_fn, key=None):
        previous, estimate = state
        estimate = grad + 0.8 * (step > 0) * (estimate - jax.grad(value_fn)(previous))
        return -RATE * estimate + gossip(x - RATE * estimate, phase), (x, estimate)

    return Transform(lambda x: (x, jnp.zeros_like(x)), update)


@LIFTS
def test_storm_with_microbatches(lift):
    def rule(network, X, t, state):
        correction = 0.8 * (state["V"] - gradient(state["X"], t, 2)) if t else 0
        state["X"], state["V"] = X, gradient(X, t, 2) + correction
        return network.pull(W, X - RATE * state["V"])

    Network().check(fit(storm, topology=GRAPH, lift=lift, accumulate=2), rule)


def push_pull_recursion(X, G, R, rate, state, C):
    state["Y"] = C @ state["Y"] + G - state["G"]
    state["G"] = G
    return R @ (X - rate * state["Y"])


def power_recursion(X, G, W, rate, state, step):
    X = (X - rate * G).reshape(-1, 3, 2)
    X = X.mT if step % 2 else X
    change = np.zeros_like(X)
    for i, j in np.argwhere(np.triu(W, 1)):
        p = state.get((i, j, step % 2), np.ones(X.shape[1]))
        p = p / np.linalg.norm(p)
        q = state[i, j, 1 - step % 2] = p @ (X[j] - X[i])
        change[i] += W[i, j] * np.outer(p, q)
        change[j] -= W[j, i] * np.outer(p, q)
    return ((X + change).mT if step % 2 else X + change).reshape(-1, 6)


def clipped_recursion(X, G, W, rate, state, radius):
    state["m"] = 0.5 * state["m"] + G
    X = X - rate * state["m"]
    D = X[None] - X[:, None]  # D[i, j] = X[j] − X[i]
    shares = radius / np.maximum(np.linalg.norm(D, axis=2), radius)
    return X + np.einsum("ij,ijk->ik", W * shares, D)


def test_the_manuals_push_pull_on_a_tree():
    R = np.eye(4)[[0, 0, 0, 1]]  # Each node takes its parent's model.
    tree = topology.from_matrices(R)
    jaxdec.testing.check_algorithm(from_manual("push_pull"), push_pull_recursion, tree, C=R.T)


def test_the_manuals_power_gossip():
    method = from_manual("power_gossip")
    jaxdec.testing.check_algorithm(method, power_recursion, params=np.zeros((3, 2)))


def test_the_manuals_clipped_gossip():
    jaxdec.testing.check_algorithm(from_manual("clipped_gossip"), clipped_recursion, radius=0.1)


def test_clipping_keeps_a_faulty_node_from_spreading_its_model():
    def worst_honest_error(optimizer):
        result = jaxdec.fit(
            jnp.zeros(()),
            lambda x, batch: jnp.mean((x - batch) ** 2) / 2,
            train=jaxdec.each_node(lambda node: np.full(16, 1.0 if node else 1000.0)),
            optimizer=optimizer,
            topology="ring",
            steps=100,
        )
        return max(abs(result.node(i) - 1) for i in range(1, 8))

    clipped = from_manual("clipped_gossip")
    assert worst_honest_error(optax.sgd(0.1, momentum=0.5)) > 100
    assert worst_honest_error(lambda gossip: clipped(gossip, 0.1)) < 0.2


def test_each_method_takes_at_most_twenty_lines():
    own = push_diging, edge_consensus, clipped_with_attacker, consensus_control
    sources = [inspect.getsource(f) for f in (*own, growing_rounds, sharpness_aware, storm)]
    sources += [from_manual(name).source for name in ("push_pull", "power_gossip")]
    assert max(len(each.splitlines()) for each in sources) <= 20
