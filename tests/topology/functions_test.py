"""A topology function can take the run's seed, and its graphs cost what they cost directly."""

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology
from jaxdec.errors import ConfigError

N = 4
START = np.float32(2) ** np.arange(N, dtype=np.float32)
MODEL = jaxdec.each_node(lambda i: np.full(64, START[i]))
GIVEN = dict(train=np.ones(16, "f"), optimizer=optax.sgd(0.0), nodes=N, batch_size=N, verbose=False)


def loss(w, x):
    return w.mean() * x.mean()


def models(result):
    return np.array([result.node(i)[0] for i in range(N)])


def pairs(step, seed):
    rng = np.random.default_rng([seed, step])
    order = rng.permutation(N)
    if step == 2 and seed == 1:
        return topology.complete(N)
    return 0.75 * np.eye(N) + 0.25 * np.eye(N)[order[np.argsort(order) ^ 1]]


@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_each_seed_of_a_study_gets_its_own_graphs(lift):
    variants = {"pairs": dict(topology=pairs)}
    study = jaxdec.compare(MODEL, loss, variants=variants, seeds=3, steps=3, lift=lift, **GIVEN)
    for seed, result in enumerate(study.results["pairs"]):
        expected = START
        for step in range(3):
            graph = pairs(step, seed)
            expected = (
                graph.matrix(0) if isinstance(graph, topology.Topology) else graph
            ) @ expected
        np.testing.assert_allclose(models(result), expected, rtol=1e-6)
        last = 2 * (N - 1) / N if seed == 1 else 1
        assert result.summary["bytes_sent_per_node"] == (2 + last) * 256


@pytest.mark.parametrize(
    ("graph", "options"),
    [
        (topology.complete(N), dict(lift="simulate", wire_dtype="bfloat16")),
        (topology.with_mean(topology.ring(N), 3), dict(lift="simulate", wire_dtype="bfloat16")),
        (topology.with_mean(topology.ring(N), 3), dict(lift="simulate", participation=0.75)),
        (topology.with_mean(topology.ring(N), 3), dict(lift="mesh")),
    ],
)
def test_global_averages_cost_what_they_cost_directly(graph, options):
    direct, function = (
        jaxdec.fit(MODEL, loss, topology=x, steps=4, **GIVEN, **options)
        for x in (graph, lambda step: graph)
    )
    assert function.summary["bytes_sent_per_node"] == direct.summary["bytes_sent_per_node"]
    np.testing.assert_allclose(models(function), models(direct), rtol=1e-6)


def test_a_seed_with_a_default_is_passed_only_on_request():
    def seeds(**options):
        seen = set()

        def graph(step, seed=7):
            seen.add(seed)
            return np.eye(N)

        jaxdec.fit(MODEL, loss, topology={"graph": graph, **options}, steps=1, seed=3, **GIVEN)
        return seen

    assert (seeds(), seeds(redraw="run")) == ({7}, {3})
    with pytest.raises(ConfigError, match=r"topology.lazy=True does not apply"):
        seeds(lazy=True)
    with pytest.raises(ConfigError, match=r"define it as graph\(step, seed\)"):
        jaxdec.fit(MODEL, loss, topology={"graph": lambda _: np.eye(N), "redraw": "run"}, **GIVEN)
