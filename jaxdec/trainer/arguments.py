"""Converts the arguments of `fit` and `compare` to an `Experiment`."""

import functools
import inspect
import numbers
import os
import re
import reprlib
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from ml_collections import ConfigDict
from numpy.typing import ArrayLike

from jaxdec import algorithms, errors, topology
from jaxdec._lazy import lazy_imports
from jaxdec.config import factories, random_graphs, switching, validate
from jaxdec.config.defaults import FIELDS, default_config
from jaxdec.config.task import OBJECTS, Data, Loss, Model, Task, Trainable
from jaxdec.data.shards import Shards
from jaxdec.data.sources import EachNode
from jaxdec.distributed import script
from jaxdec.errors import ConfigError
from jaxdec.loop.callbacks import Callback
from jaxdec.run.optimizer.algorithm import Factory
from jaxdec.run.optimizer.own_optimizer import Optimizer, own_algorithm
from jaxdec.topology import Topology, array_files, changing, functions, serialization
from jaxdec.topology.labels import in_order
from jaxdec.trainer.experiment import Experiment

with lazy_imports():
    import networkx as nx
    import scipy.sparse

# The iterable is a NetworkX graph. Naming its type would import NetworkX in every run.
type Graph = (
    str
    | os.PathLike[str]
    | Mapping[str, object]
    | Topology
    | Iterable[Any]
    | ArrayLike
    | Callable[..., Any]
)

# Config fields that the arguments of `fit` replace.
REPLACED = ("label_smoothing", "model", "task")
OF_DATA = ("partition", "alpha", "workers", "validation_split")


def parse(
    model: Model,
    loss: Loss,
    *,
    train: Data | EachNode,
    test: Data | None = None,
    scores: Callable[[Any], dict[str, Any]] | None = None,
    optimizer: Optimizer | str | None = None,
    trainable: Trainable = None,
    epochs: float | None = None,
    callbacks: Iterable[Callback] | Callback | None = (),
    outer: Optimizer | str | Mapping[str, object] | None = None,
    delay: int = 0,
    fragments: int = 1,
    **fields: Any,
) -> Experiment:
    """Validates the arguments of `jaxdec.fit`, and bundles them into an experiment.

    See `fit` for their meaning. The task holds the model, loss and data. `fit` handles `workdir`
    and `verbose` separately.
    """
    optional = ("nodes", "steps", "topology", "mesh", "algorithm", "clock")
    fields = {k: v for k, v in fields.items() if v is not None or k not in optional}
    if epochs is not None:
        if "steps" in fields:
            raise ConfigError(
                f"epochs={epochs} and steps={fields['steps']} conflict; pass only one"
            )
        if not (isinstance(epochs, numbers.Real) and 0 < float(epochs) < np.inf):
            raise ConfigError(f"epochs={epochs!r} must be a positive number")
        if isinstance(train, EachNode):  # Counting and training should not both load the data.
            train = EachNode(functools.cache(train.load))
    task = Task(model, loss, train, test, scores, trainable, callbacks=callbacks)
    allow_unstable = bool(fields.get("allow_unstable"))
    seed = fields.get("seed", FIELDS["seed"][0])
    given = _parse_topology(fields.get("topology", {}), seed, allow_unstable=allow_unstable)
    fields["topology"] = given.fields
    if given.nodes is not None:
        fields.setdefault("nodes", given.nodes)
    if isinstance(train, Shards):
        fields.setdefault("nodes", len(train.values))
        train.check_order(given.row_labels)
    if isinstance(fields.get("disable_passes"), list | tuple | set):
        fields["disable_passes"] = ",".join(sorted(map(str, fields["disable_passes"])))
    options, own_outer = _parse_outer(outer)
    fields["outer"] = {"delay": delay, "fragments": fragments} | options
    config, own = make_config(optimizer, {"engine": script.default_engine()} | fields)
    if "clock" in fields and dict(fields["clock"]).get("enabled", True):
        config, own = make_config(optimizer, _on_clock(fields, config))
    return Experiment(config, task, own, own_outer, epochs, given.graphs, given.labels)


def _on_clock(fields: Mapping[str, Any], config: ConfigDict) -> dict[str, Any]:
    """Completes the `fields` of `config` for a run on the virtual clock.

    The engine and the algorithm select the clock's method. A given method selects them instead.
    """
    clock = config.clock.to_dict() | {"method": factories.clock_method(config), "enabled": True}
    implied = {"lift": "simulate"}
    if clock["method"] == "allreduce" and config.algorithm.name == factories.DECENTRALIZED:
        implied["algorithm"] = "allreduce"
    engine = "async" if clock["method"] == "ad_psgd" else "spmd"
    return {**implied, **fields, "engine": engine, "clock": clock}


def _parse_outer(outer: Any) -> tuple[dict[str, Any], Factory | None]:
    """Converts `fit`'s `outer` argument to (fields for `config.outer`, optimizer factory).

    The factory is None unless `outer` is a user-defined optimizer.
    """
    if isinstance(outer, str):
        return {"name": outer}, None
    if isinstance(outer, Mapping | ConfigDict | None):
        return dict(outer or {}), None
    name, factory = own_algorithm(outer, "atc", argument="outer")
    return {"name": name}, factory


class _TopologyArgument(NamedTuple):
    """The argument `topology` of `fit`."""

    fields: dict[str, Any]  # Of `config.topology`.
    nodes: int | None = None
    graphs: Callable[[int], Any] | None = None
    labels: Sequence[Hashable] | None = None
    row_labels: Sequence[Hashable] = ()


def _is_function_of_step(graph: Any) -> bool:
    # A function such as `topology.ring` takes a number of nodes, and is refused as a graph.
    is_factory = inspect.isfunction(graph) and str(graph.__module__).startswith(topology.__name__)
    return callable(graph) and not is_factory


def _parse_function(
    function: Callable[..., Any], options: dict[str, Any], seed: Any
) -> _TopologyArgument:
    """Parses a function of the step and the other fields of `topology`, for the run's `seed`."""
    options = {name: x for name, x in options.items() if x is not None and x is not False}
    for name in sorted(options.keys() - {"redraw", "mean_every"}):
        raise ConfigError(
            f"topology.{name}={_short(options[name])} does not apply to a function of the step; "
            "remove it, and let the function return the graph that you want"
        )
    parameter, redraw = functions.seed_parameter(function), options.get("redraw")
    if redraw is not None:
        validate.check_choice("topology.redraw", redraw, random_graphs.REDRAWS)
        if parameter is None:
            raise ConfigError(
                f"topology.redraw={redraw!r} needs a function that takes the run's seed; define it "
                "as graph(step, seed)"
            )
    if parameter is not None and (redraw or parameter.default is parameter.empty):
        function, options = functions.with_seed(function, _plain(seed)), options | {"redraw": "run"}
    nodes = changing.as_matrix(first := function(0), 0).shape[0]
    rows = first.row_labels if isinstance(first, Topology) else array_files.row_labels(first)
    fields = options | {"name": factories.FUNCTION}
    return _TopologyArgument(fields, nodes, function, changing.labels_of(first), rows)


def _parse_topology(given: Any, seed: Any, *, allow_unstable: bool) -> _TopologyArgument:
    fields = topology_fields(given)
    name = fields.get("name")
    if _is_function_of_step(fields.get("graph")) and not _is_registered("topology", fields, None):
        return _parse_function(fields.pop("graph"), fields, seed)
    if topology.file_field(str(name)) == "file" and "file" in fields:
        with factories.as_config_error():
            return _TopologyArgument(
                fields, len(topology.read_graph(fields["file"], fields.get("directed")))
            )
    field = "matrices" if name == "from_matrices" else "graph"
    is_registered = _is_registered("topology", fields, None)
    if is_registered or isinstance(fields.get(field), str | os.PathLike | None):
        return _TopologyArgument(fields)
    graph = _as_topology(fields.pop(field))  # A config cannot hold the object itself.
    if not allow_unstable:
        random_graphs.check_links(graph)
    saved = {"name": factories.CUSTOM, "graph": serialization.to_json(graph)}
    return _TopologyArgument(
        fields | saved, graph.n, labels=graph.labels, row_labels=graph.row_labels
    )


def topology_fields(given: Any) -> dict[str, Any]:
    """Spells out a name, a file, a graph or a function of the step as a dict."""
    if isinstance(given, Mapping | ConfigDict):
        fields = dict(given)
        return _file_fields(**fields) if fields.get("file") and "name" not in fields else fields
    if isinstance(given, str) and (given in topology.NAMES or not re.search(r"[./]", given)):
        return {"name": given}
    if isinstance(given, str | os.PathLike):
        return _file_fields(file=given)
    return {"graph": given if _is_function_of_step(given) else _as_topology(given)}


def _file_fields(**fields: Any) -> dict[str, Any]:
    """Returns the fields for a graph file, even if the user has registered the name "from_file"."""
    if "from_file" in topology.BUILTIN:
        return {"name": "from_file"} | fields
    with factories.as_config_error():
        graph = topology.from_file(*(fields.pop(x, None) for x in ("file", "directed", "weighted")))
    return fields | {"graph": graph}


def _is_edge_list(graph: Any) -> bool:
    """Returns whether `graph` is a list of pairs of nodes that cannot be a 2 × 2 matrix."""
    if not isinstance(graph, list) or not all(isinstance(x, tuple) and len(x) == 2 for x in graph):
        return False
    nodes = [node for edge in graph for node in edge]
    if any(isinstance(node, str) for node in nodes):
        return True
    return len(graph) > 2 and all(isinstance(node, numbers.Integral) for node in nodes)


def _as_topology(graph: Any) -> Topology:
    if isinstance(graph, Topology):
        return graph
    with factories.as_config_error():
        if changing.is_networkx(graph):
            return topology.from_networkx(graph)
        if _is_edge_list(graph):
            graph = nx.Graph(graph)
            return topology.from_networkx(graph, in_order(graph))
    try:
        return topology.from_matrices(graph.toarray() if scipy.sparse.issparse(graph) else graph)
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"topology={_short(graph)}: {error}; pass a name, a Topology, a NetworkX graph or a "
            "mixing matrix, or a function of the step that returns one"
        ) from error


def _short(value: object) -> str:
    """Abbreviates a value to fit into a one-line error message."""
    return " ".join(reprlib.repr(value).split())


def _plain(value: Any) -> Any:
    """Recursively converts NumPy and JAX values to Python numbers, and paths to strings.

    Lists and vectors become tuples, so that the result can be stored in a config.
    """
    if isinstance(value, np.generic | np.ndarray | jax.Array) and value.ndim <= 1:
        value = value.tolist()
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items()}
    if isinstance(value, list | tuple | range):
        return tuple(map(_plain, value))
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def make_config(
    optimizer: Optimizer | str | None, fields: Mapping[str, Any]
) -> tuple[ConfigDict, Factory | None]:
    """Converts the arguments of `fit` to a pair (config, optimizer factory).

    `fields` holds the keyword arguments that set config fields. The factory creates the user's
    `optimizer`, and is None for a built-in algorithm.
    """
    config, own = default_config(), None
    config.lock().task.file = OBJECTS
    for name, value in _plain(fields).items():
        if name not in config or name in REPLACED:
            raise ConfigError(
                f"{name}={_short(value)} is not an option of fit; {_remedy(config, name, value)}"
            )
        if isinstance(config[name], ConfigDict):
            _set_group(config[name], name, value, optimizer)
        else:
            _set(config, name, value, name)
    for name in fields.get("data", {}):
        if name not in OF_DATA:
            raise ConfigError(f"data.{name} does not apply when you pass train and test; remove it")
    given = fields.get("algorithm", {})
    options = {"name": given} if isinstance(given, str) else dict(given)
    if isinstance(optimizer, str):
        validate.check_choice("optimizer", optimizer, algorithms.NAMES)
    if isinstance(optimizer, str | None) and options.get("name") == "allreduce":
        before = {"name": optimizer or default_config().algorithm.name}
        switching.keep_optimizer(config, before, options)
    elif isinstance(optimizer, str):
        if options.get("name", optimizer) != optimizer:
            raise ConfigError(
                f"optimizer={optimizer!r} and algorithm={given!r} name two algorithms; keep one, "
                "or pass an optax transform as optimizer"
            )
        config.algorithm.name = optimizer
    elif optimizer is not None:
        allreduce = options.get("name") == "allreduce" and options.keys() <= {"name", "delayed"}
        unused = {"algorithm": not allreduce and options.keys() - {"order"}, "schedule": True}
        for name, is_unused in unused.items():
            if is_unused and fields.get(name):
                raise ConfigError(
                    f"{name}={fields[name]!r} cannot be combined with a custom optimizer; remove "
                    "it and configure the optimizer itself"
                )
        order, delayed = config.algorithm.order, bool(config.algorithm.delayed)
        config.algorithm.name, own = own_algorithm(
            optimizer, order, allreduce=allreduce, delayed=delayed
        )
    return config, own


def _set_group(group: ConfigDict, name: str, value: Any, optimizer: object) -> None:
    """Sets the fields of a group from a dict, or its "name" from a string."""
    try:
        options = {"name": value} if isinstance(value, str) and "name" in group else dict(value)
    except (TypeError, ValueError) as error:
        kinds = "a name or a dict" if "name" in group else "a dict"
        raise ConfigError(f"{name}={_short(value)} must be {kinds}") from error
    # The options of a registered function are checked against its signature later.
    is_open = _is_registered(name, options, optimizer)
    for field, each in options.items():
        if field not in group and not is_open:
            raise ConfigError(
                f"{name}.{field}={_short(each)} is not an option of {name}; "
                + errors.suggestion(str(field), list(group))
            )
        with group.unlocked():
            _set(group, field, each, f"{name}.{field}")


def _set(config: ConfigDict, field: str, value: Any, path: str) -> None:
    try:
        config[field] = value
    except TypeError as error:
        kind = config.get_type(field).__name__
        raise ConfigError(f"{path}={_short(value)} must have the type {kind}") from error


def _is_registered(group: str, options: Any, optimizer: object) -> bool:
    """Returns whether `options` names an algorithm or topology that the user has registered.

    `group` is the config section that `options` belongs to, such as "topology". If `options` has no
    "name", `optimizer` is used instead, because `fit` accepts an algorithm's name as its
    `optimizer`.
    """
    default = optimizer if group == "algorithm" else None
    return str(options.get("name", default)) in switching.registered_names(group)


def _remedy(config: ConfigDict, name: str, value: Any) -> str:
    groups = [group for group, fields in config.items() if isinstance(fields, ConfigDict)]
    for group in groups:
        if group not in REPLACED and name in config[group]:
            return f"use {group}={{{name!r}: {value!r}}}"
    others = ("callbacks", "epochs", "optimizer", "scores", "test", "trainable", "verbose")
    return errors.suggestion(name, {*config, *others, "workdir"} - set(REPLACED))
