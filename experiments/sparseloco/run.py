"""Tunes SparseLoCo and DiLoCo alike on a small GPT, and compares them at equal steps.

Run: python -m experiments.sparseloco.run   (after jaxdec data prepare stdlib)
"""

import dataclasses
import functools
import itertools
import pathlib
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from configs import slow_links
from experiments import study
from experiments.sparseloco import codec
from jaxdec import algorithms, data, nodes
from jaxdec.training import batched
from jaxdec.training.build import Run, build
from jaxdec.training.run_context import keep_compiled
from jaxdec.training.state import AXES
from jaxdec.training.step import make_node_step

HERE = pathlib.Path(__file__).parent
SETUP = {
    "model.layers": 2,
    "model.width": 88,
    "steps": 600,
    "local_steps": 15,
    "topology.name": "complete",
    "outer.delay": 0,
    "wire_dtype": None,
    "eval_examples": 1024,
}
TUNING, SEEDS = {"seed": 0, "data.validation_split": 0.1}, (1, 2, 3)
FIELDS = ("algorithm.learning_rate", "outer.learning_rate", "outer.momentum")
TRIALS = 12
# The search starts in the middle of each grid.
RATES = {
    "outer.learning_rate": (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0),
    "algorithm.learning_rate": (7.5e-4, 1.5e-3, 3e-3, 6e-3, 1.2e-2),
}
GRIDS = {
    "sparseloco": RATES | {"outer.momentum": (0.8, 0.9, 0.95, 0.98, 0.995)},
    "diloco": RATES | {"outer.momentum": (0.0, 0.4, 0.6, 0.75, 0.9)},
}


def config_of(method: str, fields: dict[str, Any]) -> ConfigDict:
    config = slow_links.get_config()
    config.update_from_flattened_dict(SETUP | {"outer.name": method} | fields)
    return config


@functools.cache
def trainer(method: str) -> Callable[[Run, np.ndarray], float]:
    """Returns a function that trains a run, and returns the final loss of its mean model.

    The values of `FIELDS` are traced, so that all runs of a method share their executables.
    """
    first = build(config_of(method, {}))

    def node_step(state: Any, batch: Any, values: jax.Array, *, phase: int) -> Any:
        def outer(gossip: Any) -> Any:
            return algorithms.outer.NAMES[method](gossip, values[1], values[2])

        algorithm = dataclasses.replace(first.algorithm, own_outer=outer)
        tx = batched.builtin_at_rate(dataclasses.replace(first, algorithm=algorithm))(values[0])
        step = make_node_step(first.objective, tx, extra_args=algorithm.extra_args)
        return step(state, batch, first.model.frozen, phase=phase)[0]

    step_all = nodes.simulate(node_step, (AXES, 0, None), AXES, vmapped=True)

    @jax.jit
    def loss_of_mean(params: Any, batch: Any) -> jax.Array:
        model = first.model.bind(nodes.mean(params), first.model.statistics, first.model.frozen)
        return first.task.loss(model, batch, None, False)[0]

    def train(run: Run, values: np.ndarray) -> float:
        state, batches = run.initial_state(), run.node_batches(None)
        for step, phase in zip(range(len(batches)), itertools.cycle(run.phases)):
            state = step_all(state, batches[step], values, phase=phase)
        test = data.EvenlySpaced(run.dataset.test, run.config.eval_examples)
        return float(loss_of_mean(state.params, test.take(np.arange(len(test)))))

    return train


def measured(method: str, values: dict[str, float], fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the record of a run, and trains it first if results.jsonl lacks it."""
    lines = study.read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    key = {"method": method, "values": values, "fields": fields}
    if found := [line for line in lines if key.items() <= line.items()]:
        return found[0]
    began, run = time.process_time(), build(config_of(method, values | fields))
    loss = trainer(method)(run, np.float32([values[field] for field in FIELDS]))
    line = key | {"loss": loss, "cpu_seconds": round(time.process_time() - began, 1)}
    if fields != TUNING:
        parameters = sum(x.size for x in jax.tree.leaves(run.model.params))
        line |= {"parameters": parameters, "bytes": run.bytes_sent(run.config.local_steps - 1)}
    print(line, flush=True)
    study.write_lines(HERE, [*lines, line])
    return line


def tuned(method: str) -> dict[str, float]:
    """Follows each field's grid in turn while the validation loss falls, for `TRIALS` runs."""
    grids, losses = GRIDS[method], {}
    best = {field: grid[len(grid) // 2] for field, grid in grids.items()}

    def loss(values: dict[str, float]) -> float:
        key = tuple(values.values())
        if key not in losses and len(losses) < TRIALS:
            losses[key] = measured(method, values, TUNING)["loss"]
        return losses.get(key, np.inf)

    for field, grid in 2 * list(grids.items()):
        for direction in (1, -1):
            for value in grid[grid.index(best[field]) :: direction][1:]:
                if not loss(best) > loss(best | {field: value}):
                    break
                best = best | {field: value}
    return best


def tables() -> dict[str, str]:
    lines, results, losses = study.read_lines(HERE), [], {}
    for method in ("diloco", "sparseloco"):
        runs = [x for x in lines if x["method"] == method and x["fields"] != TUNING]
        losses[method] = np.array([x["loss"] for x in runs])
        excess = 100 * (losses[method] / losses["diloco"] - 1)
        results.append(
            [
                f"`{method}`",
                *(f"{runs[0]['values'][field]:g}" for field in FIELDS),
                ", ".join(f"{x:.3f}" for x in losses[method]),
                study.mean_and_error(losses[method], 3),
                "" if method == "diloco" else f"{study.mean_and_error(excess, 1)} %",
                f"{8 * runs[0]['bytes'] / runs[0]['parameters']:.2f}",
            ]
        )
    trials = [
        [f"`{x['method']}`", *(f"{x['values'][field]:g}" for field in FIELDS), f"{x['loss']:.3f}"]
        for x in sorted(lines, key=lambda x: (x["method"], x["loss"]))
        if x["fields"] == TUNING
    ]
    header = ["method", "inner rate", "η", "μ"]
    scores = ["test loss by seed", "mean", "above DiLoCo", "bits sent per parameter and round"]
    return {
        "results": study.markdown([*header, *scores], results),
        "tuning": study.markdown([*header, "validation loss"], trials),
        "codec": codec.table(),
    }


def main() -> None:
    keep_compiled()
    for method, values in {method: tuned(method) for method in GRIDS}.items():
        for seed in SEEDS:
            measured(method, values, {"seed": seed})
    study.report(HERE, tables())


if __name__ == "__main__":
    main()
