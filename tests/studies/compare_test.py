"""`compare` gives the results of separate `fit` calls, and presents them correctly."""

import collections
import functools
import itertools
import os
import signal
import types

import flax.linen as nn
import jax
import numpy as np
import optax
import pytest
import scipy.stats

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.loop import lockstep
from jaxdec.studies import timing, trials, variants, workdirs
from tests.support import runs

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(96, 3)).astype(np.float32)
DATA = {"x": X, "y": X.sum(1)}
SHARED = dict(train=DATA, test=DATA, nodes=4, batch_size=16, steps=12, eval_every=4, log_every=2)
SHARED |= dict(optimizer=optax.sgd(0.1), topology="ring", lift="simulate", verbose=False)
VARIANTS = {"all-reduce": dict(algorithm="allreduce"), "_ring $1 <b>": {}}


def model(key):
    return {"w": jax.random.normal(key, (3,))}


def loss(model, batch, key):
    noise = 0.1 * jax.random.normal(key, batch["y"].shape)
    return ((batch["x"] @ model["w"] - batch["y"] - noise) ** 2).mean()


fit = functools.partial(jaxdec.fit, model=model, loss=loss, **SHARED)
compare = functools.partial(
    jaxdec.compare, model=model, loss=loss, seeds=2, variants={"a": {}}, **SHARED
)


def assert_same(ours, theirs):
    assert ours.history.keys() == theirs.history.keys()
    for name, values in runs.untimed(theirs.history).items():
        assert list(ours.history[name]) == list(values)
        np.testing.assert_allclose([*ours.history[name].values()], [*values.values()], 1e-4, 1e-6)
    jax.tree.map(
        functools.partial(np.testing.assert_allclose, atol=1e-6), ours.params, theirs.params
    )


@pytest.fixture(scope="module", autouse=True)
def one_device():
    """Keeps runs in one batch, which would otherwise be spread over the devices."""
    with jax.default_device(jax.devices()[0]):
        yield


@pytest.fixture(scope="module")
def study():
    return compare(variants=VARIANTS)


@pytest.mark.parametrize("name", VARIANTS)
def test_results_and_table_match_separate_fits(study, name):
    expected = [fit(seed=seed, **VARIANTS[name]) for seed in range(2)]
    for pair in zip(study.results[name], expected, strict=True):
        assert_same(*pair)
    (row,) = (row for row in study.table if row["variant"] == name)
    losses = [result.summary["eval/loss"] for result in expected]
    assert row["eval/loss"] == pytest.approx(np.mean(losses), 1e-4)
    assert row["eval/loss_sem"] == pytest.approx(scipy.stats.sem(losses), 1e-3)
    assert row["bytes_sent_per_node"] == 12 * 12 * (1.5 if name == "all-reduce" else 2)


def test_seeds_share_the_traces_of_an_optimizer_but_not_their_weights_or_rates():
    traced = []

    def optimizer(rate):
        sgd = optax.inject_hyperparams(optax.sgd)(rate)  # Its state holds the rate.

        def init(params):
            traced.extend([rate] * ("kernel" in str(params)))
            return sgd.init(params)

        return optax.GradientTransformation(init, sgd.update)

    def traces(seeds):
        traced.clear()
        study = compare(**by_seed, optimizer=optimizer, learning_rates=[0.1, 0.0, 9.0], seeds=seeds)
        return study, len(traced)

    by_seed = dict(model=FROZEN_BY_SEED["model"], loss=FROZEN_BY_SEED["loss"])
    by_seed |= dict(validation=DATA, test=None)
    study, count = traces(3)
    assert count == traces(1)[1] > 0
    del by_seed["validation"]
    expected = fit(**by_seed | dict(test={"validation": DATA}), optimizer=optimizer(0.1), seed=2)
    assert_same(study.results["a"][2], expected)


FROZEN_BY_SEED = dict(
    model=nn.Dense(1),
    loss=lambda model, batch: ((model(batch["x"])[:, 0] - batch["y"]) ** 2).mean(),
    trainable=lambda path, _: "bias" in path,
)


@pytest.mark.weekly("mesh")
@pytest.mark.parametrize(
    "options",
    [dict(lift="mesh"), dict(vmapped=False), FROZEN_BY_SEED, dict(steps=None, epochs=1)],
    ids=["mesh", "not vmapped", "frozen", "epochs"],
)
def test_other_execution_paths_match_fit(options):
    assert_same(compare(**options).results["a"][1], fit(seed=1, **options))


def test_every_run_gets_all_batches_of_a_generator():
    def batches(count):
        return ({k: v[i : i + 16] for k, v in DATA.items()} for i in range(count))

    found = compare(train=batches(12), test=batches(2)).results["a"][1]
    assert_same(found, fit(train=batches(12), test=batches(2), seed=1))


def scheduled(rate):  # This schedule cannot take a traced rate.
    return optax.sgd(optax.warmup_cosine_decay_schedule(0, rate, 1, 50))


@pytest.mark.weekly("scheduled-best1", "dsgd-best3", "sgd-best0")
@pytest.mark.parametrize(
    ("optimizer", "best"),
    [
        (optax.sgd, dict(optimizer=optax.sgd(0.2))),
        (scheduled, dict(optimizer=scheduled(0.2))),
        ("dsgd", dict(optimizer="dsgd", algorithm={"learning_rate": 0.2})),
        (jaxdec.algorithms.dsgd, dict(optimizer=lambda x: jaxdec.algorithms.dsgd(x, 0.2))),
    ],
)
def test_the_rate_is_chosen_on_validation_data(optimizer, best):
    misleading = DATA | {"y": -DATA["y"]}  # It would select the smallest rate.
    rates = [1e6, 0.2, 1e-3]
    study = compare(optimizer=optimizer, learning_rates=rates, test=misleading, validation=DATA)
    assert (study.table[0]["learning_rate"], study.tuning["a"][1e6]) == (0.2, np.inf)
    assert_same(
        study.results["a"][1], fit(seed=1, test={"": misleading, "validation": DATA}, **best)
    )


def test_without_validation_the_mean_model_chooses_on_all_nodes_training_data(tmp_path):
    """Without gossip, the largest rate gives each node the lowest loss, and the worst mean."""
    scales, optima = np.array([1, 1, 1, 9], "f"), np.array([1, 1, 1, -1], "f")
    options = dict(model=np.zeros((), "f"), loss=lambda w, x: (x[0] * (w - x[1]) ** 2).mean() / 2)
    options["train"] = jaxdec.each_node(lambda i: (scales[[i] * 4], optima[[i] * 4]))
    options |= dict(test=(np.ones(4, "f"),) * 2, topology="isolated", allow_unstable=True, seeds=1)
    with pytest.warns(UserWarning, match="'a', 0.01, is at the edge of the grid; add smaller"):
        study = compare(
            optimizer=optax.sgd, learning_rates=[0.01, 0.1], workdir=tmp_path, **options
        )
    for rate, found in study.tuning["a"].items():
        mean = np.mean(optima * (1 - (1 - rate * scales) ** 12))
        assert found == pytest.approx(np.mean(scales * (mean - optima) ** 2) / 2, 1e-4)
    assert "Tuned on the mean model's training loss. † Edge" in str(study)
    assert str(jaxdec.Comparison(workdirs.read([tmp_path]))) == str(study)


@pytest.mark.weekly("list", "indexable")
@pytest.mark.parametrize("kind", ["arrays", "list", "indexable"])
def test_a_validation_split_replaces_the_test_set_by_the_end_of_train(kind):
    rows = [{name: x[i] for name, x in DATA.items()} for i in range(96)]
    train = {"arrays": DATA, "list": rows, "indexable": collections.UserList(rows)}[kind]
    parts = ({name: x[part] for name, x in DATA.items()} for part in (slice(72), slice(72, 96)))
    expected = fit(**dict(zip(("train", "test"), parts, strict=True)))
    assert_same(fit(train=train, data={"validation_split": 0.25}), expected)
    with pytest.raises(ConfigError, match="cannot divide train, which is an iterator"):
        fit(train=itertools.repeat(DATA), data={"validation_split": 0.25})


@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_diverged_variant_does_not_lose_the_others(lift):
    with pytest.warns(UserWarning, match="variant 'wild' diverged: the .* is not finite"):
        study = compare(
            variants={"wild": dict(optimizer=optax.sgd(1e6)), "a": {}}, lift=lift, seeds=1
        )
    assert study.results["wild"] == [None]
    assert study.results["a"][0].summary["eval/loss"] < 0.2
    assert "1 of 1 diverged" in str(study)
    assert len(study.plot("seconds", link="1Gbit/s").axes[0].lines) == 2


@pytest.mark.weekly("True")
@pytest.mark.parametrize("vmapped", [True, False])
def test_runs_in_one_batch_stop_separately(vmapped):
    def stop(progress):
        return progress.metrics["eval/loss"] < 0.1

    options = dict(callbacks=[stop, jaxdec.KeepBest()], eval_every=1, steps=30, vmapped=vmapped)
    results = compare(seeds=3, **options).results["a"]
    assert len({result.summary["steps"] for result in results}) > 1
    for seed, result in enumerate(results):
        assert_same(result, fit(seed=seed, **options))
        np.testing.assert_array_equal(result.best.model["w"], result.model["w"])


@pytest.mark.usefixtures("interruptible", "single_steps")
def test_it_resumes_and_the_command_reads_it(study, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    steps, step = itertools.count(1), lockstep.Lockstep.advance

    def counted(*arguments):
        if next(steps) == 12 + 5:
            os.kill(os.getpid(), signal.SIGINT)
        return step(*arguments)

    monkeypatch.setattr(lockstep.Lockstep, "advance", counted)
    with pytest.raises(KeyboardInterrupt, match="saved step 5"):
        compare(variants=VARIANTS, workdir="w")
    assert runs.call("compare", "w").stdout.count("2 of 2 unfinished") == 1
    resumed = compare(variants=VARIANTS, workdir="w")
    assert next(steps) == 2 * 12 + 1
    assert resumed.table == study.table
    assert runs.call("compare", "w").stdout == f"{study}\nthe figure is in comparison.png\n"
    assert (tmp_path / "comparison.png").read_bytes().startswith(b"\x89PNG")
    with pytest.raises(ConfigError, match=r"variant 'all-reduce': .* changed: optimizer"):
        compare(variants=VARIANTS, workdir="w", optimizer=optax.sgd(0.2))

    # Plain workdirs are grouped by everything but their seed, including the optimizer.
    fit(algorithm="allreduce", optimizer=optax.sgd(0.2), seed=2, workdir="other")
    done = runs.call("compare", "w/all-reduce", "other", "--x=seconds", "--link=1Gbit/s")
    assert [line.split()[-1] for line in done.stdout.splitlines()[2:-2]] == ["2", "1"]
    assert runs.call("compare", "missing").stderr.startswith("error: missing holds no run")


def test_the_axes_are_steps_bytes_or_predicted_seconds(study):
    def ends(*arguments, **options):
        return [line.get_xdata()[-1] for line in study.plot(*arguments, **options).axes[0].lines]

    assert ends() == [12, 12]
    assert ends("examples") == [192, 192]
    assert ends("bytes") == [216, 288]
    slow = ends("seconds", link="8Mbit/s", compute_seconds=1e-12)
    np.testing.assert_allclose(slow, [216e-6, 288e-6], 1e-3)
    np.testing.assert_allclose(ends("seconds", link="1Gbit/s", compute_seconds=2), 24, 1e-3)
    assert study.plot("seconds", link="1Gbit/s").axes[0].get_xlabel().startswith("predicted")
    for options in (dict(x="rounds"), dict(x="tokens"), dict(y="eval/los"), dict(x="seconds")):
        with pytest.raises(ConfigError, match=f"^{next(iter(options))}="):
            study.plot(**options)


def test_each_point_lies_at_the_bytes_sent_until_then():
    def graph(step):
        return np.full((4, 4), 0.25) if step >= 8 else np.eye(4)

    study = compare(topology=graph, seeds=1)
    sent = study.results["a"][0].history["bytes_sent_per_node"][12]
    assert sent > 0
    assert study.plot("bytes").axes[0].lines[0].get_xdata().tolist() == [0, 0, sent]
    (line,) = study.plot("bytes", "train/loss").axes[0].lines
    assert line.get_xdata().tolist() == [0, 0, 0, 0, sent / 2, sent]


@pytest.mark.parametrize(
    ("passes", "step", "scores"),
    [("step_loop", "step_all", "scores"), (None, "train_steps", "evaluate_batch")],
)
def test_a_grid_compiles_its_step_and_evaluation_once(passes, step, scores, monkeypatch, caplog):
    monkeypatch.setattr(trials, "MAX_RUNS", 2)  # The second batch has only one run.
    grid = dict(optimizer=optax.sgd, learning_rates=[0, 0.1, 9], validation=DATA, test=None)
    with jax.log_compiles():
        study = compare(seeds=1, disable_passes=passes, **grid)
    compiled = [x.message for x in caplog.records if x.message.startswith("Compiling")]
    assert sum(step in message for message in compiled) == 1
    assert sum(f"jit({scores})" in message for message in compiled) == 1
    assert_same(study.results["a"][0], fit(test={"validation": DATA}))


def test_variants_share_the_devices_with_their_frozen_parameters(monkeypatch):
    used, step = set(), lockstep.Lockstep.advance

    def watched(group):
        is_due = step(group)
        used.update(group.stepper.state(0).step.devices())
        return is_due

    monkeypatch.setattr(lockstep.Lockstep, "advance", watched)
    weights = jax.device_put({"w": np.zeros(3, "f"), "b": np.ones(3, "f")}, jax.devices()[0])
    options = dict(model=weights, trainable={"w": True, "b": False})
    options["loss"] = lambda model, batch, key: loss({"w": model["w"] + model["b"] / 2}, batch, key)
    with jax.default_device(None):
        study = compare(variants=VARIANTS, seeds=1, **options)
    assert used == set(jax.devices()[:2])
    assert_same(study.results["_ring $1 <b>"][0], fit(**options))


def test_local_steps_are_tuned_and_timed():
    study = compare(local_steps=3, optimizer=optax.sgd, learning_rates=[0, 0.1, 9], validation=DATA)
    assert_same(
        study.results["a"][1], fit(seed=1, local_steps=3, test={"": DATA, "validation": DATA})
    )
    (line,) = study.plot("seconds", link="8Mbit/s", compute_seconds=1e-5).axes[0].lines
    assert line.get_xdata()[-1] == pytest.approx(12 * 1e-5 + 4 * 24e-6)


def test_legends_are_outside_the_axes_and_show_names_as_typed(study):
    for figure in (study.results["all-reduce"][0].plot(), study.plot()):
        figure.draw_without_rendering()
        (legend,) = figure.legends
        assert not any(legend.get_window_extent().overlaps(axes.bbox) for axes in figure.axes)
    assert [text.get_text() for text in legend.get_texts()] == list(VARIANTS)
    assert "&lt;b&gt;" in study._repr_html_()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (dict(variants={"a": {}, "b": dict(topology="rnig")}), "variant 'b': .*did you mean ring"),
        (dict(variants={"a": "ring"}), "must be a dict of arguments"),
        (dict(variants=[]), "variants=.. must be a dict"),
        (dict(seeds=[1, 1]), "distinct integers"),
        (dict(seed=1), "use compare's seeds"),
        (dict(learning_rates=[0.1]), "optimizer is already built"),
        (dict(learning_rates=0.1), "must list rates"),
    ],
)
def test_mistakes_are_reported_before_any_run(options, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        compare(workdir=tmp_path, **options)
    assert not list(tmp_path.iterdir())


ADAM = {"name": "accumulated_adamw", "window": 2, "learning_rate": 0.05}


@pytest.mark.parametrize(
    ("shared", "own", "expected"),
    [
        (ADAM, {"b2": 0.9}, ADAM | {"b2": 0.9}),
        (ADAM, "dsgd", {"name": "dsgd", "learning_rate": 0.05}),
        (ADAM, "allreduce", {"name": "allreduce", "optimizer": "adamw", "learning_rate": 0.05}),
        ("dsgd", "allreduce", {"name": "allreduce", "momentum": 0.0, "learning_rate": 1e-3}),
        (None, "allreduce", {"name": "allreduce", "optimizer": "adamw", "learning_rate": 1e-3}),
        (ADAM, None, {"name": "decentralized_adamw", "learning_rate": 1e-3}),
    ],
)
def test_a_variant_keeps_the_shared_fields_that_it_does_not_name(shared, own, expected):
    given = SHARED | dict(model=model, loss=loss, validation=None, learning_rates=None)
    given |= dict(optimizer=None, algorithm=shared)
    del given["verbose"]
    variant = variants.Variant(given, dict(algorithm=own, topology={"lazy": True}))
    config = variant.experiment(0, None).config
    assert {k: x for k, x in config.algorithm.items() if x is not None} == expected
    assert (config.topology.name, config.topology.lazy) == ("ring", True)


def test_the_predicted_time_hides_a_delayed_all_reduce_in_int4():
    config = jaxdec.default_config()
    config.update(nodes=4, wire_dtype="int4", algorithm={"name": "allreduce", "delayed": True})
    run = types.SimpleNamespace(config=config, bytes_per_step=0.9e6, messages={})
    assert timing.predict({"a": run}, "1MB/s", 1.0)[0]["a"] == pytest.approx(1.0)
    config.algorithm.delayed = None
    assert timing.predict({"a": run}, "1MB/s", 1.0)[0]["a"] > 1.2
