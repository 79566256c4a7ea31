"""The recipes for Keras 3 in docs/frameworks.md train what Keras's `fit` trains."""

import importlib.util
import re

import jax
import numpy as np
import pytest

import jaxdec
from tests import ROOT
from tests.support.cluster import require

pytestmark = [
    pytest.mark.weekly(reason="it needs Keras, which no other test does"),
    pytest.mark.release,
]

PAGE = (ROOT / "docs" / "frameworks.md").read_text()
WITH_FIT, OWN_LOOP = re.findall(r"(?s)```py\n(.*?)```", PAGE)


@pytest.fixture
def keras(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    require(importlib.util.find_spec("keras"), "this test needs Keras; run make test-release")
    with jax.numpy_rank_promotion("allow"):
        yield importlib.import_module("keras")


def test_both_recipes_match_the_fit_of_keras(keras):
    """All nodes get the same examples, on which gossip changes nothing."""
    setup, training = WITH_FIT.split("pair = ")
    keras.utils.set_random_seed(0)
    exec(setup, names := {})
    model, (x, y) = names["model"], (names[name][:16] for name in "xy")
    twin = keras.models.clone_model(model)
    twin.set_weights(model.get_weights())
    names |= {"x": np.tile(x, (4, 1)), "y": np.tile(y, (4, 1))}
    with_fit = f"pair = {training}".replace(
        "(x, y)", "jaxdec.each_node(lambda _: (x[:16], y[:16]))"
    )
    for code, optimizer in (with_fit, keras.optimizers.SGD), (OWN_LOOP, keras.optimizers.Adam):
        exec(code, names)
        twin.compile(optimizer(0.1), "mse")
        twin.fit(x, y, batch_size=16, epochs=50, verbose=0)
        for ours, theirs in zip(model.get_weights(), twin.get_weights(), strict=True):
            np.testing.assert_allclose(ours, theirs, atol=1e-4)
    assert np.linalg.norm(model.get_weights()[0]) == pytest.approx(2, abs=1e-4)  # The constraint.


def test_dropout_differs_by_node_and_seed(keras):
    exec(WITH_FIT, names := {})
    layers = keras.Input([8]), keras.layers.Dropout(0.5), keras.layers.Dense(1)
    names["model"] = model = keras.Sequential(layers)
    variables = model.trainable_variables, model.non_trainable_variables
    pair = jaxdec.Stateful(*jax.tree.map(lambda v: v.value, variables))
    fields = {"train": (np.ones((8, 8), "f"), np.ones((8, 1), "f")), "batch_size": 8, "steps": 1}
    results = [jaxdec.fit(pair, names["loss"], nodes=2, seed=seed, **fields) for seed in (0, 1)]
    assert len({x for each in results for x in each.history["train/loss_nodes"][1]}) == 4
