"""Records the calls of gossip in a traced update, and finds the rounds that they ask for.

Steps that get their graph as data share a program although their rounds differ, so its static
phase does not tell them.
"""

import dataclasses
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.config.settings import Settings
from jaxdec.errors import ConfigError, setting
from jaxdec.gossip import Gossip, dynamic_graph
from jaxdec.topology import Topology
from jaxdec.xla.calls.watched_step import peek

# Begins the name of the `jax.named_scope` of a `GossipCall`, which ends with its index.
_SCOPE = "gossip_call_"

# For a program's phase and a value of `every`, it maps each round that the program asks for while
# it is traced to the round that this stands for in each step of the run. The map is empty if all
# its calls pass a traced number.
Chosen = Mapping[tuple[int, int], Mapping[int, np.ndarray]]


class GossipCall(NamedTuple):
    """One round of gossip in a traced update."""

    second: Topology | None = None  # The graph, unless it is the run's own.
    every: int = 1
    asked: int | None = None  # The round that a Python int asked for, as a key in `Chosen`.
    round: int = 0  # The round of the graph whose messages were traced.
    by_links: bool = False  # Whether they go to single nodes, even in a global average.


class GossipCalls:
    """The calls of gossip in one traced update.

    Attributes:
      recorded: Their rounds. A call with a traced phase has one for each branch.
      step: The traced step, which the caller sets between tracing `init` and `update`.
      phases: For each value of `every`, the static phases of the calls on the run's graph.
      is_coarse: Whether a plain call rounds its values to 2 or 4 bits.
    """

    def __init__(self, settings: Settings):
        self.settings = settings
        self.recorded: list[GossipCall] = []
        self.step: jax.Array | None = None
        self.phases: dict[int, list[Any]] = {}
        self.is_coarse = False
        self._in_init = self._has_traced_round = self._outruns_graphs = False

    def through(self, gossip: Gossip) -> Gossip:
        """Returns a copy of `gossip` that records its calls here."""
        return gossip._copy_as(_RecordingGossip, calls=self, known=gossip.topology)

    def at(self, name_stack: str) -> int | None:
        """Returns the index in `recorded` of the call with an operation of this name stack."""
        found = re.search(rf"{_SCOPE}(\d+)", name_stack)
        return None if found is None else int(found[1])

    def add(self, phase: Any, every: int, second: Topology | None) -> GossipCall:
        """Records a call that exchanges, and returns it without its `round`."""
        settings, is_static = self.settings, isinstance(phase, int | np.integer)
        self._in_init |= self.step is None
        has_rounds = len((second or settings.topology).distinct_phases) > 1
        self._has_traced_round |= has_rounds and not is_static and phase is not self.step
        if second is not None:
            return GossipCall(second, every)
        if not settings.graph_is_data:
            if settings.graphs is not None and is_static:
                last = np.resize(peek(phase)[1], settings.steps).max() // every
                self._outruns_graphs |= last >= settings.graphs.count
            return GossipCall(None, every)
        phases = self.phases.setdefault(every, [])
        if not is_static:
            return GossipCall(None, every)
        ours = settings.round_index(phase // every)
        for earlier in phases:
            theirs = settings.round_index(earlier // every)
            if peek(ours)[0] == peek(theirs)[0]:
                # This read gives another program to the steps in which the two calls differ.
                _ = ours == theirs
        phases.append(phase)
        return GossipCall(None, every, peek(ours)[0])

    def warnings(self) -> Iterator[str]:
        """Yields a message for each way in which the run may not do what these calls ask for."""
        settings = self.settings
        is_given = settings.graph_is_data or settings.has_masses
        if self._in_init:
            yield (
                "the optimizer's init calls gossip, whose bytes are not counted, and which knows "
                "neither absent nodes nor the graphs of a function; gossip in the first update"
            )
        if self._has_traced_round and is_given:
            yield (
                "the optimizer passes gossip a traced round, but this run's graphs or absent nodes "
                "are arguments of the step, so the bytes sent are estimates, and nodes whose "
                "rounds differ all run the same one; pass a Python int that you compute from phase"
            )
        if settings.graphs is not None and (self._has_traced_round or self._outruns_graphs):
            yield (
                f"the compiled step holds the first {settings.graphs.count} graphs of the topology "
                "function, and repeats them if the optimizer asks for a later round; set "
                "lift='simulate', and pass gossip a Python int that you compute from phase"
            )


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _RecordingGossip(Gossip):
    calls: GossipCalls = dataclasses.field(kw_only=True)
    known: Topology = dataclasses.field(kw_only=True)  # The run's graph, or one from `on`.
    call: GossipCall = dataclasses.field(default=GossipCall(), kw_only=True)

    def _on(self, topology: Topology) -> Gossip:
        settings = self.calls.settings
        if topology.column_stochastic and settings.weight_nodes != "equal":
            raise ConfigError(
                f"{setting('weight_nodes')}={settings.weight_nodes!r} cannot be combined with "
                f"gossip.on {topology.name}; set it to 'equal', or use a doubly stochastic graph"
            )
        topology = dynamic_graph.balance_by_mass(topology) if settings.has_masses else topology
        return dataclasses.replace(
            self, topology=topology, known=topology, call=GossipCall(topology)
        )

    def _at(self, phase: int | jax.Array, every: int = 1) -> Gossip:
        second = self.call.second
        if self.topology is not self.known and self.topology != self.known:
            if self.calls.settings.graph_is_data or self.calls.settings.has_masses:  # See `Given`.
                original = dataclasses.replace(self, topology=self.known)
                return original.on(self.topology)._at(phase, every)
            second = self.topology
        self.calls.is_coarse |= self.few_bits is not None
        return dataclasses.replace(self, call=self.calls.add(phase, every, second))

    def _select_round(
        self, round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
    ) -> PyTree:
        def labelled(phase: int, *operands: PyTree) -> PyTree:
            self.calls.recorded.append(self.call._replace(round=phase))
            with jax.named_scope(f"{_SCOPE}{len(self.calls.recorded) - 1}"):
                return round_(phase, *operands)

        return super()._select_round(labelled, phase, *operands)


def find(calls: Mapping[int, GossipCalls], cycle: Sequence[int], settings: Settings) -> Chosen:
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
