"""A Wide ResNet 16-8 on CIFAR-10, with momentum SGD on 8 nodes that share one GPU.

Claim: no published result is reproduced; this is a usual setting for comparing graphs and methods.
Run: jaxdec train --config=wide_resnet --workdir=DIR
     data: jaxdec data prepare cifar10
Expect: not run here. The source of the settings publishes neither an accuracy nor a speed.
Hardware: one GPU, which simulates the nodes.

The settings are the defaults of github.com/WangZesen/Distributed-Simulator, at 8d4c4db5. Its ring
pairs each node with its left and its right neighbour in turn. The source differs as follows:

- Its warm-up starts at a tenth of the learning rate, and ours at zero.
- It drops the last 80 images of each epoch, and so takes 78,000 steps instead of 78,125.
- It computes the weight decay from the parameters after gossip, and we from those before.
- It initializes the output layer as PyTorch does, and we as Flax does.
- It recalibrates BatchNorm by a moving average over an epoch. We take the plain mean of 20
  batches, which has about the same variance.
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived

IMAGES, EPOCHS = 50_000, 200


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.nodes = 8
    config.batch_size = 128
    config.steps = EPOCHS * IMAGES // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") * 10 // EPOCHS

    config.topology.name = "one_peer_ring"
    config.algorithm.name = "awc_dmsgd"
    config.algorithm.learning_rate = 0.1
    config.algorithm.momentum = 0.9
    config.algorithm.weight_decay = 5e-4
    config.algorithm.decay = "matrices"

    config.data.name = "cifar10"
    config.data.partition = "reshuffled"
    config.model.name = "wide_resnet"
    config.model.dtype = "bfloat16"

    config.log_every = 100
    config.eval_every = _derived.interval(config, 5, of=EPOCHS)
    config.recalibrate_batches = 20
    config.checkpoint_every = config.get_oneway_ref("eval_every")
    return config


def sweep(add):
    """Compares three graphs with all-reduce, with three seeds each."""
    graphs = {
        "ring": {"topology.name": "one_peer_ring"},
        "exponential graph": {"topology.name": "one_peer_exponential", "topology.symmetric": True},
        "complete graph": {"topology.name": "complete"},
    }
    for seed in range(3):
        for name, graph in graphs.items():
            add(label=f"D-PSGD, {name}", **graph, seed=seed)
        add(label="All-reduce SGD", **{"algorithm.name": "allreduce"}, seed=seed)
