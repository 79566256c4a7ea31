"""`fit` and `compare` train a user's model on the virtual clock."""

import functools
import os
import shutil
import signal

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError, TrainingInterruptedError
from jaxdec.studies import workdirs
from jaxdec.studies.comparison import Comparison
from jaxdec.trainer.trainer import simulate

X = np.random.default_rng(0).normal(size=256).astype(np.float32)
MODEL, OTHER = np.array(3, np.float32), np.array(-5, np.float32)
PLAIN = dict(train=X, test=X, optimizer=optax.sgd(0.1), topology="ring", nodes=4, verbose=False)
PLAIN |= dict(batch_size=64, steps=12, log_every=3, eval_every=4)
SLOW = dict(clock={"seconds": 0.5}, asynchronous={"slow_factor": 10.0})
FAILING = {"name": "ring", "drop_probability": 0.3}
OWN_GRAPH = {"name": "from_matrices", "matrices": np.full((4, 4), 0.25)}
LAZY_TREE = {"name": "chain", "lazy": True}
METHODS = ["ad_psgd", "parameter_server", "dpsgd", "allreduce"]


def loss(model, x):
    return ((model - x) ** 2).mean()


def fit(**fields):
    return jaxdec.fit(MODEL, loss, **PLAIN | fields)


@pytest.mark.slow
def test_a_study_of_a_straggler_is_one_call_and_repeats(tmp_path):
    variants = {"AD-PSGD": dict(engine="async"), "D-PSGD": {}, "all": dict(algorithm="allreduce")}
    fields = PLAIN | SLOW | dict(nodes=64, seeds=1, variants=variants)
    study, again = (jaxdec.compare(MODEL, loss, **fields, workdir=x) for x in (None, tmp_path))
    for name in variants:
        np.testing.assert_equal(study.results[name][0].history, again.results[name][0].history)
    # The asynchronous run ends with the straggler's second gradient.
    ends = pytest.approx([10, 60, 60], rel=0.01)
    assert [row["virtual_seconds"] for row in study.table] == ends
    for each in (study, Comparison(workdirs.read([tmp_path]))):
        [axes] = each.plot().axes
        assert [line.get_xdata()[-1] for line in axes.lines] == ends
        assert axes.get_xlabel() == "virtual seconds"
    with pytest.raises(ConfigError, match=r"link='1Gbit/s' .* cannot apply"):
        study.plot("seconds", link="1Gbit/s")


@pytest.mark.slow
def test_workdirs_of_simulate_are_plotted_against_their_time(tmp_path):
    config = jaxdec.default_config()
    config.update(nodes=2, steps=4, clock={"method": "dpsgd", "preset": "slow_worker_10x"})
    config.algorithm.name = "dsgd"
    simulate(config, tmp_path)
    [line] = Comparison(workdirs.read([tmp_path])).plot("seconds").axes[0].lines
    assert line.get_xdata() == pytest.approx([4.0], rel=1e-3)


@pytest.mark.parametrize("method", ["dpsgd", "allreduce"])
def test_the_mean_model_of_a_synchronous_method_follows_gradient_descent(method):
    result = fit(clock={"method": method}, batch_size=len(X))
    assert result.model == pytest.approx(X.mean() + (MODEL - X.mean()) * 0.8**12, rel=1e-5)
    assert (result.summary["consensus_distance"] == 0) == (method == "allreduce")
    assert result.summary["steps_per_second"] == pytest.approx(10, rel=0.01)


@pytest.mark.slow
def test_all_data_counts_beside_a_straggler():
    """Each use of example i adds 1 to entry i of the mean model."""
    fields = PLAIN | SLOW | dict(engine="async", optimizer=optax.sgd(4.0), test=None)
    fields |= dict(train=np.eye(16, dtype=np.float32), batch_size=4, steps=120, eval_every=120)
    result = jaxdec.fit(np.zeros(16, np.float32), lambda w, x: -(x @ w).sum(), **fields)
    assert result.model.mean() == pytest.approx(30, rel=1e-4)
    assert result.model.min() > 20
    sent = 2 * result.summary["exchanges"] * result.model.nbytes
    assert result.summary["bytes_sent_per_node"] == pytest.approx(sent / 4)
    expected = np.array([1, 10, 10, 10]) / 31
    assert result.summary["gradient_share_workers"] == pytest.approx(expected, abs=0.003)
    with pytest.warns(UserWarning, match="shares of the gradients"):
        fit(**SLOW, engine="async", train=jaxdec.each_node(lambda node: X))


@pytest.mark.slow
@pytest.mark.weekly("allreduce", "parameter_server")
@pytest.mark.parametrize("method", METHODS)
def test_a_restored_run_is_interrupted_and_resumes_to_the_bit(method, tmp_path):
    def terminate(progress):
        os.kill(os.getpid(), signal.SIGTERM)

    fields = SLOW | dict(clock={"method": method, "spread": 0.3})
    source = fit(**fields, workdir=tmp_path / "source", callbacks=[lambda progress: True])
    assert source.summary["steps"] == 4
    fields |= dict(restore=tmp_path / "source", log_every=5)
    with pytest.raises(TrainingInterruptedError):
        fit(**fields, workdir=tmp_path / "run", callbacks=[terminate])
    resumed, whole = fit(**fields, workdir=tmp_path / "run"), fit(**fields)
    np.testing.assert_equal([resumed.history, resumed.summary], [whole.history, whole.summary])
    assert whole.history["train/loss"][5] < source.history["train/loss"][3]
    assert jaxdec.load(tmp_path / "run", MODEL).node(3) == whole.node(3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (dict(asynchronous={"slow_factor": 10.0}), "ignores asynchronous.slow_factor=10.0.*clock="),
        (dict(asynchronous={"mode": "strict"}, clock={}), "'dpsgd' ignores asynchronous.mode"),
        (dict(clock={"enabled": False, "seconds": 1.0}), "'spmd' ignores clock.seconds=1.0"),
        (dict(engine="async", lift="mesh"), "'async' ignores lift='mesh'"),
        (dict(algorithm="allreduce", topology=FAILING), "all-reduce ignores topology.drop_prob"),
    ],
)
def test_a_setting_that_is_safe_to_ignore_is_named(fields, message):
    with pytest.warns(UserWarning, match=message):
        fit(**fields)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (dict(engine="async", topology=FAILING), "'async' ignores topology.drop_probability=0.3"),
        (dict(topology=OWN_GRAPH | {"seed": 1}), "own graph ignores topology.seed"),
        (dict(optimizer="relay_sgd", topology=LAZY_TREE), "relay_sgd ignores topology.lazy"),
        (dict(local_steps=3, algorithm={"order": "atc"}), "local steps ignores algorithm.order"),
        (dict(optimizer=lambda _: optax.sgd(0.1), algorithm={"order": "atc"}), "own algorithm ig"),
    ],
)
def test_a_setting_that_would_be_lost_is_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        fit(**fields)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* ignores topology.lazy")
def test_a_shared_setting_needs_only_one_variant_that_reads_it():
    shared = PLAIN | dict(topology={"name": "ring", "lazy": True}, clock={}, steps=2, seeds=1)
    variants = {"AD-PSGD": dict(engine="async")}
    with pytest.raises(ConfigError, match=r"variant 'AD-PSGD': .* ignores topology.lazy"):
        jaxdec.compare(MODEL, loss, variants=variants, **shared)
    assert (
        len(jaxdec.compare(MODEL, loss, variants=variants | {"D-PSGD": {}}, **shared).results) == 2
    )


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (dict(clock="slow"), "clock='slow' must be a dict"),
        (dict(clock={"method": "adpsgd"}), "did you mean ad_psgd"),
        (dict(clock={"timing_only": True}), "timing_only=True cannot be combined"),
        (dict(asynchronous={"slow_factor": 0.0}), "slow_factor=0.0 must be 1 or more"),
        (dict(local_steps=4), "local_steps=4 is not supported"),
        (dict(participation=0.5), "participation=0.5 cannot be combined"),
        (dict(topology=lambda step: np.eye(4)), "a function as topology"),
        (dict(clock={"method": "parameter_server"}, train=iter([X[:64]] * 99)), "iterator"),
    ],
)
def test_what_the_clock_cannot_time_is_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        fit(**{"clock": {}} | fields)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dpsgd", "ad_psgd"])
def test_a_restored_run_resumes_without_its_source(method, tmp_path):
    def train(**fields):
        usual = dict(
            train=np.arange(8.0), optimizer="dsgd", nodes=2, topology="chain", batch_size=2
        )
        usual |= dict(eval_every=2, check_workdir=False, verbose=False)
        return jaxdec.fit(np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), **usual | fields)

    train(steps=2, workdir=tmp_path / "source", lift="simulate")
    fields = dict(steps=6, restore=tmp_path / "source", clock={"method": method})
    expected = train(**fields)
    with pytest.raises(ZeroDivisionError):
        train(workdir=tmp_path / "run", callbacks=[lambda progress: 1 / 0], **fields)
    (tmp_path / "source").rename(tmp_path / "gone")
    found = train(workdir=tmp_path / "run", **fields)
    assert found.summary["virtual_seconds"] == expected.summary["virtual_seconds"]
    assert found.model == expected.model


def interrupted(folder, method="ad_psgd"):
    """Returns the fields of a simulation that has failed after its checkpoint of step 4."""
    fields = dict(clock={"method": method, "spread": 0.3}, check_workdir=False)
    with pytest.raises(ZeroDivisionError):
        fit(**fields, workdir=folder, callbacks=[lambda progress: 1 / 0])
    return fields


@pytest.mark.slow
@pytest.mark.weekly("parameter_server", "wait_free")
@pytest.mark.parametrize("method", ["ad_psgd", "parameter_server", "wait_free"])
def test_a_script_with_other_initial_weights_resumes_to_the_bit(method, tmp_path):
    fields = interrupted(tmp_path, method)
    resumed, whole = jaxdec.fit(OTHER, loss, **PLAIN | fields, workdir=tmp_path), fit(**fields)
    np.testing.assert_equal([resumed.history, resumed.model], [whole.history, whole.model])


@pytest.mark.slow
def test_a_simulation_goes_on_only_if_it_reaches_its_checkpoint_again(tmp_path):
    fields = interrupted(run := tmp_path / "run")
    refused = functools.partial(pytest.raises, ConfigError, match="saved params.* restore=")
    with refused():
        fit(**fields, workdir=run, train=X[::-1])
    with refused():
        jaxdec.fit(MODEL, lambda w, x: 2 * loss(w, x), **PLAIN | fields, workdir=run)
    assert fit(**fields, train=X[::-1], restore=run).summary["steps"] == 12
    shutil.rmtree(run / "origin")  # Version 0.11 wrote none.
    with refused():
        jaxdec.fit(OTHER, loss, **PLAIN | fields, workdir=run)
    assert fit(**fields, workdir=run).model == fit(**fields).model
