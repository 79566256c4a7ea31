"""Where the loss reports a "weight", gossip minimizes the same loss as all-reduce."""

import itertools
import json
import signal

import hypothesis
import numpy as np
import optax
import pytest
from hypothesis import strategies as st

import jaxdec
from jaxdec.errors import ConfigError, TrainingInterruptedError
from jaxdec.run import loss_weights
from jaxdec.trainer import arguments
from jaxdec.trainer.experiment import Experiment
from tests.support.seeds import first_seed

COUNTS, TARGETS, RATE = np.float32([1, 6, 2, 3]), np.float32([1, 0, -2, 4]), 0.1


def loss(w, batch):
    return batch["n"] @ (w - batch["y"]) ** 2 / batch["n"].sum() / 2, {"weight": batch["n"].sum()}


def rows(node, count=2):
    return {"n": COUNTS[[node] * count], "y": TARGETS[[node] * count]}


def options(**fields):
    usual = {"train": jaxdec.each_node(rows), "optimizer": optax.sgd(RATE), "topology": "ring"}
    return usual | {"nodes": 4, "batch_size": 8, "steps": 4} | fields


def fit(**fields):
    return jaxdec.fit(np.zeros((), "f"), loss, verbose=False, **options(**fields))


def weights_of(**fields):
    run = arguments.parse(np.zeros((), "f"), loss, **options(**fields)).build()
    return run.settings.loss_weights


def reference(masses, targets):
    """Returns the models after SGD on a ring, given each step's targets."""
    W = sum(np.roll(np.eye(4), shift, 0) for shift in (-1, 1)) / 3
    W *= np.minimum(1, masses / masses[:, None])
    W += np.diag(1 - W.sum(1))
    x = np.zeros(4)
    for y in targets:
        x = W @ x - RATE * (x - y)
    return x


def models(result):
    return [result.node(i) for i in range(4)]


@pytest.mark.slow
@pytest.mark.weekly("accumulated")
@pytest.mark.parametrize(
    "fields",
    [{"lift": "mesh"}, {"lift": "simulate", "accumulate": 2}],
    ids=["mesh", "accumulated"],
)
def test_iterators_lose_no_batch_and_the_logged_loss_counts_each_weight_once(fields):
    def batches(node):
        batch = rows(node)
        for _ in itertools.count():
            yield batch
            batch["y"] += 1

    train = jaxdec.each_node(list(map(batches, range(4))).__getitem__)
    result = fit(train=train, log_every=1, **fields)
    expected = reference(COUNTS, [TARGETS + step for step in range(4)])
    np.testing.assert_allclose(models(result), expected, atol=1e-6)
    first = np.average(TARGETS**2 / 2, weights=COUNTS)
    assert result.history["train/loss"][1] == pytest.approx(first)


@pytest.mark.slow
def test_a_resumed_run_keeps_the_saved_weights(tmp_path, monkeypatch):
    def preempt(progress):
        signal.raise_signal(signal.SIGTERM)

    with pytest.raises(TrainingInterruptedError):
        fit(workdir=tmp_path, eval_every=1, callbacks=[preempt])
    saved = json.loads((tmp_path / loss_weights.FILE).read_text())
    np.testing.assert_allclose(saved["weights"], COUNTS / COUNTS.mean())
    monkeypatch.delattr(loss_weights, "_measure_weights")
    result = fit(workdir=tmp_path, eval_every=1)
    np.testing.assert_allclose(models(result), reference(COUNTS, [TARGETS] * 4), atol=1e-6)


def test_sampling_noise_is_no_difference():
    def load(node):
        return {
            "n": np.random.default_rng(node).exponential(size=999).astype("f"),
            "y": np.ones(999, "f"),
        }

    assert weights_of(train=jaxdec.each_node(load)) == ()


@pytest.mark.parametrize(
    "fields",
    [{"wire_dtype": "int2"}, {"engine": "async"}, {"algorithm": "allreduce"}],
    ids=str,
)
def test_runs_that_cannot_or_need_not_weight_their_mixing_are_built_without(fields):
    assert weights_of(**fields) == ()


def test_equal_label_counts_of_a_built_in_task_change_nothing():
    config = jaxdec.default_config()
    config.update(nodes=4, data={"partition": "by_class"})
    assert not Experiment(config).build().settings.has_masses


def test_a_study_refuses_to_compare_different_losses():
    variants = {"all-reduce": {"algorithm": "allreduce"}, "int2": {"wire_dtype": "int2"}}
    with pytest.raises(ConfigError, match=r"variant 'int2'.*\"weight\".*all-reduce"):
        jaxdec.compare(np.zeros((), "f"), loss, variants=variants, seeds=1, **options())


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [pytest.param(first_seed() + i, marks=pytest.mark.weekly if i else ()) for i in range(8)],
)
def test_gossip_and_all_reduce_approach_the_optimum_of_drawn_weights(seed):
    @hypothesis.seed(seed)
    @hypothesis.settings(max_examples=2, deadline=None, phases=[hypothesis.Phase.generate])
    @hypothesis.given(
        counts=st.lists(st.integers(1, 9), min_size=4, max_size=4, unique=True),
        sizes=st.lists(st.sampled_from([2, 4]), min_size=4, max_size=4),
        weight_nodes=st.sampled_from(["equal", "examples"]),
        method=st.sampled_from(
            [
                {"topology": "ring"},
                {"topology": "one_peer_exponential"},
                {"topology": "complete", "local_steps": 2, "outer": "fedavg"},
            ]
        ),
    )
    def check(counts, sizes, weight_nodes, method):
        own = [rows(i, sizes[i]) | {"n": np.full(sizes[i], counts[i], "f")} for i in range(4)]
        masses = np.multiply(counts, sizes if weight_nodes == "examples" else 1)
        fields = {"train": jaxdec.each_node(own.__getitem__), "weight_nodes": weight_nodes}
        fields |= {"optimizer": optax.sgd(0.005), "steps": 1200, "lift": "simulate"}
        for each in (method, {"algorithm": "allreduce"}):
            found = fit(**fields, **each).model
            assert found == pytest.approx(np.average(TARGETS, weights=masses), abs=0.06)

    check()
