"""What gossip needs to know of a topology that is a function of the step."""

import dataclasses
from collections.abc import Callable
from typing import Any

from jaxdec.topology.core import Topology, offsets_round

NAME = "a function of the step"


def placeholder(n: int, *, column_stochastic: bool = False) -> Topology:
    """Returns a time-varying topology on which to trace an optimizer that will get its graphs.

    Each node sends one message per round, so the bytes of a round are the size of a message.
    """
    rounds = tuple(offsets_round(n, [1], weight) for weight in (0.5, 0.25))
    return Topology(NAME, n, rounds, column_stochastic=column_stochastic)


def is_placeholder(topology: Topology) -> bool:
    """Returns whether a topology comes from `placeholder`."""
    return topology.name.endswith(NAME) and topology.rounds == placeholder(topology.n).rounds


@dataclasses.dataclass(frozen=True)
class ColumnStochastic:
    """A topology function whose mixing matrices need only have columns that sum to one."""

    function: Callable[[int], Any]

    def __call__(self, step: int) -> Any:
        return self.function(step)
