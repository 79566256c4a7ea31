"""ResNet-20 on CIFAR-10 with AD-PSGD on 8 asynchronous workers (arXiv 1710.06952).

Claim: progress per epoch is close to that of synchronous gossip (D-PSGD) and of all-reduce.
Run: jaxdec train --config=adpsgd_cifar10 --workdir=DIR
     data: jaxdec data prepare cifar10
     as processes, with jaxdec[async]: jaxdec launch --processes=8 --engine=async train ...
     :tiny rehearses the sweep on a CPU, with an MLP on digits
Expect: not run here.
Hardware: 8 GPUs, one per worker, or one that the workers share.

docs/papers.md says where the values come from.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived, _tiny

IMAGES, EPOCHS = 50_000, 160


def get_config(variant: str = "") -> ConfigDict:
    _tiny.check(variant)
    config = jaxdec.default_config()
    config.engine = "async"
    config.batch_size = 512
    config.steps = EPOCHS * IMAGES // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") * 5 // EPOCHS

    config.topology.name = "ring"
    config.algorithm.name = "dmsgd"
    config.algorithm.momentum = 0.9
    config.algorithm.learning_rate = config.get_ref("batch_size").to_float() * 0.1 / 128
    config.algorithm.weight_decay = 1e-4

    config.data.name = "cifar10"
    config.model.name = "resnet20"

    config.eval_every = _derived.interval(config, 10, of=EPOCHS)
    config.checkpoint_every = config.get_oneway_ref("eval_every")
    return _tiny.on_digits(config) if variant == "tiny" else config


def sweep(add, variant=""):
    """Compares AD-PSGD with D-PSGD and all-reduce, all with momentum and three seeds."""
    for seed in _tiny.seeds(variant):
        add(label="AD-PSGD", engine="async", seed=seed)
        add(label="D-PSGD", engine="spmd", seed=seed)
        add(label="All-reduce SGD", engine="spmd", **{"algorithm.name": "allreduce"}, seed=seed)
