"""Validates a config before anything is compiled or written.

Every error is a `ConfigError` that gives the field, its value and a remedy.
"""

import collections
import functools
import importlib.util
import inspect
import itertools
import math
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import jax
from ml_collections import ConfigDict

from jaxdec import algorithms, errors, limits, models
from jaxdec.algorithms import outer_rates
from jaxdec.config import communication, factories, random_graphs, sharing, spanning, stable_graphs
from jaxdec.config.completion import complete_config
from jaxdec.config.defaults import FIELDS, default_config, shared_defaults
from jaxdec.config.settings import (
    BuiltinData,
    MeshSettings,
    Settings,
    resolve,
    resolve_data,
)
from jaxdec.config.task import repeat_registrations
from jaxdec.data.indexed import check_partition
from jaxdec.data.sources import UserData
from jaxdec.distributed import engine_table, hosts, job_file
from jaxdec.distributed.engine_table import Feature
from jaxdec.errors import ConfigError, setting
from jaxdec.gossip import momentum, references
from jaxdec.gossip.gossip import FEW_BITS
from jaxdec.topology import pairs as graph
from jaxdec.topology.core import check_neighbours


def _is_range(x: Any) -> bool:
    is_pair = isinstance(x, tuple | list) and len(x) == 2
    return is_pair and all(isinstance(i, int) for i in x) and 0 <= x[0] < x[1]


_Range = tuple[Callable[[Any], bool], str]  # A test of a value, and the valid values in words.
_POSITIVE: _Range = (lambda x: x >= 1, "at least 1")
_NOT_NEGATIVE: _Range = (lambda x: x >= 0, "0 or more")
_RANGES: dict[str, _Range] = {
    **dict.fromkeys(("nodes", "steps", "batch_size", "accumulate", "max_executables"), _POSITIVE),
    **dict.fromkeys(("log_every", "eval_every", "checkpoint_every"), _POSITIVE),
    **dict.fromkeys(("seed", "recalibrate_batches", "profile_steps"), _NOT_NEGATIVE),
    "eval_batch": (lambda x: x >= 1, "at least 1, or None"),
    "checkpoint_minutes": (lambda x: 0 < x < math.inf, "above 0 and finite, or None"),
    "keep_every": (lambda x: x >= 1, "at least 1, or None"),
    "skip_batches": (
        lambda x: _is_range(x) or all(map(_is_range, x)),
        "two increasing steps, such as (4000, 4200), several such pairs, or None",
    ),
    "eval_examples": (lambda x: x >= 1, "at least 1, or None for all"),
    "data.workers": (lambda x: x >= 0, "0 or more, or None"),
    "schedule.end": (lambda x: 0 <= x <= 1, "in [0, 1]"),
    "algorithm.learning_rate": (lambda x: 0 <= x < math.inf, "0 or more, and finite"),
    "label_smoothing": (lambda x: 0 <= x < 1, "in [0, 1)"),
    "participation": (lambda x: 0 < x <= 1, "a fraction of the nodes in (0, 1]"),
    "gossip_momentum": (
        lambda x: 0 <= x <= momentum.LARGEST,
        f"in [0, {momentum.LARGEST}], or None",
    ),
    "learned_state": (lambda x: x in ("shared", "local"), "'shared', 'local' or None"),
    "watchdog_seconds": (lambda x: x > 0, "above 0"),
    "wandb": (
        lambda x: re.fullmatch(r"[^/\\#?%:]{0,128}", x) is not None,
        "a project's name without any of /\\#?%:, or None; for a team, set WANDB_ENTITY",
    ),
}
_LIMITS = {
    "nodes": limits.NODES,
    "steps": limits.STEPS,
    "batch_size": limits.BATCH,
    "eval_batch": limits.BATCH,
    "seed": limits.SEED,
    "data.workers": limits.ON_A_HOST,
}


def check_data(config: ConfigDict, dataset: UserData) -> None:
    """Raises a `ConfigError` if a config option cannot be used with the user's dataset.

    For example, non-IID partitioning needs class labels.
    """
    if config.data.pack is not None:
        errors.warn(
            f"{setting('data.pack')}={config.data.pack} only packs built-in datasets, and not the "
            "data of your own task; set it to None"
        )
    check_partition(config.data.partition, dataset.train)
    if dataset.is_stream:
        engine_table.require(
            config.engine,
            Feature.SHARED_ITERATOR,
            "train as an iterator shared by all nodes",
            "pass arrays, an indexable dataset, or train=jaxdec.each_node(load)",
        )


def check_own_tests(settings: Settings) -> None:
    """Raises a `ConfigError` unless the engine can evaluate each node on its own test set."""
    remedy = "pass one test set for all nodes"
    engine_table.require(settings.engine, Feature.OWN_TEST_SETS, "a test set per node", remedy)


def check_axis_spans_nodes(settings: Settings) -> None:
    """Raises a `ConfigError` if collectives over the axis "node" would not reach all nodes.

    It is called for models that use this axis, for example in synchronized BatchNorm.
    """
    what = "axis_name='node' in the model or loss"
    engine_table.require(settings.engine, Feature.NODE_COLLECTIVES, what, "use axis_name=None")
    if settings.mesh.local != 1:
        raise ConfigError(
            "model or loss uses axis_name='node', but collectives over that axis do not reach all "
            f"nodes with {setting('mesh.local')}={settings.mesh.local}; use axis_name=None, or "
            f"{setting('mesh.local')}=1"
        )


def _product(mesh: MeshSettings, axes: Sequence[str] = ("data", "model")) -> str:
    """Formats the sizes of `axes` as factors of a product, for error messages.

    A "data" axis of size 2 gives " × config.mesh.data=2". Axes of size 1 are left out.
    """
    return "".join(f" × {setting(f'mesh.{a}')}={mesh.sizes[a]}" for a in axes if mesh.sizes[a] > 1)


def validate(
    config: ConfigDict,
    *,
    abstract: bool = False,
    devices: Sequence[jax.Device] | None = None,
    graphs: Callable[[int], Any] | None = None,
    loss_weights: tuple[float, ...] = (),
) -> tuple[Settings, BuiltinData | None]:
    """Validates a config, and converts it to typed `Settings`.

    Args:
      config: The config.
      abstract: Whether to use only the shapes of the dataset, whose files then need not exist.
      devices: The devices available for a mesh. Defaults to `jax.devices()`.
      graphs: The topology, if it is a function of the step.
      loss_weights: As in `Settings`.

    Returns:
      The resolved settings, and the built-in dataset, which is None for a custom task.

    Raises:
      ConfigError: The config is invalid.
    """
    repeat_registrations(config := complete_config(config))
    _check_fields(config)
    if config.topology.name == factories.FUNCTION and graphs is None:
        raise ConfigError(
            f"{setting('topology.name')}={factories.FUNCTION!r} marks a run whose graphs came from "
            "a function; pass that function to fit as topology, or choose a built-in topology"
        )
    settings = resolve(config, graphs, loss_weights)
    _check_masses(settings)
    _check_scored_nodes(config)
    _check_unbalanced_graph(settings)
    _check_coarse_formats(settings)
    check_gossip_momentum(settings)
    _check_features(config, settings)
    _ENGINE_CHECKS[settings.engine](config, settings)
    _check_mesh(config, settings)
    count = jax.device_count() if devices is None else len(devices)
    if settings.lift == "mesh" and sharing.is_possible(settings, count):
        settings = sharing.divide_among_devices(settings, count)
    _check_devices(config, settings, count, abstract)
    with factories.as_config_error():
        _ = settings.phases  # Refuses a number of local steps that is too large to compile.
    _check_local_steps(config, settings)
    _check_options(settings)
    builtin = None if config.task.file else resolve_data(config, settings, abstract=abstract)
    _check_executables(settings, builtin.batch_shapes if builtin else 1, config.max_executables)
    _check_stability(config, settings)  # This is slow for many nodes, so it comes last.
    return settings, builtin


def _check_fields(config: ConfigDict) -> None:
    """Checks the ranges and allowed values of config fields, without building any object."""
    for field, (is_valid, valid) in _RANGES.items():
        value, is_optional = config[field], isinstance(FIELDS[field][0], type)
        if not (is_optional if value is None else is_valid(value)):
            raise ConfigError(f"{setting(field)}={value} must be {valid}")
    for field, limit in _LIMITS.items():
        limit.check(setting(field), config[field])
    is_builtin = config.task.file is None
    names = {
        **algorithms.NAMES,
        **dict.fromkeys(factories.CUSTOM_ALGORITHMS * (not is_builtin)),
    }
    for field, value, choices in (
        ("mode", config.mode, factories.MODES),
        ("engine", config.engine, engine_table.TABLE),
        ("asynchronous.mode", config.asynchronous.mode, factories.UPDATES),
        ("asynchronous.schedule", config.asynchronous.schedule, factories.SCHEDULED_BY),
        ("lift", config.lift, factories.LIFTS),
        ("weight_nodes", config.weight_nodes, factories.NODE_WEIGHTS),
        ("algorithm.name", config.algorithm.name, names),
        ("schedule.name", config.schedule.name, factories.SCHEDULES),
        ("restore_rule", config.restore_rule, factories.RESTORE_RULES),
        ("model_parallel", config.model_parallel, models.sharding.STYLES),
    ):
        check_choice(field, value, choices)
    if not 0 <= config.schedule.warmup_steps < config.steps:
        raise ConfigError(
            f"{setting('schedule.warmup_steps')}={config.schedule.warmup_steps} must be in "
            f"[0, {setting('steps')}) = [0, {config.steps})"
        )
    if config.schedule.name == "inverse_sqrt" and config.schedule.warmup_steps == 0:
        raise ConfigError(
            f"{setting('schedule.name')}='inverse_sqrt' needs a warm-up; set "
            f"{setting('schedule.warmup_steps')} above 0"
        )
    boundaries = tuple(config.schedule.boundaries)
    if bool(boundaries) != (config.schedule.name == "steps"):
        remedy = (
            f"{setting('schedule.boundaries')}=()" if boundaries else "the steps at which to decay"
        )
        raise ConfigError(
            f"{setting('schedule.boundaries')}={boundaries} is invalid for "
            f"{setting('schedule.name')}={config.schedule.name!r}; set {remedy}"
        )
    bounds = (config.schedule.warmup_steps, *boundaries, config.steps)
    if any(left >= right for left, right in itertools.pairwise(bounds)):
        raise ConfigError(
            f"{setting('schedule.boundaries')}={boundaries} must be increasing and lie between "
            f"{setting('schedule.warmup_steps')}={bounds[0]} and {setting('steps')}={config.steps}"
        )
    all_reduces = config.algorithm.name in factories.ALL_REDUCING
    if all_reduces and config.wire_dtype not in (None, "bfloat16", "int4"):
        raise ConfigError(
            f"{setting('wire_dtype')}={config.wire_dtype!r} only applies to gossip, which "
            "algorithm 'allreduce' does not use; set it to 'bfloat16', 'int4' or None"
        )
    if config.wire_compression:
        what = f"{setting('wire_compression')}=True"
        engine_table.require(config.engine, Feature.WIRE_COMPRESSION, what, "set it to False")


def _check_mesh(config: ConfigDict, settings: Settings) -> None:
    """Checks the mesh against the topology and the batch size."""
    mesh, topology = settings.mesh, settings.topology
    if mesh.local > 1 and (topology.outer is None or topology.local != mesh.local):
        others = f", and {setting('topology.lazy')}=False" if config.topology.lazy else ""
        raise ConfigError(
            f"{setting('mesh.local')}={mesh.local} needs a hierarchical topology with that many "
            f"nodes per host, but got {topology.name}; set "
            f"{setting('topology.name')}='hierarchical' or 'alternating_exponential_ring', with "
            f"{setting('topology.local')}={mesh.local}{others}"
        )
    parts = config.nodes * config.accumulate * mesh.batch_shards
    if config.batch_size % parts:
        over = f"{setting('nodes')}={config.nodes}"
        over += f" × {setting('accumulate')}={config.accumulate}" if config.accumulate > 1 else ""
        over += _product(mesh, mesh.batch_axes)
        nearest = max(1, round(config.batch_size / parts)) * parts
        raise ConfigError(
            f"{setting('batch_size')}={config.batch_size} is not divisible by {over}; use a "
            f"multiple, such as {nearest}"
        )


def _check_devices(config: ConfigDict, settings: Settings, count: int, abstract: bool) -> None:
    """Checks the mesh against the `count` available devices."""
    if jax.process_count() > 1:
        _check_processes(settings, abstract)
    mesh = settings.mesh
    if settings.traits.has_workers and mesh.data > count:
        raise ConfigError(
            f"{setting('mesh.data')}={mesh.data} needs {mesh.data} devices per worker, but found "
            f"{count}; set it to {count} or fewer, or on CPU set JAX_NUM_CPU_DEVICES={mesh.data}"
        )
    needed = mesh.devices
    each = _product(mesh)
    asks_for_mesh = config.lift == "mesh" or (
        config.lift == "auto" and settings.traits.is_one_program and each and not abstract
    )
    if asks_for_mesh and needed > count:
        whole = f" with {setting('mesh.data')}=1 and {setting('mesh.model')}=1" if each else ""
        raise ConfigError(
            f"{setting('lift')}={config.lift!r} needs {needed} devices for "
            f"{setting('nodes')}={config.nodes}{each}, but found {count}; set "
            f"{setting('lift')}='simulate', use a multiple of {count} nodes{whole}, or on CPU set "
            f"JAX_NUM_CPU_DEVICES={needed}"
        )


def _check_coarse_formats(settings: Settings) -> None:
    """Refuses 2 and 4 bits wherever they would round whole models."""
    if settings.has_references:
        check_references(settings)
    elif settings.wire_dtype in FEW_BITS and settings.sync is not None:
        is_flat = settings.topology.outer is None and not settings.has_masses
        if not (is_flat and settings.outer.name == "diloco"):
            raise ConfigError(
                f"{setting('wire_dtype')}={settings.wire_dtype!r} is too coarse for the models "
                "that local steps exchange; use 'int8', or send updates, with outer.name='diloco' "
                "and topology.name='complete', and without participation or weight_nodes"
            )


def check_references(settings: Settings) -> None:
    """Raises a `ConfigError` unless the run can gossip in 2 or 4 bits at every step."""
    named = f"{setting('wire_dtype')}={settings.wire_dtype!r}"
    engine_table.require(settings.engine, Feature.FEW_BITS, named, "use 'int8'")
    algorithm, usable = settings.algorithm, algorithms.having(has_references=True)
    if not (algorithm.is_custom or algorithm.is_method or algorithm.name in usable):
        raise ConfigError(
            f"{named} is too coarse for {setting('algorithm.name')}={algorithm.name!r}; use "
            f"'int8', an optax transform, or one of {', '.join(usable)}"
        )
    for conflicts, what in _conflicts_of_buffers(settings):
        if conflicts:
            raise ConfigError(f"{named} cannot be combined with {what}; use 'int8' or 'bfloat16'")
    with factories.as_config_error():
        references.check(communication.make_gossip(settings))


def check_gossip_momentum(settings: Settings) -> None:
    """Raises a `ConfigError` if the run cannot have its momentum on gossip."""
    if settings.gossip_momentum is None:
        return
    config, algorithm = settings.config, settings.algorithm
    named, remedy = f"{setting('gossip_momentum')}={config.gossip_momentum}", "set it to None"
    engine_table.require(settings.engine, Feature.GOSSIP_MOMENTUM, named, remedy)
    if algorithm.is_method:
        raise ConfigError(
            f"{named} cannot reach an optimizer that is your own function of gossip; {remedy}, "
            "and pass it to algorithms.decentralize there"
        )
    if algorithm.name not in ("decentralized_adamw", factories.DECENTRALIZED):
        raise ConfigError(
            f"{named} does not apply to {setting('algorithm.name')}={algorithm.name!r}; {remedy}, "
            "or gossip with decentralized_adamw or an optax transform"
        )
    for conflicts, what in (
        (algorithm.order == "atc", "order='atc'"),
        (settings.sync is not None, "local_steps"),
        (settings.graphs is not None, "a function as topology, or topology.redraw='step'"),
        *_conflicts_of_buffers(settings),
    ):
        if conflicts:
            raise ConfigError(f"{named} cannot be combined with {what}; {remedy}")
    if settings.gossip_momentum == 0:
        errors.warn(
            f"elastic: gossip_momentum={config.gossip_momentum} is unstable or slow on "
            f"{settings.topology.name}, so it is off until the run has another number of nodes"
        )
    elif not config.allow_unstable:
        with factories.as_config_error():
            momentum.check(settings.topology, settings.gossip_momentum)


def _conflicts_of_buffers(settings: Settings) -> Iterator[tuple[bool, str]]:
    """Yields the features that references and momentum rule out, and whether the run has each."""
    yield settings.has_masses, "participation or weight_nodes"
    yield settings.elastic and settings.traits.uses_mpi, "elastic=True on the host engine"


def _check_masses(settings: Settings) -> None:
    """Checks that the run can have absent nodes, or nodes that count unequally."""
    if not settings.has_masses:
        return
    has_absent, sync = settings.participation < 1, settings.sync
    field, default = ("participation", 1.0) if has_absent else ("weight_nodes", "equal")
    named, remedy = f"{setting(field)}={getattr(settings, field)!r}", f"set it to {default!r}"
    engine_table.require(settings.engine, Feature.NODE_MASSES, named, remedy)
    name = (settings.outer if sync else settings.algorithm).name
    row = (algorithms.TABLE | algorithms.outer.TABLE).get(name)
    may_push = settings.algorithm.is_method and settings.weight_nodes == "equal"
    is_unbalanced = settings.topology.column_stochastic and not may_push
    is_late = sync is not None and (sync.delay > 0 or sync.fragments > 1)
    for conflicts, what, other in (
        (settings.mesh.local > 1, "hierarchical gossip", f"{setting('mesh.local')}=1"),
        (is_unbalanced, settings.topology.name, "a doubly stochastic graph"),
        (row and (row.compresses or row.needs_tree), repr(name), "another algorithm"),
        (
            has_absent and row and (row.needs_static_symmetric or row.has_exact_means),
            f"{name!r}, which needs all nodes in every round",
            "another algorithm",
        ),
        (has_absent and is_late and name == "fedavg", "a late fedavg", "delay=0 and fragments=1"),
    ):
        if conflicts:
            raise ConfigError(f"{named} cannot be combined with {what}; {remedy}, or use {other}")


def _check_scored_nodes(config: ConfigDict) -> None:
    if (chosen := config.scored_nodes) is None:
        return
    named, is_list = f"{setting('scored_nodes')}={chosen!r}", isinstance(chosen, tuple | list)
    if not (is_list and chosen and all(type(i) is int and 0 <= i < config.nodes for i in chosen)):
        raise ConfigError(f"{named} must be a tuple of nodes from 0 to {config.nodes - 1}, or None")
    if config.elastic:
        raise ConfigError(f"{named} needs a fixed set of nodes; set {setting('elastic')}=False")


def _check_options(settings: Settings) -> None:
    """Validates the gossip, optimizer and XLA options by trying to build objects from them."""
    gossip = communication.make_gossip(settings)
    if not settings.algorithm.is_custom:
        settings.algorithm.make(gossip, settings.schedule)
    communication.compiler_options(settings)


def _check_local_steps(config: ConfigDict, settings: Settings) -> None:
    outer = config.outer
    if settings.sync is None:
        for field, default in shared_defaults().outer.items():
            if outer[field] != default:
                raise ConfigError(
                    f"{setting(f'outer.{field}')}={outer[field]!r} only applies to local steps; "
                    f"set {setting('local_steps')} to the number of steps that each node takes "
                    "between model exchanges"
                )
        return
    named = f"{setting('local_steps')}={config.local_steps}"
    is_local = settings.algorithm.name in (*algorithms.LOCAL, factories.DECENTRALIZED)
    if not (is_local or settings.algorithm.is_method):
        raise ConfigError(
            f"{named} needs an inner optimizer that works without communication to take the local "
            f"steps, but {setting('algorithm.name')}={settings.algorithm.name!r} communicates; use "
            f"a plain optax transform, or one of {', '.join(algorithms.LOCAL)}"
        )
    if settings.scaled is not None:
        raise ConfigError(
            f"{setting('algorithm.scale_to_nodes')}=True is for gossip at every step, but {named}; "
            "set one of them to None"
        )
    is_weighted = outer.name in ("diloco", "sparseloco")
    if outer.weights not in (None, *(("work", "equal", "examples") if is_weighted else ())):
        raise ConfigError(
            f"{setting('outer.weights')}={outer.weights!r} with "
            f"{setting('outer.name')}={outer.name!r} is not supported; it can be 'work', 'equal' "
            "or 'examples' with 'diloco' or 'sparseloco', and else None"
        )
    if outer.weights == "examples" and config.engine != "peers":
        raise ConfigError(
            f"{setting('outer.weights')}='examples' needs {setting('engine')}='peers', not "
            f"{config.engine!r}; set it to None, with which nodes count equally"
        )
    if (outer.join_warmup_steps or 0) < 0:
        raise ConfigError(
            f"{setting('outer.join_warmup_steps')}={outer.join_warmup_steps} must be 0 or more, or "
            "None"
        )
    if outer.checkpoint_minutes is not None and not 0 < outer.checkpoint_minutes < float("inf"):
        raise ConfigError(
            f"{setting('outer.checkpoint_minutes')}={outer.checkpoint_minutes} must be positive "
            "and finite, or None"
        )
    if not 0 <= (outer.learning_rate or 0) < float("inf"):
        raise ConfigError(
            f"{setting('outer.learning_rate')}={outer.learning_rate} must be 0 or more, and finite"
        )
    if config.task.file is None or outer.name not in factories.CUSTOM_ALGORITHMS:
        settings.outer.make(communication.make_gossip(settings))


def _check_unbalanced_graph(settings: Settings) -> None:
    """Rejects a mixing matrix that is only column-stochastic, unless the run supports it.

    The columns of such a matrix sum to one, but its rows do not. It is supported only if the run
    uses the "spmd" engine, takes no local steps, and has a push-sum algorithm, an optax optimizer
    or a user's method.
    """
    algorithm, topology = settings.algorithm, settings.topology
    if not (topology.column_stochastic and algorithm.gossips):
        return
    named = f"{setting('topology')}={topology.name} is only column-stochastic"
    is_supported = algorithm.name in algorithms.having(push_sum=True)
    is_supported |= algorithm.is_method or settings.chooses_push_sum
    is_supported &= Feature.COLUMN_STOCHASTIC in settings.traits.features
    if not is_supported or settings.sync is not None:
        raise ConfigError(
            f"{named}, so plain gossip would not converge to the mean; use a doubly stochastic "
            "graph, or push-sum, which needs an optax optimizer or the algorithm 'sgp', "
            f"{setting('engine')}='spmd' and no local steps"
        )
    if not settings.chooses_push_sum:
        return
    for field, value, allowed in (
        ("algorithm.order", algorithm.order, "atc"),
        ("wire_dtype", settings.wire_dtype, None),
        ("gossip_momentum", settings.config.gossip_momentum or None, None),
    ):
        if value != allowed:
            raise ConfigError(
                f"{named}, so the optimizer runs under push_sum, which does not support "
                f"{setting(field)}={value!r}; set it to None, or use a doubly stochastic graph"
            )


def _check_executables(settings: Settings, shapes: int, limit: int) -> None:
    rounds = len(set(settings.rounds if settings.sync else settings.phases))
    # An elastic run must not stop because its graph has more rounds on other hosts.
    if rounds * shapes > limit and not settings.elastic:
        batches = f", times {shapes} batch shapes" if shapes > 1 else ""
        simulate = f"set {setting('lift')}='simulate', " if settings.lift == "mesh" else ""
        raise ConfigError(
            f"{settings.topology.name} has {rounds} distinct mixing matrices{batches}, which needs "
            f"more compiled steps than {setting('max_executables')}={limit} (the training step is "
            f"compiled once per matrix and batch shape); {simulate}use a topology with a "
            f"shorter period, or set {setting('max_executables')}={rounds * shapes}"
        )
    if settings.sync and (count := len(set(settings.phases)) * shapes) > limit:
        errors.warn(
            f"outer.fragments={settings.sync.fragments} on {settings.topology.name} needs {count} "
            f"compilations of the step, more than max_executables={limit}; use fewer fragments, or "
            f"set max_executables={count} to silence this warning"
        )


def check_choice(field: str, value: Any, choices: Collection[str]) -> None:
    """Raises a `ConfigError` with a suggestion if `value` is not one of `choices`."""
    if value not in choices:
        raise ConfigError(
            f"{setting(field)}={value!r} is unknown; {errors.suggestion(value, choices)}"
        )


def check_spmd(config: ConfigDict, settings: Settings) -> None:
    """Raises a `ConfigError` unless one compiled program can run all nodes."""
    del config
    if settings.lift == "simulate" and jax.process_count() > 1:
        raise ConfigError(
            f"{setting('lift')}='simulate' needs a single process, but this job has "
            f"{jax.process_count()}; set {setting('lift')}='mesh', or start one process"
        )
    topology = (settings.mesh.local > 1 and settings.topology.outer) or settings.topology
    permuted = [topology.rounds[t] for t in topology.distinct_phases if not topology.is_mean(t)]
    if settings.algorithm.gossips:
        with factories.as_config_error():
            check_neighbours(topology.name, max(map(len, permuted), default=0))


def check_asynchronous(config: ConfigDict, settings: Settings) -> None:
    """Raises a `ConfigError` unless the nodes can be workers that average in pairs."""
    _check_mpi(settings)
    with factories.as_config_error():
        graph.pairs(settings.topology)
    if not config.asynchronous.slow_factor >= 1:
        raise ConfigError(
            f"{setting('asynchronous.slow_factor')}={config.asynchronous.slow_factor} must be 1 or "
            "more"
        )


def check_peers(config: ConfigDict, settings: Settings) -> None:
    """Raises a `ConfigError` unless the nodes can join and leave between rounds."""
    named = f"{setting('engine')}={settings.engine!r}"
    if jax.process_count() > 1:
        raise ConfigError(
            f"{named} needs independent processes, but jax.distributed connects "
            f"{jax.process_count()}; pass --engine={settings.engine} to jaxdec launch, or "
            f"engine={settings.engine!r} to jaxdec.initialize"
        )
    if settings.sync is None:
        raise ConfigError(
            f"{named} exchanges models in rounds; set {setting('local_steps')} to the steps in a "
            "round, such as 30, or to 'auto'"
        )
    if config.outer.name not in ("nesterov", "local_sgd", "diloco", "sparseloco"):
        raise ConfigError(
            f"{setting('outer.name')}={config.outer.name!r} is not supported by {named}, whose "
            "members change; use 'nesterov', 'local_sgd', 'diloco' or 'sparseloco'"
        )
    if config.outer.name in ("diloco", "sparseloco"):  # They check that the graph is complete.
        return
    default = factories.with_graph(default_config()).topology
    for field, value in settings.config.topology.items():
        if value != default.get(field):
            raise ConfigError(
                f"{setting(f'topology.{field}')}={value!r:.40} is not supported by {named}, which "
                "draws a new ring of its live peers in each round; use the default "
                f"{default.name!r}, which also has one partner per round"
            )


def check_host(config: ConfigDict, settings: Settings) -> None:
    """Raises a `ConfigError` unless each node can be an MPI process that keeps in step."""
    _check_mpi(settings)
    field = "algorithm" if settings.sync is None else "outer"
    if config.elastic and config[field].name in algorithms.having(depends_on_members=True):
        raise ConfigError(
            f"{setting('elastic')}=True cannot continue "
            f"{setting(f'{field}.name')}={config[field].name!r} runs after a worker dies, because "
            "this algorithm's state holds sums that include the dead worker; use another "
            f"algorithm, or set {setting('elastic')}=False"
        )
    if not settings.wire_compression:
        return
    if not settings.algorithm.gossips:
        raise ConfigError(
            f"{setting('wire_compression')}=True only applies to gossip, which algorithm "
            "'allreduce' does not use; set it to False"
        )
    if not settings.is_bucketed:
        raise ConfigError(
            f"{setting('wire_compression')}=True needs one device per node, no local steps, and an "
            "algorithm that gossips during the gradient computation "
            f"({', '.join(factories.OVERLAPPING)}, with order='awc', adapt while communicating); "
            f"if your run cannot meet these conditions, use {setting('wire_dtype')} to reduce "
            "traffic"
        )
    if importlib.util.find_spec("blosc2") is None:
        raise ConfigError(
            f"{setting('wire_compression')}=True needs blosc2: pip install 'jaxdec[async]', or set "
            f"{setting('wire_compression')}=False"
        )


_ENGINE_CHECKS = {
    "spmd": check_spmd,
    "host": check_host,
    "async": check_asynchronous,
    "peers": check_peers,
}


def _check_features(config: ConfigDict, settings: Settings) -> None:
    require, name = functools.partial(engine_table.require, settings.engine), config.algorithm.name
    if settings.sync is not None:
        require(
            Feature.LOCAL_STEPS, f"{setting('local_steps')}={config.local_steps}", "set it to None"
        )
    elif name not in (*algorithms.LOCAL, factories.DECENTRALIZED):
        remedy = f"use one of {', '.join(algorithms.LOCAL)}"
        require(Feature.ANY_ALGORITHM, f"{setting('algorithm.name')}={name!r}", remedy)
    for field, value, unused, feature in (
        ("algorithm.order", config.algorithm.order, None, Feature.ANY_ALGORITHM),
        ("algorithm.delayed", settings.algorithm.delayed, False, Feature.DELAYED),
        ("topology.mean_every", config.topology.mean_every, None, Feature.ANY_ALGORITHM),
        ("scored_nodes", config.scored_nodes, None, Feature.SCORED_NODES),
        ("skip_batches", config.skip_batches, None, Feature.SKIPPED_BATCHES),
        ("mesh.local", settings.mesh.local, 1, Feature.HIERARCHY),
        ("mesh.model", settings.mesh.model, 1, Feature.SHARDED_MODEL),
    ):
        if value != unused:
            require(feature, f"{setting(field)}={value!r}", f"set it to {unused}")


def _check_mpi(settings: Settings) -> None:
    if jax.process_count() > 1:
        raise ConfigError(
            f"{setting('engine')}={settings.engine!r} needs MPI, but this job has "
            f"{jax.process_count()} processes connected by jax.distributed; start it with mpirun, "
            f"or set {setting('engine')}='spmd'"
        )


def _check_processes(settings: Settings, abstract: bool) -> None:
    each = collections.Counter(device.process_index for device in jax.devices())
    if unlike := [process for process in sorted(each) if each[process] != each[0]]:
        job_file.tell(blamed=unlike)
        host = next(hosts.host_of(x) for x in jax.devices() if x.process_index == unlike[0])
        raise ConfigError(
            f"the {len(each)} processes have {', '.join(str(each[i]) for i in sorted(each))} "
            "devices; give each the same number of devices with CUDA_VISIBLE_DEVICES, or on CPU "
            "with JAX_NUM_CPU_DEVICES" + f", starting with {host}" * isinstance(host, str)
        )
    mesh = settings.mesh
    devices = mesh.devices_per_node
    platform, sizes = jax.default_backend(), collections.Counter(map(hosts.host_of, jax.devices()))
    if platform != "tpu" and (spans := spanning.problem(settings.config, sizes.values())):
        if mesh.devices != jax.device_count():
            raise ConfigError(
                f"{setting('nodes')}={settings.nodes} needs {mesh.devices} devices, but the job "
                f"has {jax.device_count()}, and {spans}"
            )
        if platform == "gpu" and jax.process_index() == 0 and not abstract:
            errors.warn(spans)
    if each[0] % devices and devices % each[0]:
        raise ConfigError(
            f"each node uses {devices} devices ({_product(mesh)[3:]}), but a process has "
            f"{each[0]}; change {setting('mesh')} so that the devices per node are a divisor or a "
            f"multiple of {each[0]}"
        )
    if mesh.devices != jax.device_count():
        raise ConfigError(
            f"{setting('nodes')}={settings.nodes} with {devices} devices per node does not match "
            f"{len(each)} processes with {each[0]} devices each; {_remedy(settings, each[0])}"
        )


def _remedy(settings: Settings, per_process: int) -> str:
    """Says how to fit a mesh to the job's devices, of which each process has `per_process`."""
    mesh, count = settings.mesh, jax.device_count()
    data, rest = divmod(count, settings.nodes * mesh.model)
    if mesh.devices_per_node > per_process and data and not rest:
        return f"set {setting('mesh.data')}={data}"
    nodes = f"{count // mesh.devices_per_node}{' or a multiple' * (mesh.devices_per_node == 1)}"
    return (
        f"set {setting('nodes')}={nodes} for a new run, or {setting('elastic')}=True, which also "
        "resumes one"
    )


def _check_stability(config: ConfigDict, settings: Settings) -> None:
    """Names all problems at once, because the option that overrides one overrides the others."""
    if config.allow_unstable:
        return
    problems = _outer_rate_problem(settings), _graph_problem(config, settings)
    if any(problems):
        raise ConfigError(
            f"config: {'; and '.join(filter(None, problems))}; or set "
            f"{setting('allow_unstable')}=True to run it anyway"
        )


def _graph_problem(config: ConfigDict, settings: Settings) -> str | None:
    fields, graph = config.algorithm if settings.sync is None else config.outer, settings.topology
    if not settings.traits.is_synchronous or fields.name == factories.ALLREDUCED:
        return None
    if settings.graphs is not None:  # Its graphs need not repeat, and are checked one by one.
        if fields.name in algorithms.having(needs_static_symmetric=True):
            raise ConfigError(
                f"{fields.name} needs a static graph, but topology is a function of the step or "
                "is redrawn; pass one symmetric matrix, or use gradient_tracking"
            )
        if random_graphs.redraw(config) != "step":
            return None
        return stable_graphs.redrawn_instability(fields, graph, settings.graphs.matrix)
    if fields.name in factories.CUSTOM_ALGORITHMS:
        return stable_graphs.graph_problem(graph)
    if settings.sync is None:
        return stable_graphs.instability(fields, graph)
    return stable_graphs.outer_instability(fields, graph)


def _outer_rate_problem(settings: Settings) -> str | None:
    """Says if the outer learning rate is too large for the momentum and the delay."""
    name, sync = settings.outer.name, settings.sync
    if sync is None or name not in outer_rates.COVERED:
        return None
    defaults = inspect.signature(algorithms.outer.NAMES[name]).parameters
    values = {"momentum": 0, **{x: defaults[x].default for x in defaults}, **settings.outer.options}
    rate, momentum = values["learning_rate"], values["momentum"]
    return outer_rates.instability(rate, momentum, sync.every, sync.delay)
