"""Derives from a config those that train the same model with other communication, or none."""

from collections.abc import Iterator
from typing import Any

from flax.traverse_util import flatten_dict
from ml_collections import ConfigDict

from jaxdec import algorithms
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError
from jaxdec.training.configuration import communication, validate
from jaxdec.training.configuration.defaults import default_config
from jaxdec.training.configuration.settings import resolve

_COMMON = ("learning_rate", "weight_decay", "l2", "decay", "clip_norm")


def changed(config: ConfigDict, **fields: Any) -> ConfigDict:
    """Returns a copy with other values. Fields that were linked to these keep theirs."""
    config = config.copy_and_resolve_references()
    with config.ignore_type():  # The value "auto" of `local_steps` has a type of its own.
        config.update(fields)
    return config


def resized(config: ConfigDict, nodes: int) -> ConfigDict:
    """Returns the config for another number of nodes, with the same batch for each."""
    batch_size = config.batch_size // config.nodes * nodes
    return changed(config, nodes=nodes, batch_size=batch_size, mesh={"node": None})


def on_graph(config: ConfigDict, **topology: Any) -> ConfigDict:
    """Returns the config with these fields of `topology`, and the defaults for its others."""
    return changed(config, topology=default_config().topology.to_dict() | topology)


def without_local_steps(config: ConfigDict) -> ConfigDict:
    """Returns the config with an exchange at every step."""
    return changed(config, local_steps=None, outer=default_config().outer.to_dict())


def with_allreduce(config: ConfigDict, wire_dtype: str = "bfloat16") -> ConfigDict:
    """Returns the config with an all-reduce, and the most similar optimizer that it offers."""
    config = changed(without_local_steps(config), wire_dtype=wire_dtype, participation=1.0)
    if not engine_table.row(config.engine).is_synchronous:
        config.engine = engine_table.DEFAULT
    if config.algorithm.name != "allreduce":
        is_adam = "adam" in config.algorithm.name
        kept = _COMMON + (("b1", "b2", "eps") if is_adam else ("momentum",))
        config.algorithm.update({field: None for field in config.algorithm if field not in kept})
        config.algorithm.update(name="allreduce", optimizer="adamw" if is_adam else "momentum")
    is_one_program = engine_table.row(config.engine).is_one_program
    if wire_dtype == "bfloat16" and is_one_program and config.mesh.data > 1:
        # One all-reduce over all devices overlaps better than two in a row.
        mesh = {"node": None, "local": 1, "data": 1}
        config = changed(config, nodes=config.nodes * config.mesh.data, mesh=mesh)
        return on_graph(config, name="complete")
    return config


def with_gossip(config: ConfigDict) -> ConfigDict:
    """Returns the config, or the most similar synchronous gossip if it uses another method."""
    if config.local_steps is None and not engine_table.row(config.engine).is_synchronous:
        config = changed(config, engine=engine_table.DEFAULT)
    if config.algorithm.name != "allreduce":
        return config
    algorithm = {"name": "decentralized_adamw", "optimizer": None}
    if config.algorithm.optimizer not in ("adamw", "lamb"):
        algorithm.update(name="awc_dmsgd", l2=None, decay=None)
    return with_one_peer(changed(config, algorithm=algorithm, wire_dtype="bfloat16"))


def with_one_peer(config: ConfigDict) -> ConfigDict:
    """Returns the config on the graph whose cost in tokens was measured."""
    return on_graph(changed(config, mesh={"node": None, "local": 1}), name="one_peer_exponential")


def in_fewer_bits(config: ConfigDict) -> Iterator[ConfigDict]:
    """Yields a config that gossips in bfloat16, and in int2 or else int4, where it accepts them."""
    for formats in (["bfloat16"], ["int2", "int4"]):
        candidates = (changed(config, wire_dtype=each) for each in formats)
        if (found := next(filter(_accepts_format, candidates), None)) is not None:
            yield found


def _accepts_format(config: ConfigDict) -> bool:
    try:
        settings = resolve(changed(config, lift="mesh"))
        if settings.has_references:
            validate.check_references(settings)
        settings.algorithm.make(communication.make_gossip(settings), settings.schedule)
    except (ConfigError, ValueError):
        return False
    return True


def isolated(config: ConfigDict) -> ConfigDict:
    """Returns the config on a graph without edges. An algorithm's own global averages remain."""
    config = changed(config, allow_unstable=True, mesh={"node": None, "local": 1})
    if config.algorithm.name in algorithms.having(needs_tree=True):
        config.algorithm.name = "dmsgd"
    return on_graph(config, name="isolated")


def only_computing(config: ConfigDict, nodes: int) -> ConfigDict:
    """Returns a config of `nodes` nodes that each compute as the config's do, but send nothing."""
    config = isolated(without_local_steps(with_gossip(resized(config, nodes))))
    config.update(engine=engine_table.DEFAULT, lift="auto", elastic=False, participation=1.0)
    config.update(wire_dtype=None, wire_compression=False)
    return config


def flags(config: ConfigDict, variant: ConfigDict) -> tuple[str, ...]:
    """Returns the command-line flags that turn `config` into `variant`.

    >>> flags(default_config(), changed(default_config(), wire_dtype="int2"))
    ('--config.wire_dtype=int2',)
    """
    old, new = (flatten_dict(each.to_dict(), sep=".") for each in (config, variant))
    names = {name for name in new if new[name] != old.get(name)}
    if "nodes" in names:  # A config may derive its batch from the number of nodes.
        names.add("batch_size")
    return tuple(f"--config.{name}={new[name]}" for name in sorted(names))
