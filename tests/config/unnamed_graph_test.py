"""A method without a named graph gets one that suits it, and an unstable graph is refused."""

import json

import numpy as np
import pytest

import jaxdec
from jaxdec import algorithms, analysis
from jaxdec.config import factories, validate
from jaxdec.errors import ConfigError

X = np.random.default_rng(0).normal(size=(96, 4)).astype(np.float32)
USUAL = "one_peer_exponential"


def configured(name="decentlam", **fields):
    config = jaxdec.default_config()
    config.update(algorithm={"name": name}, **fields)
    return config


def fit(optimizer="decentlam", **options):
    options = (
        dict(algorithm={"learning_rate": 0.01}, batch_size=24, steps=4, verbose=False) | options
    )
    return jaxdec.fit(
        np.zeros(4, np.float32),
        lambda w, x: ((x @ w - x.sum(1)) ** 2).mean(),
        train=X,
        optimizer=optimizer,
        **options,
    )


@pytest.mark.parametrize("name", sorted(algorithms.table.BUILTIN))
def test_every_method_gets_a_graph_on_which_it_is_stable(name):
    for nodes in range(2, 34) if name == "decentlam" else (2, 6, 8):
        analysis.check(name, factories.make_topology(configured(name, nodes=nodes)))


@pytest.mark.parametrize(
    "fields", [{}, {"nodes": 6}, {"nodes": 1}, {"wire_dtype": "int2"}], ids=str
)
def test_a_method_that_suits_the_usual_graph_keeps_it(fields):
    config = configured("decentralized_adamw", **fields)
    assert factories.with_graph(config).topology.name == USUAL
    assert config.topology.name is None


@pytest.mark.parametrize("outer", algorithms.outer.NEED_COMPLETE)
def test_an_outer_optimizer_gets_the_complete_graph_if_it_needs_that(outer):
    config = configured("dmsgd", local_steps=4, outer={"name": outer})
    assert factories.make_topology(config).name == "complete(8)"


@pytest.mark.parametrize("name", [None, "ring"])
def test_ad_psgd_has_a_graph_for_two_workers(name):
    config = configured("dmsgd", engine="async", nodes=2, topology={"name": name})
    assert jaxdec.topology.pairs.pairs(factories.make_topology(config)).asks == {0: (1,)}


@pytest.mark.parametrize("nodes", [3, 4, 7, 16])
def test_ad_psgd_gets_a_bipartite_graph(nodes):
    config = configured("dmsgd", engine="async", nodes=nodes)
    assert jaxdec.topology.pairs.pairs(factories.make_topology(config)).asks


@pytest.mark.slow
def test_a_run_saves_and_names_its_graph(tmp_path):
    result = fit(workdir=tmp_path)
    assert result.summary["graph"] == "lazy(one_peer_exponential(8, symmetric=True))"
    saved = json.loads((tmp_path / "config.json").read_text())["topology"]
    assert (saved["name"], saved["symmetric"], saved["lazy"]) == (USUAL, True, True)
    np.testing.assert_array_equal(fit(workdir=tmp_path).model, result.model)
    np.testing.assert_array_equal(fit(allow_unstable=True).node(0), result.node(0))


@pytest.mark.slow
def test_a_run_that_began_on_the_usual_graph_keeps_it(tmp_path):
    fit(workdir=tmp_path, topology=USUAL, allow_unstable=True)
    assert fit(workdir=tmp_path, allow_unstable=True).summary["graph"] == f"{USUAL}(8)"


@pytest.mark.parametrize("allow_unstable", [False, True])
def test_allow_unstable_does_not_change_an_elastic_run(allow_unstable):
    config = configured(elastic=True, allow_unstable=allow_unstable)
    assert factories.graph_name(config) == "symmetric_exponential"


def test_a_named_graph_that_is_unstable_is_refused():
    with pytest.raises(ConfigError, match="unstable on one_peer_exponential"):
        fit(topology=USUAL)


FAILING = {"drop_probability": 0.02, "redraw": "step"}


@pytest.mark.parametrize(
    ("fields", "is_stable"),
    [
        ({"topology": {"symmetric": True} | FAILING}, False),
        ({"topology": {"name": "random_matching", "redraw": "step"}}, False),
        ({"topology": {"name": "ring"} | FAILING}, True),
        ({"topology": {"name": "ring"} | FAILING, "nodes": 128}, True),
        ({"topology": FAILING}, True),
        ({"topology": {"symmetric": True} | FAILING, "algorithm": {"momentum": 0.3}}, True),
        (
            {
                "topology": {"name": "ring"} | FAILING,
                "algorithm": {"name": "gradient_tracking"},
                "nodes": 128,
            },
            True,
        ),
    ],
)
def test_graphs_that_are_redrawn_are_checked_too(fields, is_stable):
    config = configured(lift="simulate")
    config.update(fields)
    if is_stable:
        assert validate.validate(config, abstract=True)[0].graphs is not None
    else:
        with pytest.raises(ConfigError, match="decentlam is unstable on the random graphs"):
            validate.validate(config, abstract=True)


def test_one_message_names_all_that_allow_unstable_would_override():
    outer = {"name": "nesterov", "learning_rate": 50.0}
    config = configured("dmsgd", local_steps=4, outer=outer, topology={"name": "isolated"})
    with pytest.raises(ConfigError, match=r"50.*; and .*not connected.*allow_unstable"):
        validate.validate(config, abstract=True)
