"""Gives each compiled step its graph, and the nodes that take part and their weights, as data."""

import collections
import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec.config.settings import Settings
from jaxdec.gossip import Gossip
from jaxdec.gossip.dynamic_graph import UNROLLED, DynamicGraphGossip, EdgeArrays
from jaxdec.models.adapters.base import pick_leaves, replace_leaves
from jaxdec.run.node_step import NodeStep
from jaxdec.run.optimizer import clocks
from jaxdec.run.optimizer.chosen_rounds import GossipCall
from jaxdec.run.optimizer.phases import LEAST_STEPS, Pattern
from jaxdec.run.tasks.objective import WEIGHT
from jaxdec.run.tasks.pooling import SUMS
from jaxdec.topology import blocks
from jaxdec.topology.blocks import Edges
from jaxdec.workdir.state import TrainState

# The metric with the batch's own weight, without the node's mass. Like all sums, it is not logged.
BATCH_WEIGHTS = f"train/{SUMS}{WEIGHT}_nodes"
_PRESENCE = 2**31  # Sets this random stream apart from the data's, [seed, node, ...].
# A smaller weight does not make the rounding of lossy messages coarser still.
_LEAST_WEIGHT = 2**-8


class RoundArgument(NamedTuple):
    """The argument of a compiled step. See `DynamicGraphGossip`."""

    graph: EdgeArrays | None
    mass: Any
    periodic: dict[int, EdgeArrays]


class _Survey(NamedTuple):
    """What a pass over all rounds of a run has found."""

    capacity: int  # At least the most edges of a round.
    degree: int  # The most edges that one node receives on.
    least: float  # The smallest weight.
    # By `GossipCall.every` and `GossipCall.asked`, the messages between present nodes in each step
    # of a cycle.
    messages: dict[tuple[int, int | None], np.ndarray]


class DynamicRounds:
    """The graphs and the nodes' masses of a run, which depend only on the seed and the step.

    Args:
      settings: The run's settings.
      sizes: Returns each node's number of training examples. All processes call it together.
      all_reduces: Whether the optimizer averages gradients over all nodes instead of gossiping.
      pattern: How the optimizer communicates.
      counters: The names of further clocks in the optimizer state. See `clocks`.
    """

    def __init__(
        self,
        settings: Settings,
        sizes: Callable[[], np.ndarray],
        all_reduces: bool,
        pattern: Pattern,
        counters: Collection[str] = (),
    ):
        self._pattern = pattern
        self._counters = counters
        self._settings, self._all_reduces = settings, all_reduces
        self._sizes = functools.cache(sizes)
        self._is_fedavg = settings.outer.name == "fedavg"
        self._latest: dict[int, tuple[int, EdgeArrays]] = {}  # A round and its graph, by period.
        self._revised: np.ndarray | None = None

    def revise(self, weights: Sequence[float]) -> None:
        """Replaces the masses. The first call must come before the step is traced."""
        self._revised = np.array(weights)

    @property
    def masses(self) -> np.ndarray:
        """How much each node's loss counts, whether or not the node is present."""
        return self._first_masses if self._revised is None else self._revised

    @functools.cached_property
    def _first_masses(self) -> np.ndarray:
        settings = self._settings
        sizes = self._sizes() if settings.weight_nodes == "examples" else np.ones(settings.nodes)
        return sizes * np.array(settings.loss_weights or 1)

    @property
    def bounds(self) -> tuple[int, int, float]:
        """What the compiled step knows about the graphs: their sizes, and their least weight."""
        return self._survey.capacity, self._survey.degree, self._survey.least

    def present(self, step: int) -> np.ndarray:
        """Returns whether each node takes part in a step. Local steps share one draw."""
        settings, n = self._settings, self._settings.nodes
        if settings.participation == 1:
            return np.ones(n, bool)
        round_ = step // (settings.sync.every if settings.sync else 1)
        order = np.random.default_rng([settings.seed, _PRESENCE, round_]).permutation(n)
        return order < max(1, round(settings.participation * n))

    def at(self, step: int) -> RoundArgument:
        """Returns the argument of a step, as arrays on the host."""
        settings, mass = self._settings, None
        periods = self._pattern.periods if settings.graph_is_data else ()
        graphs = {every: self._graph(step, every) for every in periods}
        if settings.has_masses:
            sizes = self.masses
            mass = np.asarray(self.present(step) * sizes / np.mean(sizes), jnp.result_type(float))
        return RoundArgument(graphs.pop(1, None), mass, graphs)

    def _graph(self, step: int, every: int) -> EdgeArrays:
        """Returns the graph of a step for gossip with a period, or any if it has no exchange."""
        round_ = self._matrix_index(step, every)
        if every not in self._latest or round_ not in (None, self._latest[every][0]):
            edges = self._edges(round_ or 0)
            padded = EdgeArrays.padded(edges, self._settings.nodes, self._survey.capacity)
            self._latest[every] = round_ or 0, padded
        return self._latest[every][1]

    @functools.cached_property
    def cycle(self) -> int:
        """The number of steps after which the bytes that a step sends repeat."""
        settings, pattern = self._settings, self._pattern
        rounds = settings.topology.period * math.lcm(*pattern.periods)
        steps = math.lcm(
            rounds * (settings.sync.every if settings.sync else 1), len(pattern.phases)
        )
        is_irregular = settings.graphs is not None or settings.participation < 1 or pattern.branches
        if is_irregular or any(pattern.chosen.values()) or steps > max(settings.steps, LEAST_STEPS):
            return settings.steps
        return steps

    def share(self, call: GossipCall | None, program: int, steps: np.ndarray) -> np.ndarray | float:
        """Returns the bytes of a call in `steps`, relative to those traced for their `program`.

        Only links between nodes that are present count, although a mesh uses the others too. A
        `call` of None stands for the step's other messages.
        """
        settings, n = self._settings, self._settings.nodes
        if call is None and settings.mixes_by_method:
            return 1.0
        # A traced phase selects a branch with its own round, except on a topology function.
        knows_round = call is not None and call.asked is None and settings.graphs is None
        call = call or GossipCall(round=self._matrix_index(program) or 0)
        topology = call.second or settings.topology
        is_data = settings.graph_is_data and call.second is None and not knows_round
        if is_data and not topology.is_mean(call.round):
            asked = call.asked if self._pattern.chosen.get((program, call.every)) else None
            sent = self._survey.messages[call.every, asked][steps]
        elif settings.participation == 1 or n == 1:
            return 1.0
        elif topology.is_mean(call.round):
            present = self.present(0).sum()
            if call.by_links:
                return present * (present - 1) / (n * (n - 1))
            # Those present all-reduce, or else each uploads one model and downloads one.
            return (present - (not self._is_fedavg)) / (n - 1)
        else:
            edges = blocks.messages(topology, call.round)
            sent = np.array([self._between_present(edges, step) for step in steps.tolist()])
        return sent / (topology.messages(call.round) or 1)

    def _between_present(self, edges: Edges, step: int) -> int:
        present = self.present(step)
        return int(np.count_nonzero(present[edges.receiver] & present[edges.source]))

    def _matrix_index(self, step: int, every: int = 1) -> int | None:
        """Returns the index of the mixing matrix of a step, or None if it does not gossip."""
        settings, round_ = self._settings, step
        if settings.sync is not None:
            if (finished := settings.sync.finished(step)) is None:
                return None
            round_ = finished.round
        round_, offset = divmod(round_, every)
        if offset < every - 1:
            return None
        return settings.round_index(round_)

    def _edges(self, round_: int) -> Edges:
        settings = self._settings
        if settings.topology.is_mean(round_):
            return Edges(np.zeros(0, int), np.zeros(0, int), np.zeros(0))
        if settings.graphs is not None:
            return settings.graphs.edges(max(0, round_))
        return blocks.messages(settings.topology, round_)

    @functools.cached_property
    def _survey(self) -> _Survey:
        """Reads all graphs before training, so that one array size and one program serve them."""
        settings = self._settings
        if not settings.graph_is_data:
            return _Survey(0, 0, 1.0, {})
        edges_of = functools.lru_cache(1 if settings.graphs else None)(self._edges)
        capacity, degree, least = 1, 0, 1.0
        messages: Any = collections.defaultdict(lambda: np.zeros(self.cycle))
        for every, step in itertools.product(self._pattern.periods, range(self.cycle)):
            for asked, round_ in self._rounds_by_call(step, every).items():
                if round_ is not None and len((edges := edges_of(round_)).source):
                    capacity = max(capacity, len(edges.source))
                    least = min(least, edges.weight.min())
                    degree = max(degree, int(np.bincount(edges.receiver).max()))
                    messages[every, asked][step] = self._between_present(edges, step)
        # With some room to spare, the graphs of other seeds get the same program.
        if degree <= UNROLLED:
            capacity = max(1, settings.nodes * degree)
        else:  # Each edge has a cost, so this adds at most an eighth.
            capacity += -capacity % 2 ** max(0, capacity.bit_length() - 4)
        return _Survey(capacity, degree, max(float(least), _LEAST_WEIGHT), messages)

    def _rounds_by_call(self, step: int, every: int) -> dict[int | None, int | None]:
        """Returns the round that each `GossipCall.asked` stands for. None is the step's own."""
        pattern = self._pattern
        chosen = pattern.chosen.get((pattern.phases[step % len(pattern.phases)], every), {})
        return {None: self._matrix_index(step, every)} | {
            k: int(x[step]) for k, x in chosen.items()
        }

    def _choose(
        self, program: int, step: jax.Array, own: DynamicGraphGossip, phase: Any, every: int
    ) -> DynamicGraphGossip:
        """Implements `DynamicGraphGossip.choose` for the step with the static phase `program`."""
        settings = self._settings
        if isinstance(phase, int | np.integer):
            chosen = self._pattern.chosen.get((program, every))
            if not chosen or not settings.graph_is_data:
                return own
            by_step = chosen[settings.round_index(phase // every)]
            rounds, index = np.unique(by_step, return_inverse=True)
            return self._looked_up(own, rounds.tolist(), jnp.asarray(index)[step])
        if len(settings.topology.distinct_phases) == 1:
            return own
        round_ = jnp.int32(phase // every)
        if settings.participation < 1:  # A node's own counter stops while the node is absent.
            assert own.phase is not None
            most, negated_least = jax.lax.pmax(jnp.stack([round_, -round_]), own.axes)
            round_ = jnp.where(most == -negated_least, most, own.phase)
        own = dataclasses.replace(own, phase=round_)
        if not settings.graph_is_data:
            return own
        count = settings.topology.period if settings.graphs is None else settings.graphs.count
        return self._looked_up(own, range(count), jax.lax.pmax(round_, own.axes) % count)

    def _looked_up(
        self, own: DynamicGraphGossip, rounds: Sequence[int], index: jax.Array
    ) -> DynamicGraphGossip:
        """Returns `own` with the graph of `rounds[index]`. The program holds all these graphs."""
        edges = list(map(self._edges, rounds))
        capacity = max(1, *(len(each.source) for each in edges))
        graphs = [EdgeArrays.padded(each, self._settings.nodes, capacity) for each in edges]
        table = jax.tree.map(lambda *rows: np.stack(rows), *graphs)
        graph = jax.tree.map(lambda rows: jnp.asarray(rows)[index], table)
        degree = max(own.degree, int(np.diff(table.first).max()))
        return dataclasses.replace(own, graph=graph, degree=degree)

    def node_step(
        self,
        make: Callable[..., NodeStep],
        algorithm: Callable[[Gossip], optax.GradientTransformationExtraArgs],
        gossip: Gossip,
    ) -> NodeStep:
        """Returns a node's step that takes a `RoundArgument` after its other positional arguments.

        `make` creates the ordinary step for an optimizer, and `algorithm` creates the optimizer
        for a version of the run's `gossip`.
        """
        settings, survey = self._settings, self._survey

        def step(
            state: TrainState, batch: Any, frozen: Any, given: RoundArgument, *, phase: int
        ) -> Any:
            round_ = state.step if settings.sync is None else settings.sync.round_at(state.step)
            fields: Any = {"degree": survey.degree, "least": survey.least, "known": gossip.topology}
            fields |= {"phase": round_, "rounds": settings.rounds, "equal_phases": True}
            fields |= {"choose": functools.partial(self._choose, phase, state.step)}
            tx = algorithm(gossip._copy_as(DynamicGraphGossip, **fields, **given._asdict()))
            if given.mass is None:
                return make(tx)(state, batch, frozen, phase=phase)
            mass = given.mass[jax.lax.axis_index(gossip.axes)]

            def update(*args: Any, **extra: Any) -> Any:
                return tx.update(*args, **extra | {WEIGHT: mass * extra.get(WEIGHT, 1)})

            weighted = tx._replace(update=update) if self._all_reduces else tx
            share, name = mass, f"train/{WEIGHT}_nodes"
            # The mass includes the node's mean weight, and so does the weight of its batch.
            if self._revised is not None:
                share = jnp.sign(mass)
            elif settings.loss_weights:
                share /= jnp.array(settings.loss_weights)[jax.lax.axis_index(gossip.axes)]
            new, metrics = make(weighted, mass=share)(state, batch, frozen, phase=phase)
            if self._revised is not None:
                metrics[BATCH_WEIGHTS] = metrics[name]
            metrics[name] = share * metrics.get(name, 1)
            if settings.participation == 1:
                return new, metrics
            kept = clocks.unless_absent(mass > 0, new, state, self._counters)
            if (
                self._is_fedavg and self._matrix_index(phase) is not None
            ):  # All take the server's model.
                opt_state = kept.opt_state._replace(fragments=new.opt_state.fragments)
                statistics = replace_leaves(
                    kept.statistics, pick_leaves(new.statistics, settings.shared_state)
                )
                kept = TrainState(kept.step, new.params, statistics, opt_state)
            return kept, metrics

        return step
