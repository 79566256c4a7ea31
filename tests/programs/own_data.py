"""Trains two asynchronous workers on non-IID data: own_data.py --workdir=DIR [--linger].

With --linger, each worker slows down after 60 gradients, so that the run lasts until it is stopped.
"""

import itertools
import sys
import time

from jaxdec.distributed import script
from jaxdec.engines.asynchronous import build
from jaxdec.trainer.trainer import train_and_evaluate
from tests.support.asynchronous_configs import asynchronous_config

if __name__ == "__main__":
    if "--linger" in sys.argv:
        count = itertools.count()
        build._slow = lambda factor: lambda seconds: time.sleep(0.3 * (next(count) > 60))
    fields = {"data.partition": "dirichlet", "data.alpha": 0.5, "checkpoint_every": 1000}
    fields |= {"nodes": 2, "topology.name": "complete_bipartite", "steps": 500, "eval_every": 50}
    workdir = sys.argv[1].removeprefix("--workdir=")
    train_and_evaluate(asynchronous_config(**fields), workdir, script._world())
