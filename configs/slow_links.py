"""A tiny byte-level GPT on four nodes that exchange models with one neighbour every 30 steps.

Claim: local steps with delayed gossip remove most of the waiting on slow links.
Run: jaxdec train --config=slow_links --workdir=DIR
     data: jaxdec data prepare stdlib
     on separate machines: mpirun -n 4 jaxdec train ... --config.engine=host
Expect: see the losses and step times in experiments/slow_links.
Hardware: any; one CPU core simulates the nodes. `jaxdec plan` chooses local_steps for your link.
"""

from ml_collections import ConfigDict

import jaxdec


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.nodes = 4
    config.batch_size = 4 * config.get_ref("nodes")
    config.steps = 720
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 20

    config.topology.name = "one_peer_exponential"
    config.local_steps = 30
    config.outer.delay = 24
    config.outer.momentum = 0.4
    config.wire_dtype = "bfloat16"
    config.algorithm.name = "decentralized_adamw"
    config.algorithm.learning_rate = 2.5e-3
    config.algorithm.clip_norm = 1.0

    config.data.name = "stdlib"
    config.data.context = 32
    config.model.name = "gpt"
    config.model.layers = 1
    config.model.heads = 2
    config.model.width = 32

    config.log_every = 120
    config.eval_every = config.get_ref("steps")
    config.eval_examples = 512
    return config


def sweep(add):
    """Sweeps the number of local steps, with and without a delay, with three seeds each."""
    for seed in range(3):
        for steps in (10, 30, 60):
            for delay in (0, steps * 4 // 5):
                add(local_steps=steps, **{"outer.delay": delay}, seed=seed)
