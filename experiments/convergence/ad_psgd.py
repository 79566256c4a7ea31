"""Runs AD-PSGD for K gradients in total, in simulated time."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from experiments import logistic
from jaxdec import topology as topologies
from jaxdec.engines.asynchronous.replica import NodeModel, Replica
from jaxdec.engines.simulator.ad_psgd import AdPsgd, Cluster
from jaxdec.engines.simulator.clock import GradientTimes, NicQueues
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Link, Network
from jaxdec.topology import pairs as graph

SCALE = 0.3  # γ = SCALE · n / √K: the mean model moves by γ/n
LOOKS = 500  # Evaluations of the mean model per run.


class Setting(NamedTuple):
    """The workers and the data split of one run."""

    workers: int
    by_label: bool = False
    slow_factor: float = 1.0  # The slowdown of worker 0.


SETTINGS = {
    "SGD, one worker": Setting(1),
    "8 workers": Setting(8),
    "8 workers, one 10× slow": Setting(8, slow_factor=10.0),
    "8 workers, by label": Setting(8, by_label=True),
    "32 workers": Setting(32),
}

full = jax.jit(jax.grad(logistic.loss))


@jax.jit
def stepped(grads: jax.Array, opt_state: Any, x: jax.Array, rate: float) -> tuple[jax.Array, Any]:
    """Applies one SGD update."""
    return x - rate * grads, opt_state


def mean_squared_gradient(setting: Setting, total: int, seed: int) -> float:
    """Trains on `total` single-example gradients and returns the mean of ‖∇f(x̄)‖² over the run."""
    n = setting.workers
    features, labels = logistic.examples(n, seed, by_label=setting.by_label)
    everything = features.reshape(-1, features.shape[-1]), labels.reshape(-1)
    rows = np.random.default_rng([seed, n]).integers(features.shape[1], size=total)
    rate = SCALE * n / total**0.5
    taken = itertools.count()

    def gradient(worker: int, model: NodeModel, number: int) -> tuple[Any, jax.Array, Any]:
        row = rows[next(taken)]
        x = features[worker, row : row + 1], labels[worker, row : row + 1]
        return (), full(model.params, *x), ()

    start = NodeModel(jax.numpy.zeros(features.shape[-1]), (), ())
    replicas = [Replica(start, lambda g, state, x, _: stepped(g, state, x, rate)) for _ in range(n)]
    times = GradientTimes(n, Compute(1.0, 0.1), slow_factor=setting.slow_factor, seed=seed)
    asks = graph.pairs(topologies.complete_bipartite(n)).asks if n > 1 else {}
    nics = NicQueues(n, Network(Link(float("inf"), 0.4)))
    cluster = Cluster(n, times, nics, model_bytes=0.0)
    found = []
    for number, _ in enumerate(AdPsgd(cluster, replicas, gradient, total, asks, seed=seed)):
        if number % (total // LOOKS) == 0:
            mean = np.mean([replica.model.params for replica in replicas], axis=0)
            found.append(float(np.sum(np.square(full(mean, *everything)))))
    return float(np.mean(found))


def lines(horizons: Sequence[int], seeds: Sequence[int]) -> Iterator[dict[str, Any]]:
    for name, total, seed in itertools.product(SETTINGS, horizons, seeds):
        found = mean_squared_gradient(SETTINGS[name], total, seed)
        yield {"setting": name, "gradients": total, "seed": seed, "gradient": found}
