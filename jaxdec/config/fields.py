"""Lists the config fields with their defaults and help texts.

`jaxdec train --help` uses this module. To keep that command fast, do not import JAX or Flax here.
"""

import difflib
from collections.abc import Iterable
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from jaxdec.config.defaults import FIELDS, default_config


class Field(NamedTuple):
    """A config field or a group of fields."""

    name: str  # The dotted name, such as "topology.name".
    default: Any  # A `ConfigDict` for a group.
    meaning: str  # The help text.


def described() -> list[Field]:
    """Returns every field and group in the order of declaration.

    Examples:
      >>> {field.name: field for field in described()}["steps"]
      Field(name='steps', default=1000, meaning='Number of training steps.')
    """
    config = default_config()
    return [Field(name, value(config, name), text) for name, (_, text) in FIELDS.items()]


def value(config: ConfigDict, name: str) -> Any:
    """Returns the value of the field with the given dotted name."""
    for part in name.split("."):
        config = config[part]
    return config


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
