"""What a config means: its topology, gossip, algorithm, schedule, data and model.

All errors are `ConfigError`: they name the field, the value, and what to write instead.
"""

import functools
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from ml_collections import ConfigDict

from jaxdec import algorithms, data, errors, models
from jaxdec import topology as topologies
from jaxdec.data.sources import UserData
from jaxdec.distributed import launchers
from jaxdec.errors import ConfigError
from jaxdec.gossip import Gossip
from jaxdec.topology import Topology
from jaxdec.xla import compiler

MODES = ("train", "evaluate")
ENGINES = launchers.ENGINES
UPDATES = ("delta", "strict")  # while an average is under way
SCHEDULED_BY = ("global", "local")
MESH_AXES = ("node", "local", "data", "model")
LIFTS = ("auto", "simulate", "mesh")
SCHEDULES = ("constant", "cosine", "inverse_sqrt", "steps")
RESTORE_RULES = ("mean", "nearest")
SLOWMO_MEAN_EVERY = 12
# What config.algorithm.name says of a user's optimizer: an optax transform that is decentralized,
# or a function of the gossip.
DECENTRALIZED, OWN = "optax", "own"
# Microbatches that take no loop where a model travels beside them: it may arrive at any time.
MAX_UNROLLED_MICROBATCHES = 2
# Whose messages are one model, sent once a round.
GOSSIPED_ONCE = algorithms.having(models_sent=1, compresses=False, has_exact_means=False)
# Whose models can travel while the gradient is taken.
OVERLAPPING = algorithms.having(overlaps=True)


@contextmanager
def as_config_error() -> Iterator[None]:
    """Raises what constructors say of bad fields as `ConfigError`."""
    try:
        yield
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(f"config: {error}") from error


def make_topology(config: ConfigDict) -> Topology:
    """The topology of a run, its exact means included."""
    fields = config.topology.to_dict()
    name = fields.pop("name")
    row = algorithms.TABLE.get(config.algorithm.name)  # an optimizer of the user's has none
    if fields["mean_every"] is None and row is not None and row.has_exact_means:
        fields["mean_every"] = SLOWMO_MEAN_EVERY
    elif fields["mean_every"] is not None and fields["mean_every"] > config.steps:
        raise ConfigError(
            f"config.topology.mean_every={fields['mean_every']} is never reached in config.steps="
            f"{config.steps}; write at most that, or None for no exact means"
        )
    try:
        return topologies.by_name(name, config.nodes, **fields)
    except ValueError as error:
        if config.nodes == 1 and name in topologies.NAMES:  # there is only one graph on one node
            return topologies.by_name("complete", 1, mean_every=fields["mean_every"])
        raise ConfigError(f"config: {error}") from error


def make_gossip(
    config: ConfigDict,
    topology: Topology,
    platform: str = "cpu",
    specs: Any = None,
    size: float = 0,
) -> Gossip:
    """The gossip of a run over a topology: by host, where a mesh has several replicas a host.

    Args:
      config: of the run.
      topology: of the run.
      platform: of a mesh's devices, which decides in which pieces a model travels there.
      specs: of `make_specs`.
      size: of the model, in bytes.
    """
    is_mesh = lift_of(config) == "mesh"
    by_host = is_mesh and mesh_sizes(config)["local"] > 1
    by_permutes = by_host and platform in compiler.ONLY_PERMUTES_OVERLAP
    most = _most_exchanges(config, topology)
    if by_permutes:
        most = max(most, topology.local - 1)
    parts = 1
    if overlaps_gradient(config, topology, platform) and not by_host:
        held = size / mesh_sizes(config)["model"]
        parts = compiler.parts(platform, most, held)
        if config.accumulate > MAX_UNROLLED_MICROBATCHES:
            # Of what travels beside one turn of the loop.
            beside = compiler.parts(platform, most, held / config.accumulate)
            parts = min(beside, 1 + math.ceil(parts / config.accumulate))
    with as_config_error():
        return Gossip(
            topology,
            wire_dtype=config.wire_dtype,
            local_axis="local" if by_host else None,
            specs=specs,
            buckets=compiler.buckets(platform, most) if is_mesh else 0,
            parts=parts,
            by_permutes=by_permutes,
        )


def overlaps_gradient(config: ConfigDict, topology: Topology, platform: str) -> bool:
    """Whether models are mixed in place beside the gradient; on GPUs.

    Not beside each of many parts of a batch, where leaves cannot be cut: where devices share them,
    and in blocks of "int8".
    """
    keeps_leaves = mesh_sizes(config)["model"] > 1 or config.wire_dtype == "int8"
    return (
        lift_of(config) == "mesh"
        and platform in compiler.PARTS
        and config.algorithm.name in OVERLAPPING
        and not waits_for_gradient(config)
        and (config.accumulate <= MAX_UNROLLED_MICROBATCHES or not keeps_leaves)
    )


def _most_exchanges(config: ConfigDict, topology: Topology) -> int:
    """Of a round, between hosts where these gossip as one; an exact mean is none."""
    if mesh_sizes(config)["local"] > 1 and topology.outer is not None:
        topology = topology.outer
    rounds = enumerate(topology.rounds)
    return max((len(each) for phase, each in rounds if not topology.is_mean(phase)), default=0)


def make_schedule(config: ConfigDict, peak: float | None = None) -> optax.Schedule:
    """The learning rate by step t: a linear warm-up from zero to γ, and then by name.

    "constant": γ; "cosine": along half a cosine to `end` · γ; "inverse_sqrt": γ √(warmup/t);
    "steps": a tenth of what it was, from each of `boundaries` on.

    Args:
      config: of the run.
      peak: γ; None: config.algorithm.learning_rate.
    """
    fields = config.schedule
    peak = config.algorithm.learning_rate if peak is None else peak
    warmup = fields.warmup_steps
    after: optax.Schedule
    match fields.name:
        case "cosine":
            after = optax.cosine_decay_schedule(peak, config.steps - warmup, fields.end)
        case "inverse_sqrt":
            after = functools.partial(_inverse_sqrt, peak, warmup)
        case "steps":
            drops = {boundary - warmup: 0.1 for boundary in fields.boundaries}
            after = optax.piecewise_constant_schedule(peak, drops)
        case _:
            after = optax.constant_schedule(peak)
    return optax.join_schedules([optax.linear_schedule(0.0, peak, warmup), after], [warmup])


def _inverse_sqrt(peak: float, warmup: int, count: Any) -> Any:
    return peak * jnp.sqrt(warmup / jnp.maximum(count + warmup, warmup))


def make_algorithm(
    config: ConfigDict, gossip: Gossip, schedule: optax.Schedule | None = None
) -> optax.GradientTransformationExtraArgs:
    """The optimizer of a run, at its own schedule or another."""
    fields = config.algorithm.to_dict()
    name = fields.pop("name")
    del fields["learning_rate"]
    schedule = make_schedule(config) if schedule is None else schedule
    with as_config_error():
        return algorithms.by_name(name, gossip, learning_rate=schedule, **fields)


# Validation opens a set, and so does the run right after it.
_load = functools.lru_cache(maxsize=2)(data.load)


def make_dataset(config: ConfigDict, *, abstract: bool = False) -> data.Dataset:
    """The data set of a run; abstract: its shapes and sizes, see `data.outline`."""
    fields = config.data.to_dict()
    name, folder = fields.pop("name"), fields.pop("data_dir")
    share = fields.pop("validation_split")
    del fields["partition"], fields["alpha"]
    given = {field: value for field, value in fields.items() if value is not None}
    with as_config_error():
        dataset = data.outline(name, **given) if abstract else _load(name, folder, **given)
        return dataset if share is None else dataset.with_validation(share)


def make_model(config: ConfigDict, dataset: data.Dataset, *, abstract: bool = False) -> nnx.Module:
    """The freshly initialized model of a run; abstract: shapes in place of its arrays."""
    fields = config.model.to_dict()
    name = fields.pop("name")

    def initialized() -> nnx.Module:
        rngs = nnx.Rngs(config.seed)
        return models.by_name(name, dataset.input_shape, dataset.classes, rngs=rngs, **fields)

    with as_config_error():
        return nnx.eval_shape(initialized) if abstract else initialized()


def make_specs(config: ConfigDict, model: nnx.Module, params: Any) -> Any:
    """The PartitionSpecs of parameters over the axis "model"; None: the run has no such axis."""
    devices = mesh_sizes(config)["model"]
    if devices == 1 or lift_of(config) != "mesh":
        return None
    with as_config_error():
        return models.sharding.specs(model, params, devices, config.model_parallel)


def make_partition(config: ConfigDict, dataset: data.Dataset | UserData) -> Any:
    """The training examples of each node: [nodes] index arrays; empty ones of a stream."""
    if dataset.train is None:
        return [np.empty(0, int)] * config.nodes
    with as_config_error():
        return data.split(
            config.data.partition,
            dataset.train.groups,
            config.nodes,
            config.seed,
            alpha=config.data.alpha,
        )


def make_batches(
    config: ConfigDict,
    dataset: Any,
    parts: Any,
    nodes: Sequence[int] | None = None,
    steps: int | None = None,
) -> data.Batches:
    """The training batches of some nodes, None: of all; for some steps, None: of the run."""
    batch_size = config.batch_size // config.nodes
    shares = config.accumulate * devices_of_batch(config)
    with as_config_error():
        steps = config.steps if steps is None else steps
        return dataset.batches(parts, batch_size, config.seed, steps, nodes, shares)


def batch_shapes(config: ConfigDict, *, abstract: bool = False) -> int:
    """How many shapes the training batches of a run have."""
    dataset = make_dataset(config, abstract=abstract)
    return make_batches(config, dataset, make_partition(config, dataset)).distinct_shapes


def lift_of(config: ConfigDict) -> str:
    """Either "mesh", where there are devices enough for one node each, or "simulate".

    Several processes are always a mesh; models of the other engines are looked at on one device.
    """
    if config.engine != "spmd":
        return "simulate"
    if config.lift != "auto":
        return config.lift
    if jax.process_count() > 1:
        return "mesh"
    needed = math.prod(mesh_sizes(config).values())
    return "mesh" if 1 < needed <= jax.device_count() else "simulate"


def mesh_sizes(config: ConfigDict) -> dict[str, int]:
    """How many devices a mesh has along each axis: "node", "local", "data" and "model".

    Raises:
      ConfigError: an unknown axis, a size below 1, or replicas that are not config.nodes.
    """
    given = {axis: size for axis, size in config.mesh.items() if size is not None}
    for axis, size in given.items():
        if axis not in MESH_AXES:
            raise ConfigError(
                f"config.mesh.{axis}={size} is no axis; {errors.suggestion(axis, MESH_AXES)}"
            )
        if size < 1:
            raise ConfigError(f"config.mesh.{axis}={size} must be at least 1")
    local = given.get("local", 1)
    node = given.get("node", config.nodes // local)
    if node * local != config.nodes:
        raise ConfigError(
            f"config.mesh has node={node} × local={local} replicas, and config.nodes="
            f"{config.nodes}; write config.nodes={node * local}, or a local that divides it"
        )
    sizes = {"node": node, "local": local, "data": 1, "model": 1}
    return {axis: given.get(axis, size) for axis, size in sizes.items()}


def batch_axes(config: ConfigDict) -> tuple[str, ...]:
    """The mesh axes whose devices share out a replica's batch."""
    return ("data", "model") if config.model_parallel == "fsdp" else ("data",)


def devices_of_batch(config: ConfigDict) -> int:
    """How many devices share out a replica's batch."""
    sizes = mesh_sizes(config)
    return math.prod(sizes[axis] for axis in batch_axes(config))


def waits_for_gradient(config: ConfigDict) -> bool:
    """Whether a run's gossip does; False: it does not, or there is none."""
    name, order = config.algorithm.name, config.algorithm.order
    if name in (DECENTRALIZED, OWN):
        return name == OWN or order == "atc"
    return name != "allreduce" and algorithms.waits_for_gradient(name, order)


def compiler_options(
    config: ConfigDict, topology: Topology, platform: str = ""
) -> compiler.Options:
    """XLA's options for a mesh of a platform's devices, the config's own included."""
    sizes = mesh_sizes(config)
    gossips = config.algorithm.name != "allreduce"
    many_neighbours = gossips and _most_exchanges(config, topology) > 2
    with as_config_error():
        return compiler.options(
            platform,
            config.compiler_options,
            waits=waits_for_gradient(config),
            many=many_neighbours or sizes["data"] * sizes["model"] > 1,
            chained=sizes["local"] > 1 and sizes["model"] == 1,
            grouped=platform in compiler.IF_IN_GROUPS
            and gossips
            and math.prod(sizes.values()) == sizes["node"]
            and _is_grouped(topology),
        )


def _is_grouped(topology: Topology) -> bool:
    """Whether GPUs, each a node, may have an NCCL group for each set that exchanges."""
    rounds = enumerate(topology.rounds)
    return compiler.in_groups(
        [source for source, _ in exchanges]
        for phase, exchanges in rounds
        if not topology.is_mean(phase)
    )


def phases(config: ConfigDict, topology: Topology) -> tuple[int, ...]:
    """The static phase of each step of a period: one executable for each that differs."""
    if config.algorithm.name == "allreduce" or config.engine != "spmd":
        return (0,)
    return tuple(topology.phase(step) for step in range(topology.period))


def differences(ours: dict[str, Any], theirs: dict[str, Any], prefix: str = "") -> list[str]:
    """The fields in which two nested configs differ, as "field: ours against theirs".

    >>> differences({"a": 1, "b": {"c": 2}}, {"a": 1, "b": {"c": 3}})
    ['b.c: 2 against 3']
    """
    found = []
    for key in sorted(ours.keys() | theirs.keys()):
        left, right = ours.get(key), theirs.get(key)
        if isinstance(left, dict) and isinstance(right, dict):
            found += differences(left, right, f"{prefix}{key}.")
        elif left != right:
            found.append(f"{prefix}{key}: {left} against {right}")
    return found
