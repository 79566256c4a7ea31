"""Recomputed batch statistics describe the batches, or a warning says that they do not."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jaxdec
from jaxdec.run.evaluation.recalibration import recompute
from jaxdec.tools.export import export

BATCHES = np.random.default_rng(0).normal(5, 2, (4, 16, 3)).astype("f")


@pytest.mark.parametrize("momentum", [0, 0.9, 0.999])
def test_moving_averages_forget_their_start(momentum):
    def update(state, x):
        mean = momentum * state["mean"] + (1 - momentum) * x.mean(0)
        return state | {"mean": mean, "var": state["var"] + 0.01 * (x.var(0) - state["var"])}

    start = dict(mean=jnp.full(3, -70.0), var=jnp.ones(3), fixed=jnp.ones(2))
    found = recompute(update, start, list(BATCHES))
    np.testing.assert_allclose(found["mean"], BATCHES.mean((0, 1)), rtol=1e-4)
    np.testing.assert_allclose(found["var"], BATCHES.var(1).mean(0), rtol=1e-4)
    np.testing.assert_array_equal(found["fixed"], 1)


@pytest.mark.parametrize("dtype", ["int32", "float32"])
def test_averages_with_a_counter_are_continued_with_a_warning(dtype):
    def update(state, x):
        return 0.9 * state[0] + 0.1 * x.mean(), state[1] + 1

    with pytest.warns(UserWarning, match=r"recalibrate_batches=4 keeps 66% .* at least 29"):
        mean, count = recompute(update, (jnp.zeros(()), jnp.zeros((), dtype)), list(BATCHES))
    assert count == 4
    np.testing.assert_allclose(mean, BATCHES.mean((1, 2)) @ [0.0729, 0.081, 0.09, 0.1], rtol=1e-5)


def test_a_decaying_maximum_is_not_taken_for_an_average():
    found = recompute(lambda top, x: jnp.maximum(0.25 * top, x.max()), jnp.ones(()), list(BATCHES))
    assert found == BATCHES[-1].max()


@pytest.mark.slow
def test_the_mean_model_is_recalibrated_if_nodes_are_absent():
    x, norm = BATCHES.reshape(-1, 3), nnx.BatchNorm(3, rngs=nnx.Rngs(0))
    fields = dict(
        train=x, optimizer=optax.sgd(0.1), nodes=4, batch_size=64, participation=0.25, steps=2
    )
    model = jaxdec.fit(norm, lambda m, x: m(x).mean(), **fields).model
    np.testing.assert_allclose(model.mean[...], x.mean(0), rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_pass_takes_a_microbatch_that_mixes_the_nodes(lift):
    rows = set()

    def loss(model, x, train):
        if train:
            jax.debug.callback(lambda: rows.add(len(x)))
        return model(x).mean()

    fields = dict(nodes=2, batch_size=32, accumulate=4, recalibrate_batches=2, steps=1, lift=lift)
    model = jaxdec.fit(
        nnx.BatchNorm(1, rngs=nnx.Rngs(0)),
        loss,
        train=jaxdec.each_node(lambda node: np.full((16, 1), 2.0 + 6 * node, "f")),
        optimizer=optax.sgd(0.1),
        verbose=False,
        **fields,
    ).model
    jax.effects_barrier()
    assert rows == {4}
    np.testing.assert_allclose([model.mean[0], model.var[0]], [5, 9], rtol=1e-4)


@pytest.mark.slow
def test_the_rows_of_an_iterator_stay_together():
    """Two consecutive rows are a pair, whose difference is 1."""
    pairs = np.array([[0], [1], [10], [11]], "f")
    model = jaxdec.fit(
        nnx.BatchNorm(1, rngs=nnx.Rngs(0)),
        lambda model, x: model(x[1::2] - x[::2]).mean(),
        train=jaxdec.each_node(lambda node: itertools.repeat(pairs + 100 * node)),
        optimizer=optax.sgd(0.1),
        **dict(nodes=2, batch_size=8, recalibrate_batches=2, steps=1, verbose=False),
    ).model
    np.testing.assert_allclose([model.mean[0], model.var[0]], [1, 0], atol=1e-4)


def _centered(pair, x, train):
    """The state is a moving average of w x, and a counter."""
    (w, b), (mean, count) = pair
    center = (w * x).mean() if train else mean
    return (w - 3) ** 2 + b**2, {"center": center}, [0.99 * mean + 0.01 * center, count + 1]


def _stateful():
    return jaxdec.Stateful(
        [np.ones((), "f"), np.ones((), "f")], [np.zeros((), "f"), np.zeros((), "i")]
    )


@pytest.mark.parametrize("has_statistics", [False, True])
def test_an_average_of_the_weights_and_its_counter_stay_as_they_were_trained(has_statistics):
    def loss(pair, x):
        w, old = pair
        new = {"average": old["average"] + (w - old["average"]) / (old["n"] + 1), "n": old["n"] + 1}
        new["moving"] = 0.5 * old["moving"] + 0.5 * w
        if has_statistics:
            new["mean"] = 0.99 * old["mean"] + 0.01 * x.mean()
        return ((w - x) ** 2).mean(), {}, new

    state = dict.fromkeys(["average", "moving", "n"] + ["mean"] * has_statistics, np.zeros((), "f"))
    fields = dict(train=np.full(8, 5, "f"), nodes=2, batch_size=8, steps=4, recalibrate_batches=3)
    model = jaxdec.Stateful(np.zeros((), "f"), state)
    found = jaxdec.fit(model, loss, optimizer=optax.sgd(0.1), verbose=False, **fields).model.state
    w = 5 - 5 * 0.8 ** np.arange(4)
    expected = {"average": w.mean(), "moving": w @ 0.5 ** np.arange(4, 0, -1), "n": 4, "mean": 5}
    assert found == pytest.approx({name: expected[name] for name in state}, 1e-4)


def test_a_schedule_free_model_gets_its_own_statistics_beside_a_counter():
    optimizer = optax.contrib.schedule_free_sgd(0.1)
    fields = dict(train=np.full(8, 5, "f"), nodes=2, batch_size=8, steps=4, verbose=False)
    (w, _), (mean, count) = jaxdec.fit(_stateful(), _centered, optimizer=optimizer, **fields).model
    np.testing.assert_allclose([mean, count], [5 * w, 4], rtol=1e-4)


@pytest.mark.slow
@pytest.mark.weekly("each_node")
@pytest.mark.parametrize("source", ["shared", "each_node"])
def test_the_statistics_of_the_latest_batches_are_scored_loaded_and_exported(source, tmp_path):
    def batches(rows):
        return (np.full(rows, step, "f") for step in itertools.count())

    def fit(**more):
        train = batches(8) if source == "shared" else jaxdec.each_node(lambda _: batches(4))
        fields = dict(test=np.ones(8, "f"), optimizer=optax.sgd(0.1), nodes=2, batch_size=8)
        fields |= dict(steps=7, recalibrate_batches=3, checkpoint_every=2, workdir=tmp_path / "run")
        return jaxdec.fit(_stateful(), _centered, train=train, verbose=False, **fields, **more)

    def fail(model):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):  # The last step is saved, but not evaluated.
        fit(scores=fail)
    result = fit()
    export(tmp_path / "run", tmp_path / "model.safetensors")
    found = [x.model.state[0] for x in (result, fit(), jaxdec.load(tmp_path / "run", _stateful()))]
    found += [result.summary["eval/center"], load_file(tmp_path / "model.safetensors")["state.0"]]
    np.testing.assert_allclose(found, np.mean([4, 5, 6]) * result.model[0][0], rtol=1e-4)
    (w, _), (mean, _) = jaxdec.load(tmp_path / "run/checkpoints/6", _stateful()).model
    np.testing.assert_allclose(mean, np.mean([3, 4, 5]) * w, rtol=1e-4)
    assert len(list((tmp_path / "run").glob("statistics.*"))) == 2
