"""ResNet-50 on ImageNet with AD-PSGD on 128 asynchronous workers (arXiv 1710.06952).

Claim: progress per epoch is close to that of all-reduce, on more than 100 GPUs.
Run: jaxdec launch --print=mpirun --config=adpsgd_imagenet > job.sh
     bash job.sh HOSTFILE train --config=adpsgd_imagenet --workdir=DIR
     data: jaxdec data prepare imagenet2012 --source=FOLDER; needs jaxdec[async]
     with --config.nodes=16, the batch, the learning rate and the steps follow
     a short trial: --config.steps=50
     :fast suits GPUs with short steps: each host is one worker, and messages are in int8
     :tiny rehearses the sweep on a CPU, with an MLP on digits
Expect: not run here.
Hardware: 128 GPUs, one per worker, on 32 hosts with four each.

docs/papers.md says where the values come from.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived, _tiny

IMAGES = 1_281_167
EPOCHS = 90
DROPS = (30, 60, 80)  # epochs


def get_config(variant: str = "") -> ConfigDict:
    if variant not in ("", "fast", "tiny"):
        raise ValueError(
            f"variant {variant!r} is unknown; append :fast or :tiny to the config name, or none"
        )
    config = jaxdec.default_config()
    gpus = config.mesh.get_ref("data") if variant == "fast" else 1  # of each worker
    config.engine = "async"
    config.nodes = 128
    if variant == "fast":
        config.nodes = 32
        config.mesh.data = 4
        config.wire_dtype = "int8"
    config.batch_size = 32 * config.get_ref("nodes") * gpus
    config.steps = EPOCHS * IMAGES // config.get_ref("batch_size")
    config.schedule.name = _derived.schedule(config, "steps")
    config.schedule.warmup_steps = config.get_ref("steps") * 5 // EPOCHS
    config.schedule.boundaries = _derived.boundaries(config, DROPS, of=EPOCHS)

    config.topology.name = "odd_hops"
    config.algorithm.name = "dmsgd"
    config.algorithm.momentum = 0.9
    config.algorithm.learning_rate = config.get_ref("batch_size").to_float() * 0.1 / 256
    config.algorithm.weight_decay = 1e-4

    config.data.name = "imagenet2012"
    config.model.name = "resnet"
    config.model.depth = 50
    config.model.dtype = "bfloat16"

    config.log_every = 50
    # Evaluation on all 50,000 images is expensive, so it runs every ten epochs.
    config.eval_every = _derived.interval(config, 10, of=EPOCHS)
    config.eval_batch = 250
    config.eval_nodes = False  # Only the mean model, for which each worker reads its share.
    config.checkpoint_every = _derived.interval(config, 1, of=EPOCHS)
    return _tiny.on_digits(config) if variant == "tiny" else config


def sweep(add, variant=""):
    """Compares AD-PSGD with synchronous gossip and all-reduce, with three seeds each."""
    halved = {"wire_dtype": "bfloat16"} if variant == "fast" else {}  # An all-reduce has no int8.
    allreduce = {"engine": "spmd", "algorithm.name": "allreduce"} | halved
    for seed in _tiny.seeds(variant):
        add(label="AD-PSGD", seed=seed)
        add(label="D-PSGD", engine="spmd", seed=seed)
        add(label="All-reduce SGD", **allreduce, seed=seed)
