"""Lists the fields of a config, and finds those that a wrong name may stand for."""

import difflib
from collections.abc import Iterable
from typing import Any

from ml_collections import ConfigDict


def flat(config: ConfigDict, prefix: str = "") -> dict[str, Any]:
    """Returns a config's fields by their dotted names, without resolving references."""
    found: dict[str, Any] = {}
    for key, x in config.items(preserve_field_references=True):
        found |= flat(x, f"{prefix}{key}.") if isinstance(x, ConfigDict) else {f"{prefix}{key}": x}
    return found


def similar(name: str, known: Iterable[str]) -> list[str]:
    """Returns the known fields that a misspelled or misplaced one may stand for."""
    by_end: dict[str, list[str]] = {}
    for field in known:
        by_end.setdefault(field.rpartition(".")[2], []).append(field)
    group, _, end = name.rpartition(".")
    close = [x for key in difflib.get_close_matches(end, by_end, 1, 0.8) for x in by_end[key]]
    return [x for x in close if x.rpartition(".")[0] == group] or close
