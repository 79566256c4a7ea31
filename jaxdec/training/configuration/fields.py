"""Fields of a config with their meanings, from the comments of `default_config`."""

import inspect
import re
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from jaxdec.training.configuration.defaults import default_config

_ASSIGNMENT = re.compile(r"config\.(?P<name>[\w.]+) = .*?(  # (?P<meaning>.+))?")


class Field(NamedTuple):
    """A field, or a group of them."""

    name: str  # "steps", "topology.name"
    default: Any  # of a group: a ConfigDict
    meaning: str  # the comment on its line, or else the one right above


def described() -> list[Field]:
    """Every field and group of the default config, as they stand there.

    >>> {field.name: field for field in described()}["steps"]
    Field(name='steps', default=1000, meaning='training steps')
    """
    config = default_config()
    found: list[Field] = []
    above: list[str] = []
    for line in map(str.strip, inspect.getsource(default_config).splitlines()):
        if line.startswith("# "):
            above.append(line[2:])
            continue
        if assigned := _ASSIGNMENT.fullmatch(line):
            meaning = assigned["meaning"] or " ".join(above).rstrip(".")
            found.append(Field(assigned["name"], value(config, assigned["name"]), meaning))
        above = []
    return found


def value(config: ConfigDict, name: str) -> Any:
    """What a config has in a field by its dotted name."""
    for part in name.split("."):
        config = config[part]
    return config
