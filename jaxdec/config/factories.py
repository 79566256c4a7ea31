"""Creates the topology, schedule, dataset and model that a config names.

Invalid fields raise a `ConfigError` that gives the field, its value and a remedy.
"""

import dataclasses
import functools
import inspect
import itertools
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from ml_collections import ConfigDict

from jaxdec import algorithms, data, errors, limits, models
from jaxdec import topology as topologies
from jaxdec._arrays import tree_bytes
from jaxdec.config import random_graphs, stable_graphs, task
from jaxdec.config.completion import with_overrides
from jaxdec.config.defaults import USUAL_GRAPH
from jaxdec.data import conversations, packing, synthetic
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.data.sources import UserData
from jaxdec.data.text import token_files
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError, setting
from jaxdec.gossip.gossip import FEW_BITS
from jaxdec.models import builders
from jaxdec.topology import Topology, functions, serialization
from jaxdec.topology.redraw import Redrawn
from jaxdec.xla import internals

MODES = ("train", "evaluate")
UPDATES = ("delta", "strict")  # The choices for `config.asynchronous.mode`.
SCHEDULED_BY = ("global", "local")
MESH_AXES = ("node", "local", "data", "model")
LIFTS = ("auto", "simulate", "mesh")
SCHEDULES = ("constant", "cosine", "inverse_sqrt", "linear", "steps")
RESTORE_RULES = ("mean", "nearest")
SLOWMO_MEAN_EVERY = 12
# The values of `config.algorithm.name` for a user's optax transform, and for a user's function from
# a `Gossip` to a transform.
DECENTRALIZED, OWN = "optax", "own"
ALLREDUCED = "optax_allreduce"  # A user's optax transform, applied to the mean gradient.
ALL_REDUCING = ("allreduce", ALLREDUCED)  # They average gradients instead of gossiping.
CUSTOM_ALGORITHMS = (DECENTRALIZED, OWN, ALLREDUCED)
CUSTOM = "custom"  # The value of `config.topology.name` for the graph in `config.topology.graph`.
FUNCTION = random_graphs.FUNCTION
NODE_WEIGHTS = ("equal", "examples")
# Up to this many microbatches are unrolled, so that gossip can overlap with all of them.
MAX_UNROLLED_MICROBATCHES = 2
GPT2_VOCABULARY = 50_257  # Stands in for that of absent token files, in a run that reads none.
# Algorithms that send exactly one uncompressed model per round.
GOSSIPED_ONCE = algorithms.having(models_sent=1, compresses=False, has_exact_means=False)
# Algorithms whose gossip can overlap with the gradient computation.
OVERLAPPING = algorithms.having(overlaps=True)


@contextmanager
def as_config_error() -> Iterator[None]:
    """Converts a `ValueError` raised inside the context to a `ConfigError`."""
    try:
        yield
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(f"config: {error}") from error


def clock_method(config: ConfigDict) -> str:
    """Returns the method on the virtual clock, which by default follows engine and algorithm."""
    if config.clock.method is not None:
        return config.clock.method
    if engine_table.row(config.engine).has_workers:
        return "ad_psgd"
    return "allreduce" if config.algorithm.name in ALL_REDUCING else "dpsgd"


def with_graph(config: ConfigDict) -> ConfigDict:
    """Returns a config that names its graph. If it names none, it gets one that suits its method.

    Options of the usual graph select that graph, and an elastic run chooses anew for each size.
    """
    if config.topology.name is not None:
        return config
    usual = with_overrides(config, topology={"name": USUAL_GRAPH})
    if config.topology.symmetric is not None or config.nodes == 1:
        return usual
    if config.local_steps is not None and config.outer.name in algorithms.outer.NEED_COMPLETE:
        return with_overrides(config, topology={"name": "complete"})
    if config.elastic or not _obstacle(usual):
        return usual
    others = (
        with_overrides(config, topology=fields) for fields in stable_graphs.for_unnamed(config)
    )
    return next(itertools.filterfalse(_obstacle, others), usual)


def leaves_momentum_open(algorithm: Mapping[str, Any] | ConfigDict) -> bool:
    """Returns whether a config's group "algorithm" names DecentLaM, but no form of its momentum."""
    return algorithm.get("name") == "decentlam" and algorithm.get("rescale_momentum") is None


def _obstacle(config: ConfigDict) -> str | None:
    """Explains why a config cannot run on its graph, even if no link fails."""
    failures = dict.fromkeys(("drop_probability", "seed", "period"))
    return stable_graphs.obstacle(config, topology_fields(config) | failures)


def graph_name(config: ConfigDict) -> str:
    """Returns the name of the graph that a run of the config uses."""
    return stable_graphs.for_elastic_run(config, topology_fields(config))[0]["name"]


def make_topology(config: ConfigDict, graph: Topology | None = None) -> Topology:
    """Returns the config's topology, or `graph`, including any periodic global averages.

    With `topology.redraw="step"`, the config's topology is only a sample. See `make_redrawn`.
    """
    config = with_graph(config)
    name, is_given = config.topology.name, graph is not None
    if graph is None and name in (CUSTOM, FUNCTION):
        graph = _saved_topology(config) if name == CUSTOM else functions.placeholder(config.nodes)
    fields = topology_fields(config, graph)
    try:
        if graph is None:
            usable, _ = stable_graphs.for_elastic_run(config, fields)
            return topologies.by_name(n=config.nodes, **usable)
        if not is_given and random_graphs.has_failures(config):
            options = {x: fields[x] for x in ("seed", "period") if fields[x] is not None}
            graph = topologies.drop_links(graph, fields["drop_probability"], **options)
        if fields["lazy"] and not (is_given and random_graphs.redraw(config) == "step"):
            graph = topologies.lazy(graph)
        every = fields["mean_every"]
        return graph if every is None else topologies.with_mean(graph, every)
    except ValueError as error:
        if config.nodes == 1 and name in topologies.NAMES:  # there is only one graph on one node
            return topologies.by_name("complete", 1, mean_every=fields["mean_every"])
        raise ConfigError(f"config: {error}") from error


def make_redrawn(config: ConfigDict) -> Redrawn:
    """Returns the mixing matrices for `topology.redraw="step"`, without the global averages."""
    fields, _ = stable_graphs.for_elastic_run(config, topology_fields(config))
    of_rounds = ("lazy", "mean_every", "drop_probability", "seed", "period")
    options = {name: value for name, value in fields.items() if name not in of_rounds}

    def draw(seed: int | None) -> Topology:
        if fields["name"] == CUSTOM:
            return _saved_topology(config)
        with as_config_error():
            return topologies.by_name(n=config.nodes, seed=seed, **options)

    graph = draw if topologies.takes(fields["name"], "seed", fields.get("outer")) else draw(None)
    probability = config.topology.drop_probability or 0.0
    return Redrawn(graph, random_graphs.seed(config), probability, config.topology.lazy)


def topology_fields(config: ConfigDict, graph: Topology | None = None) -> dict[str, Any]:
    """Returns the arguments of `by_name`, with the seed, pairs and averages that the run needs."""
    fields = (config := with_graph(config)).topology.to_dict()
    if not topologies.takes(fields["name"], "redraw"):
        fields.pop("redraw", None)
    fields |= task.own_arguments(config, "topology")
    if random_graphs.redraw(config):
        fields["seed"] = random_graphs.seed(config)
    is_one_way = fields["name"] == "one_peer_exponential" and fields.get("symmetric") is None
    if is_one_way and has_references(config):
        fields |= {"symmetric": True} if config.nodes.bit_count() == 1 else {"name": "base_k"}
    row = algorithms.TABLE.get(config.algorithm.name)  # None for a custom optimizer.
    if fields["mean_every"] is None and row is not None and row.has_exact_means:
        fields["mean_every"] = None if graph and graph.mean_every else SLOWMO_MEAN_EVERY
    elif fields["mean_every"] is not None and fields["mean_every"] > config.steps:
        raise ConfigError(
            f"{setting('topology.mean_every')}={fields['mean_every']} is never reached in "
            f"{setting('steps')}={config.steps}; lower it, or set it to None to disable global "
            "averaging"
        )
    return fields


def has_references(config: ConfigDict) -> bool:
    """Returns whether the nodes gossip in 2 or 4 bits at every step. See `gossip.references`."""
    gossips = config.algorithm.name not in ALL_REDUCING and config.local_steps is None
    return gossips and config.wire_dtype in FEW_BITS


def _saved_topology(config: ConfigDict) -> Topology:
    with as_config_error():
        graph = serialization.from_json(str(config.topology.graph))
    if graph.n != config.nodes:
        raise ConfigError(
            f"{setting('topology')} has {graph.n} nodes, but {setting('nodes')}={config.nodes}; "
            f"set {setting('nodes')}={graph.n}, or use a named topology"
        )
    return graph


def make_schedule(config: ConfigDict, peak: float | None = None) -> optax.Schedule:
    """Returns the learning rate schedule: a linear warm-up from zero to γ, followed by a decay.

    `name`, `warmup_steps`, `end` and `boundaries` are fields of `config.schedule`. `name` selects
    what follows the warm-up: "constant" stays at γ, "cosine" and "linear" decay to `end` · γ,
    "inverse_sqrt" is γ · √(`warmup_steps`/t) at step t, and "steps" divides the rate by 10 at each
    step listed in `boundaries`.

    Args:
      config: The run's config.
      peak: The peak rate γ. Defaults to `config.algorithm.learning_rate`.
    """
    fields = config.schedule
    peak = config.algorithm.learning_rate if peak is None else peak
    warmup = fields.warmup_steps
    after: optax.Schedule
    match fields.name:
        case "cosine":
            after = optax.cosine_decay_schedule(peak, config.steps - warmup, fields.end)
        case "linear":
            after = optax.linear_schedule(peak, fields.end * peak, config.steps - warmup)
        case "inverse_sqrt":
            after = functools.partial(_inverse_sqrt, peak, warmup)
        case "steps":
            drops = {boundary - warmup: 0.1 for boundary in fields.boundaries}
            after = optax.piecewise_constant_schedule(peak, drops)
        case _:
            after = optax.constant_schedule(peak)
    return optax.join_schedules([optax.linear_schedule(0.0, peak, warmup), after], [warmup])


def named_rate(config: ConfigDict, step: int) -> float | None:
    """Returns the learning rate of a step, or None if the user's code may choose another."""
    if config.algorithm.name not in algorithms.table.BUILTIN:
        return None
    return float(make_schedule(config)(step))


def _inverse_sqrt(peak: float, warmup: int, count: Any) -> Any:
    return peak * jnp.sqrt(warmup / jnp.maximum(count + warmup, warmup))


@functools.lru_cache(maxsize=2)  # The runs of a sweep share their dataset.
def _load(name: str, data_dir: str | None, is_synthetic: bool, **fields: Any) -> data.Dataset:
    with synthetic.replace_datasets(is_synthetic):
        return data.load(name, data_dir, **fields)


_forget_datasets = _load.cache_clear


@contextmanager
def sharing_datasets() -> Iterator[None]:
    """Forgets the loaded datasets at its end, since their files may change afterwards."""
    try:
        yield
    finally:
        _forget_datasets()


def make_dataset(config: ConfigDict, *, abstract: bool = False) -> data.Dataset:
    """Loads the config's dataset, or only its shapes and sizes if `abstract` is true.

    Cropped images are uint8, and the loss of `tasks.builtin` standardizes them.
    """
    fields = config.data.to_dict()
    name, folder = fields.pop("name"), fields.pop("data_dir")
    share = fields.pop("validation_split")
    is_synthetic = fields.pop("synthetic", False)
    row_tokens = fields.pop("pack", None)
    fields.pop("workers", None)
    del fields["partition"], fields["alpha"]
    given = {field: value for field, value in fields.items() if value is not None}
    if name == conversations.NAME:
        if config.model.pretrained is None:
            raise ConfigError(
                f"{setting('model.pretrained')} is not set, but {setting('data.name')}={name!r} "
                "needs its tokenizer; set it to a folder, or to a name on the Hugging Face Hub"
            )
        given |= {field: config.model[field] for field in ("pretrained", "revision", "base")}
    with as_config_error():
        if name == token_files.NAME and "folder" in given and "vocabulary" not in given:
            where = data.root(folder), given["folder"]
            if (abstract or is_synthetic) and not token_files.location(*where).exists():
                given["vocabulary"] = GPT2_VOCABULARY
            else:
                given["vocabulary"] = token_files.vocabulary_of(*where)
        if abstract:
            dataset = data.outline(name, folder, **given)
        else:
            dataset = _load(name, folder, is_synthetic, **given)
        if dataset.is_cropped:  # A quarter of the bytes then travel to the device.
            splits = {name: getattr(dataset, name) for name in ("train", "test", "validation")}
            pixels = {name: split.pixels for name, split in splits.items() if split is not None}
            dataset = dataclasses.replace(dataset, **pixels)
        if row_tokens is not None:
            if not isinstance(dataset, PairsDataset):
                raise ConfigError(
                    f"{setting('data.pack')}={row_tokens} packs sentence pairs, but "
                    f"{setting('data.name')}={name!r} has none; set it to None"
                )
            dataset = dataset.packed(row_tokens)
        return dataset if share is None else dataset.with_validation(share)


def make_model(config: ConfigDict, dataset: data.Dataset, *, abstract: bool = False) -> nnx.Module:
    """Initializes the config's model, with shapes in place of arrays if `abstract` is true.

    The weights of a pretrained model stay on disk until the run needs them.
    """
    fields = config.model.to_dict()
    name = fields.pop("name")
    if config.model.pretrained is not None:
        model = _open_pretrained(config, dataset, abstract)
        return jax.eval_shape(lambda model: model, model) if abstract else model

    def initialized(shape: tuple[int, ...] = dataset.input_shape) -> nnx.Module:
        return builders.call(
            lambda rngs: models.by_name(name, shape, dataset.classes, rngs=rngs, **fields),
            config.seed,
        )

    def parameter_bytes(shape: tuple[int, ...] = dataset.input_shape) -> int:
        return tree_bytes(nnx.state(nnx.eval_shape(lambda: initialized(shape)), nnx.Param))

    with as_config_error():
        crop, side = config.data.crop, dataset.input_shape[0]
        if crop not in (None, side) and parameter_bytes((crop, crop, 3)) != parameter_bytes():
            raise ConfigError(
                f"{setting('data.crop')}={crop}, but {config.data.name} is evaluated at {side} "
                f"pixels, and the model {name!r} takes only one size; set it to {side}, or use a "
                "ResNet"
            )
        if abstract:
            return nnx.eval_shape(initialized)
        # An audit, and the initialization of a sharded model, only trace this function.
        if jax.default_backend() == "cpu" and not internals.is_tracing():
            limits.check_host_memory(
                f"the model {name!r}", parameter_bytes(), f"set smaller sizes in {setting('model')}"
            )
        return initialized()


def _open_pretrained(config: ConfigDict, dataset: data.Dataset, abstract: bool) -> models.Gpt:
    """Returns the config's published model, whose weights are on disk unless it is `abstract`."""
    given = {field: value for field, value in config.model.items() if value is not None}
    name, source = given.pop("name"), given.pop("pretrained")
    if name != "gpt":
        raise ConfigError(
            f"{setting('model.pretrained')} needs {setting('model.name')}='gpt', not {name!r}"
        )
    for field in sorted(given.keys() - inspect.signature(models.from_pretrained).parameters):
        raise ConfigError(
            f"{setting(f'model.{field}')}={given[field]!r} does not apply to a pretrained model; "
            "set it to None"
        )
    with as_config_error():
        model = models.from_pretrained(
            source, seed=config.seed, lazy="shapes" if abstract else True, **given
        )
    if len(dataset.input_shape) != 1 or dataset.classes > model.embed.num_embeddings:
        raise ConfigError(
            f"{setting('data.name')}={config.data.name!r} does not hold ids of the "
            f"{model.embed.num_embeddings} tokens of {source}; use data for its tokenizer"
        )
    if dataset.input_shape[0] > model.context:
        raise ConfigError(
            f"{setting('data.context')}={dataset.input_shape[0]} is more than {source} supports; "
            f"set it to {model.context} or less"
        )
    return model


def make_partition(config: ConfigDict, dataset: data.Dataset | UserData) -> Any:
    """Returns the indices of each node's training examples.

    They are empty if the training data is an iterator, which cannot be indexed.
    """
    if config.data.synthetic and not (
        config.task.file is None or synthetic.is_synthetic(dataset.train)
    ):
        raise ConfigError(
            f"{setting('data.synthetic')}=True replaces only built-in datasets, but this task has "
            "training data of its own; set it to False"
        )
    if dataset.train is None:
        return [np.empty(0, int)] * config.nodes
    if packing.rows_of(dataset.train) is not None and (rows := len(dataset.train)) < config.nodes:
        raise ConfigError(
            f"nodes={config.nodes} each need a row, but the training records fill only {rows}; add "
            f"records, set nodes={rows}, or make more rows with a smaller data.context"
        )
    is_iid = config.data.partition in data.partition.IID  # It needs no labels.
    with as_config_error():
        return data.split(
            config.data.partition,
            np.zeros(len(dataset.train), int) if is_iid else dataset.train.groups,
            config.nodes,
            config.seed,
            alpha=config.data.alpha,
        )


def mesh_sizes(config: ConfigDict) -> dict[str, int]:
    """Returns the sizes of the mesh axes "node", "local", "data" and "model".

    "node" and "local" together index the nodes. With hierarchical gossip, "node" counts the hosts
    and "local" the nodes per host. "local" defaults to 1. "data" and "model" index the devices
    within one node.

    Raises:
      ConfigError: An axis is unknown, a size is below 1, or node × local is not `config.nodes`.
    """
    given = {axis: size for axis, size in config.mesh.items() if size is not None}
    for axis, size in given.items():
        if axis not in MESH_AXES:
            raise ConfigError(
                f"{setting(f'mesh.{axis}')}={size} is not a mesh axis; "
                f"{errors.suggestion(axis, MESH_AXES)}"
            )
        if size < 1:
            raise ConfigError(f"{setting(f'mesh.{axis}')}={size} must be at least 1")
    local = given.get("local", 1)
    node = given.get("node", config.nodes // local)
    if node * local != config.nodes:
        raise ConfigError(
            f"{setting('mesh')} has node={node} × local={local} = {node * local} nodes, but "
            f"{setting('nodes')}={config.nodes}; set {setting('nodes')}={node * local}, or change "
            f"{setting('mesh')} to match"
        )
    sizes = {"node": node, "local": local, "data": 1, "model": 1}
    return {axis: given.get(axis, size) for axis, size in sizes.items()}


def differences(ours: dict[str, Any], theirs: dict[str, Any], prefix: str = "") -> list[str]:
    """Lists the fields in which two nested dicts differ, with both values.

    Examples:
      >>> differences({"a": 1, "b": {"c": 2}}, {"a": 1, "b": {"c": 3}})
      ['b.c: 2 vs. 3']
    """
    found = []
    for key in sorted(ours.keys() | theirs.keys()):
        left, right = ours.get(key), theirs.get(key)
        if isinstance(left, dict) and isinstance(right, dict):
            found += differences(left, right, f"{prefix}{key}.")
        elif left != right:
            found.append(f"{prefix}{key}: {left!s:.100} vs. {right!s:.100}")
    return found
