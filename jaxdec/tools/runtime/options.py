"""The ways to train on a number of nodes, ranked by their time per step."""

import dataclasses
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from ml_collections import ConfigDict

from jaxdec import algorithms, analysis
from jaxdec import topology as topologies
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.tools.runtime import pairs
from jaxdec.tools.runtime.model import Work, step_seconds
from jaxdec.tools.runtime.network import Link, Network
from jaxdec.tools.runtime.profile import ENGINES, Profile
from jaxdec.topology import Topology
from jaxdec.training.build import model_of
from jaxdec.training.configuration import factories
from jaxdec.training.configuration.validate import instability

ALL_REDUCE = "all-reduce"
GRAPHS = (
    "complete",
    "ring",
    "one_peer_ring",
    "one_peer_exponential",
    "exponential",
    "symmetric_exponential",
    "alternating_exponential_ring",
    "base_k",
)
LOCAL_STEPS = 8
TIE = 0.03  # of a step: less is no reason to average less well


@dataclasses.dataclass(frozen=True)
class Option:
    """A way to train on a number of nodes, with its predicted time.

    Attributes:
      name: of the topology, or what it is in place of one.
      seconds: of a step, predicted.
      speedup: over all-reduce; then the least and the most that draws and calibration allow.
      nic_bytes: that leave a host through each NIC, a step.
      left: of disagreement after a step, the mean over a period: 0 as after an exact mean.
      problem: why the config's algorithm cannot use it; None: it can.
      is_own: it is the config's topology.
    """

    name: str
    seconds: float
    speedup: tuple[float, ...]
    nic_bytes: float
    left: float
    problem: str | None = None
    is_own: bool = False


class Load(NamedTuple):
    """The messages of a config's algorithm."""

    name: str
    waits: bool  # for the gradient
    wire: float  # bytes to a neighbour, as a share of the model's


def load_of(config: ConfigDict, profile: Profile) -> Load:
    """The messages of a config, once its model is known to be the profile's.

    Raises:
      ConfigError: it is another, or the algorithm does not gossip, or not on the profile's engine.
    """
    algorithm = config.algorithm
    if algorithm.name == "allreduce":
        raise ConfigError(
            "config.algorithm.name='allreduce' does not gossip; write the algorithm that would, "
            "such as decentralized_adamw: all-reduce is compared with it"
        )
    if config.wire_compression:
        raise ConfigError(
            "config.wire_compression=True saves as much as a model's values let it, which is not "
            "predicted; write False"
        )
    name, model = model_of(config)
    ours = profile.model
    if name != ours.name or abs(model.bytes - ours.bytes) > 0.01 * model.bytes:
        raise ConfigError(
            f"the profile is of model.name={ours.name!r} with model.bytes={ours.bytes:.0f}, and "
            f"--config has {name!r} with {model.bytes}; calibrate with this config, "
            "or write its model.name, model.bytes and compute.mean by --set"
        )
    waits = algorithms.waits_for_gradient(algorithm.name, algorithm.order)
    if waits and profile.engine == "host":
        raise ConfigError(
            f"config.algorithm.name={algorithm.name!r} sends what waits for the gradient, and the "
            "profile's engine='host' does not; write --set engine=serial, or an algorithm of "
            "order 'awc'"
        )
    gossip = Gossip(topologies.ring(3), wire_dtype=config.wire_dtype)
    fields = {"compressor": algorithm.compressor, "keep": algorithm.keep}
    sent = algorithms.bytes_sent(algorithm.name, gossip, model.params, 0, **fields)
    return Load(algorithm.name, waits, sent / 2 / model.bytes)


def options(
    profile: Profile,
    config: ConfigDict,
    load: Load,
    nodes: int,
    *,
    steps: int = 100,
    draws: int = 40,
) -> list[Option]:
    """Rank all-reduce, all graphs for so many nodes, local steps and AD-PSGD; the best first.

    Args:
      profile: of the machine and the model.
      config: whose algorithm and topology are meant.
      load: of `load_of`.
      nodes: how many there are.
      steps: of each draw.
      draws: how many.

    Raises:
      ConfigError: the config's topology, or the profile's hosts, cannot have so many nodes.
    """
    work = dataclasses.replace(profile.work, wire=load.wire)
    network = _network(profile, nodes)
    gossip, waiting, summing = ENGINES[profile.engine]
    complete = topologies.complete(nodes)

    def spread(graph: Topology, overlap: str) -> np.ndarray:
        """Seconds per step with links as calibrated, slower and faster: [3, draws]."""
        return np.stack(
            [
                step_seconds(work, each, graph, overlap, steps=steps, draws=draws)
                for each in _errors(profile, network)
            ]
        )

    def option(
        name: str, graph: Topology, overlap: str, problem: str | None = None, is_own: bool = False
    ) -> Option:
        seconds = spread(graph, overlap)
        # At the ends, links are better than calibrated for all-reduce and worse for gossip; and the
        # reverse.
        ratios = baseline[0] / seconds[0], baseline[2] / seconds[1], baseline[1] / seconds[2]
        speedup = map(np.quantile, ratios, (0.5, 0.05, 0.95))
        sent = np.mean([each.bytes_sent for each in work.rounds(graph, network)]) / network.nics
        left = analysis.consensus_factor(graph) ** (1 / graph.period)
        return Option(
            name,
            float(np.median(seconds[0])),
            tuple(map(float, speedup)),
            float(sent),
            left,
            problem,
            is_own,
        )

    baseline = spread(complete, summing)
    found = [
        dataclasses.replace(option(ALL_REDUCE, complete, summing), speedup=(1.0, 1.0, 1.0)),
    ]
    overlap = waiting if load.waits else gossip
    for number, graph in enumerate(_graphs(config, nodes, network.devices)):
        name, problem = _name(graph, network.devices), instability(config.algorithm, graph)
        found.append(option(name, graph, overlap, problem, is_own=number == 0))
    if load.name in algorithms.LOCAL:
        rare = topologies.with_mean(topologies.isolated(nodes), LOCAL_STEPS)
        name = f"local steps, a mean every {LOCAL_STEPS}"
        found.append(option(name, rare, "none"))
        found += _asynchronous(work, network, nodes, float(np.median(baseline[0])))
    return ranked(found)


def ranked(found: list[Option]) -> list[Option]:
    """Sort options: of those within `TIE` of the fastest, the one that averages best comes first.

    >>> def option(name, seconds, left, problem=None):
    ...     return Option(name, seconds, (1.0, 1.0, 1.0), 0.0, left, problem)
    >>> every = [option("a", 1.0, 0.9), option("b", 1.02, 0.5), option("c", 2.0, 0.0)]
    >>> [each.name for each in ranked([*every, option("d", 0.5, 0.0, "it diverges")])]
    ['b', 'a', 'c', 'd']
    """
    usable = sorted((x for x in found if x.problem is None), key=lambda x: x.seconds)
    near = [x for x in usable if x.seconds <= (1 + TIE) * usable[0].seconds]
    near.sort(key=lambda x: (round(x.left, 6), x.name != ALL_REDUCE, x.seconds))
    refused = sorted((x for x in found if x.problem is not None), key=lambda x: x.seconds)
    return near + usable[len(near) :] + refused


def _network(profile: Profile, nodes: int) -> Network:
    network = profile.network
    if nodes <= network.devices:
        return dataclasses.replace(network, devices=nodes, nics=1)
    if nodes % network.devices:
        raise ConfigError(
            f"--nodes={nodes} must be a multiple of the profile's devices={network.devices} a host"
        )
    return network


def _errors(profile: Profile, network: Network) -> Iterator[Network]:
    """The network as calibrated, then two standard errors slower, and two faster."""
    calibration = profile.calibration
    yield network
    for sign in (2, -2):
        if calibration is None:
            yield network
            continue
        permute = max(0.1, 1 + sign * calibration.permute_error)
        all_reduce = max(0.1, 1 + sign * calibration.all_reduce_error)

        def changed(link: Link, permute: float = permute, all_reduce: float = all_reduce) -> Link:
            return dataclasses.replace(
                link, permute=link.permute / permute, all_reduce=link.all_reduce / all_reduce
            )

        inside = None if network.inside is None else changed(network.inside)
        yield dataclasses.replace(network, between=changed(network.between), inside=inside)


def _graphs(config: ConfigDict, nodes: int, devices: int) -> Iterator[Topology]:
    """The config's own topology, and those of `GRAPHS` that so many nodes can have."""
    config = config.copy_and_resolve_references()
    config.nodes = nodes
    try:
        own = factories.make_topology(config)
    except ConfigError as error:
        raise ConfigError(f"--nodes={nodes}: {error}; or write other nodes") from error
    yield own
    seen = {own.rounds}
    hosts = nodes // devices
    for name in GRAPHS:
        try:
            graph = topologies.by_name(name, hosts if devices > 1 else nodes)
            graph = topologies.hierarchical(graph, devices) if devices > 1 else graph
        except ValueError:  # not for so many
            continue
        if graph.rounds not in seen and hosts > 1:
            seen.add(graph.rounds)
            yield graph


def _name(graph: Topology, devices: int) -> str:
    """The name of a graph without its number of nodes; of hierarchical ones, the graph of hosts."""
    if graph.outer is not None and graph.local == devices > 1:
        graph = graph.outer
    name, _, fields = graph.name.partition("(")
    others = [each for each in fields.rstrip(")").split(", ")[1:] if "local" not in each]
    return f"{name} ({', '.join(others)})" if others else name


def _asynchronous(work: Work, network: Network, nodes: int, baseline: float) -> Iterator[Option]:
    if nodes < 2:
        return
    found = pairs.pace(work, network, topologies.complete_bipartite(nodes))
    speedup = baseline / found.seconds
    sent = found.sent * network.devices / network.nics
    yield Option("AD-PSGD", found.seconds, (speedup, speedup, speedup), sent, found.left)
