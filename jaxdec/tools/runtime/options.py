"""Ranks topologies and training methods by their predicted step time."""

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
TIE = 0.03  # step times within this fraction tie, and the faster-mixing option wins


@dataclasses.dataclass(frozen=True)
class Option:
    """A candidate topology or method, with its predicted performance.

    Attributes:
      name: the name of the topology or method.
      seconds: the predicted step time.
      speedup: the speed-up over all-reduce as (median, low, high). The range covers sampling noise
        and calibration error.
      nic_bytes: the bytes sent per NIC and step.
      left: the factor by which one step shrinks the consensus distance, averaged over a period; 0
        for a global average.
      problem: the reason why the config's algorithm cannot use it, or None.
      is_own: whether this is the config's topology.
    """

    name: str
    seconds: float
    speedup: tuple[float, ...]
    nic_bytes: float
    left: float
    problem: str | None = None
    is_own: bool = False


class Load(NamedTuple):
    """The communication pattern of a config's algorithm."""

    name: str
    waits: bool  # whether messages depend on the current gradient
    wire: float  # the message size relative to the model size


def load_of(config: ConfigDict, profile: Profile) -> Load:
    """Checks that a config matches a profile, and returns its communication pattern.

    Raises:
      ConfigError: the models differ, or the algorithm does not gossip, or the profile's engine does
        not support it.
    """
    algorithm = config.algorithm
    if algorithm.name == "allreduce":
        raise ConfigError(
            "config.algorithm.name='allreduce' does not gossip; set a gossip algorithm such as "
            "decentralized_adamw, and the plan compares it with all-reduce"
        )
    if config.wire_compression:
        raise ConfigError(
            "config.wire_compression=True cannot be planned, because its savings depend on the "
            "model's values; set it to False"
        )
    name, model = model_of(config)
    ours = profile.model
    if name != ours.name or abs(model.bytes - ours.bytes) > 0.01 * model.bytes:
        raise ConfigError(
            f"the profile is for model.name={ours.name!r} with model.bytes={ours.bytes:.0f}, but "
            f"--config has {name!r} with {model.bytes}; calibrate with this config, or override "
            "model.name, model.bytes and compute.mean with --set"
        )
    waits = algorithms.waits_for_gradient(algorithm.name, algorithm.order)
    if waits and profile.engine == "host":
        raise ConfigError(
            f"config.algorithm.name={algorithm.name!r} gossips after the gradient, which is not "
            "modelled for the profile's engine='host'; use --set engine=serial, or an algorithm "
            "of order 'awc'"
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
    """Returns all-reduce, gossip topologies, local steps and AD-PSGD, ranked best first.

    Args:
      profile: the profile of the cluster and the model.
      config: supplies the algorithm, and the topology to include.
      load: the result of `load_of`.
      nodes: the number of nodes.
      steps: the number of steps in each Monte Carlo run.
      draws: the number of Monte Carlo runs.

    Raises:
      ConfigError: the topology or the profile's hosts do not support this number of nodes.
    """
    work = dataclasses.replace(profile.work, wire=load.wire)
    network = _network(profile, nodes)
    gossip, waiting, summing = ENGINES[profile.engine]
    complete = topologies.complete(nodes)

    def spread(graph: Topology, overlap: str) -> np.ndarray:
        """Returns step times for the calibrated, a slower and a faster network, [3, draws]."""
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
        # The low end pairs fast links for all-reduce with slow links for gossip; the high end does
        # the reverse.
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
        name = f"local steps, averaging every {LOCAL_STEPS}"
        found.append(option(name, rare, "none"))
        found += _asynchronous(work, network, nodes, float(np.median(baseline[0])))
    return ranked(found)


def ranked(found: list[Option]) -> list[Option]:
    """Sorts options by step time. Among those within `TIE` of the fastest, better mixing wins.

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
            f"--nodes={nodes} must be a multiple of the profile's devices={network.devices} per "
            "host"
        )
    return network


def _errors(profile: Profile, network: Network) -> Iterator[Network]:
    """Yields the calibrated network, then versions two standard errors slower and faster."""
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
    """Yields the config's topology, then each distinct one in `GRAPHS` that supports `nodes`."""
    config = config.copy_and_resolve_references()
    config.nodes = nodes
    try:
        own = factories.make_topology(config)
    except ConfigError as error:
        raise ConfigError(f"--nodes={nodes}: {error}; or change --nodes") from error
    yield own
    seen = {own.rounds}
    hosts = nodes // devices
    for name in GRAPHS:
        try:
            graph = topologies.by_name(name, hosts if devices > 1 else nodes)
            graph = topologies.hierarchical(graph, devices) if devices > 1 else graph
        except ValueError:  # the topology does not support this number of nodes
            continue
        if graph.rounds not in seen and hosts > 1:
            seen.add(graph.rounds)
            yield graph


def _name(graph: Topology, devices: int) -> str:
    """Returns a topology's name without its size. For a hierarchy, it names the outer graph."""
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
