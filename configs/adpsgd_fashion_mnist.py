"""Fashion-MNIST on four asynchronous workers, using AD-PSGD with local momentum.

Claim: a slow worker does not delay the others, and progress per epoch matches synchronous training
     (arXiv 1710.06952). --config.asynchronous.slow_factor=10 slows down worker 0.
Run: jaxdec train --config=adpsgd_fashion_mnist --workdir=DIR
     data: jaxdec data prepare fashion_mnist
     as processes, with jaxdec[async]: jaxdec launch --processes=4 --engine=async train ...
     bitwise replay: jaxdec replay DIR/trace_00000000.npz
     the paper's table, as in experiments/ad_psgd: jaxdec sweep --config=adpsgd_fashion_mnist ...
     :clock is the sweep's MLP on eight workers, on a virtual clock with the times of a ResNet-50
Expect: 0.906 test accuracy of the mean model, loss 0.268, in 55 s; 0.906 and 0.271 in 75 s under
     mpirun. Seed 0 only; results vary between runs (measured on 2 CPU cores, jax 0.10.2).
Hardware: any; workers use one device each, or share one.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived, _tuning

IMAGES, EPOCHS = 60_000, 6
METHODS = {
    "All-reduce SGD": {"engine": "spmd", "algorithm.name": "allreduce"},
    "D-PSGD": {"engine": "spmd", "algorithm.name": "awc_dmsgd", "topology.name": "ring"},
    "Parameter server": {"engine": "spmd", "clock.method": "parameter_server"},
    "AD-PSGD": {},
}


def get_config(variant: str = "") -> ConfigDict:
    if variant == "clock":
        return _on_clock(get_config())
    if variant:
        raise ValueError(
            f"variant {variant!r} is unknown; append :clock to the config name, or none"
        )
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


def _on_clock(config: ConfigDict) -> ConfigDict:
    config.nodes = 8
    config.steps = 2 * IMAGES // config.get_ref("batch_size")
    config.model.update(name="mlp", channels=None, hidden=(64,))
    config.clock.update(enabled=True, seconds=0.2, spread=0.1, model_bytes=102.2e6)
    config.log_every = config.eval_every = _derived.interval(config, 1, of=24)
    config.checkpoint_every = 5000
    config.eval_nodes = False
    return config


def sweep(add):
    """Compares AD-PSGD with the paper's baselines while one worker becomes ever slower."""
    for slow_factor in (1.0, 2.0, 10.0, 100.0):
        for label, method in METHODS.items():
            # A server applies the gradients of all workers to one model, without averaging them.
            rates = _tuning.doubling(0.002 if label == "Parameter server" else 0.04, 4)
            run = method | {"asynchronous.slow_factor": slow_factor}
            _tuning.add_tuned(add, rates, "clock", label=label, tune_on="eval/accuracy", **run)
