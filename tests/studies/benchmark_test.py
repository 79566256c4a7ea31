"""`jaxdec.benchmark` tunes a method, and reproduces the benchmark page."""

import numpy as np
import optax
import pytest

import jaxdec
from experiments import study
from experiments.benchmark import run
from jaxdec.data.dataset import ArrayExamples
from jaxdec.errors import ConfigError
from jaxdec.studies import benchmark


@pytest.mark.slow
def test_a_users_optimizer_reproduces_the_published_row_of_the_same_method():
    def own(gossip, rate):
        return jaxdec.algorithms.decentralize(optax.sgd(rate, 0.9), gossip, "atc")

    row = next(line for line in study.read_lines(run.HERE) if line["method"] == "dmsgd")
    found = jaxdec.benchmark(row["problem"], {"own": {"optimizer": own}})
    assert found.table[0]["learning_rate"] == row["rate"] < min(benchmark.FIRST_RATES)
    curves = [list(each.history["eval/loss"].values()) for each in found.results["own"]]
    np.testing.assert_allclose(curves, row["curves"], rtol=1e-3)


def test_every_algorithm_is_on_the_page_with_its_best_rate_inside_the_grid():
    lines = study.read_lines(run.HERE)
    names = {line["method"].partition(",")[0] for line in lines}
    names.add("fedavg")  # With all nodes present, it is local_sgd.
    names |= {"sparseloco", "muon_adamw"}  # The page links to their study.
    assert names == jaxdec.algorithms.table.BUILTIN | jaxdec.algorithms.outer.NAMES.keys()
    assert all(line["tuning"][0][0] < line["rate"] < line["tuning"][-1][0] for line in lines)


@pytest.mark.slow
def test_a_method_that_never_improves_ends_with_a_warning(monkeypatch):
    images = ArrayExamples(
        np.broadcast_to(np.float32(0), (60_000, 28, 28, 1)), np.arange(60_000) % 10
    )
    monkeypatch.setattr(jaxdec.data, "load", lambda _: jaxdec.data.Dataset(images, images, (), 10))
    monkeypatch.setattr(benchmark, "MAX_RATES", 6)
    idle = {"optimizer": "dsgd", "schedule": {"name": "constant", "warmup_steps": 0}, "steps": 2}
    idle["loss"] = lambda model, batch: 0 * model(batch["inputs"]).sum()
    with pytest.warns(UserWarning, match="still at the edge of a grid of 6 rates"):
        jaxdec.benchmark("fashion_mnist", {"idle": idle})


def test_mistakes_are_explained():
    with pytest.raises(ConfigError, match="did you mean least_squares"):
        jaxdec.benchmark("least squares", {"dsgd": {}})
    with pytest.raises(ConfigError, match="must be a dict like"):
        jaxdec.benchmark("least_squares", ["dsgd"])
