"""The GPT of `gpt.py` with separate matrices for Muon, as a config file for `jaxdec sweep`."""

import functools
from collections.abc import Callable

import optax
from ml_collections import ConfigDict

import jaxdec
from experiments.token_cost import gpt
from experiments.token_cost.gpt import get_config, sweep

__all__ = ["get_config", "sweep", "task"]

NAMES = "embedding", "query", "key", "value", "out", "up", "down", "head"


def register(name: str, wrapper: Callable[..., optax.GradientTransformation]) -> None:
    """Registers `wrapper(inner, gossip)` around one node's Muon."""

    def algorithm(
        gossip: jaxdec.Gossip,
        learning_rate: optax.Schedule,
        b1: float,
        b2: float,
        weight_decay: float,
        clip_norm: float,
    ) -> optax.GradientTransformation:
        alone = jaxdec.Gossip(jaxdec.topology.isolated(1))
        options = dict(b1=b1, b2=b2, weight_decay=weight_decay, clip_norm=clip_norm)
        return wrapper(jaxdec.algorithms.muon_adamw(alone, learning_rate, **options), gossip)

    jaxdec.algorithms.register(name, algorithm)


register("delayed_muon", jaxdec.algorithms.delayed_allreduce)
register("gossip_muon", functools.partial(jaxdec.algorithms.decentralize, gossip_momentum=0.95))


def task(config: ConfigDict) -> jaxdec.Task:
    model = dict(zip(NAMES, gpt.matrices(config.model.width, config.seed), strict=True))
    return gpt.task_of(model, lambda model: [model[name] for name in NAMES])
