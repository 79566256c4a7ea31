"""`phase` is the step, and gossip runs any round."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxdec import topology
from jaxdec.errors import ConfigError
from tests.support import methods
from tests.support.method_runs import ONE_PEER, STEPS, built, check, shuffled_chain
from tests.support.methods import NODES, RATE, Mixing, fit, stateless

pytestmark = [pytest.mark.oldest, pytest.mark.slow]

SCALES = [1.0, 0.25]  # One for each round of ONE_PEER.
# Its rounds are symmetric, and differ in their numbers of links.
UNEVEN = topology.from_matrices([topology.ring(NODES).matrix(0), *map(shuffled_chain, (0, 1))])
WEIGHTED = {"lift": "simulate", "weight_nodes": "examples"}
ABSENT = {"lift": "simulate", "participation": 0.75}


def scaled(scale, every=1):
    """Returns SGD with gossip, whose learning rate is multiplied by `scale(phase)`."""

    def method(gossip):
        def update(grads, params, *, phase, key):
            change = -RATE * scale(phase) * grads
            return change + gossip(params + change, phase, key, every=every)

        return stateless(update)

    return method


@pytest.mark.parametrize(
    "scale",
    [lambda t: jnp.linspace(0, 1, 3)[t], lambda t: jnp.array(SCALES)[jnp.minimum(t, 1)]],
    ids=["warm-up", "clamped"],
)
def test_other_arrays_get_the_step(scale):
    with pytest.warns(UserWarning, match="gets a traced phase"):
        assert built(
            scaled(scale), topology=ONE_PEER, max_executables=2
        ).program.algorithm.pattern.is_traced


@pytest.mark.parametrize("table", [SCALES, dict(enumerate(SCALES))], ids=["list", "dict"])
def test_a_table_of_rounds_is_refused_with_the_index_to_use(table):
    with pytest.raises(ConfigError, match=r"phase=2 .* use phase % gossip.topology.period"):
        built(scaled(lambda t: table[t]), topology=ONE_PEER)


@pytest.mark.filterwarnings("ignore:.*so it gets a traced phase")
def test_a_switch_with_a_branch_per_round_gets_the_step():
    method = scaled(lambda t: jax.lax.switch(t, [lambda: 1.0, lambda: 0.25]))
    result, mix = fit(method, topology=ONE_PEER, steps=STEPS), Mixing(ONE_PEER.matrix)
    check(result, methods.sgd_models(STEPS, mix, lambda t: RATE * (0.25 if t else 1)), mix)


def test_a_python_int_beyond_the_programs_is_refused():
    with pytest.raises(ConfigError, match="uses phase as a Python int"):
        built(scaled(math.cos), topology=ONE_PEER, max_executables=2)


@pytest.mark.parametrize(
    ("second", "message"),
    [(topology.ring(NODES + 1), "gossip.on got ring"), (methods.DIRECTED, "cannot be combined")],
    ids=["size", "weights"],
)
def test_a_refusal_in_a_later_step_is_not_taken_for_an_old_method(second, message):
    def method(gossip):
        def update(grads, params, *, phase, **_):
            return gossip.on(second).push(params, phase) if phase % 2 else -grads

        return stateless(update)

    with pytest.raises(ConfigError, match=message):
        built(method, topology="ring", **WEIGHTED)


def test_an_update_with_star_args_gets_the_phase():
    def method(gossip):
        tx = scaled(lambda t: 1.0)(gossip)
        return tx._replace(update=lambda *args, phase=0: tx.update(*args, phase=phase, key=None))

    result, mix = fit(method, topology=ONE_PEER, steps=STEPS), Mixing(ONE_PEER.matrix)
    check(result, methods.sgd_models(STEPS, mix), mix)


def asking(rounds, keyword="phase", rate=RATE):
    """Returns SGD that is followed by gossip in each of `rounds(phase)`, or of `rounds(step)`."""

    def method(gossip):
        def update(grads, params, **extra):
            x = params - rate * grads
            for round_ in rounds(extra[keyword]):
                x += gossip(x, round_)
            return x - params

        return stateless(update)

    return method


def every_third(t):
    return [t // 3] if t % 3 == 2 else []


@pytest.mark.weekly("constant", "many", "traced mesh", "in turn", "mean")
@pytest.mark.parametrize(
    ("rounds", "keyword", "graph", "fields"),
    [
        pytest.param(every_third, "phase", UNEVEN, WEIGHTED, id="weighted"),
        pytest.param(lambda t: [t, t // 2], "phase", UNEVEN, ABSENT, id="absent"),
        pytest.param(every_third, "phase", UNEVEN, ABSENT | {"lift": "mesh"}, id="mesh"),
        pytest.param(lambda t: [2 * t, 2 * t + 1], "phase", shuffled_chain, {}, id="function"),
        pytest.param(lambda t: [t // 2], "step", UNEVEN, ABSENT, id="traced"),
        pytest.param(lambda t: [t // 2], "step", UNEVEN, WEIGHTED, id="traced weighted"),
        pytest.param(lambda t: [0, 2], "phase", UNEVEN, WEIGHTED, id="constant"),
        pytest.param(every_third, "phase", UNEVEN, {"max_executables": 2}, id="many"),
        pytest.param(every_third, "phase", topology.with_mean(UNEVEN, 2), WEIGHTED, id="mean"),
        pytest.param(
            lambda t: [t // 2], "step", UNEVEN, ABSENT | {"lift": "mesh"}, id="traced mesh"
        ),
        pytest.param(lambda t: [t // 2], "step", UNEVEN, ABSENT | {"vmapped": False}, id="in turn"),
    ],
)
@pytest.mark.filterwarnings("ignore:the optimizer passes gossip a traced round")
def test_a_method_gets_the_rounds_that_it_asks_for(rounds, keyword, graph, fields):
    matrix, X = getattr(graph, "matrix", graph), np.zeros_like(methods.TARGETS)
    mix = Mixing(None, fields.get("participation", 1))
    for t in range(STEPS):
        X = X - RATE * (X - methods.TARGETS) * mix.present(t)[:, None]
        for round_ in rounds(t):
            mix.matrix = lambda _, round_=round_: matrix(round_)
            X = mix(X, t)
    fields = {"lift": "simulate", "topology": graph, "steps": STEPS} | fields
    check(
        fit(asking(rounds, keyword), **fields),
        X,
        mix if keyword == "phase" or mix.participation == 1 else None,
    )


@pytest.mark.parametrize("rounds", [lambda t: [t // 2], lambda t: [t % 2]])
def test_an_outer_method_gets_the_rounds_that_it_asks_for(rounds):
    mix = Mixing(lambda exchange: UNEVEN.matrix(*rounds(exchange)))
    fields = {"topology": UNEVEN, "steps": STEPS, "local_steps": 2} | WEIGHTED
    result = fit(optax.sgd(RATE), outer=asking(rounds, rate=1), **fields)
    check(result, methods.sgd_models(STEPS, functools.partial(mix, every=2)), mix)


def test_neighbours_and_mixed_get_their_rounds_too():
    def method(gossip):
        def update(grads, params, *, phase, key):
            x = gossip.mixed(params - RATE * grads, phase + 1)
            theirs, weights = gossip.neighbours(x, phase + 2)
            return x + weights @ (theirs - x[None]) - params

        return stateless(update)

    mix = Mixing(UNEVEN.matrix)
    expected = methods.sgd_models(STEPS, lambda X, t: mix(mix(X, t + 1), t + 2))
    check(fit(method, topology=UNEVEN, steps=STEPS, **WEIGHTED), expected, mix)


def test_nodes_that_disagree_on_the_round_get_that_of_the_step():
    def train(rounds):
        return fit(asking(rounds), topology=UNEVEN, steps=STEPS, **ABSENT)

    with pytest.warns(UserWarning, match="bytes sent") as said:
        disagreeing = train(lambda _: [jax.lax.axis_index("node")])
    assert "nodes whose rounds differ all run the same one" in str(said[-1].message)
    check(disagreeing, methods.models(train(lambda t: [t])))


def test_a_method_reads_the_matrix_of_its_round_with_weights():
    def method(gossip):
        return stateless(lambda g, _, *, phase, key: g * gossip.topology.matrix(phase)[0, 0])

    assert built(method, topology=UNEVEN, **WEIGHTED).program.phases == (0, 1, 2)


@pytest.mark.parametrize("default", [0, None])
@pytest.mark.parametrize("role", ["method", "chain", "optax", "outer"])
def test_a_default_step_is_refused(default, role):
    def update(grads, state, params=None, *, step=default, **extra):
        assert step is default
        return grads, state

    tx = optax.GradientTransformationExtraArgs(lambda _: (), update)
    fields = {
        "method": {"optimizer": lambda gossip: tx},
        "chain": {"optimizer": lambda gossip: optax.chain(optax.clip(1), tx)},
        "optax": {"optimizer": optax.MultiSteps(tx, 2)},
        "outer": {"optimizer": optax.sgd(RATE), "outer": lambda gossip: tx, "local_steps": 2},
    }
    with pytest.raises(ConfigError, match=f"update has the default step={default}"):
        built(**fields[role])


@pytest.mark.parametrize("optimizer", ["dsgd", optax.sgd(RATE), scaled(lambda _: 1)])
def test_hierarchical_gossip_counts_all_links_of_the_topology(optimizer):
    graph = topology.hierarchical(topology.lazy(topology.chain(2)), 2)
    run = built(optimizer, topology=graph, lift="mesh")
    (mix := Mixing(graph.matrix))(methods.TARGETS, 0)
    assert (run.program.gossip.local_axis, run.traffic.bytes_until(1)) == ("local", mix.sent)
