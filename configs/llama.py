"""Llama-style language models with 1.1 and 7.2 billion parameters, trained with FSDP and gossip.

Claim: no published result is reproduced; experiments/large_models has the memory that they need.
Run: jaxdec train --config=llama:7b --workdir=DIR
     with 1b or 7b; data: jaxdec data prepare tokens --source=FILES --tokenizer=NAME --folder=tokens
     the tokenizer has 32,000 tokens, unless you set data.vocabulary
Expect: not run here. The hyperparameters are common choices for such models, and are not tuned.
Hardware: 4 hosts with eight 80 GB GPUs each. Each host is one node, and shards its model.

Both sizes use RMSNorm, rotary embeddings, SwiGLU, grouped-query attention and untied embeddings.

Gossip in float32 is predicted to lose to all-reduce in bfloat16 at 25 Gbit/s and below. There, add
--config.wire_dtype=bfloat16, or see the settings for int2 in experiments/overlap.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes.default import ALLREDUCE_ADAM

SIZES = {
    "1b": {"layers": 22, "width": 2048, "heads": 32, "kv_heads": 4, "mlp": 5632},
    "7b": {"layers": 32, "width": 4096, "heads": 32, "kv_heads": 8, "mlp": 14336},
}
CONTEXT = {"1b": 2048, "7b": 4096}
SEQUENCES_PER_DEVICE = {"1b": 8, "7b": 2}
TOKENS = {"1b": 22 * 10**9, "7b": 145 * 10**9}  # about 20 per parameter


def get_config(size: str = "1b") -> ConfigDict:
    if size not in SIZES:
        raise ValueError(
            f"size {size!r} is unknown; append :{' or :'.join(SIZES)} to the config name"
        )
    config = jaxdec.default_config()
    config.nodes = 4
    config.lift = "mesh"
    config.mesh.model = 8
    devices = config.get_ref("nodes") * config.mesh.get_ref("model")
    config.batch_size = SEQUENCES_PER_DEVICE[size] * devices
    config.steps = TOKENS[size] // CONTEXT[size] // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 100
    config.schedule.end = 0.1

    config.topology.name = "one_peer_exponential"
    config.algorithm.name = "decentralized_adamw"
    config.algorithm.learning_rate = 3e-4
    config.algorithm.b1 = 0.9
    config.algorithm.b2 = 0.95
    config.algorithm.weight_decay = 0.1
    config.algorithm.decay = "matrices"
    config.algorithm.clip_norm = 1.0

    config.data.name = "tokens"
    config.data.folder = "tokens"
    config.data.vocabulary = 32_000
    config.data.context = CONTEXT[size]
    config.model.name = "gpt"
    config.model.style = "llama"
    config.model.update(SIZES[size])
    config.model.tie_embeddings = False
    config.model.scan_layers = True
    config.model.remat = True
    config.model.dtype = "bfloat16"

    config.eval_every = 1000
    config.eval_examples = 1024
    config.checkpoint_every = 1000
    return config


def sweep(add):
    """Compares gossip with all-reduce at both sizes, with three seeds each."""
    for size in SIZES:
        for seed in range(3):
            add(size, label="Decentralized Adam", seed=seed)
            add(size, label="All-reduce Adam", **ALLREDUCE_ADAM, seed=seed)
