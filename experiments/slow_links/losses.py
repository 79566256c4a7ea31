"""Tunes each method on simulated nodes, and records its loss curves in results.jsonl.

Run: python -m experiments.slow_links.losses   (after jaxdec data prepare stdlib)
"""

import dataclasses
import functools
import itertools
import pathlib
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

from configs import slow_links
from experiments.study import read_lines, write_lines
from jaxdec import algorithms, data, nodes
from jaxdec.training import batched
from jaxdec.training.build import Run, build
from jaxdec.training.run_context import keep_compiled
from jaxdec.training.state import AXES
from jaxdec.training.step import make_node_step

HERE = pathlib.Path(__file__).parent
FIRST_RATE, SEEDS, EVALUATIONS = 0.0025, (1, 2, 3), 6
OUTER = ((0.7, 0.75), (0.7, 0.4), (1.0, 0.0))  # the outer learning rate and momentum
EVERY_STEP = {"local_steps": None, "outer.delay": 0, "outer.momentum": None}
ALL_REDUCE = EVERY_STEP | {
    "algorithm.name": "allreduce",
    "algorithm.optimizer": "adamw",
    "wire_dtype": None,
}
METHODS: dict[str, dict[str, Any]] = {
    "local gossip": {},
    "DiLoCo": {"topology.name": "complete", "outer.delay": 0, "wire_dtype": None},
    "all-reduce": ALL_REDUCE,
    "all-reduce, batch × 4": ALL_REDUCE | {"batch_size": 64, "steps": 180},
    "gossip": EVERY_STEP,
}


def config_of(method: str, **overrides: Any) -> ConfigDict:
    config = slow_links.get_config()
    config.update_from_flattened_dict(METHODS[method] | overrides)
    return config


def trainer(first: Run) -> Callable[[Run, tuple[float, ...]], list[float]]:
    """Returns a function from a run and its (rate, *outer) to the loss curve of the mean model.

    The hyperparameters are traced, so all runs of a method share their executables.
    """

    def node_step(state: Any, batch: Any, values: jax.Array, *, phase: int) -> Any:
        rate, *outer = values
        algorithm = first.algorithm
        if outer:
            sgd = optax.sgd(*outer, nesterov=True)
            algorithm = dataclasses.replace(
                algorithm, own_outer=lambda gossip: algorithms.decentralize(sgd, gossip, "atc")
            )
        tx = batched.builtin_at_rate(dataclasses.replace(first, algorithm=algorithm))(rate)
        step = make_node_step(first.objective, tx, extra_args=algorithm.extra_args)
        return step(state, batch, first.model.frozen, phase=phase)[0]

    step_all = nodes.simulate(node_step, (AXES, 0, None), AXES, vmapped=True)

    @jax.jit
    def loss_of_mean(params: Any, batch: Any) -> jax.Array:
        mean, model = jax.tree.map(lambda x: x.mean(0), params), first.model
        return first.task.loss(
            model.bind(mean, model.statistics, model.frozen), batch, None, False
        )[0]

    def train(run: Run, values: tuple[float, ...]) -> list[float]:
        test = data.EvenlySpaced(run.dataset.test, run.config.eval_examples)
        state, batches, curve = run.initial_state(), run.node_batches(None), []
        for step, phase in zip(range(len(batches)), itertools.cycle(run.phases)):
            state = step_all(state, batches[step], np.float32(values), phase=phase)
            if (step + 1) % (len(batches) // EVALUATIONS) == 0:
                curve.append(float(loss_of_mean(state.params, test.take(np.arange(len(test))))))
        return curve

    return train


def measure(method: str) -> dict[str, Any]:
    """Tunes the outer optimizer, if any, and then the learning rate. Then trains all seeds."""
    tuning = build(config_of(method, **{"data.validation_split": 0.1}))
    train, tried = trainer(tuning), []

    @functools.cache
    def score(values: tuple[float, ...]) -> float:
        tried.append([*values, train(tuning, values)[-1]])
        print(method, tried[-1], flush=True)
        return np.nan_to_num(tried[-1][-1], nan=np.inf)

    outers = OUTER if tuning.settings.sync else [()]
    previous, best = None, min(((FIRST_RATE, *outer) for outer in outers), key=score)
    while best != previous:
        previous, best = best, min(((k * best[0], *best[1:]) for k in (1, 0.5, 2)), key=score)
    fields = ("algorithm.learning_rate", "outer.learning_rate", "outer.momentum")
    return {
        "method": method,
        "tuning": tried,
        "best": dict(zip(fields, best, strict=False)),
        "curves": [train(build(config_of(method, seed=seed)), best) for seed in SEEDS],
    }


def main() -> None:
    keep_compiled()
    lines = read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    for method in METHODS:
        if all(line["method"] != method for line in lines):
            lines.append(measure(method))
            write_lines(HERE, lines)


if __name__ == "__main__":
    main()
