"""A byte-level GPT with 1 M parameters, trained on Python's standard library on eight nodes.

Claim: small batches per node hurt decentralized Adam, and accumulated moments make up for them
     (arXiv 2410.11998). The sweep tests this; experiments/accumulated_adam has its table.
Run: jaxdec train --config=stdlib_gpt --workdir=DIR
     data: jaxdec data prepare stdlib
     the paper's table: jaxdec sweep --config=stdlib_gpt --workdir=DIR
     :small is the sweep's GPT of 22 k parameters, and :large one of 11 M for a sweep on a GPU.
     Both have batch_size / batch_per_node nodes.
Expect: the mean model has a loss of 2.49 nats per byte on 160 test sequences, after two CPU
    minutes (measured with seed 0 only on 2 shared cores, jax 0.12.1, Python 3.12's library).
Hardware: any; 2 CPU cores simulate the nodes.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _tuning
from jaxdec.recipes.default import ADAM_METHODS

LOWEST_RATES = {"small": 4e-3, "large": 2.5e-4}  # Of the five that the sweep tries.


def get_config(variant: str = "") -> ConfigDict:
    if variant in LOWEST_RATES:
        return _for_sweep(get_config(), variant)
    if variant:
        raise ValueError(
            f"variant {variant!r} is unknown; append :small or :large to the config name, or none"
        )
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


def _for_sweep(config: ConfigDict, size: str) -> ConfigDict:
    config.update(batch_size=32, steps=1000, log_every=50, checkpoint_every=5000, eval_nodes=False)
    if size == "small":
        config.update(eval_examples=8000, eval_batch=500)
        config.model.update(layers=1, heads=2, width=32)
        config.data.context = 32
    else:
        config.update(eval_examples=2000)
        config.model.update(layers=6, heads=6, width=384, dtype="bfloat16")
    config.algorithm.learning_rate = 4 * LOWEST_RATES[size]
    with config.unlocked():
        config.batch_per_node = 4  # sequences
    config.nodes = config.get_ref("batch_size") // config.get_ref("batch_per_node")
    return config


def sweep(add, variant="small"):
    """Compares the Adam variants while ever more nodes divide the same total batch."""
    get_config(variant)  # It refuses an unknown variant.
    rates = _tuning.doubling(LOWEST_RATES[variant], 5)
    for batch_per_node in (1, 4, 16):
        for label, method in ADAM_METHODS.items():
            run = method | {"batch_per_node": batch_per_node}
            _tuning.add_tuned(add, rates, variant, label=label, **run)
