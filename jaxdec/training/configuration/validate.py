"""The rules that a config keeps, checked before anything is compiled or written.

All errors are `ConfigError`: they name the field, the value, and what to write instead.
"""

import collections
import importlib.util
import itertools
import math
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import jax
from ml_collections import ConfigDict

from jaxdec import algorithms, analysis, data, errors, models
from jaxdec.data.sources import UserData
from jaxdec.errors import ConfigError
from jaxdec.topology import Topology
from jaxdec.topology import pairs as graph
from jaxdec.training.configuration import factories


@contextmanager
def _complete() -> Iterator[None]:
    """Names a field that the code inside reads and the config lacks."""
    try:
        yield
    except (AttributeError, KeyError) as error:
        missing = error.args[0] if isinstance(error, AttributeError) else error
        if not isinstance(missing, KeyError):
            raise
        raise ConfigError(
            f"config lacks the field {missing}; start from jaxdec.default_config(), which has "
            "every one, and override what differs"
        ) from error


def check_data(config: ConfigDict, dataset: UserData) -> None:
    """Check what a config asks of a user's data.

    Raises:
      ConfigError: they do not have it.
    """
    if config.data.validation_split is not None:
        raise ConfigError(
            f"config.data.validation_split={config.data.validation_split} is for the data sets of "
            "recipes; give what you tune by as test, and write None"
        )
    is_sorted = getattr(dataset.train, "classes", None) is not None
    if config.data.partition != "iid" and not is_sorted:
        raise ConfigError(
            f"config.data.partition={config.data.partition!r} sorts arrays by an integer array "
            "'label', which train lacks; write 'iid', or train=jaxdec.each_node(load)"
        )
    if dataset.is_stream and config.engine == "async":
        raise ConfigError(
            "config.engine='async' lets each worker draw at its own pace, and train is an iterator "
            "for all; write arrays, an indexable source, or train=jaxdec.each_node(load)"
        )
    if dataset.is_stream and config.recalibrate_batches:
        raise ConfigError(
            f"config.recalibrate_batches={config.recalibrate_batches} draws batches again, and "
            "train is an iterator; write 0, or an indexable source"
        )


def check_node_axis(config: ConfigDict) -> None:
    """Checks that all nodes lie on the axis "node", for a model that uses it.

    Raises:
      ConfigError: They do not.
    """
    local = factories.mesh_sizes(config)["local"]
    for field, value, needed in (("engine", config.engine, "spmd"), ("mesh.local", local, 1)):
        if value != needed:
            raise ConfigError(
                f"model or loss uses axis_name='node', which does not span all nodes with config."
                f"{field}={value!r}; use axis_name=None, or config.{field}={needed!r}"
            )


def _of_replica(config: ConfigDict) -> dict[str, int]:
    """The sizes of the axes whose devices share a replica."""
    sizes = factories.mesh_sizes(config)
    return {axis: sizes[axis] for axis in ("data", "model")}


def _product(sizes: dict[str, int]) -> str:
    return "".join(f" × config.mesh.{axis}={n}" for axis, n in sizes.items() if n > 1)


@_complete()
def validate(
    config: ConfigDict, *, abstract: bool = False, devices: Sequence[jax.Device] | None = None
) -> None:
    """Check every rule before anything is compiled or written.

    Args:
      config: a complete config.
      abstract: leave out that its data set is there and whole.
      devices: that a mesh may have; None: all of JAX's.

    Raises:
      ConfigError: the first rule that does not hold.
    """
    for field in (
        "nodes",
        "steps",
        "batch_size",
        "log_every",
        "eval_every",
        "eval_batch",
        "checkpoint_every",
        "accumulate",
        "max_executables",
    ):
        if config[field] is None or config[field] < 1:
            raise ConfigError(f"config.{field}={config[field]} must be at least 1")
    for field in ("seed", "recalibrate_batches", "profile_steps"):
        if config[field] is None or config[field] < 0:
            raise ConfigError(f"config.{field}={config[field]} must be 0 or more")
    if config.eval_examples is not None and config.eval_examples < 1:
        raise ConfigError(
            f"config.eval_examples={config.eval_examples} must be at least 1, or None for all"
        )
    topology = factories.make_topology(config)
    sizes = factories.mesh_sizes(config)
    if sizes["local"] > 1 and (topology.outer is None or topology.local != sizes["local"]):
        others = ", and config.topology.lazy=False" if config.topology.lazy else ""
        raise ConfigError(
            f"config.mesh.local={sizes['local']} needs a graph between hosts of as many replicas, "
            f"and {topology.name} is not; write config.topology.name='hierarchical' or "
            f"'alternating_exponential_ring', with config.topology.local={sizes['local']}{others}"
        )
    parts = config.nodes * config.accumulate * factories.devices_of_batch(config)
    if config.batch_size % parts:
        over = f"config.nodes={config.nodes}"
        over += f" × config.accumulate={config.accumulate}" if config.accumulate > 1 else ""
        over += _product({axis: sizes[axis] for axis in factories.batch_axes(config)})
        nearest = max(1, round(config.batch_size / parts)) * parts
        raise ConfigError(
            f"config.batch_size={config.batch_size} does not divide over {over}; write a "
            f"multiple, such as {nearest}"
        )
    is_named = config.task.file is None
    names = {
        **algorithms.NAMES,
        **dict.fromkeys((factories.DECENTRALIZED, factories.OWN) * (not is_named)),
    }
    if is_named:
        check_choice("data.name", config.data.name, data.NAMES)
    for field, value, choices in (
        ("mode", config.mode, factories.MODES),
        ("engine", config.engine, factories.ENGINES),
        ("asynchronous.mode", config.asynchronous.mode, factories.UPDATES),
        ("asynchronous.schedule", config.asynchronous.schedule, factories.SCHEDULED_BY),
        ("lift", config.lift, factories.LIFTS),
        ("algorithm.name", config.algorithm.name, names),
        ("schedule.name", config.schedule.name, factories.SCHEDULES),
        ("restore_rule", config.restore_rule, factories.RESTORE_RULES),
        ("model_parallel", config.model_parallel, models.sharding.STYLES),
    ):
        check_choice(field, value, choices)
    if not 0 <= config.schedule.warmup_steps < config.steps:
        raise ConfigError(
            f"config.schedule.warmup_steps={config.schedule.warmup_steps} must be in "
            f"[0, config.steps) = [0, {config.steps})"
        )
    if config.schedule.name == "inverse_sqrt" and config.schedule.warmup_steps == 0:
        raise ConfigError(
            "config.schedule.name='inverse_sqrt' falls from the end of the warm-up; write "
            "config.schedule.warmup_steps above 0"
        )
    if not 0 <= config.schedule.end <= 1:
        raise ConfigError(f"config.schedule.end={config.schedule.end} must be in [0, 1]")
    boundaries = tuple(config.schedule.boundaries)
    if bool(boundaries) != (config.schedule.name == "steps"):
        remedy = "config.schedule.boundaries=()" if boundaries else "at which steps it falls"
        raise ConfigError(
            f"config.schedule.boundaries={boundaries} does not go with config.schedule.name="
            f"{config.schedule.name!r}; write {remedy}"
        )
    bounds = (config.schedule.warmup_steps, *boundaries, config.steps)
    if any(left >= right for left, right in itertools.pairwise(bounds)):
        raise ConfigError(
            f"config.schedule.boundaries={boundaries} must rise between config.schedule."
            f"warmup_steps={bounds[0]} and config.steps={config.steps}"
        )
    if not 0 <= config.algorithm.learning_rate < float("inf"):
        raise ConfigError(
            f"config.algorithm.learning_rate={config.algorithm.learning_rate} must be 0 or more, "
            "and finite"
        )
    if not 0 <= config.label_smoothing < 1:
        raise ConfigError(f"config.label_smoothing={config.label_smoothing} must be in [0, 1)")
    if jax.process_count() > 1:
        _check_processes(config)
    count = jax.device_count() if devices is None else len(devices)
    needed = math.prod(sizes.values())
    each = _product(_of_replica(config))
    asks_for_mesh = config.lift == "mesh" or (
        config.lift == "auto" and config.engine == "spmd" and each and not abstract
    )
    if asks_for_mesh and needed > count:
        raise ConfigError(
            f"config.lift={config.lift!r} puts config.nodes={config.nodes}{each} on as many "
            f"devices, and {count} are here; write config.lift='simulate', or on CPU set "
            f"JAX_NUM_CPU_DEVICES={needed}"
        )
    if config.wire_dtype is not None and config.algorithm.name == "allreduce":
        raise ConfigError(
            f"config.wire_dtype={config.wire_dtype!r} is for models, and algorithm 'allreduce' "
            "sends sums of gradients as they are; write None"
        )
    if not config.watchdog_seconds > 0:
        raise ConfigError(f"config.watchdog_seconds={config.watchdog_seconds} must be above 0")
    gossip = factories.make_gossip(config, topology)
    if config.algorithm.name not in (factories.DECENTRALIZED, factories.OWN):
        factories.make_algorithm(config, gossip)
    factories.compiler_options(config, topology)
    shapes = factories.batch_shapes(config, abstract=abstract) if is_named else 1
    rounds = len(set(factories.phases(config, topology)))
    if rounds * shapes > config.max_executables:
        batches = f", times {shapes} shapes of batches" if shapes > 1 else ""
        raise ConfigError(
            f"{topology.name} has {rounds} distinct rounds{batches}, and each compiles a step: "
            f"more than config.max_executables={config.max_executables}; shorten its period, or "
            f"write config.max_executables={rounds * shapes}"
        )
    if config.engine == "host":
        _check_host(config)
    elif config.wire_compression:
        raise ConfigError(
            f"config.wire_compression=True is not for config.engine={config.engine!r}; write False"
        )
    if config.engine == "async":
        _check_asynchronous(config, topology)
    else:
        _check_stability(config, topology)  # of many nodes it takes a while, so last


def check_choice(field: str, value: Any, choices: Collection[str]) -> None:
    """Check that a field has one of its values.

    Raises:
      ConfigError: it has another one.
    """
    if value not in choices:
        raise ConfigError(
            f"config.{field}={value!r} is unknown; {errors.suggestion(value, choices)}"
        )


def _check_asynchronous(config: ConfigDict, topology: Topology) -> None:
    name = config.algorithm.name
    if name not in (*algorithms.LOCAL, factories.DECENTRALIZED):
        raise ConfigError(
            f"config.algorithm.name={name!r} is no worker's own, as config.engine='async' wants; "
            f"write one of {', '.join(algorithms.LOCAL)}"
        )
    for field, value in (
        ("algorithm.order", config.algorithm.order),
        ("topology.mean_every", config.topology.mean_every),
    ):
        if value is not None:
            raise ConfigError(
                f"config.{field}={value!r} is not for config.engine='async', whose workers average "
                "in pairs; write None"
            )
    _check_processes_of_mpirun(config, shared=("data",))
    shared, here = factories.mesh_sizes(config)["data"], jax.local_device_count()
    if shared > here:
        raise ConfigError(
            f"config.mesh.data={shared} devices share a worker's batch, and {here} are here; write "
            f"{here} or fewer, or on CPU set JAX_NUM_CPU_DEVICES={shared}"
        )
    with factories.as_config_error():
        graph.pairs(topology)
    if not config.asynchronous.slow_factor >= 1:
        raise ConfigError(
            f"config.asynchronous.slow_factor={config.asynchronous.slow_factor} must be 1 or more"
        )


def _check_host(config: ConfigDict) -> None:
    name, order = config.algorithm.name, config.algorithm.order
    _check_processes_of_mpirun(config)
    if name in (factories.DECENTRALIZED, factories.OWN):
        raise ConfigError(
            "config.engine='host' steps a model piece by piece, which your own optimizer may not "
            f"allow; write the name of an algorithm, one of {', '.join(factories.OVERLAPPING)}"
        )
    if name == "allreduce":
        if config.wire_compression:
            raise ConfigError(
                "config.wire_compression=True is for models, and algorithm 'allreduce' sends sums; "
                "write False"
            )
        return
    if config.wire_compression and importlib.util.find_spec("blosc2") is None:
        raise ConfigError(
            "config.wire_compression=True needs blosc2: pip install 'jaxdec[async]', or write False"
        )
    if name not in factories.OVERLAPPING or algorithms.waits_for_gradient(name, order):
        raise ConfigError(
            f"config.algorithm.name={name!r} with order={order!r} sends what waits for the "
            "gradient, and config.engine='host' exchanges models while it is taken; write "
            f"allreduce, or one of {', '.join(factories.OVERLAPPING)}, with "
            "config.algorithm.order='awc' where it has one"
        )


def _check_processes_of_mpirun(config: ConfigDict, shared: Collection[str] = ()) -> None:
    for axis, size in factories.mesh_sizes(config).items():
        if axis not in ("node", *shared) and size != 1:
            raise ConfigError(
                f"config.mesh.{axis}={size} is not for config.engine={config.engine!r}; write 1"
            )
    if jax.process_count() > 1:
        raise ConfigError(
            f"config.engine={config.engine!r} takes the processes of mpirun, and this run has "
            f"{jax.process_count()} of another launcher; start it with mpirun, or write "
            "config.engine='spmd'"
        )


def _check_processes(config: ConfigDict) -> None:
    if config.lift == "simulate":
        raise ConfigError(
            f"config.lift='simulate' is one process's, and this run has {jax.process_count()}; "
            "write config.lift='mesh', or start one process"
        )
    each = collections.Counter(device.process_index for device in jax.devices())
    if len(set(each.values())) > 1:
        raise ConfigError(
            f"the {len(each)} processes have {', '.join(str(each[i]) for i in sorted(each))} "
            "devices; give each as many as the others, by CUDA_VISIBLE_DEVICES, or on CPU "
            "JAX_NUM_CPU_DEVICES"
        )
    shared = _of_replica(config)
    devices = math.prod(shared.values())
    if each[0] % devices and devices % each[0]:
        raise ConfigError(
            f"{devices} devices share a replica,{_product(shared)[2:]}, and a process has "
            f"{each[0]}; use a divisor or a multiple of that number"
        )
    if config.nodes * devices != jax.device_count():
        raise ConfigError(
            f"config.nodes={config.nodes} take {devices} devices each, and {len(each)} processes "
            f"have {each[0]} each; write config.nodes={jax.device_count() // devices}"
        )


def _check_stability(config: ConfigDict, topology: Topology) -> None:
    algorithm = config.algorithm
    if config.allow_unstable or algorithm.name in (factories.DECENTRALIZED, factories.OWN):
        return
    if problem := instability(algorithm, topology):
        raise ConfigError(
            f"config: {problem}; or config.allow_unstable=True to run it all the same"
        )


def instability(algorithm: ConfigDict, topology: Topology) -> str | None:
    """Why a config's algorithm diverges on a graph, and what to write; None: it does not."""
    try:
        analysis.check(
            algorithm.name,
            topology,
            algorithm.momentum,
            mu=algorithm.mu,
            nesterov=bool(algorithm.nesterov),
        )
    except ValueError as error:
        return str(error)
    return None
