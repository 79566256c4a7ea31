"""Computes the mean model's final loss on a fixed sample of all nodes' training data.

It chooses a learning rate if there is no validation data. The losses that nodes log cannot, because
on unequal data they reward models that drift apart.
"""

import itertools
import json
import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdec import storage
from jaxdec._arrays import weighted_mean
from jaxdec._typing import PyTree
from jaxdec.data import sources
from jaxdec.errors import CheckpointError
from jaxdec.run import device_memory
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.tasks.objective import REPORTED, WEIGHT
from jaxdec.studies.outcome import TRAINING_LOSS
from jaxdec.workdir import workdir
from jaxdec.xla.calls import determinism

EXAMPLES, MAX_STEPS = 2048, 64  # The sample consists of the batches of the first steps.


def read(folder: storage.Path | None) -> dict[str, float]:
    """Returns {TRAINING_LOSS: loss} if the workdir has it, and otherwise an empty dict."""
    return {} if folder is None else workdir.read_or_empty(folder / workdir.TRAINING_LOSS)


def _scorer(program: Program) -> Callable[..., tuple[jax.Array, jax.Array]]:
    """Returns a jitted function for the loss and the weight of each microbatch of some nodes."""
    objective, parts = program.objective, program.settings.accumulate

    def score(mean: PyTree, frozen: PyTree, step: Any, batch: PyTree) -> Any:
        def of_microbatch(each: PyTree) -> Any:
            at_step = objective.at_step(frozen, step)
            metrics = objective(mean[0], mean[1], at_step, each, jax.random.key(0), train=False)[1]
            return metrics[REPORTED], metrics.get(WEIGHT, 1.0)

        def split(x: jax.Array) -> jax.Array:
            return x if parts == 1 else x.reshape(len(x) * parts, -1, *x.shape[2:])

        return jax.lax.map(of_microbatch, jax.tree.map(split, batch))

    return determinism.jit(score)


def compute(run: Run, mean: PyTree, folder: storage.Path | None) -> dict[str, float]:
    """Like `read`, given the mean model's parameters and statistics. All processes must call it."""
    settings = run.settings
    score = run.shared.setdefault((TRAINING_LOSS, settings.accumulate), _scorer(run.program))
    steps = min(math.ceil(EXAMPLES / settings.batch_size), MAX_STEPS, settings.steps)
    source = run.data.node_batches(run.data.own_nodes, steps)
    # Reading a few batches from arrays takes less time than starting threads for it.
    batches = (source[i] for i in range(steps)) if run.data.reads_table else sources.drawn(source)
    with determinism.required(settings.deterministic), device_memory.explaining_step(run.program):
        shared = jax.device_put((mean, run.program.model.frozen, np.int32(settings.steps)))
        scores = [np.array(score(*shared, x), float) for x in itertools.islice(batches, steps)]
    for _, weights in scores:
        if settings.weight_nodes == "examples":
            weights *= np.repeat(run.program.count_examples(), settings.accumulate)
        if settings.scored is not None:
            weights *= np.repeat(settings.scored[list(run.data.own_nodes)], settings.accumulate)
    gathered = run.processes.gather(json.dumps(np.concatenate(scores, axis=1).tolist()))

    def average() -> dict[str, float]:  # Only the first process has gathered anything.
        losses, weights = np.concatenate(list(map(json.loads, gathered)), axis=1)
        found = {TRAINING_LOSS: float(weighted_mean(losses, weights))}
        if folder is not None:
            workdir.write_json(folder / workdir.TRAINING_LOSS, found)
        return found

    return run.processes.on_first(average, CheckpointError)
