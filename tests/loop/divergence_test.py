"""A run whose state is no longer finite neither saves it nor finishes."""

import functools
import itertools
import re

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import TrainingDivergedError
from jaxdec.loop import divergence
from jaxdec.workdir import stored

WORKERS = {"engine": "async", "topology": "chain"}
ENGINES = {"spmd": {}, "threads": WORKERS, "clock": WORKERS | {"clock": {}}}
ENGINES["peers"] = {"engine": "peers", "local_steps": 2, "delay": 0, "fragments": 1}


@pytest.fixture(autouse=True)
def own_hub(monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", "")  # A peer then starts a hub on loopback.


def fit(optimizer, third=1.0, **fields):
    """All entries of the batches are 1, except in each node's third batch."""

    def load(node):
        return (np.full((2, 2), third if i == 2 else 1, "f") for i in itertools.count())

    usual = dict(train=jaxdec.each_node(load), nodes=2, batch_size=4, steps=6, lift="simulate")
    return jaxdec.fit(
        {"w": np.ones(2, "f")},
        lambda model, batch: sum(((x @ model["w"]) ** 2).mean() for x in jax.tree.leaves(batch)),
        optimizer=optimizer,
        **usual | {"verbose": False, "check_workdir": False} | fields,
    )


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_a_step_that_is_not_skipped_after_all_ends_the_run(engine, tmp_path):
    """The gradient is finite, but its square is not, so Adam would never move again."""
    optimizer = optax.apply_if_finite(optax.adam(0.1), 5)
    with pytest.raises(TrainingDivergedError, match=r"gradient norm .* optimizer's state \(.*nu"):
        fit(optimizer, 1e12, workdir=tmp_path, **ENGINES[engine])
    assert not stored.steps(tmp_path)


def test_the_state_is_checked_at_the_next_log():
    with pytest.raises(TrainingDivergedError, match=r"at step 3, and .* at step 4;"):
        fit(optax.adam(0.1), 1e12, log_every=2)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["spmd", "threads", "clock"])
def test_a_last_update_that_ruins_the_model_is_noticed(engine):
    with pytest.raises(TrainingDivergedError, match=r"a parameter of the model \(params.w\)"):
        fit(optax.sgd(1e30), steps=1, **ENGINES[engine])


def test_a_failing_loader_does_not_cause_a_ruined_checkpoint(tmp_path):
    def batches():
        yield from (np.full((4, 2), x, "f") for x in [1] * 20 + [np.nan])
        raise OSError("the shard is truncated")

    with pytest.raises(TrainingDivergedError, match="at step 21"):
        fit(optax.sgd(0.1), train=batches(), steps=30, checkpoint_every=20, workdir=tmp_path)
    assert list(stored.steps(tmp_path)) == [20]


@pytest.mark.slow
def test_infinite_settings_and_diagnostics_of_an_optimizer_are_allowed():
    unclipped = optax.inject_hyperparams(optax.clip)(np.inf)
    skip = functools.partial(optax.skip_large_updates, max_squared_norm=1e6)
    optimizer = optax.MultiSteps(optax.chain(unclipped, optax.sgd(0.1)), 1, True, skip)
    assert fit(optimizer, 1e12, steps=3).history["skipped_steps"] == {3: 2}


def test_the_column_with_a_missing_value_is_named():
    table = {"height": np.ones((16, 2), "f"), "width": np.ones((16, 2), "f")}
    table["height"][3] = np.nan
    with pytest.raises(TrainingDivergedError, match=r"in that step's batch\['height'\]; earlier"):
        fit("dsgd", train=table)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mask", "first", "second", "remedy"),
    [
        (-np.inf, 1e30, 1, "lower the learning rate"),
        (np.nan, 1, 1e30, "lower the learning rate"),
        (-np.inf, 1, -np.inf, r"that step's batch\['x'\]"),
    ],
)
def test_a_mask_is_not_blamed(mask, first, second, remedy):
    def loss(w, batch):
        return ((w * batch["x"] * ~jax.numpy.isfinite(batch["mask"])) ** 2).mean()

    def failure(values):
        table = {"x": np.float32(values), "mask": np.full(2, mask, "f")}
        with pytest.raises(TrainingDivergedError) as raised:
            jaxdec.fit(np.ones((), "f"), loss, train=table, nodes=1, batch_size=1, steps=2)
        return str(raised.value)

    messages = map(failure, [(first, second), (second, first)])  # The rows are shuffled.
    message = next(x for x in messages if f"at step {2 if first == 1 else 1};" in x)
    assert re.search(f"{remedy}; earlier", message)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "complex64"])
@pytest.mark.parametrize("value", [-3, -np.inf, np.nan])
def test_hosts_and_accelerators_find_the_same_largest_entry(value, dtype):
    x = np.array([[1, 0], [value, 0], [2, 0]]).astype(dtype)
    shards = [(x, None), (x, np.array([True, False, True])), (x, np.zeros(3, bool))]
    for found in [divergence._largest(*x) for x in shards], divergence._largest_on_device(shards):
        np.testing.assert_array_equal(found, [abs(value), 2, 0])
