"""A config is resolved once per run, and `fit` shares its defaults."""

import inspect
from unittest import mock

import numpy as np

import jaxdec
from jaxdec.config import factories
from jaxdec.run.build import build


def test_a_run_builds_its_topology_mesh_and_partition_once(monkeypatch):
    spies = []
    for module, name in [
        (jaxdec.topology, "by_name"),
        (factories, "mesh_sizes"),
        (factories, "make_partition"),
    ]:
        spies.append(mock.Mock(wraps=getattr(module, name)))
        monkeypatch.setattr(module, name, spies[-1])
    train, config = np.ones((128, 2), "f"), jaxdec.default_config()
    config.topology.name = "ring"  # Choosing a graph would build the candidates too.
    jaxdec.fit(np.ones(2, "f"), lambda w, x: (x @ w).mean(), train=train, steps=1, topology="ring")
    assert [spy.call_count for spy in spies] == [1, 1, 1]
    build(config, abstract=True).program.train_step()
    assert [spy.call_count for spy in spies] == [2, 2, 2]


def test_the_keywords_of_fit_have_the_defaults_of_the_config():
    config = jaxdec.default_config().to_dict()
    parameters = inspect.signature(jaxdec.fit).parameters
    defaults = {name: each.default for name, each in parameters.items() if name in config}
    defaults = {name: x for name, x in defaults.items() if x is not None and name != "model"}
    assert defaults.keys() >= {"eval_every", "batch_size"}
    assert defaults == {name: config[name] for name in defaults}
