"""A tiny byte-level GPT on four nodes that exchange models with one neighbour every 30 steps.

Claim: local steps with delayed gossip remove most of the waiting on slow links.
Run: jaxdec train --config=slow_links --workdir=DIR
     data: jaxdec data prepare stdlib
     on separate machines: mpirun --bind-to none -n 4 jaxdec train ... --config.engine=host
     slow_links:streaming trains for longer, and sends a third of the model every 4 steps, as int8
     slow_links:sparse has a ten times larger GPT, with sparse updates on 4 nodes
     slow_links:gossip has that GPT, with dense gossip on 16 nodes
Expect: test loss 2.53 ± 0.02 (3 seeds) for the default, short. `pretrain` reaches lower losses.
Hardware: any; one CPU core simulates the nodes. `jaxdec plan` chooses local_steps for your link.
"""

from ml_collections import ConfigDict

import jaxdec

VARIANTS = ("short", "streaming", "sparse", "gossip")


def get_config(variant: str = "short") -> ConfigDict:
    if variant not in VARIANTS:
        raise ValueError(f"{variant=} is unknown; use one of {', '.join(VARIANTS)}")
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
    config.eval_every = config.get_oneway_ref("steps")
    config.eval_examples = 512

    if variant == "streaming":
        config.steps, config.log_every, config.eval_examples = 4500, 150, 2048
        config.local_steps, config.outer.fragments, config.outer.delay = 12, 3, 4
        config.algorithm.learning_rate, config.outer.momentum = 5e-3, 0.6
        config.wire_dtype = "int8"
    if variant in ("sparse", "gossip"):
        config.model.style, config.model.layers, config.model.width = "llama", 2, 88
        config.steps, config.eval_examples, config.outer.fragments = 960, 1024, 3
        config.schedule.warmup_steps = config.get_oneway_ref("steps") // 4
    if variant == "sparse":
        config.topology.name, config.wire_dtype = "complete", None
        config.outer.update(name="sparseloco", learning_rate=1.0, momentum=0.9)
        config.local_steps, config.outer.delay, config.algorithm.learning_rate = 8, 3, 3e-3
    if variant == "gossip":
        config.nodes, config.wire_dtype = 16, "int8"
        config.outer.learning_rate, config.outer.momentum = 1.0, 0.6
        config.local_steps, config.outer.delay, config.algorithm.learning_rate = 48, 16, 1.5e-3
    return config


def sweep(add):
    """Runs each variant, and sweeps the short one's local steps and delay, with three seeds."""
    gossip = "Local AdamW with gossip"
    for seed in range(3):
        for variant in VARIANTS[1:]:
            add(variant, label="SparseLoCo" if variant == "sparse" else gossip, seed=seed)
        for steps in (10, 30, 60):
            for delay in (0, steps * 4 // 5):
                add("short", label=gossip, local_steps=steps, **{"outer.delay": delay}, seed=seed)
