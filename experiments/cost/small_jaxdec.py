"""Trains the workload named on the command line with jaxdec, and prints gossip's accuracy."""

import sys

import numpy as np
import optax

import jaxdec
from experiments.cost import small_problem as problem

VARIANTS = {
    "allreduce": {"algorithm": "allreduce"},
    "gossip": {},
    "isolated": {"topology": "isolated"},
}


def accuracy(work: problem.Workload) -> float:
    """Returns the mean model's final test accuracy with gossip, at the best rate."""
    train, test = problem.splits()
    options: dict = {
        "train": train,
        "test": test,
        "nodes": work.nodes,
        "steps": work.steps,
        "batch_size": problem.BATCH_SIZE,
        "eval_every": work.eval_every,
        "log_every": max(10, work.eval_every // 10),
        "verbose": False,
    }
    model = problem.initial_model()
    if len(work.rates) == 1:
        result = jaxdec.fit(model, problem.loss, optimizer=optax.adamw(work.rates[0]), **options)
        return result.summary["eval/accuracy"]
    options |= {"variants": VARIANTS, "seeds": work.seeds, "learning_rates": work.rates}
    study = jaxdec.compare(model, problem.loss, optimizer=optax.adamw, **options)
    return float(np.mean([each.final("eval/accuracy") for each in study.outcomes["gossip"]]))


if __name__ == "__main__":
    print(accuracy(problem.WORKLOADS[sys.argv[1]]))
