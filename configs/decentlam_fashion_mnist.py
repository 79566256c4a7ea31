"""An MLP on Fashion-MNIST with DecentLaM, on a ring of eight nodes.

Claim: at large batches, DecentLaM is more accurate than decentralized momentum SGD, whose momentum
     amplifies the bias of decentralization (arXiv 2104.11981).
Run: jaxdec train --config=decentlam_fashion_mnist --workdir=DIR
     data: jaxdec data prepare fashion_mnist
     the paper's table: jaxdec sweep --config=decentlam_fashion_mnist --workdir=DIR
Expect: experiments/large_batch has the sweep's table, and flags for a larger model.
Hardware: any; 2 CPU cores simulate the nodes.

Every batch size trains for the same number of epochs, which --config.epochs changes.
"""

import itertools

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _tuning
from jaxdec.recipes.default import MOMENTUM_METHODS

IMAGES, EPOCHS = 60_000, 6
BATCHES = (512, 2048, 8192)
PARTITIONS = ({"data.partition": "iid"}, {"data.partition": "dirichlet", "data.alpha": 0.1})
# Every method gets five rates. These take larger or smaller steps than the others at equal rates.
LOWEST_RATES = {"PmSGD + LARS": 2.5, "SlowMo": 0.0125, "QG-DmSGD": 0.05}


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.nodes = 8
    config.batch_size = 2048
    config.steps = EPOCHS * IMAGES // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 10

    config.topology.name = "ring"
    config.algorithm.name = "decentlam"
    config.algorithm.learning_rate = 0.1
    config.algorithm.momentum = 0.9
    config.algorithm.weight_decay = 1e-4

    config.data.name = "fashion_mnist"
    config.model.hidden = (32,)

    config.log_every = 50
    config.eval_every = config.get_oneway_ref("steps")
    config.checkpoint_every = 5000
    config.eval_nodes = False
    return config


def sweep(add):
    """Compares DecentLaM with the paper's baselines by batch size, on IID and non-IID data."""
    for partition, batch_size in itertools.product(PARTITIONS, BATCHES):
        for label, method in MOMENTUM_METHODS.items():
            rates = _tuning.doubling(LOWEST_RATES.get(label, 0.025), 5)
            lazy = {"topology.lazy": True} if label == "D²-DmSGD" else {}  # Unstable on a ring.
            run = method | lazy | partition | {"batch_size": batch_size}
            _tuning.add_tuned(add, rates, label=label, tune_on="eval/accuracy", **run)
