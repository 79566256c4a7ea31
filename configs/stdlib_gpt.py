"""A byte-level GPT with 1 M parameters, trained on Python's standard library on eight nodes.

Claim: no published result is reproduced; this trains a language model in minutes on any machine.
Run: jaxdec train --config=stdlib_gpt --workdir=DIR
     data: jaxdec data prepare stdlib
Expect: the mean model has a loss of 2.49 nats per byte on 160 test sequences, after two CPU
    minutes (measured with seed 0 only on 2 shared cores, jax 0.12.1, Python 3.12's library).
Hardware: any; 2 CPU cores simulate the nodes.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes.default import ADAMS


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.batch_size = 16
    config.steps = 200
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 10
    config.schedule.end = 0.1

    config.algorithm.learning_rate = 2e-3
    config.algorithm.b2 = 0.98
    config.algorithm.weight_decay = 0.1
    config.algorithm.decay = "matrices"
    config.algorithm.clip_norm = 1.0

    config.data.name = "stdlib"
    config.data.context = 256
    config.model.name = "gpt"
    config.model.layers = 5
    config.model.heads = 4
    config.model.width = 128

    config.eval_every = config.get_oneway_ref("steps")
    config.eval_batch = 40
    config.eval_examples = 160
    return config


def sweep(add):
    """Sweeps algorithms with IID data and data partitioned by file, with three seeds each."""
    for seed in range(3):
        for adam in ADAMS:
            for partition in ("iid", "by_file"):
                add(**adam, **{"data.partition": partition}, seed=seed)
