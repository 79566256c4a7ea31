"""Derives from a config those that train the same model with other communication, or none."""

import contextlib
from collections.abc import Iterator
from typing import Any

from flax.traverse_util import flatten_dict
from ml_collections import ConfigDict

from jaxdec import algorithms
from jaxdec.algorithms import scaling, table
from jaxdec.algorithms.muon import LOCAL_MUON
from jaxdec.config import communication, validate
from jaxdec.config.completion import with_overrides
from jaxdec.config.defaults import default_config
from jaxdec.config.settings import resolve
from jaxdec.data import partition
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError
from jaxdec.gossip import momentum

_COMMON = ("learning_rate", "weight_decay", "l2", "decay", "clip_norm")
GOSSIP_MOMENTUM = 0.95


def with_node_count(config: ConfigDict, nodes: int) -> ConfigDict:
    """Returns the config for another number of nodes, with the same batch for each."""
    batch_size = config.batch_size // config.nodes * nodes
    sizes = {"nodes": nodes, "batch_size": batch_size, "node_microbatches": None}
    return with_overrides(config, **sizes, scored_nodes=None, mesh={"node": None})


def with_merged_nodes(config: ConfigDict, count: int) -> ConfigDict:
    """Returns a synchronous config in which the devices of `count` nodes form one node."""
    config = with_overrides(
        config, nodes=config.nodes // count, node_microbatches=None, scored_nodes=None
    )
    config.mesh.data *= count
    config.eval_batch = config.eval_batch and config.eval_batch * count
    if not engine_table.row(config.engine).is_synchronous:
        config.engine = engine_table.DEFAULT
    return with_one_peer(config)


def on_graph(config: ConfigDict, **topology: Any) -> ConfigDict:
    """Returns the config with these fields of `topology`, and the defaults for its others."""
    return with_overrides(config, topology=default_config().topology.to_dict() | topology)


def without_local_steps(config: ConfigDict) -> ConfigDict:
    """Returns the config with an exchange at every step."""
    return with_overrides(config, local_steps=None, outer=default_config().outer.to_dict())


def with_allreduce(config: ConfigDict, wire_dtype: str = "bfloat16") -> ConfigDict:
    """Returns the config with an all-reduce, and the most similar optimizer that it offers."""
    config = with_overrides(without_local_steps(config), wire_dtype=wire_dtype, participation=1.0)
    config.gossip_momentum = config.algorithm.delayed = None
    if not engine_table.row(config.engine).is_synchronous:
        config.engine = engine_table.DEFAULT
    if config.algorithm.name != "allreduce":
        optimizer = _counterpart(config) or _substitute(config)
        kept = _COMMON + (
            ("b1", "b2", "eps") if optimizer["optimizer"] == "adamw" else ("momentum",)
        )
        config.algorithm.update({field: None for field in config.algorithm if field not in kept})
        config.algorithm.update(name="allreduce", **optimizer)
    is_one_program = engine_table.row(config.engine).is_one_program
    if wire_dtype == "bfloat16" and is_one_program and config.mesh.data > 1:
        # One all-reduce over all devices overlaps better than two in a row.
        mesh = {"node": None, "local": 1, "data": 1}
        config = with_overrides(config, nodes=config.nodes * config.mesh.data, mesh=mesh)
        return on_graph(config, name="complete")
    return config


def with_delay(config: ConfigDict) -> ConfigDict:
    """Returns the config with the delayed all-reduce in int4."""
    return with_overrides(with_allreduce(config, "int4"), algorithm={"delayed": True})


def _counterpart(config: ConfigDict) -> dict[str, Any] | None:
    return table.counterpart(config.algorithm.name, config.algorithm.to_dict())


def _substitute(config: ConfigDict) -> dict[str, Any]:
    """Chooses an optimizer of `allreduce` with as many moments as one that it does not offer."""
    name = config.algorithm.name
    has_two = name in algorithms.NAMES and algorithms.default_of(name, "b2") is not None
    return {"optimizer": "adamw" if has_two else "momentum"}


def with_gossip(config: ConfigDict) -> ConfigDict:
    """Returns the config, or the most similar synchronous gossip if it uses another method."""
    if config.local_steps is None and not engine_table.row(config.engine).is_synchronous:
        config = with_overrides(config, engine=engine_table.DEFAULT)
    if config.algorithm.name != "allreduce":
        return config
    algorithm = {"name": "decentralized_adamw", "optimizer": None, "delayed": None}
    if config.algorithm.optimizer in LOCAL_MUON:
        algorithm.update(name=config.algorithm.optimizer, l2=None)
    elif config.algorithm.optimizer not in ("adamw", "lamb"):
        algorithm.update(name="awc_dmsgd", l2=None)
    return with_one_peer(with_overrides(config, algorithm=algorithm, wire_dtype="bfloat16"))


def with_one_peer(config: ConfigDict) -> ConfigDict:
    """Returns the config on the graph whose cost in tokens was measured."""
    return on_graph(
        with_overrides(config, mesh={"node": None, "local": 1}), name="one_peer_exponential"
    )


def suits_scaling(config: ConfigDict) -> bool:
    """Returns whether a run is like those in which `scale_to_nodes` did best."""
    is_long = config.steps >= 4 * scaling.RAMP_STEPS and config.schedule.warmup_steps > 0
    pretrains = config.model.pretrained is None and config.data.partition in partition.IID
    return is_long and pretrains and _counterpart(config) == {"optimizer": "adamw"}


def with_scaling(config: ConfigDict) -> ConfigDict:
    """Returns a config that gossips with `scale_to_nodes` and momentum, as far as they suit it."""
    if not suits_scaling(config):
        return config
    algorithm = {"name": "decentralized_adamw", "window": None, "scale_to_nodes": True}
    scaled = with_overrides(config, algorithm=algorithm)
    both = with_overrides(scaled, gossip_momentum=config.gossip_momentum or GOSSIP_MOMENTUM)
    settings = resolve(with_overrides(both, lift="mesh"))
    if not momentum.harms(settings.topology, both.gossip_momentum):
        with contextlib.suppress(ConfigError):
            validate.check_gossip_momentum(settings)
            return both
    return with_overrides(scaled, gossip_momentum=None)


def in_fewer_bits(config: ConfigDict) -> Iterator[ConfigDict]:
    """Yields a config that gossips in bfloat16, and in int2 or else int4, where it accepts them."""
    for formats in (["bfloat16"], ["int2", "int4"]):
        candidates = (with_overrides(config, wire_dtype=each) for each in formats)
        if (found := next(filter(_accepts_format, candidates), None)) is not None:
            yield found


def _accepts_format(config: ConfigDict) -> bool:
    try:
        settings = resolve(with_overrides(config, lift="mesh"))
        if settings.has_references:
            validate.check_references(settings)
        settings.algorithm.make(communication.make_gossip(settings), settings.schedule)
    except (ConfigError, ValueError):
        return False
    return True


def without_edges(config: ConfigDict) -> ConfigDict:
    """Returns the config on a graph without edges. An algorithm's own global averages remain."""
    config = with_overrides(config, allow_unstable=True, mesh={"node": None, "local": 1})
    if config.algorithm.name in algorithms.having(needs_tree=True):
        config.algorithm.name = "dmsgd"
    return on_graph(config, name="isolated")


def only_computing(config: ConfigDict, nodes: int) -> ConfigDict:
    """Returns a config of `nodes` nodes that each compute as the config's do, but send nothing."""
    config = without_edges(without_local_steps(with_gossip(with_node_count(config, nodes))))
    config.update(engine=engine_table.DEFAULT, lift="auto", elastic=False, participation=1.0)
    config.update(wire_dtype=None, wire_compression=False)
    return config


def caveat(config: ConfigDict, variant: ConfigDict) -> str | None:
    """Says what a user must know before training with `variant` in place of `config`."""
    old, new = config.algorithm, variant.algorithm
    if old.name != new.name and (old.nesterov or _counterpart(config) != _counterpart(variant)):
        return (
            f"The flags change the optimizer from {old.optimizer or old.name} to "
            f"{new.optimizer or new.name}, so tune its learning rate again."
        )
    had, has = (x.name == "allreduce" or x.scale_to_nodes for x in (old, new))
    if has and not had:
        return (
            "This assumes that the config's learning rate and other settings are all-reduce's. If "
            "you have tuned them for gossip, pass all-reduce's instead."
        )
    if had and not has:
        return "This assumes that you tune the learning rate again for gossip."
    return None


def flags(config: ConfigDict, variant: ConfigDict) -> tuple[str, ...]:
    """Returns the command-line flags that turn `config` into `variant`.

    >>> flags(default_config(), with_overrides(default_config(), wire_dtype="int2"))
    ('--config.wire_dtype=int2',)
    """
    old, new = (flatten_dict(each.to_dict(), sep=".") for each in (config, variant))
    names = {name for name in new if new[name] != old.get(name)}
    if "nodes" in names:  # A config may derive its batch from the number of nodes.
        names.add("batch_size")
    return tuple(f"--config.{name}={new[name]}" for name in sorted(names))
