"""Runs of engine="host", under mpirun: python -m tests.programs.host_runs FOLDER."""

import os
import pathlib
import sys

from configs import quickstart
from jaxdec.distributed import world
from jaxdec.trainer.trainer import train_and_evaluate

NODES, STEPS = 4, 20
RUNS = {
    "accumulated Adam": {"algorithm.clip_norm": 0.5, "algorithm.decay": "matrices"},
    "all-reduce": {
        "algorithm.name": "allreduce",
        "algorithm.optimizer": "adamw",
        # Otherwise Adam amplifies the rounding of sums that nearly cancel, until a ReLU flips.
        "algorithm.eps": 1e-4,
        "algorithm.clip_norm": 0.5,
    },
}


def config_of(name, engine):
    config = quickstart.get_config()
    config.nodes, config.steps, config.engine = NODES, STEPS, engine
    config.model.hidden = (520, 520)  # more than one bucket
    config.log_every = config.eval_every = config.checkpoint_every = 10
    config.update_from_flattened_dict(RUNS[name])
    config.wire_compression = engine == "host" and name != "all-reduce"
    return config


if __name__ == "__main__":
    with world.connect(os.environ) as found:
        for name in RUNS:
            found.start_run()
            train_and_evaluate(config_of(name, "host"), pathlib.Path(sys.argv[1], name), found)
