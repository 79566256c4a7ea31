"""Pretrains a small GPT with Muon, local steps and an exact average, in a group of any size.

Claim: a group finishes sooner than one tuned machine; experiments/worth measures by how much.
Run: jaxdec train --config=pretrain:int2 --workdir=DIR
     :fast sends updates in int4 instead of int8, so peers exchange them more often
     :scaled does too, scales the learning rate by 1 / model.width, and raises that of embeddings
     :int2 is :scaled with updates in 2 bits, and the study's best
     data: jaxdec data prepare stdlib
     on each of 8 peers: jaxdec train ... --config.engine=peers --config.nodes=8
Expect: test loss 1.616 ± 0.004 for :int2 on 4 nodes, with the study's 5 local steps (3 seeds).
Hardware: any; one CPU core simulates the nodes. The scaling was tested for widths of 48 to 88.
"""

from ml_collections import ConfigDict

import jaxdec

WIRE_DTYPES = {"": "int8", "fast": "int4", "scaled": "int4", "int2": "int2"}


def get_config(variant: str = "") -> ConfigDict:
    if variant not in WIRE_DTYPES:
        raise ValueError(f"the variant {variant!r} is unknown; use :fast, :scaled or :int2")
    config = jaxdec.default_config()
    config.nodes = 4
    config.batch_size = 4 * config.get_ref("nodes")
    config.steps = 960
    config.schedule.name = "linear"
    config.schedule.warmup_steps = config.get_ref("steps") // 96

    config.topology.name = "complete"
    config.local_steps = "auto"  # It also chooses the outer rate and momentum.
    config.outer.name = "diloco"
    config.wire_dtype = WIRE_DTYPES[variant]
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

    if variant in ("scaled", "int2"):
        config.algorithm.update(adam_scale=0.5, embedding_scale=10.0, weight_decay=0.04)
        # The rate of 0.018 was tuned for a width of 88.
        config.algorithm.learning_rate = 0.018 * 88 / config.model.get_ref("width").to_float()

    config.log_every = 120
    config.eval_every = config.get_oneway_ref("steps")
    config.eval_examples = 1024
    return config


def sweep(add):
    """Sweeps the size of the group, with three seeds each."""
    for seed in range(3):
        for nodes in (4, 16):
            add(nodes=nodes, seed=seed)
