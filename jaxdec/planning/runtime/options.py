"""Predicts the step times of topologies and training methods, and ranks them."""

import collections
import dataclasses
import functools
import math
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec import algorithms, analysis
from jaxdec import topology as topologies
from jaxdec._arrays import tree_bytes
from jaxdec._typing import PyTree
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.config import automatic, communication, factories, variants
from jaxdec.config.completion import with_overrides
from jaxdec.config.settings import resolve, resolve_mesh, resolve_outer
from jaxdec.config.stable_graphs import instability, outer_instability
from jaxdec.config.validate import check_references
from jaxdec.contrib.peers.engine import kinds
from jaxdec.contrib.peers.protocol import pacing
from jaxdec.distributed import engine_table
from jaxdec.engines.asynchronous import averaging_rate
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip, feedback, momentum, references, sparse
from jaxdec.gossip.wire import Int2, Int8, message_bytes
from jaxdec.planning import token_cost, verdict
from jaxdec.planning.runtime import local_steps, pairs, peers
from jaxdec.planning.runtime.peers import Peers
from jaxdec.planning.runtime.profile import ENGINES, Profile
from jaxdec.run.build import make_algorithm, objective_of
from jaxdec.run.optimizer import hierarchy
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.tasks.objective import Objective
from jaxdec.runtime_model.model import MAX_PARTS, Work, step_seconds
from jaxdec.runtime_model.network import Everyone, Link, Network
from jaxdec.topology import Topology
from jaxdec.xla.compiler import ALL_REDUCE_BUCKET

ALL_REDUCE = "all-reduce"
ROUNDED_ALL_REDUCE = "all-reduce in int4"
DELAYED_ALL_REDUCE = "delayed all-reduce in int4"
GRAPHS = (
    "one_peer_exponential",
    "complete",
    "ring",
    "one_peer_ring",
    "exponential",
    "symmetric_exponential",
    "alternating_exponential_ring",
    "base_k",
)
GLOBAL = ("allreduce", "diloco", "sparseloco")  # The outer optimizers that have no choice of graph.
LOCAL_STEPS = 8
# For more nodes, the candidates leave out graphs with n² messages, which would take long to build.
MOST_DENSE = 128
# The candidates for a config with local steps. Formats are in order of decreasing precision.
INTERVALS = (1, 2, 5, 10, 20, 30, 50, 100, 200, 500, 1000)
WIRE_FORMATS = (None, "bfloat16", "int8")
UPDATE_FORMATS = ("int4", "int2")  # DiLoCo has these too.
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
      left: the factor by which one gossip step shrinks the consensus distance, averaged over the
        topology's period. It is 0 for a global average.
      problem: the reason why the config's algorithm cannot use this candidate, or None.
      is_own: whether this is the config's topology.
      local_steps: the number of training steps per gossip step.
      tokens: its cost in tokens, or None if that is unknown. See `token_cost`.
      flags: the flags that turn the config into this candidate.
      caveat: what to know before using these flags, or None.
    """

    name: str
    seconds: float
    speedup: tuple[float, ...]
    nic_bytes: float
    left: float
    problem: str | None = None
    is_own: bool = False
    local_steps: int = 1
    tokens: float | None = None
    flags: tuple[str, ...] = ()
    caveat: str | None = None

    @property
    def method(self) -> verdict.TrainingMethod:
        """The candidate as the verdict sees it."""
        name = f"gossip on {self.name}" if self.tokens else self.name
        if ALL_REDUCE in self.name:
            name = f"{ALL_REDUCE} in bfloat16" if self.name == ALL_REDUCE else self.name
        return verdict.TrainingMethod(name, self.seconds, self.tokens, self.flags, self.caveat)


class MethodTraffic(NamedTuple):
    """The size of the messages that a config's algorithm sends, and when it sends them."""

    name: str
    waits: bool  # whether messages depend on the current gradient
    wire: float  # the message size relative to the model size
    formats: tuple[tuple[str | None, float], ...] = ()  # `wire` for each candidate format
    sync: SyncSchedule | None = None  # the schedule of exchanges, with local steps
    peers: Peers | None = None  # if the nodes are peers, which have no choice of graph
    packed: tuple[float, float] = (1.0, 1.0)  # `wire` for a model in int8, and for a sparse update
    int2: float = 1.0  # `wire` for an update in int2
    devices_per_node: int = 1
    accumulate: int = 1
    # For each `wire_dtype` that rules out hierarchical gossip, the setting that is to blame.
    obstacles: tuple[tuple[str | None, str], ...] = ()
    # For a registered algorithm: each number of models that a step sends, and its share of steps.
    models: tuple[tuple[float, float], ...] = ()
    summed: float = 0.5  # `wire` for the baseline, an all-reduce in bfloat16
    rounded: float = 0.127  # `wire` for an all-reduce in int4
    sent_at: tuple[float, ...] = ()  # `Work.sent_at` for messages that depend on the gradient
    summed_at: tuple[float, ...] = ()  # the same for the baseline
    ranks: int = 1  # the members of the baseline's ring for each node
    can_delay: bool = False  # whether the engine and the model allow a delayed all-reduce

    def overlap(self, engine: str) -> str:
        """Returns when transfers start. Only built-in algorithms send during the step before."""
        gossip, waiting, _ = ENGINES[engine]
        if self.peers is not None:
            return "previous"
        if self.waits:
            return waiting
        return "step" if self.models and gossip == "previous" else gossip

    def step_seconds(
        self, work: Work, network: Network, graph: Topology, overlap: str, **sampling: int
    ) -> np.ndarray:
        """Like `model.step_seconds`, but averages over steps that send different amounts."""
        seconds = []
        for models, share in self.models or ((1, 1),):
            sized = dataclasses.replace(work, size=models * work.size)
            used = graph if models else topologies.isolated(graph.n)
            seconds.append(share * step_seconds(sized, network, used, overlap, **sampling))
        return np.sum(seconds, axis=0)

    @property
    def mean_models(self) -> float:
        """The factor on `wire` for the bytes of an average step."""
        return sum(models * share for models, share in self.models) if self.models else 1.0

    def obstacle(self, wire_dtype: str | None) -> str | None:
        """Returns what rules out hierarchical gossip with this `wire_dtype`, or None."""
        return dict(self.obstacles).get(wire_dtype)

    def placed(self, graph: Topology, network: Network, wire_dtype: str | None) -> Topology:
        """Returns `graph` with the groups of nodes that would average before they send."""
        local = 1 if self.obstacle(wire_dtype) else math.gcd(graph.local, network.devices)
        return hierarchy.regroup_by_host(graph, local)

    def work(self, profile: Profile) -> Work:
        """Returns a step's work. Only the last microbatch's backward pass finishes gradients."""
        backward = (1 - profile.forward) / self.accumulate
        return dataclasses.replace(profile.work, forward=1 - backward, sent_at=self.sent_at)

    def baseline(self, profile: Profile, nodes: int) -> Work:
        """Returns the work of the all-reduce in bfloat16. A longer ring sends more."""
        ranks = nodes * self.ranks if profile.all_reduce == "ring" else nodes
        longer = (1 - 1 / ranks) / (1 - 1 / nodes) if nodes > 1 else 1
        work = self.work(profile)
        return dataclasses.replace(work, wire=longer * self.summed, sent_at=self.summed_at)

    def network(self, profile: Profile) -> Network:
        """Returns the profile's network between nodes, each of which may have several devices."""
        return profile.network.grouped(math.gcd(self.devices_per_node, profile.devices))

    @property
    def plain(self) -> str:
        """The name of the message format if there is no `wire_dtype`."""
        return "sparse" if self.name == "sparseloco" else "float32"


def traffic_of(
    config: ConfigDict, profile: Profile, *, tries_formats: bool = True
) -> MethodTraffic:
    """Returns the size of the messages that a config's algorithm sends, and when it sends them.

    `profile` holds a model's size and compute times, and a cluster's link speeds. It is only used
    to check that it describes the same model as `config`. For a config that all-reduces, the result
    describes the most similar gossip. `tries_formats` adds the other formats, which takes seconds.

    Raises:
      ConfigError: the config and the profile have different models, or the algorithm cannot
        use the config's wire format.
    """
    given = config
    config = variants.with_gossip(automatic.resolve_automatic(config))
    algorithm = config.algorithm
    if config.wire_compression:
        raise ConfigError(
            "config.wire_compression=True cannot be planned, because jaxdec plan cannot predict "
            "how well the parameters compress; set it to False"
        )
    name, objective = objective_of(config)
    model = objective.pure
    ours = profile.model
    if name != ours.name or abs(model.bytes - ours.bytes) > 0.01 * model.bytes:
        raise ConfigError(
            f"the profile is for model.name={ours.name!r} with model.bytes={ours.bytes:.0f}, but "
            f"--config has {name!r} with {model.bytes} bytes; calibrate with this config, or "
            "override the profile's model.name, model.bytes and compute.mean with --set"
        )
    waits = algorithms.waits_for_gradient(algorithm.name, algorithm.order)
    sync = None
    if config.local_steps is not None:
        with factories.as_config_error():
            sync = SyncSchedule(config.local_steps, config.outer.delay, config.outer.fragments)
        pair = Gossip(topologies.complete(2), allow_unstable=True)
        resolve_outer(config).make(pair)  # validates its fields
        algorithm, waits = config.outer, False
    optimizer = _optimizer(config, profile, objective)
    if optimizer.settings.has_references:
        check_references(optimizer.settings)
        optimizer(communication.make_gossip(optimizer.settings))  # It may refuse the format.
    has_row = algorithm.name in algorithms.table.BUILTIN - algorithms.outer.NAMES.keys()
    sender = algorithm.name if has_row else "dsgd"
    models: tuple[tuple[float, float], ...] = ()
    per_exchange = 1.0
    if sync is None and optimizer.has_method:
        models, waits = _models_sent(optimizer, model.params), _waits(optimizer, model.params)
    elif sync is not None and optimizer.settings.outer.is_method:
        per_exchange = sync.every * sum(map(math.prod, _models_sent(optimizer, model.params)))
    fields = {"compressor": algorithm.compressor, "keep": algorithm.keep}

    is_sparse = algorithm.name == "sparseloco"
    codec = sparse.SparseCodec((is_sparse and algorithm.keep) or algorithms.outer.KEEP)
    leaves = jax.tree.leaves(model.params)
    forms = Int8(), Int2()
    int8, int2 = (sum(message_bytes(form, x) for x in leaves) / model.bytes for form in forms)
    packed = int8, codec.message_bytes(model.params) / model.bytes

    halving = Gossip(topologies.complete(2), wire_dtype="bfloat16")
    summed = algorithms.bytes_sent("allreduce", halving, model.params, 0) / model.bytes

    @functools.cache
    def relative_size(dtype: str | None) -> float:
        if is_sparse:
            return packed[1]
        if sender == "allreduce":
            return summed if dtype == "bfloat16" else 1.0
        gossip = Gossip(topologies.ring(3), wire_dtype=dtype)
        if sync is not None and gossip.few_bits:  # An outer optimizer has no references.
            return per_exchange * gossip.bytes_sent(model.params, 0) / 2 / model.bytes
        sent = algorithms.bytes_sent(sender, gossip, model.params, 0, **fields) / 2
        return per_exchange * sent / model.bytes

    has_few_bits = sync is None or algorithm.name == "diloco"
    dtypes = (*WIRE_FORMATS, *UPDATE_FORMATS) if has_few_bits else WIRE_FORMATS
    sent_at = _sent_at(model.params, profile, config.accumulate)
    uses_hub = engine_table.row(config.engine).uses_hub
    is_compiled = profile.engine in ("spmd", "serial") and config.engine == engine_table.DEFAULT
    if uses_hub and sync is None:
        raise ConfigError(f"config.engine={config.engine!r} needs config.local_steps; try 30")
    return MethodTraffic(
        algorithm.name,
        waits,
        wire=relative_size(config.wire_dtype),
        formats=tuple((dtype, relative_size(dtype)) for dtype in dtypes if tries_formats),
        sync=sync,
        peers=Peers(given, model.params, kinds.of(optimizer.settings)) if uses_hub else None,
        packed=packed,
        int2=int2,
        devices_per_node=resolve_mesh(config).devices_per_node,
        accumulate=config.accumulate,
        obstacles=tuple(_obstacles(optimizer, objective)),
        models=models,
        summed=1.0 if profile.engine == "serial" else summed,  # XLA on CPUs widens the sum.
        rounded=feedback.bytes_sent(model.params, 2) / model.bytes,
        sent_at=sent_at,
        summed_at=sent_at,
        ranks=variants.with_allreduce(config).nodes // config.nodes,
        can_delay=is_compiled and all(x.dtype.itemsize >= 4 for x in leaves),
    )


def _sent_at(params: PyTree, profile: Profile, accumulate: int) -> tuple[float, ...]:
    """Estimates `Work.sent_at` from a model's arrays.

    The gradients of embeddings and of scanned layers finish last, and so may the largest one, which
    XLA does not split. The others finish evenly, in their share of the end of the backward pass.
    """
    if profile.engine != "spmd":
        return ()
    late, others = 0, [0]
    for path, x in jax.tree.leaves_with_path(params):
        is_stacked = x.ndim == 3 and x.shape[0] < min(x.shape[1:])
        if is_stacked or "embed" in jax.tree_util.keystr(path).lower():
            late += tree_bytes(x)
        else:
            others.append(tree_bytes(x))
    if max(others) > ALL_REDUCE_BUCKET:
        late = max(late, *others)
    size, buckets = profile.model.bytes, profile.model.buckets
    parts = min(buckets if buckets > 1 else math.ceil(size / ALL_REDUCE_BUCKET), MAX_PARTS)
    backward = (1 - profile.forward) / accumulate
    return tuple(1 - backward * max(0, 1 - late / size - (i + 1) / parts) for i in range(parts))


def _optimizer(config: ConfigDict, profile: Profile, objective: Objective) -> Algorithm:
    """Returns a config's optimizer for the complete graph, or for a large ring.

    The config's own graph need not exist for its number of nodes, which --nodes replaces.
    """
    graph = topologies.complete if config.nodes <= MOST_DENSE else topologies.ring
    settings = resolve(config, graph(max(2, config.nodes)))
    if profile.engine == "host":
        settings = dataclasses.replace(settings, engine="host")
    named = Algorithm(settings, sync=settings.sync)
    if not named.has_method:
        return named
    return make_algorithm(settings, None, objective, Gossip(settings.topology, allow_unstable=True))


def _models_sent(optimizer: Algorithm, params: PyTree) -> tuple[tuple[float, float], ...]:
    """Returns `MethodTraffic.models`, from the calls that a user's method makes."""
    gossip = Gossip(optimizer.settings.topology, allow_unstable=True)
    sent = optimizer.bytes_by_step(gossip, params, optimizer.pattern.phases)
    counts = collections.Counter(size for _, size in sent)
    one = gossip.bytes_sent(params, 0)
    return tuple((size / one, count / len(sent)) for size, count in counts.items())


def _waits(optimizer: Algorithm, params: PyTree) -> bool:
    """Returns whether the messages of a user's method cannot leave before the gradient."""
    gossip, pattern = Gossip(optimizer.settings.topology, allow_unstable=True), optimizer.pattern
    traced = (optimizer.traced(gossip, params, phase) for phase in set(pattern.phases))
    return pattern.branches or any(each.waits_for_gradient for each in traced)


def _obstacles(optimizer: Algorithm, objective: Objective) -> Iterator[tuple[str | None, str]]:
    """Yields each `wire_dtype` with which a run would not use hierarchical gossip, and why."""
    if optimizer.settings.mesh.local > 1:
        return
    for dtype in dict.fromkeys((*WIRE_FORMATS, *UPDATE_FORMATS, optimizer.settings.wire_dtype)):
        settings = dataclasses.replace(optimizer.settings, wire_dtype=dtype)
        algorithm = dataclasses.replace(optimizer, settings=settings)
        if obstacle := hierarchy.obstacle(algorithm, objective):
            yield dtype, obstacle


def options(
    profile: Profile,
    config: ConfigDict,
    traffic: MethodTraffic,
    nodes: int,
    *,
    steps: int = 100,
    draws: int = 40,
    origin: ConfigDict | None = None,
) -> list[Option]:
    """Predicts step times of all-reduce, gossip topologies, local steps and AD-PSGD.

    The result begins with the verdict's choice, unless the config has local steps. The others
    follow by step time (see `rank_options`). Speed-ups are relative to an all-reduce in bfloat16.

    For a config with local steps, the candidates also differ in the number of local steps and in
    the dtype of their messages.

    Args:
      profile: the compute times, link speeds and model size.
      config: supplies the algorithm, and the topology to include.
      traffic: the size and timing of the algorithm's messages, from `traffic_of`.
      nodes: the number of nodes.
      steps: the number of steps in each Monte Carlo run.
      draws: the number of Monte Carlo runs.
      origin: the config to which the candidates' flags are added, if that is another one.

    Raises:
      ConfigError: the topology or the profile's hosts do not support this number of nodes.
    """
    given = config if nodes == config.nodes else variants.with_node_count(config, nodes)
    config, sums = variants.with_gossip(given), given.algorithm.name == "allreduce"
    has_workers = engine_table.row(given.engine).has_workers and not sums
    origin = given if origin is None else origin
    network = _network(traffic.network(profile), nodes)
    step, draws = traffic.work(profile), draws if profile.compute.std else 1
    summing = ENGINES[profile.engine][2]
    everyone = Everyone(nodes)

    def spread(
        graph: Topology, overlap: str, work: Work, sync: SyncSchedule | None, traffic: MethodTraffic
    ) -> np.ndarray:
        """Returns predicted step times at three network speeds, with shape [3, Monte Carlo runs].

        Row 0 uses the measured network speed. Rows 1 and 2 use a slower and a faster network, each
        two standard errors away from the measurement.
        """

        def seconds(network: Network) -> np.ndarray:
            if sync is None:
                return traffic.step_seconds(work, network, graph, overlap, steps=steps, draws=draws)
            if traffic.peers is None:
                return local_steps.step_seconds(work, network, graph, overlap, sync, draws=draws)
            exchanged = traffic.peers.work(profile, nodes, work.wire)
            speed = traffic.peers.speed(profile, network.between)
            return np.full(draws, peers.step_seconds(exchanged, speed, sync))

        return np.broadcast_to([seconds(each) for each in _errors(profile, network)], (3, draws))

    def option(
        name: str,
        graph: Topology,
        overlap: str,
        variant: ConfigDict,
        problem: str | None = None,
        is_own: bool = False,
        wire: float = traffic.wire,
        sync: SyncSchedule | None = None,
        traffic: MethodTraffic = traffic,
    ) -> Option:
        work, every = (
            dataclasses.replace(traffic.work(profile), wire=wire),
            sync.every if sync else 1,
        )
        seconds = spread(graph, overlap, work, sync, traffic)
        # The low end pairs fast links for all-reduce with slow links for gossip; the high end does
        # the reverse.
        ratios = baseline[0] / seconds[0], baseline[2] / seconds[1], baseline[1] / seconds[2]
        speedup = map(np.quantile, ratios, (0.5, 0.05, 0.95))
        if traffic.peers is not None and sync is not None:
            sent, _ = traffic.peers.work(profile, nodes, wire).traffic
        else:
            rounds = work.rounds(graph, network)
            sent = float(np.mean([each.bytes_sent for each in rounds])) / profile.nics
        is_exact = isinstance(graph, Everyone)
        return Option(
            name,
            float(np.median(seconds[0])),
            tuple(map(float, speedup)),
            sent * traffic.mean_models / every,
            0.0 if is_exact else analysis.consensus_factor(graph) ** (1 / graph.period),
            problem,
            is_own,
            every,
            None
            if problem or traffic.mean_models < 1
            else token_cost.cost_of_config(variant, graph),
            variants.flags(origin, variant),
            variants.caveat(origin, variant),
        )

    def gossip(variant: ConfigDict, graph: Topology, suffix: str = "") -> Option:
        placed = traffic.placed(graph, network, variant.wire_dtype)
        problem = instability(config.algorithm, graph)
        if variant.gossip_momentum and momentum.harms(graph, variant.gossip_momentum):
            problem = f"gossip_momentum={variant.gossip_momentum} is unstable or slow on this graph"
        wire = dict(traffic.formats)[variant.wire_dtype] if suffix else traffic.wire
        name = _name(placed, network) + suffix
        is_own = variant is config and not (sums or has_workers)
        return option(name, placed, overlap, variant, problem, is_own, wire)

    def all_reduce(
        graph: Topology, variant: ConfigDict, wire: float, traffic: MethodTraffic
    ) -> Option:
        is_own = sums and _sum_name(variant) == _sum_name(given)
        return option(
            _sum_name(variant), graph, summing, variant, None, is_own, wire, traffic=traffic
        )

    work = traffic.baseline(profile, nodes)
    once = traffic._replace(models=(), sent_at=work.sent_at)
    baseline = spread(everyone, summing, work, None, once)
    exact = all_reduce(everyone, variants.with_allreduce(given), work.wire, once)
    found = [dataclasses.replace(exact, speedup=(1.0, 1.0, 1.0))]
    overlap = traffic.overlap(profile.engine)
    per_host = 1 if traffic.obstacle(config.wire_dtype) else network.devices
    for variant, graph in _graphs(config, traffic, per_host):
        is_own = variant is config
        if traffic.sync is None:
            found.append(gossip(variant, graph))
        elif is_own or not (traffic.peers or traffic.name in GLOBAL):
            graph = topologies.complete(nodes) if traffic.name == "allreduce" else graph
            problem = outer_instability(config.outer, graph)
            own = [(config.wire_dtype, traffic.wire, traffic.sync)] if is_own else []
            if traffic.peers is None:
                shortest = _shortest_intervals(step, network, graph, overlap, traffic)
            else:
                shortest = _paces(profile, traffic.peers, nodes, traffic.formats)
                if automatic.is_open(config):
                    own = [
                        *_paces(profile, traffic.peers, nodes, [(config.wire_dtype, traffic.wire)])
                    ]
            for choice in dict.fromkeys([*own, *shortest]):
                dtype, wire, sync = choice
                placed = traffic.placed(graph, network, dtype)
                name = _name(placed, network)
                label = f"{name}, H={sync.every}, delay={sync.delay}, {dtype or traffic.plain}"
                outer = {"delay": sync.delay, "fragments": sync.fragments}
                paced = with_overrides(
                    variant, local_steps=sync.every, wire_dtype=dtype, outer=outer
                )
                found.append(
                    option(label, placed, overlap, paced, problem, choice in own, wire, sync)
                )
    if traffic.sync is not None:  # Peers give up that share of their time for fewer local steps.
        return rank_options(found, TIE if traffic.peers is None else pacing.OVERHEAD)
    # Each node sends every other node two slices, both after the backward pass.
    hops = once._replace(sent_at=(1.0, 1.0) * len(once.sent_at))
    direct = Everyone(nodes, is_sum=False)
    slices = 2 * traffic.rounded / nodes
    found.append(all_reduce(direct, variants.with_allreduce(given, "int4"), slices, hops))
    if traffic.can_delay or given.algorithm.delayed:  # Its slices leave when the step begins.
        early = once._replace(sent_at=(0.0,))
        found.append(all_reduce(direct, variants.with_delay(given), slices, early))
    one_peer = variants.with_one_peer(config)
    bases = [config, one_peer] if variants.flags(config, one_peer) else [config]
    for base in bases if traffic.formats else ():
        for variant in map(variants.with_scaling, variants.in_fewer_bits(base)):
            if variants.flags(base, variant):
                found.append(gossip(variant, _graph(variant, traffic), f" in {variant.wire_dtype}"))
    work, summed = dataclasses.replace(step, wire=traffic.wire), float(np.median(baseline[0]))
    if has_workers:
        found.append(_asynchronous(work, network, _graph(config, traffic), summed, profile, given))
    if (
        traffic.name in algorithms.LOCAL
        and not factories.has_references(config)
        and nodes <= MOST_DENSE
    ):
        rare = topologies.with_mean(topologies.isolated(nodes), LOCAL_STEPS)
        variant = variants.on_graph(config, name="isolated", mean_every=LOCAL_STEPS)
        found.append(option(f"local steps, averaging every {LOCAL_STEPS}", rare, "none", variant))
        if nodes > 1 and not has_workers:
            graph = topologies.complete_bipartite(nodes)
            found.append(_asynchronous(work, network, graph, summed, profile))
    return best_first(found)


def best_first(found: list[Option]) -> list[Option]:
    """Returns the verdict's choice, and then the other candidates as `rank_options` sorts them."""
    best = verdict.best([each.method for each in rank_options(found)])
    return sorted(rank_options(found), key=lambda each: each.method != best)


def _sum_name(config: ConfigDict) -> str:
    """Returns the name of the candidate that has the step time of a config's all-reduce."""
    if config.wire_dtype != "int4":
        return ALL_REDUCE
    return DELAYED_ALL_REDUCE if config.algorithm.delayed else ROUNDED_ALL_REDUCE


def _paces(
    profile: Profile, group: Peers, nodes: int, formats: Iterable[tuple[str | None, float]]
) -> Iterator[tuple[str | None, float, SyncSchedule]]:
    """Like `_shortest_intervals`, but yields what peers choose with `local_steps="auto"`."""
    shortest = math.inf
    for dtype, wire in formats:
        pace = group.pace(profile, group.work(profile, nodes, wire))
        if pace.needed < shortest:
            shortest = pace.needed
            yield dtype, wire, SyncSchedule(pace.local_steps, pace.delay, pace.fragments)


def _shortest_intervals(
    work: Work, network: Network, graph: Topology, overlap: str, traffic: MethodTraffic
) -> Iterator[tuple[str | None, float, SyncSchedule]]:
    """Finds how many local steps per gossip step are needed to make network waits negligible.

    The search is repeated for each dtype in which messages can be sent. For each, it yields (dtype,
    message size relative to the model, `SyncSchedule` with that number of local steps). A less
    precise dtype is yielded only if it needs fewer local steps than the more precise ones.

    A config may apply the result of gossip several steps late. The search keeps the ratio of that
    delay to the number of local steps, rounding up. For example, a delay of 2 with 10 local steps
    becomes a delay of 4 with 20.
    """
    own, shortest, smallest = traffic.sync, math.inf, math.inf
    assert own is not None
    intervals = sorted(every for every in {*INTERVALS, own.every} if every >= own.fragments)
    for dtype, wire in traffic.formats:
        sized = dataclasses.replace(work, wire=wire)
        placed = traffic.placed(graph, network, dtype)
        for every in intervals:
            sync = SyncSchedule(every, -(-own.delay * every // own.every), own.fragments)
            seconds = np.median(local_steps.step_seconds(sized, network, placed, overlap, sync))
            if is_busy := seconds <= (1 + TIE) * (work.compute.mean + work.update):
                break
        if every < shortest and wire < smallest:
            shortest, smallest = every if is_busy else math.inf, wire
            yield dtype, wire, sync


def rank_options(found: list[Option], tie: float = TIE) -> list[Option]:
    """Sorts candidate training methods by predicted step time, with unusable ones last.

    A candidate is unusable if its `problem` is set. Candidates within the share `tie` of the
    fastest count as equally fast. They are sorted by fewest local steps, and then by smallest
    `left`, the fraction of the consensus distance that remains after one gossip step.

    >>> def option(name, seconds, left, problem=None):
    ...     return Option(name, seconds, (1.0, 1.0, 1.0), 0.0, left, problem)
    >>> every = [option("a", 1.0, 0.9), option("b", 1.02, 0.5), option("c", 2.0, 0.0)]
    >>> [each.name for each in rank_options([*every, option("d", 0.5, 0.0, "it diverges")])]
    ['b', 'a', 'c', 'd']
    """
    usable = sorted((x for x in found if x.problem is None), key=lambda x: x.seconds)
    near = [x for x in usable if x.seconds <= (1 + tie) * usable[0].seconds]
    near.sort(key=lambda x: (x.local_steps, round(x.left, 6), x.name != ALL_REDUCE, x.seconds))
    refused = sorted((x for x in found if x.problem is not None), key=lambda x: x.seconds)
    return near + usable[len(near) :] + refused


def _network(network: Network, nodes: int) -> Network:
    if nodes <= network.devices:
        return dataclasses.replace(network, devices=nodes, nics=1)
    if nodes % network.devices:
        raise ConfigError(
            f"--nodes={nodes} must be a multiple of the {network.devices} nodes that the profile's "
            "devices hold on each host"
        )
    return network


def _errors(profile: Profile, network: Network) -> Iterator[Network]:
    """Yields `network`, and if it was measured, a copy with slower links and one with faster links.

    The copies differ by two standard errors of the link measurements in `profile`.
    """
    calibration = profile.calibration
    yield network
    if calibration is None:
        return
    for sign in (2, -2):
        permute = max(0.1, 1 + sign * calibration.permute_error)
        all_reduce = max(0.1, 1 + sign * calibration.all_reduce_error)

        def changed(link: Link, permute: float = permute, all_reduce: float = all_reduce) -> Link:
            return dataclasses.replace(
                link, permute=link.permute / permute, all_reduce=link.all_reduce / all_reduce
            )

        inside = None if network.inside is None else changed(network.inside)
        yield dataclasses.replace(network, between=changed(network.between), inside=inside)


def _graph(config: ConfigDict, traffic: MethodTraffic) -> Topology:
    """Returns a config's topology, without sums if its messages cannot be summed."""
    graph = factories.make_topology(config)
    compresses = traffic.name in ("sparseloco", *algorithms.having(compresses=True))
    if factories.has_references(config):
        references.plan(graph)  # It refuses a directed graph.
        compresses = len(graph.means) == graph.period
    return dataclasses.replace(graph, means=frozenset()) if compresses else graph


def _graphs(
    config: ConfigDict, traffic: MethodTraffic, devices: int
) -> Iterator[tuple[ConfigDict, Topology]]:
    """Yields the topologies that `jaxdec plan` compares, starting with the config's own.

    The others are the candidates in `GRAPHS` that support this number of nodes, without duplicates.
    """
    try:
        own = _graph(config, traffic)
    except ValueError as error:
        raise ConfigError(
            f"--nodes={config.nodes}: {error}; alternatively, change --nodes"
        ) from error
    yield config, own
    seen = {own.rounds}
    for name in GRAPHS if config.nodes > devices else ():
        if name == "complete" and config.nodes > MOST_DENSE:
            continue
        variant = variants.on_graph(config, name=name)
        if devices > 1:
            variant = variants.on_graph(config, name="hierarchical", outer=name, local=devices)
        try:
            graph = _graph(variant, traffic)
        except ValueError:  # the topology does not support this number of nodes, or is directed
            continue
        if graph.rounds not in seen:
            seen.add(graph.rounds)
            yield variant, graph


def _name(graph: Topology, network: Network) -> str:
    """Returns a placed topology's display name, without its number of nodes.

    If all nodes of a host average first, the result names the topology that connects the hosts.
    """
    per_host = network.devices
    between = graph.outer if graph.outer is not None and graph.local == per_host > 1 else graph
    # A graph whose groups span hosts keeps its own name.
    name, _, fields = (between if between.local == 1 else graph).name.partition("(")
    others = [each for each in fields.rstrip(")").split(", ")[1:] if "local" not in each]
    if graph.local < per_host < graph.n:
        others.append("node to node" if graph.local == 1 else f"groups of {graph.local}")
    return f"{name} ({', '.join(others)})" if others else name


def _asynchronous(
    work: Work,
    network: Network,
    graph: Topology,
    baseline: float,
    profile: Profile,
    own: ConfigDict | None = None,
) -> Option:
    """Returns AD-PSGD as a candidate. `own` is the config, if that is its method."""
    with factories.as_config_error():
        found = pairs.pace(work, network, graph, mode=own.asynchronous.mode if own else "delta")
    caveat = None
    if found.averages < averaging_rate.LEAST:
        caveat = f"Its workers average only {found.averages:.2g} times per step, and drift apart."
    return Option(
        f"AD-PSGD on {graph.name.partition('(')[0]}" if own else "AD-PSGD",
        found.seconds,
        (baseline / found.seconds,) * 3,
        found.sent * network.devices / profile.nics,
        found.left,
        is_own=own is not None,
        caveat=caveat,
    )
