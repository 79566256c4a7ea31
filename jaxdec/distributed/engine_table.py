"""How each engine connects, whether it is synchronous, and which features it supports."""

import enum
from typing import NamedTuple

from jaxdec import errors
from jaxdec.errors import setting


class Feature(enum.Enum):
    """Something that not every engine supports. The value is its name in the manual."""

    ANY_ALGORITHM = "every algorithm, `algorithm.order` and `topology.mean_every`"
    LOCAL_STEPS = "`local_steps`"
    SHARED_ITERATOR = "one iterator as the data of all nodes"
    LINE_SEARCH = "optimizers that need `value_fn`, such as line searches"
    SHARDED_MODEL = "FSDP and tensor parallelism (`mesh.model`)"
    HIERARCHY = "hierarchical gossip (`mesh.local`)"
    NODE_COLLECTIVES = 'BatchNorm and other collectives with `axis_name="node"`'
    COLUMN_STOCHASTIC = "graphs that are only column-stochastic, for push-sum"
    WIRE_COMPRESSION = "lossless `wire_compression`"
    NODE_MASSES = "`participation` and `weight_nodes`"
    SCORED_NODES = "`scored_nodes`"
    OWN_TEST_SETS = "a test set for each node"
    OWN_STARTS = "initial weights for each node"
    SKIPPED_BATCHES = "`skip_batches`"
    FEW_BITS = "gossip in `int2` or `int4` at every step"
    GOSSIP_MOMENTUM = "`gossip_momentum`"
    DELAYED = "`algorithm.delayed`"
    SHARES = "`node_microbatches`"
    SHARED_STATE = '`learned_state="shared"`'
    COMPLEX = "complex parameters"


class ConnectionKind(enum.Enum):
    """A way for the processes of a job to find each other."""

    JAX = enum.auto()
    MPI = enum.auto()
    HUB = enum.auto()


class Engine(NamedTuple):
    """A way to run the nodes of a job.

    Attributes:
      connection: How its processes find each other.
      is_synchronous: Whether all nodes take the same steps.
      features: What it supports.
    """

    connection: ConnectionKind
    is_synchronous: bool
    features: frozenset[Feature]

    @property
    def uses_mpi(self) -> bool:
        """Whether processes connect through MPI."""
        return self.connection is ConnectionKind.MPI

    @property
    def uses_hub(self) -> bool:
        """Whether processes meet at a hub, and may join and leave."""
        return self.connection is ConnectionKind.HUB

    @property
    def is_one_program(self) -> bool:
        """Whether one XLA program runs all nodes, and they communicate in the compiled step."""
        return self.connection is ConnectionKind.JAX

    @property
    def has_workers(self) -> bool:
        """Whether the nodes are asynchronous workers, which average in pairs after any step."""
        return self.uses_mpi and not self.is_synchronous

    @property
    def is_synchronous_mpi(self) -> bool:
        """Whether each node needs an MPI process of its own, and all of them keep in step."""
        return self.uses_mpi and self.is_synchronous


DEFAULT = "spmd"
_ALL = frozenset(Feature)
TABLE = {
    "spmd": Engine(
        ConnectionKind.JAX,
        is_synchronous=True,
        features=_ALL - {Feature.WIRE_COMPRESSION},
    ),
    "host": Engine(
        ConnectionKind.MPI,
        is_synchronous=True,
        features=_ALL
        - {Feature.HIERARCHY, Feature.NODE_COLLECTIVES, Feature.COLUMN_STOCHASTIC}
        - {Feature.NODE_MASSES, Feature.SCORED_NODES, Feature.DELAYED, Feature.SHARES},
    ),
    "async": Engine(
        ConnectionKind.MPI,
        is_synchronous=False,
        features=frozenset({Feature.OWN_STARTS, Feature.SHARED_STATE, Feature.COMPLEX}),
    ),
    "peers": Engine(
        ConnectionKind.HUB,
        is_synchronous=False,
        features=frozenset({Feature.LOCAL_STEPS, Feature.SHARED_ITERATOR, Feature.LINE_SEARCH}),
    ),
}


def row(name: str) -> Engine:
    """Returns the engine called `name`, or raises a `ConfigError` that lists the known ones."""
    if name not in TABLE:
        raise errors.ConfigError(f"engine={name!r} is unknown; {errors.suggestion(name, TABLE)}")
    return TABLE[name]


def require(name: str, feature: Feature, what: str, remedy: str) -> None:
    """Raises a `ConfigError` unless the engine `name` supports `feature`.

    Args:
      name: The engine.
      feature: What the run needs.
      what: The setting that needs it, such as "config.local_steps=30".
      remedy: How to do without it, such as "set it to None".

    >>> require("async", Feature.LOCAL_STEPS, "local_steps=3", "set it to None")
    Traceback (most recent call last):
    jaxdec.errors.ConfigError: local_steps=3 is not supported by config.engine='async'; set it to
    None, or use config.engine='spmd' or 'host' or 'peers'
    """
    if feature not in row(name).features:
        others = " or ".join(repr(other) for other in TABLE if feature in TABLE[other].features)
        raise errors.ConfigError(
            f"{what} is not supported by {setting('engine')}={name!r}; {remedy}, or use "
            f"{setting('engine')}={others}"
        )
