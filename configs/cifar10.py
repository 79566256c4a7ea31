"""ResNet-20 and VGG-16 on CIFAR-10 with DecentLaM on 8 nodes.

Claim: no published result is reproduced; these are small models for comparing methods.
Run: jaxdec train --config=cifar10:resnet20 --workdir=DIR
     with resnet20 or vgg16; data: jaxdec data prepare cifar10
Expect: not run here.
Hardware: one accelerator, which simulates the nodes, or 8.

The hyperparameters follow common single-device practice: a learning rate of 0.1 per 128 images and
weight decay 1e-4 for ResNet-20, and 0.05 and 5e-4 for VGG-16. On 8 GPUs of one host, gossip is
predicted to be no faster than all-reduce (experiments/overlap).
"""

from ml_collections import ConfigDict

import jaxdec
from jaxdec.recipes import _derived
from jaxdec.recipes.default import MOMENTUM_METHODS

IMAGES, EPOCHS = 50_000, 160
MODELS = {"resnet20": (0.1, 1e-4), "vgg16": (0.05, 5e-4)}  # learning rate at 128, weight decay


def get_config(model: str = "resnet20") -> ConfigDict:
    if model not in MODELS:
        raise ValueError(
            f"model {model!r} is unknown; append :{' or :'.join(MODELS)} to the config name"
        )
    rate, decay = MODELS[model]
    config = jaxdec.default_config()
    config.batch_size = 512
    config.steps = EPOCHS * IMAGES // config.get_ref("batch_size")
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") * 5 // EPOCHS

    config.topology.name = "symmetric_exponential"
    config.algorithm.name = "decentlam"
    config.algorithm.learning_rate = config.get_ref("batch_size").to_float() * rate / 128
    config.algorithm.weight_decay = decay

    config.data.name = "cifar10"
    config.model.name = model

    config.eval_every = _derived.interval(config, 10, of=EPOCHS)
    config.checkpoint_every = config.get_oneway_ref("eval_every")
    return config


def sweep(add):
    """Sweeps models, algorithms, batch sizes and seeds, with IID and non-IID data."""
    for model in MODELS:
        for seed in range(3):
            for batch_size in (512, 2048):
                for name in ("DecentLaM", "PmSGD", "DmSGD", "QG-DmSGD"):
                    add(
                        model,
                        label=name,
                        **MOMENTUM_METHODS[name],
                        batch_size=batch_size,
                        seed=seed,
                    )
            for name in ("DecentLaM", "DmSGD", "QG-DmSGD"):
                non_iid = {"data.partition": "dirichlet", "data.alpha": 0.1}
                add(model, label=name, **MOMENTUM_METHODS[name], **non_iid, seed=seed)
