"""Where the loss reports a "weight", gossip minimizes the same loss as all-reduce."""

import dataclasses
import itertools
import json
import signal

import hypothesis
import numpy as np
import optax
import pytest
from hypothesis import strategies as st

import jaxdec
from jaxdec.config.completion import with_overrides
from jaxdec.errors import ConfigError, TrainingInterruptedError
from jaxdec.run import loss_weights
from jaxdec.trainer import arguments
from jaxdec.trainer.experiment import Experiment
from jaxdec.workdir import stored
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


def reference(masses, targets, x=(0, 0, 0, 0)):
    """Returns the models after SGD on a ring, given each step's targets."""
    W = sum(np.roll(np.eye(4), shift, 0) for shift in (-1, 1)) / 3
    W *= np.minimum(1, masses / masses[:, None])
    W += np.diag(1 - W.sum(1))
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


def streams(count_at):
    """Returns iterators of the nodes' usual targets, whose weights `count_at(node, step)` gives."""

    def batches(node):
        for step in itertools.count():
            yield rows(node) | {"n": np.full(2, count_at(node, step), "f")}

    return jaxdec.each_node(batches)


@pytest.mark.parametrize("longest", [20, pytest.param(70, marks=pytest.mark.slow)])
@pytest.mark.parametrize("lift", ["simulate", pytest.param("mesh", marks=pytest.mark.slow)])
def test_fedavg_with_padded_epochs_is_fedavg(longest, lift):
    lengths, rate = longest - np.array([15, 0, 3, 9]), 0.02
    train = streams(lambda node, step: step % longest < lengths[node])
    fields = dict(topology="complete", outer="fedavg", local_steps=longest, lift=lift)
    found = fit(train=train, optimizer=optax.sgd(rate), steps=2 * longest, **fields).model
    expected = 0.0
    for _ in range(2):
        own = TARGETS + (expected - TARGETS) * (1 - rate) ** lengths
        expected = np.average(own, weights=lengths)
    assert found == pytest.approx(expected, abs=1e-5)


def later(node, step):
    return 1 if step < 40 else COUNTS[node]


@pytest.mark.slow
def test_an_iterator_whose_first_batches_are_not_typical_is_revised_and_resumes(tmp_path):
    stops = {50, 100}

    def preempt(progress):
        if progress.step in stops:
            stops.remove(progress.step)
            signal.raise_signal(signal.SIGTERM)

    fields = dict(train=streams(later), steps=140, eval_every=50, log_every=30)
    whole = fit(**fields)
    x = np.zeros(4)
    for seen, steps in (32, 64), (64, 64), (128, 12):
        masses = np.array([sum(later(i, step) for step in range(seen)) for i in range(4)])
        x = reference(masses, [TARGETS] * steps, x)
    np.testing.assert_allclose(models(whole), x, atol=1e-5)
    assert whole.model == pytest.approx(np.average(x, weights=masses), abs=1e-5)
    for _ in range(2):
        with pytest.raises(TrainingInterruptedError):
            fit(workdir=tmp_path, callbacks=[preempt], **fields)
    resumed = fit(workdir=tmp_path, **fields)
    np.testing.assert_array_equal(models(resumed), models(whole))
    assert resumed.history["train/loss"] == whole.history["train/loss"]
    assert resumed.history["bytes_sent_per_node"] == whole.history["bytes_sent_per_node"]
    assert jaxdec.load(tmp_path, np.zeros((), "f")).model == pytest.approx(whole.model)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"topology": "one_peer_exponential", "lift": "mesh"},
        {"topology": lambda step: np.full((4, 4), 0.25)},
        {"topology": "complete", "participation": 0.5, "local_steps": 2, "outer": "fedavg"},
        {"optimizer": lambda gossip: jaxdec.algorithms.decentralize(optax.sgd(0.02), gossip)},
    ],
    ids=["mesh", "function", "absent", "method"],
)
def test_revised_weights_reach_the_mixing_of_other_runs(fields, tmp_path):
    fields = {"optimizer": optax.sgd(0.02), "steps": 260, "workdir": tmp_path} | fields
    result = fit(train=streams(later), **fields)
    masses = 40 + 216 * COUNTS
    np.testing.assert_allclose(stored.latest(tmp_path).weights, masses / masses.mean(), 1e-5)
    if "participation" not in fields:
        assert result.model == pytest.approx(np.average(TARGETS, weights=masses), abs=0.04)


@pytest.mark.slow
def test_evaluating_a_workdir_takes_the_revised_weights(tmp_path):
    fields = options(train=streams(later), steps=70)
    fit(workdir=tmp_path, **fields)
    run = arguments.parse(np.zeros((), "f"), loss, **fields)
    run = dataclasses.replace(run, config=with_overrides(run.config, mode="evaluate"))
    np.testing.assert_allclose(
        run.build(folder=tmp_path).program.masses, stored.latest(tmp_path).weights
    )


@pytest.mark.slow
def test_a_study_revises_the_weights_as_fit_does():
    fields = options(train=streams(later), steps=70)
    study = jaxdec.compare(
        np.zeros((), "f"), loss, variants={"ring": {}}, seeds=2, verbose=False, **fields
    )
    for result in study.results["ring"]:
        assert result.summary["train/loss"] == pytest.approx(fit(**fields).summary["train/loss"])


@pytest.mark.slow
def test_iterators_with_equal_totals_come_to_count_equally(tmp_path):
    train = streams(lambda node, step: 3 if (step // 32 + node) % 2 else 1)
    assert weights_of(train=train, steps=64)
    fit(train=train, steps=70, workdir=tmp_path)
    assert stored.latest(tmp_path).weights is None


def test_iterators_of_one_distribution_keep_their_step():
    train = streams(lambda node, step: np.random.default_rng([node, step]).exponential())
    assert fit(train=train, steps=130).summary["execution"]["rounds"] == "static"


class Loader:
    """Batches that are sorted by their weight."""

    def __init__(self, node):
        self.node = node

    def __len__(self):
        return 60 + 10 * self.node

    def __iter__(self):
        counts = (later(self.node, step) for step in range(len(self)))
        return (rows(self.node) | {"n": np.full(2, n, "f")} for n in counts)


def test_data_with_a_length_is_measured_to_its_end():
    def arrays(node):  # One row in a thousand makes the difference.
        return rows(node, 1000) | {"n": np.float32([1000 * COUNTS[node]] + [1] * 999)}

    of_loaders = np.array([np.mean([x["n"] for x in Loader(node)]) for node in range(4)])
    for load, means in (Loader, of_loaders), (arrays, COUNTS + 0.999):
        found = weights_of(train=jaxdec.each_node(load))
        np.testing.assert_allclose(found, means / means.mean(), 1e-5)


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
