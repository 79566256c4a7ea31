"""What gossip needs to know of a topology that is a function of the step."""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

from jaxdec.topology.core import Topology, offsets_round
from jaxdec.topology.static import complete

NAME = "a function of the step"


def placeholder(n: int, *, column_stochastic: bool = False, means: Sequence[bool] = ()) -> Topology:
    """Returns a time-varying topology on which to trace an optimizer that will get its graphs.

    Each node sends one message per round, so the bytes of a round are the size of a message.
    `means` says which of the run's rounds are global averages instead.
    """
    rounds = tuple(offsets_round(n, [1], weight) for weight in (0.5, 0.25))
    if not any(means):
        return Topology(NAME, n, rounds, column_stochastic=column_stochastic)
    pattern, (mean,) = bytes(means), complete(n).rounds
    period = next(p for p in range(1, len(means) + 1) if pattern.startswith(pattern[p:]))
    return Topology(
        NAME,
        n,
        tuple(mean if is_mean else rounds[0] for is_mean in means[:period]),
        means=frozenset(t for t in range(period) if means[t]),
        column_stochastic=column_stochastic,
    )


def is_placeholder(topology: Topology) -> bool:
    """Returns whether a topology comes from `placeholder`, and lacks some of its graphs."""
    first = next((t for t in range(topology.period) if not topology.is_mean(t)), None)
    if first is None or not topology.name.endswith(NAME):
        return False
    usual = placeholder(topology.n).rounds
    return topology.rounds[first] == usual[0] if topology.means else topology.rounds == usual


def is_mean(graph: Any, step: int) -> bool:
    """Returns whether what a function has returned for `step` is marked as a global average."""
    return isinstance(graph, Topology) and graph.is_mean(step % graph.period)


def seed_parameter(function: Callable[..., Any]) -> inspect.Parameter | None:
    """Returns the parameter `seed` that follows the step of a topology function, if it has one."""
    inner = function.function if isinstance(function, ColumnStochastic) else function
    try:
        _, *others = inspect.signature(inner).parameters.values()
    except ValueError:  # Some built-in functions have no signature.
        return None
    return next((each for each in others if each.name == "seed"), None)


def with_seed(function: Callable[..., Any], seed: int) -> Callable[[int], Any]:
    """Returns a function of only the step, for one that has a `seed_parameter`."""
    if isinstance(function, ColumnStochastic):
        return ColumnStochastic(functools.partial(function.function, seed=seed))
    return functools.partial(function, seed=seed)


@dataclasses.dataclass(frozen=True)
class ColumnStochastic:
    """A topology function whose mixing matrices need only have columns that sum to one."""

    function: Callable[..., Any]

    def __call__(self, step: int) -> Any:
        return self.function(step)
