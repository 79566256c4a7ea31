"""Combines the shared arguments of a comparison with those of one variant."""

from collections.abc import Mapping
from typing import Any

from ml_collections import ConfigDict

from jaxdec.config import switching
from jaxdec.config.defaults import default_config
from jaxdec.trainer import arguments

Fields = dict[str, Any]
_SELECTING = {"name", "graph", "file", "matrices"}  # Each of these chooses a method or a graph.


def merge_arguments(shared: Mapping[str, Any], own: Mapping[str, Any]) -> Fields:
    """Returns a variant's arguments for `fit`.

    A group such as `algorithm` keeps the shared fields that the variant does not set, unless the
    variant passes None. Another method drops the options that only the shared one takes.

    Examples:
      >>> shared = {"optimizer": None, "topology": {"name": "torus", "rows": 2, "lazy": True}}
      >>> merge_arguments(shared, {"topology": "ring"})["topology"]
      {'lazy': True, 'name': 'ring'}
    """
    given, defaults = dict(shared), default_config()
    if own.keys() & {"steps", "epochs"}:
        given |= {"steps": None, "epochs": None}
    given |= own
    for group in [x for x in own if isinstance(defaults.get(x), ConfigDict)]:
        base, new = _fields(group, shared.get(group)), _fields(group, own[group])
        if base is None or new is None:
            continue
        if group == "algorithm":
            given |= _algorithm(base, new, shared["optimizer"], own)
            continue
        before = base.get("name", defaults[group].get("name"))
        if new.keys() & _SELECTING:
            base = _inherited(group, base, before, new.get("name"))
        if base:
            given[group] = base | new
    return given


def _algorithm(base: Fields, new: Fields, optimizer: object, own: Mapping[str, Any]) -> Fields:
    """Returns `algorithm`, and `optimizer` if an all-reduce needs it to keep the shared one."""
    selects = "name" in new or "optimizer" in own
    if not selects:
        return {"algorithm": base | new}
    if not isinstance(own.get("optimizer", optimizer), str | None):
        return {}  # An optax transform has its own hyperparameters.
    before = base.get("name", optimizer or default_config().algorithm.name)
    now = new.get("name", own.get("optimizer") or default_config().algorithm.name)
    found = {"algorithm": _inherited("algorithm", base, before, now) | new}
    keeps_optimizer = now == "allreduce" and "optimizer" not in own
    return found | ({"optimizer": before} if keeps_optimizer else {})


def _inherited(group: str, base: Fields, before: object, now: object) -> Fields:
    return {
        field: value
        for field, value in base.items()
        if field not in _SELECTING and not switching.lapses(group, field, before, now)
    }


def _fields(group: str, given: Any) -> Fields | None:
    """Returns the fields that an argument of `fit` sets, or None if it has none to combine."""
    if given is None:
        return None
    if group == "topology":
        return arguments.topology_fields(given)
    if isinstance(given, str):
        return {"name": given}
    return dict(given) if isinstance(given, Mapping | ConfigDict) else None
