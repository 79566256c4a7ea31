"""The three ways in which peers average, and what each needs of a run's settings."""

from collections.abc import Callable

import numpy as np

from jaxdec import data
from jaxdec.config.settings import Settings
from jaxdec.contrib.peers.engine.dense_replica import DenseReplica
from jaxdec.contrib.peers.engine.gossip_replica import GossipReplica
from jaxdec.contrib.peers.engine.replica import BaseLearner
from jaxdec.contrib.peers.engine.sparse_replica import SparseReplica
from jaxdec.contrib.peers.protocol import PROTOCOL
from jaxdec.contrib.peers.protocol.plan import Kind, Plan
from jaxdec.contrib.peers.protocol.records import Tuning
from jaxdec.run.program import Program
from jaxdec.workdir.state import TrainState

_KINDS: dict[str, Kind] = {"diloco": "exact", "sparseloco": "sparse"}
_REPLICAS: dict[Kind, Callable[..., BaseLearner]] = {
    "gossip": GossipReplica,
    "exact": DenseReplica,
    "sparse": SparseReplica,
}


def of(settings: Settings) -> Kind:
    """Returns how the peers of a run average."""
    return _KINDS.get(settings.outer.name, "gossip")


def replica(
    program: Program,
    state: TrainState,
    identity: str,
    batches: Callable[[int, int], data.Batch],
    protocol: int = PROTOCOL,
) -> BaseLearner:
    """Returns a peer's learner. See `BaseLearner` for the arguments."""
    return _REPLICAS[of(program.settings)](program, state, identity, batches, protocol)


def plan(settings: Settings, tuning: Tuning | None = None) -> Plan:
    """Returns the numbers on which the peers of a run agree."""
    settings = settings
    kind = of(settings)
    weights = settings.config.outer.weights
    minutes = settings.config.outer.checkpoint_minutes
    assert settings.sync is not None
    return Plan(
        settings.steps,
        settings.nodes,
        settings.node_batch_size,
        tuple(np.diff(settings.sync.offsets, prepend=-1).tolist()),
        settings.sync.delay,
        settings.log_every,
        settings.checkpoint_every,
        is_sparse=kind == "sparse",
        is_exact=kind == "exact",
        counts_work=kind == "exact" if weights is None else weights == "work",
        counts_examples=weights == "examples",
        tuning=tuning,
        checkpoint_seconds=None if minutes is None else 60 * minutes,
        join_warmup_steps=settings.config.outer.join_warmup_steps,
    )
