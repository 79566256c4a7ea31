"""German-to-English translation on eight nodes, using example sentences from a dictionary.

Claim: no published result is reproduced; this is the smallest recipe with beam search and BLEU.
Run: jaxdec train --config=trans_de_en --workdir=DIR
     data: jaxdec data prepare trans_de_en
Expect: with batches of 1,024 tokens and a cosine decay from a rate of 0.008, a test loss of 3.72
    nats per token and a BLEU below one after four CPU minutes (measured, 3 seeds:
    experiments/trans_de_en). The default batch was not run.
Hardware: any; 2 CPU cores simulate the nodes.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived
from jaxdec.recipes.default import ADAM_METHODS


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.batch_size = 4096  # tokens
    config.steps = 2000
    config.schedule.name = _derived.schedule(config, "inverse_sqrt")
    config.schedule.warmup_steps = config.get_ref("steps") // 10
    config.label_smoothing = 0.1

    config.algorithm.learning_rate = 3e-3
    config.algorithm.b2 = 0.98
    config.algorithm.eps = 1e-9

    config.data.name = "trans_de_en"
    config.model.name = "transformer"
    config.model.layers = 2
    config.model.heads = 4
    config.model.width = 64
    config.model.mlp = 256
    config.model.dropout = 0.1

    config.log_every = 20
    config.eval_every = _derived.interval(config, 1, of=4)
    config.eval_batch = 50
    return config


def sweep(add):
    """Sweeps the Adam variants, with three seeds each."""
    for seed in range(3):
        for label, adam in ADAM_METHODS.items():
            add(label=label, **adam, seed=seed)
