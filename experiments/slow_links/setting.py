"""The timed settings: a method, and the link that it is scheduled for."""

import dataclasses
import functools
import math
from typing import Any

import jax
import optax
from ml_collections import ConfigDict

from configs import slow_links
from experiments.slow_links import baselines
from jaxdec import Gossip, algorithms, wire
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.gossip import sparse
from jaxdec.run.build import model_of

NODES = 4
MBITS = {"data centre": 1000, "home": 1}
PAYLOAD = 1448 / 1514  # The fraction of an Ethernet frame that is TCP payload.
STEP_SECONDS = 0.044  # Of computing, at the recipe's batch size.
STEPS, FAST_INTERVAL, ACCUMULATED = 960, 16, 8


def recipe(nodes: int) -> ConfigDict:
    """Returns the config of the model, the data and the inner optimizer, without communication."""
    config = slow_links.get_config("gossip")
    config.nodes, config.steps = nodes, STEPS
    config.topology.name, config.allow_unstable = "isolated", True
    config.local_steps = config.wire_dtype = None
    config.outer.update(delay=0, fragments=1, learning_rate=None, momentum=None)
    return config


@functools.cache
def parameters() -> Any:
    """Returns the shapes of the model's arrays."""
    return model_of(recipe(4))[1].params


@functools.cache
def message_bytes(form: str | float) -> int:
    """Returns the size of a model in a wire format, or of a sparse update with this `keep`."""
    if isinstance(form, float):
        return sparse.SparseCodec(form).message_bytes(parameters())
    return sum(wire.message_bytes(wire.wire_format(form), x) for x in jax.tree.leaves(parameters()))


@dataclasses.dataclass(frozen=True)
class Setting:
    """Everything that distinguishes the study's runs.

    Attributes:
      method: "all-reduce", "DiLoCo", "gossip" or "sparse".
      nodes: The number of nodes.
      link: The key of `MBITS` for which the exchanges are scheduled.
      form: A wire format, or the fraction of entries that a sparse update keeps.
      fragments: The number of parts in which the model is sent.
      rate: The peak learning rate of AdamW.
      outer_rate: The outer optimizer's learning rate η.
      momentum: The outer optimizer's μ.
    """

    method: str
    nodes: int
    link: str
    form: str | float
    fragments: int
    rate: float
    outer_rate: float
    momentum: float

    @property
    def received(self) -> float:
        """The bytes that a node downloads per exchange of the whole model."""
        messages = {"gossip": 1, "sparse": self.nodes - 1}.get(self.method, 2 - 2 / self.nodes)
        return messages * message_bytes(self.form)

    @property
    def sync(self) -> SyncSchedule:
        """When nodes exchange. At home, that is as often as the link allows without waiting.

        All-reduce accumulates gradients between its exchanges, and always waits for them.
        """
        if self.method == "all-reduce":
            return SyncSchedule(ACCUMULATED if self.link == "home" else 1)
        if self.link != "home":
            return SyncSchedule(FAST_INTERVAL)
        seconds = 8 * self.received / (MBITS[self.link] * 1e6 * PAYLOAD)
        every = 8 * math.ceil(seconds / STEP_SECONDS / 8)
        return SyncSchedule(every, math.ceil(every / self.fragments), self.fragments)

    @property
    def topology(self) -> str:
        return "one_peer_exponential" if self.method == "gossip" else "complete"

    @property
    def wire_dtype(self) -> str | None:
        return str(self.form) if self.method == "gossip" else None

    def outer(self, gossip: Gossip) -> optax.GradientTransformationExtraArgs:
        """Creates the outer optimizer."""
        rate, momentum = self.outer_rate, self.momentum
        if self.method == "DiLoCo":
            return baselines.diloco(self.nodes, str(self.form), rate, momentum)
        if self.method == "sparse":
            return algorithms.outer.sparseloco(gossip, rate, momentum, float(self.form))
        return algorithms.outer.nesterov(gossip, rate, momentum)


SETTINGS = (
    Setting("all-reduce", NODES, "data centre", "float32", 1, 0.003, 0.0, 0.0),
    Setting("DiLoCo", NODES, "data centre", "float32", 1, 0.0015, 0.7, 0.6),
    Setting("gossip", NODES, "data centre", "float32", 1, 0.0015, 0.7, 0.6),
    Setting("sparse", NODES, "data centre", 1 / 32, 1, 0.0015, 1.4, 0.9),
    Setting("all-reduce", NODES, "home", "int8", 1, 0.003, 0.0, 0.0),
    Setting("DiLoCo", NODES, "home", "int8", 3, 0.0015, 1.0, 0.6),
    Setting("gossip", NODES, "home", "int8", 3, 0.0015, 0.7, 0.6),
    Setting("sparse", NODES, "home", 1 / 32, 3, 0.003, 1.0, 0.9),
)
