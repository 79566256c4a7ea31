"""The accuracy of DecentLaM with the communication of `imagenet_decentlam:fast`, on Fashion-MNIST.

Run: jaxdec sweep --config=experiments/decentlam_fast/config.py --workdir=runs/decentlam_fast
     data: jaxdec data prepare fashion_mnist
"""

import itertools

import jaxdec

PAIRS = {"topology.name": "one_peer_exponential", "topology.symmetric": True, "topology.lazy": True}
FORM = {"algorithm.rescale_momentum": False}
METHODS = {
    "All-reduce": {"algorithm.name": "allreduce"},
    "The paper's graph": FORM,
    "Lazy pairs": FORM | PAIRS,
    "Lazy pairs, int4": FORM | PAIRS | {"wire_dtype": "int4"},
    "Lazy pairs, int4, awc": FORM | PAIRS | {"wire_dtype": "int4", "algorithm.order": "awc"},
}
PARTITIONS = ({"data.partition": "iid"}, {"data.partition": "dirichlet", "data.alpha": 0.1})


def get_config():
    config = jaxdec.default_config()
    config.update(steps=900, batch_size=512, eval_every=300, eval_nodes=False)
    config.data.name, config.model.hidden = "fashion_mnist", (64,)
    config.schedule.update(name="cosine", warmup_steps=50)
    config.algorithm.update(name="decentlam", momentum=0.9, weight_decay=1e-4)
    config.topology.name = "symmetric_exponential"
    return config


def sweep(add):
    grid = itertools.product(METHODS.items(), PARTITIONS, (0.025, 0.05, 0.1, 0.2, 0.4))
    for (label, method), partition, rate in grid:
        run = method | partition | {"algorithm.learning_rate": rate}
        add(label=label, **run, **{"data.validation_split": 0.1})
        for seed in (1, 2, 3):
            add(label=label, **run, seed=seed)
