"""A model's test score does not depend on the layout, even if its loss couples examples."""

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import strategies as st

import jaxdec
from jaxdec.run.evaluation import eval_batches, plans
from jaxdec.run.tasks.tracing import make_objective
from jaxdec.trainer import arguments
from tests.support.seeds import first_seed

RNG = np.random.default_rng(0)
DATA = {"x": RNG.normal(size=(75, 3)).astype("f"), "y": (RNG.random(75) < 0.3).astype("f")}
W = np.float32([1, -2, 0.5])

# Functions of the predictions and the labels.
COUPLED = {
    "contrastive": lambda p, y: -jax.nn.log_softmax(jnp.outer(p, p + y)).diagonal().mean(),
    "centered": lambda p, y: ((p - p.mean()) * y).mean(),
    "largest": lambda p, y: p.max(),
    "ranks": lambda p, y: (jnp.argsort(p) * y).mean(),
    "neighbours": lambda p, y: (p * jnp.roll(y, 1)).mean(),
    "shuffled": lambda p, y: (p * y[(np.arange(len(y)) + 1) % len(y)]).mean(),
    "running": lambda p, y: jnp.cumsum(p).mean(),
    "root of the size": lambda p, y: (p / np.sqrt(len(p))).sum() ** 2,
    "shares": lambda p, y: (p * y / y.sum()).sum(),
    "largest so far": lambda p, y: jax.lax.scan(lambda c, x: (jnp.maximum(c, x), 0), 0.0, p)[0],
    "gathered": lambda p, y: jax.nn.logsumexp(jax.lax.all_gather(p, "node", tiled=True)),
}
SEPARABLE = {
    "penalized": lambda p, y: 0.5 * ((p - y) ** 2).mean() + 1e-3 * abs(p).mean(),
    "weighted": lambda p, y: ((p * y).sum() / jnp.maximum(y.sum(), 1), {"weight": y.sum()}),
    "indexed": lambda p, y: jnp.stack([p, -p], 1)[jnp.arange(len(y)), y.astype(int)].mean(),
    "labels": lambda p, y: optax.softmax_cross_entropy_with_integer_labels(
        jnp.stack([p, -p], 1), y.astype(int)
    ).mean(),
    "guarded": lambda p, y: ((p * y / (y.sum() + 1e-8)).sum(), {"weight": y.sum().astype(int)}),
    "scaled": lambda p, y: (p * (1 / len(p))).sum(),
    "scanned": lambda p, y: jax.lax.scan(lambda c, x: (c + x, 0), 0.0, p)[0] / len(p),
    "mapped": lambda p, y: jax.lax.map(jnp.tanh, p).mean(),
    "fixed size": lambda p, y: p.reshape(75).max(),
}


def loss_of(metric):
    return lambda w, batch: metric(batch["x"] @ w, batch["y"])


def evaluate(metric, test, **fields):
    fields = dict(train=DATA, optimizer=optax.sgd(0.0), topology="complete") | fields
    run = arguments.parse(W, loss_of(metric), test=test, **fields).build()
    return run.evaluator.create()(*run.program.initial_model())


def plain_loop(metric, data, rows):
    order = np.random.RandomState(1).permutation(len(data["y"]))
    if metric is COUPLED["neighbours"]:  # It takes rows by their position, so they stay in order.
        order.sort()

    def of_batch(first):
        x, y = (data[name][np.sort(order[first : first + rows])] for name in "xy")
        return jax.vmap(metric, axis_name="node")((x @ W)[None], y[None])[0], len(y)

    scores, sizes = zip(*map(of_batch, range(0, len(data["y"]), rows)), strict=True)
    return np.average(scores, weights=sizes)


@pytest.mark.filterwarnings("ignore:the model or loss uses axis_name")
@pytest.mark.parametrize("name", COUPLED | SEPARABLE)
def test_a_score_is_that_of_all_rows_and_the_training_log_needs_no_sums(name):
    metric = (COUPLED | SEPARABLE)[name]
    found = evaluate(metric, DATA, nodes=1, batch_size=75, eval_batch=16)
    expected = plain_loop(lambda p, y: jax.tree.leaves(metric(p, y))[0], DATA, 75)
    np.testing.assert_allclose(found["eval/loss"], expected, rtol=1e-4, atol=1e-6)
    assert "eval/loss_is_estimate" not in found
    assert make_objective(W, loss_of(metric), DATA).pooling is None


@pytest.mark.slow
@pytest.mark.weekly("*-1", "*-2", "*-3")
@pytest.mark.filterwarnings("ignore:the model or loss uses axis_name")
@pytest.mark.parametrize("draw", range(4))
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_drawn_layout_estimates_as_a_plain_loop(lift, draw, monkeypatch):
    monkeypatch.setattr(eval_batches, "SMALL_BYTES", 1)  # The model counts as a large one.
    monkeypatch.setattr(plans, "MOST_BYTES", 0)

    @hypothesis.seed(first_seed() + draw)
    @hypothesis.settings(
        max_examples=3, deadline=None, database=None, phases=[hypothesis.Phase.generate]
    )
    @hypothesis.given(
        name=st.sampled_from(list(COUPLED)),
        nodes=st.sampled_from([16, 4, 1]),
        devices=st.sampled_from([2, 1] if lift == "mesh" else [1]),
        accumulate=st.sampled_from([2, 1]),
        eval_batch=st.sampled_from([None, 20]),
    )
    def check(name, nodes, devices, accumulate, eval_batch):
        mesh = {} if nodes == 16 else {"data": devices}  # Sixteen nodes share the devices.
        layout = dict(nodes=nodes, lift=lift, mesh=mesh, accumulate=accumulate)
        found = evaluate(COUPLED[name], DATA, batch_size=32, eval_batch=eval_batch, **layout)
        expected = plain_loop(COUPLED[name], DATA, eval_batch or 32)
        for metric in ("eval/loss", "eval/loss_nodes"):
            np.testing.assert_allclose(found[metric], expected, rtol=1e-4, atol=1e-6)

    check()


@pytest.mark.filterwarnings("ignore:the model or loss uses axis_name")
def test_a_node_does_not_gather_the_test_batches_of_others():
    found = evaluate(COUPLED["gathered"], DATA, nodes=2)
    expected = plain_loop(COUPLED["gathered"], DATA, 75)
    np.testing.assert_allclose(found["eval/loss_nodes"], expected, rtol=1e-5)


def test_an_own_test_set_is_cut_only_at_eval_batch(monkeypatch):
    monkeypatch.setattr(plans, "MOST_BYTES", 0)
    own = [jax.tree.map(lambda x, n=n: x[:n], DATA) for n in (15, 35)]
    found = evaluate(COUPLED["ranks"], jaxdec.each_node(own.__getitem__), nodes=2, eval_batch=20)
    expected = [plain_loop(COUPLED["ranks"], each, 20) for each in own]
    np.testing.assert_allclose(found["eval/loss_nodes"], expected, rtol=1e-5)


def test_a_loss_that_pairs_neighbours_keeps_them_together(monkeypatch):
    monkeypatch.setattr(plans, "MOST_BYTES", 0)

    def difference(p, y):
        return jnp.diff(y.reshape(-1, 2)).max()

    test = {"x": np.zeros((100, 3), "f"), "y": np.arange(100, dtype="f")}
    assert evaluate(difference, test, nodes=2, eval_batch=20)["eval/loss"] == 1


def test_eval_examples_is_one_random_subset_for_all_seeds():
    test = {"x": np.zeros((3000, 3), "f"), "y": np.float32(np.arange(3000) % 3 == 0)}
    first, second = (
        evaluate(lambda p, y: y.mean(), test, nodes=2, eval_examples=500, seed=seed)["eval/loss"]
        for seed in (0, 1)
    )
    assert first == second == pytest.approx(1 / 3, abs=0.06)


def test_fit_logs_the_scores_of_the_final_model():
    fields = dict(train=DATA, optimizer=optax.sgd(0.1), nodes=2, steps=1, verbose=False)
    result = jaxdec.fit(W, loss_of(COUPLED["largest"]), scores=lambda w: {"sum": w.sum()}, **fields)
    assert result.summary["eval/sum"] == pytest.approx(result.model.sum())
