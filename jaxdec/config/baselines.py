"""Removes those settings of a config file that the method which a flag selects cannot have.

Each rule changes only a config that would otherwise be refused.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from jaxdec import algorithms, topology
from jaxdec.algorithms import outer, table
from jaxdec.config import switching
from jaxdec.config.defaults import default_config
from jaxdec.distributed import engine_table
from jaxdec.gossip.gossip import FEW_BITS

# Without these, a baseline would minimize another loss, or take less safe steps.
_REGULARIZERS = ("weight_decay", "l2", "decay", "clip_norm")
_SWITCHES = ("scale_to_nodes", "delayed")  # Every algorithm accepts False for these.


class Method(NamedTuple):
    """The fields that select how a config's nodes train together."""

    algorithm: str
    local_steps: Any
    outer: str
    topology: str | None

    @classmethod
    def of(cls, config: ConfigDict) -> "Method":
        """Returns the method of a config."""
        return cls(
            config.algorithm.name, config.local_steps, config.outer.name, config.topology.name
        )


class _Editor(NamedTuple):
    """Changes the fields of a config, except those that the user has `given`."""

    config: ConfigDict
    given: Collection[str]

    def set(self, field: str, value: Any) -> None:
        is_given = field in self.given or field.partition(".")[0] in self.given
        if not is_given and self.config[field] != value:
            self.config.update_from_flattened_dict({field: value})

    def reset(self, group: str) -> None:
        for option, value in default_config()[group].items():
            self.set(f"{group}.{option}", value)

    def unset_lapsed(self, group: str, before: str | None, kept: Collection[str] = ()) -> None:
        """Unsets the options that the method `before` takes, but the group's new one does not."""
        for option, value in self.config[group].items():
            is_off = option in _SWITCHES and value is False
            if not (is_off or option in kept) and switching.lapses(
                group, option, before, self.config[group].name
            ):
                self.set(f"{group}.{option}", None)


def adapt(config: ConfigDict, before: Method, given: Collection[str]) -> None:
    """Adapts a config whose method was `before`, until the user set the fields `given`.

    A registered method or graph gets all settings, since it is unknown what they mean to it.

    Examples:
      >>> config = default_config()
      >>> config.algorithm.order, before = "awc", Method.of(config)
      >>> config.algorithm.name = "allreduce"
      >>> adapt(config, before, ["algorithm.name"])
      >>> print(config.algorithm.order)
      None
    """
    now, editor = Method.of(config), _Editor(config, given)
    if now == before:
        return
    if {before.algorithm, now.algorithm} <= table.BUILTIN:
        _fit_algorithm(editor, before)
    _fit_outer(editor, before)
    takes_any = config.nodes == 1 or config.elastic  # These replace a graph that they cannot build.
    if {before.topology, config.topology.name} <= {*topology.BUILTIN, None} and not takes_any:
        editor.unset_lapsed("topology", before.topology, kept=["seed", "period"])
    if Method.of(config)._replace(topology=before.topology) != before:
        _fit_exchanges(editor)


def _fit_algorithm(editor: _Editor, before: Method) -> None:
    config, fields = editor.config, editor.config.algorithm
    if config.local_steps is not None and fields.name not in algorithms.LOCAL:
        if fields.name != before.algorithm:
            editor.set("local_steps", None)
        elif before.local_steps is None:
            _use_local_optimizer(editor)
    # An all-reduce keeps the optimizer, and refuses one that it lacks.
    of_optimizer = ["nesterov"] if fields.name == "allreduce" else []
    editor.unset_lapsed("algorithm", before.algorithm, kept=[*_REGULARIZERS, *of_optimizer])
    is_sgd = (table.counterpart(fields.name, {}) or {}).get("optimizer") == "momentum"
    has_lost_l2 = fields.l2 and switching.lapses("algorithm", "l2", before.algorithm, fields.name)
    may_move = not {"algorithm.l2", "algorithm.weight_decay"}.intersection(editor.given)
    if is_sgd and has_lost_l2 and may_move:  # SGD's weight decay is an L2 penalty.
        fields.weight_decay, fields.l2 = (fields.weight_decay or 0) + fields.l2, None


def _use_local_optimizer(editor: _Editor) -> None:
    """Replaces an algorithm that communicates by its optimizer, if local steps offer that."""
    fields = editor.config.algorithm
    found = table.counterpart(fields.name, fields.to_dict()) or {"optimizer": fields.optimizer}
    names = {"momentum": "dmsgd", "adamw": "decentralized_adamw"} | {x: x for x in algorithms.LOCAL}
    if found["optimizer"] in names and not fields.nesterov:
        editor.set("algorithm.name", names[found["optimizer"]])
        if fields.name == "dmsgd":
            editor.set("algorithm.momentum", found["momentum"])


def _fit_outer(editor: _Editor, before: Method) -> None:
    config = editor.config
    if (steps := config.local_steps) is None:
        if before.local_steps is not None:
            editor.reset("outer")
        return
    if {before.outer, config.outer.name} <= {*outer.NAMES, *table.BUILTIN}:
        editor.unset_lapsed("outer", before.outer, kept=["delay", "fragments"])
    is_new = before.local_steps is None or config.outer.name != before.outer
    if is_new and config.outer.name in outer.NEED_COMPLETE and config.nodes > 1:
        graph = config.topology
        if graph.name in topology.BUILTIN and not (graph.outer or graph.mean_every):
            editor.set("topology.name", "complete")  # With those two, it may be complete already.
        editor.set("topology.lazy", False)
    if isinstance(steps, int) and isinstance(before.local_steps, int) and steps > 0:
        if config.outer.delay > steps:
            editor.set("outer.delay", config.outer.delay * steps // before.local_steps)
        editor.set("outer.fragments", min(config.outer.fragments, steps))


def _fit_exchanges(editor: _Editor) -> None:
    """Fits the wire format, the engine and the options of gossip to the method."""
    config = editor.config
    name, has_local_steps = config.algorithm.name, config.local_steps is not None
    if name not in table.BUILTIN:
        return
    if has_local_steps and config.algorithm.scale_to_nodes:
        editor.set("algorithm.scale_to_nodes", None)
    if config.gossip_momentum and (has_local_steps or name != "decentralized_adamw"):
        editor.set("gossip_momentum", None)
    if name == "allreduce":
        if config.wire_dtype in ("int8", "int2"):
            editor.set("wire_dtype", "bfloat16")
    elif config.wire_dtype in FEW_BITS:
        has_references = name in algorithms.having(has_references=True)
        if not (config.outer.name == "diloco" if has_local_steps else has_references):
            editor.set("wire_dtype", "int8")
    engine = engine_table.TABLE.get(config.engine)
    needs_rounds = has_local_steps or name not in algorithms.LOCAL
    if needs_rounds and engine and engine.has_workers and config.clock.method is None:
        editor.set("engine", engine_table.DEFAULT)
