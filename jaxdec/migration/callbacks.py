"""Completes the records of callbacks and `scores` from earlier versions.

Version 0.12 wrote no callbacks.json. Version 0.13.0 left the values of a function's state out of
it without listing them, and did not record what `scores` had returned.
"""

from collections.abc import Mapping
from typing import Any

from jaxdec.config.used_objects import KEYS, Description
from jaxdec.identity.functions import key
from jaxdec.identity.record import Identity

_OBSTACLE = "an earlier version of jaxdec has recorded it"


def are_recorded(saved: Mapping[str, Any], identity: Identity) -> bool:
    """Returns whether the content of a run's callbacks.json, if any, lists all its callbacks."""
    return bool(saved or identity.own)


def state(entry: Mapping[str, Any], now: Description) -> set[str]:
    """Returns the state of a saved callback, given the description of a present one."""
    if entry["state"] is not None:
        return set(entry["state"])
    return {key(x) for x in now if key(x) not in entry["code"] and x[-1] != KEYS}


def obstacle(entry: Mapping[str, Any]) -> str | None:
    """Says why the variables of a user's saved callback cannot be compared, if that is so."""
    return _OBSTACLE if entry["state"] is None else None


def scoring(saved: Mapping[str, Any], now: Description) -> dict[str, Any]:
    """Returns the "scoring" of a callbacks.json with `scores`, given their description."""
    if "scoring" in saved:
        return saved["scoring"]
    return {"names": [], "state": [key(x) for x in now if x[-1:] == (KEYS,)], "after": None}


def scores_obstacle(saved: Mapping[str, Any]) -> str | None:
    """Says why the state and the results of saved `scores` are not known, if that is so."""
    return _OBSTACLE if saved.get("scores") and "scoring" not in saved else None
