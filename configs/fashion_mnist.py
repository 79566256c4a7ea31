"""Fashion-MNIST on eight nodes, with decentralized Adam on the one-peer exponential graph.

Claim: no published result is reproduced; this is the smallest recipe with real photographs.
Run: jaxdec train --config=fashion_mnist --workdir=DIR
     data: jaxdec data prepare fashion_mnist
Expect: 0.906 test accuracy of the mean model, loss 0.267, after two CPU minutes (measured with
     seed 0 only on 2 shared cores, jax 0.12.1).
Hardware: any; 2 CPU cores simulate the nodes.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived
from jaxdec.recipes.default import ADAM_METHODS

IMAGES, EPOCHS = 60_000, 6


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.batch_size = 256
    config.steps = EPOCHS * IMAGES // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 12

    config.algorithm.learning_rate = 3e-3
    config.algorithm.weight_decay = 0.01

    config.data.name = "fashion_mnist"
    config.model.name = "cnn"
    config.model.channels = (32, 64)

    config.log_every = 20
    config.eval_every = _derived.interval(config, 1, of=EPOCHS)
    return config


def sweep(add):
    """Sweeps algorithms, batch sizes and non-IID data, with six seeds each."""
    for seed in range(6):
        for label, adam in ADAM_METHODS.items():
            for batch_size in (256, 1024):
                add(label=label, **adam, batch_size=batch_size, seed=seed)
            non_iid = {"data.partition": "dirichlet", "data.alpha": 0.3}
            add(label=label, **adam, **non_iid, seed=seed)
