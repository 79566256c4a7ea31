"""Fashion-MNIST on four asynchronous workers, using AD-PSGD with local momentum.

Claim: a slow worker does not delay the others, and progress per epoch matches synchronous training
     (arXiv 1710.06952). --config.asynchronous.slow_factor=10 slows down worker 0.
Run: jaxdec train --config=adpsgd_fashion_mnist --workdir=DIR
     data: jaxdec data prepare fashion_mnist
     as processes, with jaxdec[async]: jaxdec launch --processes=4 --engine=async train ...
     bitwise replay: jaxdec replay DIR/trace_00000000.npz
Expect: 0.906 test accuracy of the mean model, loss 0.268, in 55 s; 0.906 and 0.271 in 75 s under
     mpirun. Seed 0 only; results vary between runs (measured on 2 CPU cores, jax 0.10.2).
Hardware: any; workers use one device each, or share one.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived

IMAGES, EPOCHS = 60_000, 6


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.engine = "async"
    config.nodes = 4
    config.batch_size = 256
    config.steps = EPOCHS * IMAGES // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 12

    config.topology.name = "complete_bipartite"
    config.algorithm.name = "dmsgd"
    config.algorithm.learning_rate = 0.1
    config.algorithm.weight_decay = 1e-4
    config.algorithm.momentum = 0.9

    config.data.name = "fashion_mnist"
    config.model.name = "cnn"
    config.model.channels = (32, 64)

    config.log_every = 20
    config.eval_every = _derived.interval(config, 1, of=EPOCHS)
    return config


def sweep(add):
    """Sweeps both averaging modes, with and without a worker that is ten times slower."""
    for seed in range(3):
        for slow in (1.0, 10.0):
            for mode in ("delta", "strict"):
                add(
                    **{"asynchronous.slow_factor": slow, "asynchronous.mode": mode},
                    seed=seed,
                )
