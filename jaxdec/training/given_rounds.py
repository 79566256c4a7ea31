"""Gives each compiled step its graph, and the nodes that take part and their weights, as data."""

import dataclasses
import functools
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec.gossip import Gossip
from jaxdec.gossip.given import Given, Graph
from jaxdec.models.adapters.base import by_name, name_of
from jaxdec.topology import changing
from jaxdec.topology.blocks import Edges
from jaxdec.training.configuration.settings import Settings
from jaxdec.training.state import TrainState
from jaxdec.training.step import NodeStep
from jaxdec.training.tasks.objective import WEIGHT

_PRESENCE = 2**31  # Sets this random stream apart from the data's, [seed, node, ...].
# A smaller weight does not make the rounding of lossy messages coarser still.
_LEAST_WEIGHT = 2**-8
_COUNTER = re.compile(r"(|.*\.)(count|steps)(\..*)?")


class Round(NamedTuple):
    """The argument of a compiled step. See `Given`."""

    graph: Graph | None
    mass: Any


class _Survey(NamedTuple):
    """What a pass over all rounds of a run has found."""

    capacity: int  # The most edges of a round.
    degree: int  # The most edges that one node receives on.
    least: float  # The smallest weight.
    traffic: list[float]  # The bytes of each step of a period, relative to those of its phase.


class GivenRounds:
    """The graphs and the nodes' masses of a run, which depend only on the seed and the step.

    Args:
      settings: The run's settings.
      sizes: Returns each node's number of training examples. All processes call it together.
      all_reduces: Whether the optimizer averages gradients over all nodes instead of gossiping.
    """

    def __init__(self, settings: Settings, sizes: Callable[[], np.ndarray], all_reduces: bool):
        self._settings, self._all_reduces = settings, all_reduces
        self._sizes = functools.cache(sizes)
        self._is_fedavg = settings.outer.name == "fedavg"
        self._latest: tuple[int, Graph] | None = None

    def present(self, step: int) -> np.ndarray:
        """Returns whether each node takes part in a step. Local steps share one draw."""
        settings, n = self._settings, self._settings.nodes
        if settings.participation == 1:
            return np.ones(n, bool)
        round_ = step // (settings.sync.every if settings.sync else 1)
        order = np.random.default_rng([settings.seed, _PRESENCE, round_]).permutation(n)
        return order < max(1, round(settings.participation * n))

    def at(self, step: int) -> Round:
        """Returns the argument of a step, as arrays on the host."""
        settings, graph, mass = self._settings, None, None
        if settings.graph_is_data:
            round_ = self._round(step)
            if self._latest is None or round_ not in (None, self._latest[0]):
                edges = self._edges(round_ or 0)
                padded = Graph.padded(edges, settings.nodes, self._survey.capacity)
                self._latest = round_ or 0, padded
            graph = self._latest[1]
        if settings.has_masses:
            sizes = self._sizes() if settings.weight_nodes == "examples" else 1.0
            mass = np.asarray(self.present(step) * sizes / np.mean(sizes), jnp.result_type(float))
        return Round(graph, mass)

    @property
    def traffic(self) -> list[float]:
        """The bytes that each step of a period sends, relative to those traced for its phase."""
        return self._survey.traffic

    def _round(self, step: int) -> int | None:
        """Returns the index of the mixing matrix of a step, or None if it does not gossip."""
        settings, round_ = self._settings, step
        if settings.sync is not None:
            if (finished := settings.sync.finished(step)) is None:
                return None
            round_ = finished.round
        return round_ % settings.topology.period if settings.graphs is None else max(0, round_)

    def _edges(self, round_: int) -> Edges:
        settings = self._settings
        if settings.topology.is_mean(round_):
            return Edges(np.zeros(0, int), np.zeros(0, int), np.zeros(0))
        if settings.graphs is not None:
            return settings.graphs.edges(round_)
        return changing.messages(settings.topology, round_)

    @functools.cached_property
    def _survey(self) -> _Survey:
        """Reads all graphs before training, so that one array size and one program serve them."""
        settings, topology, phases = self._settings, self._settings.topology, self._settings.phases
        if not settings.graph_is_data:  # The permutations of a mesh also run for absent nodes.
            return _Survey(0, 0, 1.0, [1.0] * len(phases))
        steps = topology.period * (settings.sync.every if settings.sync else 1)
        if settings.graphs is not None or settings.participation < 1:
            steps = settings.steps
        edges_of = functools.lru_cache(1 if settings.graphs else None)(self._edges)
        planned = functools.cache(lambda phase: topology.messages(self._round(phase) or 0))
        capacity, degree, least, traffic = 1, 0, 1.0, [0.0] * steps
        for step in range(steps):
            if (round_ := self._round(step)) is None:
                continue
            present = self.present(step)
            if topology.is_mean(round_):
                # Those present all-reduce, or else each uploads one model and downloads one.
                has_server = self._is_fedavg and settings.participation < 1
                traffic[step] = (present.sum() - (not has_server)) / (settings.nodes - 1)
            elif len((edges := edges_of(round_)).source):
                capacity, least = max(capacity, len(edges.source)), min(least, edges.weight.min())
                degree = max(degree, int(np.bincount(edges.receiver).max()))
                sent = np.count_nonzero(present[edges.receiver] & present[edges.source])
                traffic[step] = sent / planned(phases[step % len(phases)])
        return _Survey(capacity, degree, max(float(least), _LEAST_WEIGHT), traffic)

    def node_step(
        self,
        make: Callable[[optax.GradientTransformationExtraArgs], NodeStep],
        algorithm: Callable[[Gossip], optax.GradientTransformationExtraArgs],
        gossip: Gossip,
    ) -> NodeStep:
        """Returns a node's step that takes a `Round` after its other positional arguments.

        `make` creates the ordinary step for an optimizer, and `algorithm` creates the optimizer
        for a version of the run's `gossip`.
        """
        settings, survey = self._settings, self._survey

        def step(state: TrainState, batch: Any, frozen: Any, given: Round, *, phase: int) -> Any:
            fields = {x.name: getattr(gossip, x.name) for x in dataclasses.fields(gossip)}
            fields |= {"degree": survey.degree, "least": survey.least, "phase": phase}
            tx = algorithm(Given(**fields, **given._asdict()))
            if given.mass is None:
                return make(tx)(state, batch, frozen, phase=phase)
            mass = given.mass[jax.lax.axis_index(gossip.axes)]

            def update(*args: Any, **extra: Any) -> Any:
                return tx.update(*args, **extra | {WEIGHT: mass * extra.get(WEIGHT, 1)})

            weighted = tx._replace(update=update) if self._all_reduces else tx
            new, metrics = make(weighted)(state, batch, frozen, phase=phase)
            name = f"train/{WEIGHT}_nodes"
            metrics[name] = mass * metrics.get(name, 1)
            if settings.participation == 1:
                return new, metrics
            kept = _unless_absent(mass > 0, new, state)
            if self._is_fedavg and self._round(phase) is not None:  # All take the server's model.
                opt_state = kept.opt_state._replace(fragments=new.opt_state.fragments)
                kept = dataclasses.replace(kept, params=new.params, opt_state=opt_state)
            return kept, metrics

        return step


def _unless_absent(is_present: jax.Array, new: TrainState, old: TrainState) -> TrainState:
    """Returns `new` on a present node. An absent one keeps `old`, except for its clocks.

    A clock is the step counter of a learning rate schedule, or of `stepped` or `local_steps`. Other
    counters, such as Adam's, belong to the statistics beside them. They are told apart by their
    names, because a `Layout` flattens the optimizer state.
    """
    names = list(by_name(new.opt_state))

    def is_clock(name: str) -> bool:
        if (found := _COUNTER.fullmatch(name)) is None:
            return False
        beside = {x.removeprefix(found[1]).split(".")[0] for x in names if x.startswith(found[1])}
        return beside == {"count"} or beside <= {"steps", "inner", "fragments"}

    kept = jax.tree.map(functools.partial(jnp.where, is_present), new, old)
    opt_state = jax.tree.map_with_path(
        lambda path, x, y: x if is_clock(name_of(path)) else y, new.opt_state, kept.opt_state
    )
    return dataclasses.replace(kept, step=new.step, opt_state=opt_state)
