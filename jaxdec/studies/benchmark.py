"""`jaxdec.benchmark`, which tunes and trains methods on two fixed problems with non-IID data."""

import dataclasses
import functools
import warnings
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax

from jaxdec import data, errors, models
from jaxdec.data.sources import each_node
from jaxdec.studies import rates, tuning
from jaxdec.studies.comparison import Comparison
from jaxdec.studies.outcome import RATE, Outcome
from jaxdec.studies.training import compare

NODES = 8
TUNING_SEED, SEEDS = 0, (1, 2, 3)
FIRST_RATES, MAX_RATES = (1 / 32, 1 / 16, 1 / 8), 15


def benchmark(problem: str, methods: Mapping[str, Mapping[str, Any]]) -> Comparison:
    """Runs methods on a benchmark problem, with the tuning and seeds of jaxdec's benchmark page.

    Eight simulated nodes train on a ring, unless a method names another topology. Seed 0 selects
    each method's learning rate among powers of two, by the final validation loss. The grid grows
    until the best rate is inside it. The result holds seeds 1 to 3 at that rate.

    Args:
      problem: "least_squares" has full-batch gradients and a different optimum on each node. Its
        "eval/loss" is the relative squared distance from the global optimum. "fashion_mnist" trains
        an MLP on a Dirichlet split with α = 0.1, and needs `jaxdec data prepare fashion_mnist`.
      methods: The methods as {name: arguments of `fit`}, like the variants of `jaxdec.compare`.
        Without an "optimizer" argument, the name must be a built-in or registered algorithm.

    Returns:
      A `Comparison`, whose `tuning` has the validation loss of every rate that was tried.

    Raises:
      ConfigError: The problem is unknown, or an argument of a method is invalid.

    Examples:
      >>> import jaxdec
      >>> study = jaxdec.benchmark("least_squares", {"gradient_tracking": {}})
      >>> study.table[0]["eval/loss"] < 1e-10
      True
    """
    if problem not in PROBLEMS:
        raise errors.ConfigError(f"{problem=} is unknown; {errors.suggestion(problem, PROBLEMS)}")
    if not isinstance(methods, Mapping) or not all(
        isinstance(x, Mapping) for x in methods.values()
    ):
        raise errors.ConfigError(f"{methods=} must be a dict like {{'dsgd': {{}}}}")
    shared = PROBLEMS[problem]()
    shared.update(nodes=NODES, topology="ring", lift="simulate")
    steps, outcomes, results = shared["steps"], {}, {}
    for name, arguments in methods.items():
        variants = {name: {"optimizer": name, **arguments}}
        train = functools.partial(
            compare, **shared, variants=variants, log_every=steps // 10, verbose=False
        )
        tune = functools.partial(train, seeds=[TUNING_SEED], test=None, eval_every=steps)
        tried = _grown_grid(name, tune)
        best = tuning.rows(name, tried)[name].settings[RATE]
        tuned = train(learning_rates=[best], seeds=SEEDS, validation=None, eval_every=steps // 10)
        outcomes[name], results[name] = [*tried, *tuned.outcomes[name]], tuned.results[name]
    return Comparison(outcomes, results)


def _grown_grid(name: str, train: Callable[..., Comparison]) -> list[Outcome]:
    """Returns the tuning runs of a method, at ever more rates until the best lies inside."""
    grid = [FIRST_RATES[1] * 2.0**power for power in range(-MAX_RATES, MAX_RATES + 1)]
    runs: list[Outcome] = []
    more = rates.to_try(grid)
    while more and len(runs) < MAX_RATES:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "the best learning rate|variant .* diverged")
            new = train(learning_rates=more).runs[name]
        runs += [dataclasses.replace(run, only_tunes=True) for run in new]
        runs.sort(key=lambda run: run.settings[RATE])
        row = tuning.rows(name, runs)[name]
        tried = [run.settings[RATE] for run in runs]
        more = rates.to_try(grid, tried, row.settings[RATE], stride=3)
    if row.edges:
        errors.warn(
            f"the best learning rate of {name!r}, {row.best[RATE]:g}, is still at the edge of "
            f"a grid of {len(runs)} rates; check that the method converges"
        )
    return runs


def least_squares() -> dict[str, Any]:
    """Returns the arguments of `compare` for regression with a different optimum on each node."""
    rng, rows, dim = np.random.default_rng(0), 32, 20
    A = rng.normal(size=(NODES, rows, dim))
    b = np.einsum("nrd,nd->nr", A, rng.normal(size=dim) + rng.normal(size=(NODES, dim)))
    pooled = A.reshape(-1, dim), b.ravel()
    optimum = np.linalg.lstsq(*pooled)[0]

    def loss(x: jax.Array, batch: Any) -> tuple[jax.Array, dict[str, jax.Array]]:
        error = ((x - optimum) ** 2).sum() / (optimum**2).sum()
        return ((batch[0] @ x - batch[1]) ** 2).mean() / 2, {"loss": error}

    return {
        "model": lambda key: jax.random.normal(key, (dim,)),
        "loss": loss,
        "train": each_node(lambda node: (A[node], b[node])),
        "validation": pooled,
        "test": pooled,
        "batch_size": rows * NODES,
        "steps": 200,
    }


def fashion_mnist() -> dict[str, Any]:
    """Returns the arguments of `compare` for an MLP on a Dirichlet split of Fashion-MNIST."""
    dataset = data.load("fashion_mnist")

    def loss(model: models.Mlp, batch: Any) -> tuple[jax.Array, dict[str, jax.Array]]:
        logits, labels = model(batch["inputs"]), batch["labels"]
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        return losses.mean(), {"accuracy": (logits.argmax(-1) == labels).mean()}

    return {
        "model": lambda rngs: models.Mlp((28, 28, 1), 10, hidden=(32,), rngs=rngs),
        "loss": loss,
        "train": dataset.train.take(np.arange(55_000)),
        "validation": dataset.train.take(np.arange(55_000, 60_000)),
        "test": dataset.test.take(np.arange(10_000)),
        "data": {"partition": "dirichlet", "alpha": 0.1},
        "schedule": {"name": "cosine", "warmup_steps": 100},
        "batch_size": 16 * NODES,
        "eval_batch": 1000,
        "steps": 1000,
    }


PROBLEMS = {"least_squares": least_squares, "fashion_mnist": fashion_mnist}
