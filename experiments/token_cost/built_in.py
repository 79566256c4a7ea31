"""The recipe `stdlib_gpt` with a shorter context, as a config file for `jaxdec sweep`."""

from ml_collections import ConfigDict

from configs import stdlib_gpt
from experiments.token_cost.gpt import sweep

__all__ = ["get_config", "sweep"]


def get_config() -> ConfigDict:
    config = stdlib_gpt.get_config()
    config.data.context = 64
    config.algorithm.name = "decentralized_adamw"
    config.lift = "simulate"
    config.vmapped = True
    config.log_every = 100
    config.checkpoint_every = config.get_oneway_ref("steps")
    config.eval_batch = 64
    config.eval_examples = 2048
    config.eval_nodes = False
    return config
