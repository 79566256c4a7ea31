"""Tests initial weights for each node, each node's optimizer state, and bundled non-IID data."""

import pickle

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.loop.results import optimizer_states

STARTS = np.random.default_rng(0).normal(size=(4, 2)).astype(np.float32)
SGD = optax.sgd(0.1, momentum=0.5)


class Point(nnx.Module):
    def __init__(self, value, scale=1.0):
        self.value = nnx.Param(value)
        self.scale = scale


def loss(point, batch):
    return point.scale * ((point.value[...] - batch.mean()) ** 2).sum() / 2


def fit(make=lambda node: Point(STARTS[node]), **options):
    fields = dict(train=np.ones(8, "f"), optimizer=SGD, nodes=4, topology="ring", batch_size=8)
    fields |= dict(steps=3, lift="simulate", verbose=False)
    return jaxdec.fit(jaxdec.each_node(make), loss, **fields | options)


def by_numpy(steps=3):
    """Returns the nodes' weights and momenta."""
    x, momentum = np.float64(STARTS), 0
    for _ in range(steps):
        momentum = 0.5 * momentum + (x - 1)
        x = jaxdec.topology.ring(4).matrix(0) @ x - 0.1 * momentum
    return x, momentum


@pytest.mark.slow
@pytest.mark.parametrize(("lift", "has_workdir"), [("simulate", True), ("mesh", False)])
def test_weights_and_momenta_equal_numpy(lift, has_workdir, tmp_path):
    result = fit(lift=lift, workdir=tmp_path if has_workdir else None)
    x, momentum = by_numpy()
    np.testing.assert_allclose([result.node(i).value[...] for i in range(4)], x, 1e-5)
    states = [result.optimizer_state(i) for i in (0, 1, 2, -1)]
    np.testing.assert_allclose([each[0].trace["value"][...] for each in states], momentum, 1e-5)
    with pytest.raises(IndexError, match="node 4 does not exist"):
        result.optimizer_state(4)
    if has_workdir:
        loaded = jaxdec.load(tmp_path, jaxdec.each_node(lambda node: Point(STARTS[node])))
        np.testing.assert_allclose(jax.tree.leaves(loaded.optimizer_state(1)), momentum[1:2], 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("local_steps", [None, 5])
@pytest.mark.filterwarnings("ignore:the run ends at step")
def test_a_state_has_the_structure_of_the_users_own_loop(local_steps):
    def make(node):
        return {"point": Point(STARTS[node]), "name": "a point"}

    options = dict(train=np.ones(8, "f"), nodes=4, batch_size=8, steps=1, lift="simulate")
    result = jaxdec.fit(
        jaxdec.each_node(make),
        lambda model, batch: loss(model["point"], batch),
        optimizer=SGD,
        local_steps=local_steps,
        verbose=False,
        **options,
    )
    state = result.optimizer_state(2)
    state = state.inner if local_steps else state
    np.testing.assert_allclose(jax.tree.leaves(state[0].trace["point"]), STARTS[2:3] - 1, 1e-6)


@pytest.mark.slow
def test_asynchronous_workers_and_comparisons_start_from_them_too():
    fields = dict(engine="async", topology="complete_bipartite", optimizer=optax.sgd(0.0))
    np.testing.assert_allclose(fit(**fields).model.value[...], STARTS.mean(0), 1e-5)
    model = jaxdec.each_node(lambda node: Point(STARTS[node]))
    options = dict(train=np.ones(8, "f"), optimizer=SGD, nodes=4, batch_size=8, steps=3, seeds=2)
    variants = {"ring": dict(topology="ring", lift="simulate")}
    for result in jaxdec.compare(model, loss, variants=variants, **options).results["ring"]:
        np.testing.assert_allclose(result.node(3).value[...], by_numpy()[0][3], 1e-5)
        np.testing.assert_allclose(
            *jax.tree.leaves(result.optimizer_state(3)), by_numpy()[1][3], 1e-5
        )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (dict(make=lambda node: Point(np.ones(1 + node, "f"))), "node 1 .* shapes"),
        (dict(make=lambda node: Point(STARTS[0], 1.0 + node // 3)), "node 3 .* what it computes"),
        (dict(algorithm="allreduce"), "would never agree"),
        (dict(local_steps=2, outer="sparseloco", topology="complete"), "would never agree"),
    ],
)
def test_what_would_be_wrong_is_refused(options, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        fit(workdir=tmp_path / "run", **options)
    assert not (tmp_path / "run").exists()


def test_frozen_parameters_must_be_equal():
    model = jaxdec.each_node(lambda node: {"w": STARTS[node], "b": STARTS[node // 2]})
    with pytest.raises(ConfigError, match=r"node 2 .* frozen"):
        jaxdec.fit(
            model,
            lambda model, x: model["w"] @ model["b"],
            train=np.ones(128, "f"),
            trainable={"w": True, "b": False},
            nodes=4,
        )


def test_a_state_that_is_not_held_names_the_remedy(monkeypatch):
    monkeypatch.setattr(optimizer_states, "MAX_BYTES", 8)
    result = fit()
    with pytest.raises(ConfigError, match=r"too large .* pass a workdir"):
        result.optimizer_state(0)
    with pytest.raises(ConfigError, match="it is a copy"):
        pickle.loads(pickle.dumps(result)).optimizer_state(0)


def test_a_bundled_dataset_is_split_by_its_labels():
    def distance(mean, batch):
        return (mean - batch["labels"].mean()) ** 2 / 2

    options = dict(optimizer=optax.sgd(1.0), nodes=2, topology="isolated", steps=1, lift="simulate")
    train = jaxdec.data.load("digits").train
    result = jaxdec.fit(
        np.zeros((), "f"), distance, train=train, data={"partition": "by_class"}, **options
    )
    assert [result.node(0), result.node(1)] == pytest.approx([2, 7], abs=0.5)
