"""Pretrains a small GPT with Muon, local steps and an exact average, in a group of any size.

Claim: a group finishes sooner than one tuned machine; experiments/worth measures by how much.
Run: jaxdec train --config=pretrain:fast --workdir=DIR
     :fast sends updates in int4 instead of int8, so peers exchange them more often
     data: jaxdec data prepare stdlib
     on each of 8 peers: jaxdec train ... --config.engine=peers --config.nodes=8
Expect: with similar settings, the study has test loss 1.626 ± 0.002 on 4 nodes (3 seeds).
Hardware: any; one CPU core simulates the nodes. A larger model may need a smaller learning rate.
"""

from ml_collections import ConfigDict

import jaxdec


def get_config(variant: str = "") -> ConfigDict:
    if variant not in ("", "fast"):
        raise ValueError(f"the variant {variant!r} is unknown; use pretrain or pretrain:fast")
    config = jaxdec.default_config()
    config.nodes = 4
    config.batch_size = 4 * config.get_ref("nodes")
    config.steps = 960
    config.schedule.name = "linear"
    config.schedule.warmup_steps = config.get_ref("steps") // 96

    config.topology.name = "complete"
    config.local_steps = "auto"  # It also chooses the outer rate and momentum.
    config.outer.name = "diloco"
    config.wire_dtype = "int4" if variant == "fast" else "int8"
    config.algorithm.name = "muon_adamw"
    config.algorithm.learning_rate = 0.01
    config.algorithm.adam_scale = 4.0
    config.algorithm.momentum = 0.85
    config.algorithm.weight_decay = 0.08
    config.algorithm.clip_norm = 1.0

    config.data.name = "stdlib"
    config.data.context = 32
    config.model.name = "gpt"
    config.model.style = "llama"
    config.model.layers = 2
    config.model.heads = 2
    config.model.width = 88

    config.log_every = 120
    config.eval_every = config.get_oneway_ref("steps")
    config.eval_examples = 1024
    return config


def sweep(add):
    """Sweeps the size of the group, with three seeds each."""
    for seed in range(3):
        for nodes in (4, 16):
            add(nodes=nodes, seed=seed)
