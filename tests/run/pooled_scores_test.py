"""A function of sums is that of all rows, whatever their order, the batches and the nodes."""

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from hypothesis import strategies as st

import jaxdec
from jaxdec.run.evaluation import plans
from jaxdec.run.tasks import pooled_metrics
from jaxdec.run.tasks.tracing import make_objective
from jaxdec.trainer import arguments
from tests.contrib.peers.conftest import hub  # noqa: F401
from tests.support.seeds import first_seed

RNG = np.random.default_rng(0)
Y = np.arange(960) >= 720  # Sorted by class.
DATA = {"x": (RNG.normal(size=960) + np.where(Y, 0.5, -1.5)).astype("f"), "y": Y}
ONE = np.float32(1)


def exact_metrics(xp, p, y):
    """Returns functions of sums over the rows, in NumPy or in JAX."""
    nll, says = xp.logaddexp(0, xp.where(y, -p, p)), p > 0
    tp, fp, fn = (says & y).sum(), (says & ~y).sum(), (~says & y).sum()
    tn = len(y) - tp - fp - fn
    counts = xp.bincount(2 * y + says, minlength=4, **{"length": 4} if xp is jnp else {})
    matrix = counts.reshape(2, 2)
    return {
        "loss": nll.mean(),
        "perplexity": xp.exp(nll.mean()),
        "rmse": xp.sqrt(((p - y) ** 2).mean()),
        "precision": tp / xp.maximum(tp + fp, 1),
        "macro_f1": (2 * xp.diag(matrix) / xp.maximum(matrix.sum(0) + matrix.sum(1), 1)).mean(),
        "mcc": (tp * tn - fp * fn)
        / xp.sqrt(xp.maximum((tp + fp) * (tp + fn) * (tn + fp) * (tn + fn), 1)),
        "errors": fp + fn,
    }


def estimates(xp, p, y):
    pairs = y[:, None] & ~y[None]
    return {
        "auc": (pairs & (p[:, None] > p[None])).sum() / xp.maximum(pairs.sum(), 1),
        "r2": 1 - ((p - y) ** 2).sum() / xp.maximum(((p - p.mean()) ** 2).sum(), 1e-6),
    }


def loss_with(*kinds):
    def loss(w, batch):
        found = {k: x for f in kinds for k, x in f(jnp, w * batch["x"], batch["y"]).items()}
        return found["loss"], found

    return loss


def reference(data, kind=exact_metrics):
    return kind(np, data["x"].astype(float), data["y"])


def mean_of_batches(parts):
    each = [reference(rows(index), estimates) for index in parts]
    return {k: np.average([x[k] for x in each], weights=list(map(len, parts))) for k in each[0]}


def rows(index):
    return {name: x[index] for name, x in DATA.items()}


def evaluate(loss, test, **fields):
    fields = dict(train=DATA, optimizer=optax.sgd(0.0), batch_size=32, topology="complete") | fields
    run = arguments.parse(ONE, loss, test=test, **fields).build()
    return run.evaluator.create()(*run.program.initial_model())


def assert_close(found, expected, form="eval/{}", **tolerance):
    for name, x in expected.items():
        tolerance = tolerance or dict(rtol=1e-4, atol=1e-6)
        np.testing.assert_allclose(found[form.format(name)], x, err_msg=name, **tolerance)


@pytest.mark.slow
@pytest.mark.weekly("*-1", "*-2", "*-3")
@pytest.mark.parametrize("draw", range(4))
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_no_score_depends_on_the_order_or_the_layout(lift, draw):
    @hypothesis.seed(first_seed() + draw)
    @hypothesis.settings(
        max_examples=4, deadline=None, database=None, phases=[hypothesis.Phase.generate]
    )
    @hypothesis.given(
        order=st.none() | st.integers(0, 99),
        form=st.sampled_from(["arrays", "iterator", "own"]),
        nodes=st.sampled_from([4, 2, 1]),
        accumulate=st.sampled_from([2, 1]),
        eval_batch=st.sampled_from([137, None, 320]),
        is_coupled=st.booleans(),
    )
    def check(order, form, is_coupled, **layout):
        index = np.arange(960) if order is None else np.random.default_rng(order).permutation(960)
        test = {
            "arrays": rows(index),
            "iterator": map(rows, np.array_split(index, 7)),
            "own": jaxdec.each_node(lambda i: rows(np.array_split(index, layout["nodes"])[i])),
        }[form]
        loss = loss_with(exact_metrics, *[estimates] * is_coupled)
        found = evaluate(loss, test, lift=lift, **layout)
        parts = np.array_split(index, {"arrays": 1, "iterator": 7, "own": layout["nodes"]}[form])
        assert ("eval/auc_is_estimate" in found) == (is_coupled and len(parts) > 1)
        for name in ["eval/{}"] + ["eval/{}_nodes"] * (form != "own"):
            assert_close(found, reference(DATA), name)
            if is_coupled:
                assert_close(found, mean_of_batches(parts), name)

    check()


def test_own_test_sets_are_pooled_for_the_mean_model_and_not_for_the_nodes():
    parts = [np.arange(0, 701), np.arange(701, 800), np.arange(800, 960)]
    test = jaxdec.each_node(lambda i: rows(parts[i]) if i < 3 else None)
    found = evaluate(loss_with(exact_metrics, estimates), test, nodes=4, eval_batch=960)
    assert_close(found, reference(DATA) | mean_of_batches(parts))
    assert "eval/auc_is_estimate" in found
    assert_close(
        {k: x[1] for k, x in found.items() if k.endswith("_nodes")},
        reference(rows(parts[1])),
        "eval/{}_nodes",
    )


def test_a_batch_of_one_row_is_pooled_too():
    test = jaxdec.each_node(lambda i: rows(slice(717, 722 + i)))
    found = evaluate(loss_with(exact_metrics), test, nodes=2, eval_batch=2)
    assert_close(found, reference(rows(np.r_[717:722, 717:723])))


@pytest.mark.parametrize("form", ["arrays", "iterator"])
def test_a_ranking_of_a_sorted_test_set_comes_from_random_batches_or_from_those_given(
    form, monkeypatch
):
    monkeypatch.setattr(plans, "MOST_BYTES", 2**12)
    parts = np.split(np.arange(960), 1 if form == "arrays" else 8)
    test = DATA if form == "arrays" else map(rows, parts)
    found = evaluate(loss_with(exact_metrics, estimates), test, nodes=1, eval_batch=120)
    assert_close(found, mean_of_batches(parts), atol=0.03)
    assert_close(found, reference(DATA))
    assert [x for x in found if x.endswith("_is_estimate")] == [
        "eval/auc_is_estimate",
        "eval/r2_is_estimate",
    ]


def fit(loss, model=ONE, nodes=4, **fields):
    """Passes once over the data, of which each node has consecutive rows."""
    parts = np.split(np.arange(960), nodes)
    usual = dict(train=jaxdec.each_node(lambda i: rows(parts[i])), nodes=nodes, topology="complete")
    usual |= dict(optimizer=optax.sgd(0.0), batch_size=32, steps=30, log_every=30, verbose=False)
    return jaxdec.fit(model, loss, **usual | fields)


@pytest.mark.parametrize(
    "fields",
    [
        dict(accumulate=2),
        pytest.param(dict(lift="mesh", mesh={"data": 2}), marks=pytest.mark.slow),
        pytest.param(
            dict(engine="async", nodes=2, clock={"method": "ad_psgd"}), marks=pytest.mark.slow
        ),
        pytest.param(
            dict(engine="peers", nodes=1, local_steps=30, topology={}), marks=pytest.mark.slow
        ),
    ],
    ids=["simulated", "mesh", "ad_psgd", "peers"],
)
def test_the_training_log_pools_microbatches_steps_and_nodes(fields, request, monkeypatch):
    if fields.get("engine") == "peers":
        monkeypatch.setenv("JAXDEC_HUB", request.getfixturevalue("hub").options().hub)
    history = fit(loss_with(exact_metrics), **fields).history
    assert not [name for name in history if "__" in name or "weight" in name]
    found, nodes = {k: x[30] for k, x in history.items()}, fields.get("nodes", 4)
    expected, last = reference(DATA), reference(rows(slice(960 - 960 // nodes, None)))
    expected["errors"] /= 30 * nodes * fields.get("accumulate", 1)  # A count stays one per batch.
    del last["errors"]
    assert_close(found, expected, "train/{}")
    assert_close({k: x[-1] for k, x in found.items() if np.ndim(x)}, last, "train/{}_nodes")


def test_the_training_log_counts_classes_that_most_batches_lack():
    def weighted_f1(xp, x):
        true, said = (xp.floor(k * x)[:, None] % 40 == xp.arange(40)[None] for k in (20, 20.5))
        f1 = 2 * (true & said).sum(0) / xp.maximum(true.sum(0) + said.sum(0), 1)
        return (f1 * true.sum(0)).sum() / len(x)

    # The mean counts of a batch are below 1, where the guard against 0 would change the formula.
    history = fit(lambda w, b: (w * b["x"].mean(), {"f1": weighted_f1(jnp, b["x"])})).history
    assert history["train/f1"][30] == pytest.approx(weighted_f1(np, DATA["x"]), 1e-4)


def test_a_perplexity_follows_the_weighted_loss():
    def loss(w, batch):
        count = batch["y"].sum()
        mean = jnp.where(batch["y"], (w * batch["x"]) ** 2, 0).sum() / count
        return mean, {"perplexity": jnp.exp(mean), "weight": count}

    result = fit(loss, test=DATA, eval_batch=100, accumulate=2, algorithm="allreduce")
    expected = np.exp(np.mean(DATA["x"][Y] ** 2))
    assert result.summary["eval/perplexity"] == pytest.approx(expected, 1e-4)
    assert result.history["train/perplexity"][30] == pytest.approx(expected, 1e-4)


@pytest.mark.slow
def test_metrics_behind_batchnorm_are_pooled_and_do_not_change_the_training():
    def loss(model, batch, reports=True):
        p = model(batch["x"][:, None])[:, 0]
        mse = ((p - batch["y"]) ** 2).mean()
        return mse, {"root": mse**0.5} if reports else {}

    first, second = (
        fit(f, nnx.BatchNorm(1, rngs=nnx.Rngs(0)), optimizer=optax.sgd(0.1))
        for f in (loss, lambda model, batch: loss(model, batch, False))
    )
    assert first.history["train/root"][30] == pytest.approx(first.summary["train/loss"] ** 0.5)
    assert first.model.bias[...] == pytest.approx(second.model.bias[...])


def test_a_function_of_the_loss_is_pooled_even_if_the_batch_size_is_fixed():
    def loss(w, batch):
        mean = ((w * batch["x"].reshape(8)) ** 2).mean()
        return mean, {"perplexity": jnp.exp(mean)}

    history = fit(loss).history
    assert history["train/perplexity"][30] == pytest.approx(np.exp(history["train/loss"][30]), 1e-5)


def test_a_function_of_a_loss_that_couples_examples_is_that_of_the_reported_loss(monkeypatch):
    monkeypatch.setattr(plans, "MOST_BYTES", 0)

    def loss(w, batch):
        mean = (jnp.sort(w * batch["x"]) * batch["y"]).mean()
        return mean, {"perplexity": jnp.exp(mean)}

    found = evaluate(loss, DATA, nodes=1, eval_batch=16)
    assert found["eval/perplexity"] == pytest.approx(np.exp(found["eval/loss"]), 1e-5)


def test_a_loss_with_other_equations_for_some_batches_is_averaged_with_a_warning(monkeypatch):
    monkeypatch.setattr(plans, "MOST_BYTES", 0)

    def loss(w, batch):
        mean = (w * batch["x"]).mean()
        return mean, {"odd": jnp.exp(mean) if len(batch["x"]) > 60 else mean}

    with pytest.warns(UserWarning, match="odd in another way"):
        found = evaluate(loss, DATA, nodes=1, eval_batch=60)
    assert found["eval/odd"] == pytest.approx(found["eval/loss"])


@pytest.mark.parametrize(
    "metric",
    [
        lambda p, y: jnp.exp(jax.jit(jnp.mean)(p * np.ones(len(p), "f"))),
        lambda p, y: jax.nn.relu(p.sum()) / y.sum(),
        lambda p, y: jax.lax.cond(y.sum() > 0, jnp.square, jnp.abs, p.mean()),
        lambda p, y: jnp.exp(jax.lax.scan(lambda c, x: (c + x, 0), 0.0, p)[0] / len(p)),
        lambda p, y: jnp.nanmean(jnp.where(y, p, jnp.nan)),
        lambda p, y: (
            (p.astype("float16") * 500).sum() / (500 * y.astype("float16")).sum()
            if len(p) != 960
            else p.sum() / y.sum()
        ),
    ],
    ids=["jit", "custom_jvp", "cond", "scan", "nanmean", "float16"],
)
def test_sums_are_found_in_other_forms(metric):
    made = make_objective(ONE, lambda w, batch: metric(w * batch["x"], batch["y"]), DATA)
    assert pooled_metrics.find(made, DATA, train=True).names == ("loss",)
    found = evaluate(lambda w, b: metric(w * b["x"], b["y"]), DATA, nodes=1, eval_batch=40)
    assert found["eval/loss"] == pytest.approx(float(metric(DATA["x"], Y)), 1e-3)
