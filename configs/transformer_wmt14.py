"""The transformer, base and big, on WMT14 English to German with accumulated Adam on 16 nodes.

Claim: with moments accumulated over windows, decentralized Adam is as accurate as all-reduce
     (arXiv 2410.11998).
Run: jaxdec train --config=transformer_wmt14:base --workdir=DIR
     with base or big; data: jaxdec data prepare wmt14_en_de [--source=FOLDER]
Expect: not run here. Published BLEU, base, 16 workers: accumulated Adam 27.71, decentralized Adam
     27.58 (both on the alternating exponential ring), AllReduce 27.79. The paper's big model is on
     English to French, so nothing is published for big here.
Hardware: 16 accelerators, one per node, on 4 hosts.

Source: the authors' code, github.com/WangZesen/Decentralized-Training-Exp, in transformer/. The
model, tokens per step, label smoothing, learning rate, betas, ε and warm-up come from
config/train/decent-transformer_base.toml, the all-reduce and big settings from the same folder, and
the window from src/conf.py. Their code also resets all nodes to the global average after each
epoch, which topology.mean_every can do.

Not checked against a source: the topology, the node count, 4 nodes per host, and the sweep's
decentralized Adam.

Differences from their code: 25,600 tokens per step instead of 25,000, so that 16 nodes divide them;
a fixed step count close to their 20 epochs for base; and base's optimizer settings for big.
"""

from ml_collections import ConfigDict

import jaxdec

# Both sizes have 6 encoder and 6 decoder layers.
SIZES = {
    "base": {"width": 512, "heads": 8, "mlp": 2048, "dropout": 0.1},
    "big": {"width": 1024, "heads": 16, "mlp": 4096, "dropout": 0.3},
}
STEPS = {"base": 100_000, "big": 300_000}


def get_config(size: str = "base") -> ConfigDict:
    if size not in SIZES:
        raise ValueError(
            f"size {size!r} is unknown; append :{' or :'.join(SIZES)} to the config name"
        )
    config = jaxdec.default_config()
    config.nodes = 16
    config.batch_size = 25_600
    config.steps = STEPS[size]
    config.schedule.name = "inverse_sqrt"
    config.schedule.warmup_steps = 4000
    config.label_smoothing = 0.1

    config.topology.name = "alternating_exponential_ring"
    config.topology.local = 4
    config.algorithm.name = "accumulated_adamw"
    config.algorithm.window = 8
    config.algorithm.learning_rate = 7e-4
    config.algorithm.b1 = 0.9
    config.algorithm.b2 = 0.999
    config.algorithm.eps = 1e-9

    config.data.name = "wmt14_en_de"
    config.model.name = "transformer"
    config.model.layers = 6
    config.model.update(SIZES[size])
    config.model.dtype = "bfloat16"

    config.log_every = 50
    config.eval_every = 5000
    config.eval_batch = 16
    config.checkpoint_every = 5000
    return config


def sweep(add):
    """Compares the paper's three methods at both sizes, with three seeds each."""
    decentralized = {
        "algorithm.name": "decentralized_adamw",
        "algorithm.window": None,
        "algorithm.learning_rate": 4e-3,
        "algorithm.b1": 0.974,
    }
    allreduce = {
        "algorithm.name": "allreduce",
        "algorithm.optimizer": "adamw",
        "algorithm.window": None,
        "algorithm.b2": 0.98,
    }
    for size in SIZES:
        for seed in range(3):
            add(size, seed=seed)
            add(size, **decentralized, seed=seed)
            add(size, **allreduce, seed=seed)
