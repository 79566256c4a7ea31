"""Keeps the rest of a run as it is when a flag or a variant selects another method."""

import inspect
from collections.abc import Collection, Mapping
from typing import Any

from ml_collections import ConfigDict

from jaxdec import topology
from jaxdec.algorithms import outer, table
from jaxdec.algorithms.muon import LOCAL_MUON
from jaxdec.config.defaults import USUAL_GRAPH
from jaxdec.errors import ConfigError, setting


def keep_optimizer(config: ConfigDict, before: Mapping[str, Any], given: Collection[str]) -> None:
    """Gives an all-reduce the optimizer of the algorithm that it replaces.

    Args:
      config: The config to change, whose algorithm may now be "allreduce".
      before: The former fields of `config.algorithm`.
      given: The names of those fields that the user has set together with the new name.

    Raises:
      ConfigError: An all-reduce does not offer that optimizer.

    Examples:
      >>> config = ConfigDict({"algorithm": {"name": "allreduce", "optimizer": None}})
      >>> keep_optimizer(config, {"name": "decentralized_adamw"}, ["name"])
      >>> config.algorithm.optimizer
      'adamw'
    """
    now, name = config.algorithm, before["name"]
    if now.name != "allreduce" or name == "allreduce" or {"optimizer", "momentum"} & set(given):
        return
    if now.optimizer is not None:
        return
    if name in LOCAL_MUON:
        now.optimizer = name
        return
    if (wanted := table.counterpart(name, now.to_dict())) is None:
        raise ConfigError(
            f"{setting('algorithm.name')}='allreduce' does not offer the optimizer of {name}; "
            f"choose one with {setting('algorithm.optimizer')}, such as 'adamw' or 'momentum'"
        )
    usual = table.counterpart("allreduce", now.to_dict()) or {}
    now.update({field: value for field, value in wanted.items() if value != usual[field]})
    if now.optimizer == "lars":
        now.lars = None


def registered_names(group: str) -> set[str]:
    """Returns the names that the user has registered for a config group, such as "topology"."""
    module = {"algorithm": table, "outer": table, "topology": topology}.get(group)
    return module.NAMES.keys() - module.BUILTIN if module else set()


def takes(group: str, name: object, option: str) -> bool:
    """Returns whether the algorithm, outer optimizer or topology `name` has an option.

    >>> takes("algorithm", "dmsgd", "momentum"), takes("topology", "ring", "rows")
    (True, False)
    """
    groups: dict[str, Mapping[Any, Any]] = {
        "algorithm": table.NAMES,
        "outer": {**table.NAMES, **outer.NAMES},
        "topology": topology.NAMES,
    }
    function = groups.get(group, {}).get(name) if isinstance(name, str) else None
    return function is not None and option in inspect.signature(function).parameters


def lapses(group: str, option: str, before: object, now: object) -> bool:
    """Returns whether the method named `before` takes an option, but that named `now` does not."""
    if group == "topology":
        before, now = before or USUAL_GRAPH, now or USUAL_GRAPH
    return takes(group, before, option) and not takes(group, now, option)
