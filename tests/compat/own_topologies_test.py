"""A registered name and its options stay the user's, after jaxdec has taken the same names."""

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology
from jaxdec.algorithms import outer, table
from jaxdec.config import factories, task
from jaxdec.errors import ConfigError

OPTIONS = {"weighted": "metropolis", "directed": 0.5, "redraw": 3, "file": "no path"}
MODELS = [1, 3]  # After one step on the graph of `mine`.


def mine(n, weighted, directed, redraw, file):
    assert [weighted, directed, redraw, file] == list(OPTIONS.values())
    return topology.from_matrices([[0.75, 0.25], [0.25, 0.75]])


def models(graph, **fields):
    result = jaxdec.fit(
        np.zeros((), "f"),
        lambda w, x: ((w - x) ** 2).mean() / 2,
        train=jaxdec.each_node(lambda node: np.float32([4 * node])),
        optimizer=optax.sgd(1.0),
        topology=graph,
        **dict(algorithm={"order": "atc"}, nodes=2, batch_size=2, steps=1) | fields,
    )
    return [result.node(0), result.node(1)]


@pytest.fixture(autouse=True)
def builtin_names(monkeypatch):
    monkeypatch.setattr(topology, "BUILTIN", set(topology.BUILTIN))


def test_no_name_was_reserved_after_users_could_register_theirs():
    """These are the counts of version 0.3.0. A new name must yield, as `REPLACEABLE` ones do."""
    reserved = topology.BUILTIN - topology.REPLACEABLE, table.BUILTIN, outer.TABLE
    assert list(map(len, reserved)) == [24, 21, 7]


@pytest.mark.slow
def test_fit_uses_the_registered_topology_and_still_reads_files(tmp_path):
    topology.register("from_file", mine)
    assert models({"name": "from_file"} | OPTIONS) == MODELS
    (tmp_path / "links.csv").write_text("0,1")
    assert models(tmp_path / "links.csv") == [2, 2]


def test_a_config_takes_options_of_other_types_only_for_a_registered_topology():
    config = jaxdec.default_config().lock()
    config.update(nodes=2, topology={"name": "from_file", "file": "x", "weighted": "no"})
    with pytest.raises(ConfigError, match="weighted='no' must be True, False or None"):
        factories.make_topology(config)
    topology.register("from_file", mine)
    config.topology.update(OPTIONS)
    assert factories.make_topology(config) == mine(2, **OPTIONS)


def test_a_saved_run_registers_its_name_again():
    config = jaxdec.default_config()
    config.topology.name = "from_file"
    config.task.source = "from jaxdec import topology as t; t.register('from_file', t.star)"
    task.trust_code(config)
    task.repeat_registrations(config)
    assert factories.make_topology(config) == topology.star(config.nodes)
