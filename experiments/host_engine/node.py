"""Times the steps of engine="host" on one host. run.py starts one such process per host.

Run under mpirun: python -m experiments.host_engine.node --method=gossip [--wire=bfloat16] ...
"""

import argparse
import json
import os

import jax
from ml_collections import ConfigDict

from configs import default
from jaxdec.distributed import world
from jaxdec.planning.runtime.host import HostStepTimer
from jaxdec.run.build import build

WARM = 4  # steps that compile


def config_of(args: argparse.Namespace, nodes: int) -> ConfigDict:
    """Returns the config of a 6.5 M-parameter MLP with AdamW and a negligible batch."""
    config = default.get_config()
    config.nodes, config.batch_size, config.engine = nodes, 8 * nodes, "host"
    config.steps = WARM + args.steps
    config.model.hidden = (800,) * 11
    config.wire_dtype, config.wire_compression = args.wire, args.compress
    config.topology.name = args.topology
    if args.method == "allreduce":
        config.algorithm.name, config.algorithm.optimizer = "allreduce", "adamw"
    else:
        config.algorithm.name = "decentralized_adamw"
    return config


def main() -> None:
    """Prints the duration of each step as JSON, on host 0."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--method", choices=("gossip", "allreduce"), required=True)
    parser.add_argument("--topology", default="one_peer_exponential")
    parser.add_argument("--wire")
    parser.add_argument("--compress", action="store_true", help="use lossless compression")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--sleep", type=float, default=0.74, help="seconds of a gradient")
    args = parser.parse_args()
    with world.connect(os.environ) as found:
        assert found is not None
        config = config_of(args, found.size)
        run = build(config)
        steps = HostStepTimer(found, run.program, run.data).time_steps(
            WARM, lambda step: args.sleep
        )
        if found.rank == 0:
            size = sum(x.nbytes for x in jax.tree.leaves(run.program.model.params))
            print(json.dumps({"seconds": sum(steps).tolist(), "model_bytes": size}), flush=True)


if __name__ == "__main__":
    main()
