"""The runs of `image_sweeps_plain.py` as a sweep. Name a model after the file's name: ":mlp"."""

from collections.abc import Callable

from ml_collections import ConfigDict

import jaxdec
from experiments.cost import image_sweeps_plain as plain


def get_config(model: str) -> ConfigDict:
    """Returns the config that all runs of a model share."""
    config, steps = jaxdec.default_config(), plain.STEPS[model]
    config.update(nodes=plain.NODES, batch_size=plain.BATCH_SIZE[model], steps=steps)
    config.update(eval_every=steps, eval_nodes=False)
    config.data.name, config.model.name = "fashion_mnist", model
    if model == "mlp":
        config.model.hidden = (plain.HIDDEN,)
    config.algorithm.name, config.algorithm.momentum = "dmsgd", plain.MOMENTUM
    config.topology.name, config.schedule.name = "ring", "constant"
    return config


def sweep(add: Callable[..., None]) -> None:
    """Lists the runs."""
    for rate, seed in plain.RUNS:
        add(**{"algorithm.learning_rate": rate}, seed=seed)
