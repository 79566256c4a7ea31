"""Converts a config to typed `Settings`, which hold objects such as the run's topology."""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

from jaxdec import algorithms, data, errors
from jaxdec.algorithms import scaling
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.config import automatic, factories, random_graphs, task
from jaxdec.config.completion import complete_config, frozen
from jaxdec.data import ranges
from jaxdec.data.sources import UserData
from jaxdec.distributed import engine_table
from jaxdec.gossip import Gossip, momentum
from jaxdec.topology import Topology, blocks, changing, functions
from jaxdec.xla import passes


@dataclasses.dataclass(frozen=True)
class MeshSettings:
    """The sizes of the mesh axes, and the kind of model parallelism ("fsdp" or "tensor")."""

    model_parallel: str
    node: int
    local: int
    data: int
    model: int

    @property
    def sizes(self) -> dict[str, int]:
        """The size of each axis, keyed by name."""
        return {axis: getattr(self, axis) for axis in factories.MESH_AXES}

    @property
    def devices(self) -> int:
        """The number of devices in the mesh."""
        return math.prod(self.sizes.values())

    @property
    def devices_per_node(self) -> int:
        """The number of devices that train one replica together."""
        return self.data * self.model

    @property
    def batch_axes(self) -> tuple[str, ...]:
        """The axes over which a node's batch is split."""
        return ("data", "model") if self.model_parallel == "fsdp" else ("data",)

    @property
    def batch_shards(self) -> int:
        """The number of devices over which a node's batch is split."""
        return math.prod(self.sizes[axis] for axis in self.batch_axes)


@dataclasses.dataclass(frozen=True)
class AlgorithmSettings:
    """The name of the algorithm, and the other fields of `config.algorithm` that are set.

    The learning rate is not among the `options`, because it is part of `Settings.schedule`.
    """

    name: str
    options: Mapping[str, Any]

    @property
    def order(self) -> str | None:
        """Whether gossip runs alongside the update ("awc") or after it ("atc"), if that is set."""
        return self.options.get("order")

    @property
    def clip_norm(self) -> float | None:
        """The largest global norm of a gradient, or None if gradients are not clipped."""
        return self.options.get("clip_norm")

    @property
    def is_custom(self) -> bool:
        """Whether the user supplies the optimizer."""
        return self.name in factories.CUSTOM_ALGORITHMS

    @property
    def is_method(self) -> bool:
        """Whether it is the user's own function of a `Gossip`, which may be registered."""
        return _is_method(self.name)

    @property
    def gossips(self) -> bool:
        """Whether nodes exchange models with neighbours, rather than all-reduce gradients."""
        return self.name not in factories.ALL_REDUCING

    @property
    def delayed(self) -> bool:
        """Whether nodes all-reduce the gradients of the previous step."""
        return not self.gossips and bool(self.options.get("delayed"))

    @property
    def keeps_nodes_equal(self) -> bool:
        """Whether all nodes always have the same parameters and optimizer state."""
        return not (self.gossips or self.delayed)

    @property
    def waits_for_gradient(self) -> bool:
        """Whether the algorithm gossips values that depend on the current step's gradient.

        If so, gossip cannot start until that gradient is computed.
        """
        if self.is_custom:
            return self.name == factories.OWN or self.order == "atc"
        return self.gossips and algorithms.waits_for_gradient(self.name, self.order)

    @property
    def sends_after_gradient(self) -> bool:
        """Whether messages depend on the current step's gradient, in gossip or in an all-reduce."""
        return self.waits_for_gradient or self.keeps_nodes_equal

    def make(
        self, gossip: Gossip, schedule: optax.Schedule, **more: Any
    ) -> optax.GradientTransformationExtraArgs:
        """Creates the built-in or registered algorithm of this name, with `more` options."""
        with factories.as_config_error():
            return algorithms.by_name(
                self.name, gossip, learning_rate=schedule, **{**self.options, **more}
            )


@dataclasses.dataclass(frozen=True)
class OuterSettings:
    """The name of the outer optimizer, and its hyperparameters that are set."""

    name: str
    options: Mapping[str, Any]

    @property
    def is_method(self) -> bool:
        """Whether it is the user's own function of a `Gossip`, which may be registered."""
        return self.name not in algorithms.outer.NAMES and _is_method(self.name)

    def make(self, gossip: Gossip) -> optax.GradientTransformationExtraArgs:
        """Creates the built-in or registered outer optimizer of this name."""
        names = algorithms.outer.NAMES | algorithms.NAMES
        with factories.as_config_error():
            return errors.lookup("outer", names, self.name, self.options, 1)(gossip, **self.options)


def _is_method(name: str) -> bool:
    is_registered = name in algorithms.NAMES and name not in algorithms.table.BUILTIN
    return is_registered or name == factories.OWN


@dataclasses.dataclass(frozen=True)
class AsyncSettings:
    """The fields of `config.asynchronous`."""

    mode: str
    schedule: str
    slow_factor: float


@dataclasses.dataclass(frozen=True)
class Settings:
    """Typed values and objects, such as the topology, that are derived from a config.

    Attributes have the names of the corresponding config fields. `lift` says where the nodes run:
    on separate devices ("mesh") or all on one device ("simulate"). If `config.lift` is "auto", the
    attribute holds the mode that was chosen, and likewise `mesh` if the run chooses hierarchical
    gossip. `config` is frozen, and has the fields from which nothing is derived.
    """

    engine: str
    lift: str
    nodes: int
    steps: int
    seed: int
    batch_size: int
    accumulate: int
    vmapped: bool | None
    wire_dtype: str | None
    wire_compression: bool
    compiler_options: str | None
    watchdog_seconds: float
    mesh: MeshSettings
    topology: Topology
    algorithm: AlgorithmSettings
    schedule: optax.Schedule
    asynchronous: AsyncSettings
    sync: SyncSchedule | None  # When the exchanges happen, if the run has local steps.
    _: dataclasses.KW_ONLY
    config: ConfigDict = dataclasses.field(repr=False)
    unit_schedule: optax.Schedule  # The schedule with a peak learning rate of 1.
    model_name: str | None  # None for the user's own model.
    node_batch_size: int  # The examples that one node takes per step.
    topology_name: str
    outer: OuterSettings
    log_every: int
    eval_every: int
    checkpoint_every: int
    eval_batch: int | None
    eval_examples: int | None
    recalibrate_batches: int
    restore: str | None
    restore_rule: str
    check_workdir: bool
    elastic: bool
    profile_steps: int
    wandb: str | None
    max_executables: int
    participation: float
    weight_nodes: str
    # The graphs of a topology function. If `graph_is_data`, `topology` only stands in for them.
    graphs: changing.Changing | None = None
    open_config: ConfigDict | None = None  # The config as given, if it has local_steps="auto".
    gossip_momentum: float | None = None  # It is 0 while an elastic run does without it.
    nodes_per_device: int = 1  # On a mesh. Above 1, `mesh.node` counts devices.
    is_one_node: bool = False  # Whether this process holds only its own node.
    disable_passes: frozenset[str] = frozenset()
    deterministic: bool = False
    eval_nodes: bool | None = None
    eval_pooled: bool = True
    keep_every: int | None = None
    skip_batches: ranges.Ranges = ()
    # Whether the loss assigns to trained parameters, or the nodes exchange some of the state.
    needs_whole_step: bool = False
    shared_state: frozenset[str] = frozenset()  # The names of the state that the nodes average.
    has_infinite: bool = False  # Whether the trained parameters begin with infinite entries.
    is_graph_passed: bool = False  # Whether `graph_is_data` even for a fixed graph, if possible.
    loss_weights: tuple[float, ...] = ()  # See `run.loss_weights`. Empty if the mixing has none.

    @property
    def traits(self) -> engine_table.Engine:
        """What the run's engine is, and what it supports."""
        return engine_table.row(self.engine)

    @property
    def is_bucketed(self) -> bool:
        """Whether the host (MPI) engine can update and send one group of parameters at a time."""
        name = self.algorithm.name
        overlaps = name in factories.OVERLAPPING and not self.algorithm.waits_for_gradient
        is_plain = self.sync is None and self.mesh.devices_per_node == 1
        is_plain &= not self.needs_whole_step
        is_plain &= not self.has_references and self.gossip_momentum is None
        sums = name == "allreduce" and self.wire_dtype is None
        return self.traits.is_synchronous_mpi and is_plain and (overlaps or sums)

    @property
    def has_references(self) -> bool:
        """Whether the nodes gossip in 2 or 4 bits at every step. See `gossip.references`."""
        return factories.has_references(self.config)

    @property
    def scaled(self) -> scaling.NodeSettings | None:
        """What `scale_to_nodes` makes of the algorithm's settings, or None without it."""
        name, options = self.algorithm.name, self.algorithm.options
        if name != "decentralized_adamw" or not options.get("scale_to_nodes"):
            return None
        b2 = options.get("b2", algorithms.default_of(name, "b2"))
        return scaling.for_nodes(self.nodes, b2, self.algorithm.clip_norm)

    @property
    def scored(self) -> np.ndarray | None:
        """Whether each node is among `config.scored_nodes`, or None if that is not set."""
        chosen = self.config.scored_nodes
        return None if chosen is None else np.isin(np.arange(self.nodes), chosen)

    @property
    def has_masses(self) -> bool:
        """Whether nodes can be absent, or count unequally. See `DynamicGraphGossip`."""
        return self.participation != 1 or self.weight_nodes != "equal" or bool(self.loss_weights)

    @property
    def mixes_by_method(self) -> bool:
        """Whether a user's own function of a `Gossip` combines the nodes' models."""
        return (self.algorithm if self.sync is None else self.outer).is_method

    @property
    def chooses_push_sum(self) -> bool:
        """Whether the user's optax optimizer runs under `algorithms.push_sum`."""
        return self.algorithm.name == factories.DECENTRALIZED and self.topology.column_stochastic

    @property
    def graph_is_data(self) -> bool:
        """Whether the step takes its graph as an argument, instead of being compiled for it."""
        is_simulated = self.lift == "simulate" and self.traits.is_one_program
        if not (is_simulated and self.algorithm.gossips and self.nodes > 1):
            return False
        if self.has_references:  # The compiled step must know each node's neighbours.
            return False
        if self.is_graph_passed or self.graphs is not None or self.has_masses:
            return True
        return len(self.topology.distinct_phases) > self.max_executables

    @property
    def rounds(self) -> tuple[int, ...]:
        """For each round of the topology's period, the first one with the same compiled code."""
        graph = self.topology
        if not self.graph_is_data:
            return tuple(map(graph.phase, range(graph.period)))
        first: dict[tuple[bool, ...], int] = {}
        every = graph.mean_every or 1
        rounds = tuple(
            first.setdefault((graph.is_mean(t), (t + 1) % every == 0, not exchanges), t)
            for t, exchanges in enumerate(graph.rounds)
        )
        return rounds if len(first) > 1 else (0,)

    def round_index(self, round_: Any) -> Any:
        """Reduces the number of a round to the topology's period. A function has no period."""
        return round_ % self.topology.period if self.graphs is None else round_

    @property
    def phases(self) -> tuple[int, ...]:
        """The values that the training step's static argument `phase` cycles through.

        `phase` selects how a step communicates, such as which mixing matrix it uses. The step is
        compiled once for each distinct value. A user's method has its own, in `Algorithm.pattern`.
        """
        rounds = self.rounds
        if self.sync is not None:
            return self.sync.phases(rounds)
        if not self.algorithm.gossips or not self.traits.is_synchronous or self.is_bucketed:
            return (0,)
        return rounds

    def batches(
        self,
        dataset: data.Dataset | UserData,
        parts: Sequence[np.ndarray],
        nodes: Sequence[int] | None = None,
        steps: int | None = None,
    ) -> Any:
        """Returns the training batches of `nodes` for the first `steps` steps.

        None selects all nodes or all steps, respectively. `parts` lists the indices of each node's
        examples in `dataset`.
        """
        rows, multiple = self.node_batch_size, self.accumulate * self.mesh.batch_shards
        steps = self.steps if steps is None else steps
        with factories.as_config_error():
            return dataset.batches(parts, rows, self.seed, steps, nodes, multiple)


class BuiltinData(NamedTuple):
    """A built-in dataset, partitioned over nodes."""

    dataset: data.Dataset
    parts: Sequence[np.ndarray]  # The indices of each node's training examples.
    batch_shapes: int  # The number of distinct shapes among the training batches.


def resolve(
    config: ConfigDict,
    topology: Topology | Callable[[int], Any] | None = None,
    loss_weights: tuple[float, ...] = (),
) -> Settings:
    """Converts a config to typed `Settings`.

    A given `topology`, which may be a function of the step, replaces the config's own.

    Raises:
      ConfigError: The topology or the mesh sizes are invalid.
    """
    config = complete_config(config)
    config = factories.with_graph(config)
    if callable(topology):
        return _with_function(resolve(config, None, loss_weights), topology)
    is_redrawn = topology is None and random_graphs.redraw(config) == "step"
    topology = factories.make_topology(config) if topology is None else topology
    mesh, algorithm, workers = resolve_mesh(config), config.algorithm, config.asynchronous
    open_config = config if automatic.is_open(config) else None
    with factories.as_config_error():
        config = frozen(automatic.resolve_automatic(config))
        schedule = factories.make_schedule(config)
        every, outer = config.local_steps, config.outer
        sync = None if every is None else SyncSchedule(every, outer.delay, outer.fragments)
        disable_passes = passes.parse(config.disable_passes)
    fields = {x.name: config[x.name] for x in dataclasses.fields(Settings) if x.name in config}
    fields.update(
        lift=_execution_mode(config, mesh),
        mesh=mesh,
        topology=topology,
        gossip_momentum=_gossip_momentum(config, topology),
        algorithm=AlgorithmSettings(algorithm.name, _options(config, "algorithm", "learning_rate")),
        schedule=schedule,
        asynchronous=AsyncSettings(workers.mode, workers.schedule, workers.slow_factor),
        sync=sync,
        config=config,
        open_config=open_config,
        unit_schedule=factories.make_schedule(config, peak=1.0),
        model_name=config.model.name if config.task.file is None else None,
        node_batch_size=config.batch_size // config.nodes,
        topology_name=config.topology.name,
        outer=resolve_outer(config),
        disable_passes=disable_passes,
        # A resumed asynchronous simulation repeats its steps, and must reach its checkpoint.
        deterministic=config.deterministic
        or (config.clock.enabled and factories.clock_method(config) not in ("allreduce", "dpsgd")),
        skip_batches=ranges.parse(config.skip_batches),
        loss_weights=loss_weights,
    )
    settings = Settings(**fields)
    if is_redrawn and settings.algorithm.gossips:
        return _redrawn(settings)
    return _with_order(_balanced(settings))


def _redrawn(settings: Settings) -> Settings:
    """Returns the settings for a random graph that is new in every round."""
    sample, draw = settings.topology, factories.make_redrawn(settings.config)
    function = functions.ColumnStochastic(draw) if draw.column_stochastic else draw
    settings = _with_function(settings, function)
    name = f"{settings.topology_name}({settings.nodes}), redrawn as {functions.NAME}"
    graph = dataclasses.replace(
        settings.topology, name=name, labels=sample.labels, row_labels=sample.row_labels
    )
    return dataclasses.replace(settings, topology=graph)


def _gossip_momentum(config: ConfigDict, topology: Topology) -> float | None:
    """Returns the config's momentum on gossip, or 0 if it would harm an elastic run.

    Unlike None, 0 keeps the structure of the state, so that the next resize can turn it on again.
    """
    if not (beta := config.gossip_momentum):
        return None
    return 0.0 if config.elastic and momentum.harms(topology, beta) else beta


def _with_order(settings: Settings) -> Settings:
    """Records that push-sum gossips after the update."""
    if not settings.chooses_push_sum:
        return settings
    options = {"order": "atc", **settings.algorithm.options}
    return dataclasses.replace(
        settings, algorithm=AlgorithmSettings(settings.algorithm.name, options)
    )


def with_loss_weights(settings: Settings, weights: tuple[float, ...]) -> Settings:
    """Returns the settings of a run that begins to mix by `weights` while it trains."""
    weighted = dataclasses.replace(settings, loss_weights=weights)
    if settings.has_masses:
        return weighted
    if settings.graphs is None:
        return _balanced(weighted)
    return _with_function(weighted, settings.graphs.function)


def _balanced(settings: Settings) -> Settings:
    """Makes the graph undirected if nodes can be absent or count unequally.

    Changing the weight of a link in only one direction would unbalance the mixing matrix.
    """
    if not (settings.has_masses and settings.algorithm.gossips):
        return settings
    if settings.topology.column_stochastic or settings.topology_name == factories.FUNCTION:
        return settings  # The first stays as it is, and `Changing` does this to the second.
    graph = settings.topology
    if blocks.is_row_stochastic_only(graph):
        for phase in graph.distinct_phases:
            changing.check_can_be_undirected(changing.as_matrix(graph, phase), graph.name)
        if not settings.config.allow_unstable:
            raise errors.ConfigError(
                f"{graph.name} is not doubly stochastic, so participation and weight_nodes change "
                "its self-weights too; make every column sum to one, or set allow_unstable=True"
            )
    return dataclasses.replace(settings, topology=changing.undirected(graph))


def _with_function(settings: Settings, function: Callable[[int], Any]) -> Settings:
    """Returns the settings for the graphs that `function` returns."""
    count, sync = settings.steps, settings.sync
    if sync is not None:
        count = max(1, (count - 1 - sync.delay - sync.offsets[0]) // sync.every + 1)
    pushes = settings.algorithm.name in algorithms.having(push_sum=True) and not settings.has_masses
    pushes |= isinstance(function, functions.ColumnStochastic)
    sums = ("column",) if pushes else ("row",) + ("column",) * (not settings.config.allow_unstable)
    symmetric = settings.has_masses and not pushes
    graphs = changing.Changing(function, settings.nodes, count, sums, symmetric)
    settings = dataclasses.replace(settings, graphs=graphs)
    if settings.graph_is_data or not settings.algorithm.gossips:
        graph = functions.placeholder(
            settings.nodes, column_stochastic=pushes, means=graphs.means(count)
        )
    else:
        graph = graphs.tabulated(count)
    topology = factories.make_topology(settings.config, graph)
    return _with_order(dataclasses.replace(settings, topology=topology))


def resolve_outer(config: ConfigDict) -> OuterSettings:
    """Returns the outer optimizer that a config specifies."""
    exchanges = "delay", "fragments", "weights", "hub_gb_per_hour"
    of_peers = "join_warmup_steps", "checkpoint_minutes"
    return OuterSettings(config.outer.name, _options(config, "outer", *exchanges, *of_peers))


def _options(config: ConfigDict, group: str, *omitted: str) -> dict[str, Any]:
    """Returns the fields of `group` that are set, except for its name and `omitted`."""
    fields = config[group].to_dict()
    given = {k: v for k, v in fields.items() if v is not None and k not in ("name", *omitted)}
    return given | task.own_arguments(config, group)


def resolve_mesh(config: ConfigDict) -> MeshSettings:
    """Returns the mesh axis sizes and the kind of model parallelism that a config specifies."""
    return MeshSettings(config.model_parallel, **factories.mesh_sizes(config))


def resolve_data(config: ConfigDict, settings: Settings, *, abstract: bool = False) -> BuiltinData:
    """Opens a config's built-in dataset, and partitions it over the nodes.

    With `abstract`, a placeholder with the dataset's shapes is used, and no files are read.
    """
    dataset = factories.make_dataset(config, abstract=abstract)
    parts = factories.make_partition(config, dataset)
    return BuiltinData(dataset, parts, settings.batches(dataset, parts).distinct_shapes)


def _execution_mode(config: ConfigDict, mesh: MeshSettings) -> str:
    """Returns "mesh" if the nodes are spread over a device mesh, and otherwise "simulate".

    With "simulate", the "spmd" engine runs all nodes on one device. No other engine can spread its
    nodes over a mesh.
    """
    if not engine_table.row(config.engine).is_one_program:
        return "simulate"
    if config.lift != "auto":
        return config.lift
    if config.clock.enabled:
        return "simulate"
    has_devices = jax.process_count() > 1 or 1 < mesh.devices <= jax.device_count()
    return "mesh" if has_devices else "simulate"
