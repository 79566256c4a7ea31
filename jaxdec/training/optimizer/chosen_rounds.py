"""Finds the rounds that a user's method passes to gossip, for steps that get their graph as data.

Such steps share a program although their rounds differ, so its static phase does not tell them.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.gossip import Gossip
from jaxdec.training.configuration.settings import Settings
from jaxdec.xla.watched_step import peek

# For a program's phase and a value of `every`, it maps each round that the program asks for while
# it is traced to the round that this stands for in each step of the run. The map is empty if all
# its calls pass a traced number.
Chosen = Mapping[tuple[int, int], Mapping[int, np.ndarray]]


class Calls:
    """The calls of gossip in one traced update.

    Attributes:
      phases: For each value of `every`, the static phases of the calls that exchange.
      has_period: Whether a call has `every` above 1, even if it does not exchange.
      is_coarse: Whether a plain call rounds its values to 2 or 4 bits.
    """

    def __init__(self, settings: Settings):
        self._settings = settings
        self.phases: dict[int, list[Any]] = {}
        self.has_period = False
        self.is_coarse = False

    def through(self, gossip: Gossip) -> Gossip:
        """Returns a copy of `gossip` that records its calls here."""
        fields = {x.name: getattr(gossip, x.name) for x in dataclasses.fields(gossip)}
        return _Recording(**fields, calls=self)

    def add(self, phase: Any, every: int) -> None:
        """Records a call that exchanges."""
        settings = self._settings
        if not settings.graph_is_data and settings.participation == 1:
            return
        phases = self.phases.setdefault(every, [])
        if not isinstance(phase, int | np.integer):
            return
        ours = settings.round_index(phase // every)
        for earlier in phases:
            theirs = settings.round_index(earlier // every)
            if peek(ours)[0] == peek(theirs)[0]:
                # This read gives another program to the steps in which the two calls differ.
                _ = ours == theirs
        phases.append(phase)


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _Recording(Gossip):
    calls: Calls = dataclasses.field(kw_only=True)

    def _at(self, phase: int | jax.Array, every: int = 1) -> Gossip:
        self.calls.add(phase, every)
        self.calls.is_coarse |= self.few_bits is not None
        return self

    def _periodic_round(self, *args: Any) -> PyTree:
        self.calls.has_period = True
        return super()._periodic_round(*args)


def find(calls: Mapping[int, Calls], cycle: Sequence[int], settings: Settings) -> Chosen:
    """Returns the rounds of the programs that do not just ask for their step's own.

    `calls` has those of each phase in `cycle`.
    """
    chosen: dict[tuple[int, int], dict[int, np.ndarray]] = {}
    for program, each in calls.items():
        for every, phases in each.phases.items():
            steps = np.arange(settings.steps)
            runs = np.resize(cycle, len(steps)) == program
            own = steps if settings.sync is None else settings.sync.round_at(steps)
            usual = own, own % (settings.topology.period * every)
            asked = [(now, np.resize(x, len(steps))) for now, x in map(peek, phases)]
            if asked and all(any((x == y)[runs].all() for y in usual) for _, x in asked):
                continue
            index = settings.round_index
            chosen[program, every] = {
                index(now // every): index(np.where(runs, x, now) // every) for now, x in asked
            }
    return chosen
