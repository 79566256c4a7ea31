"""Lists the config fields with their defaults and help texts."""

from typing import Any, NamedTuple

from ml_collections import ConfigDict

from jaxdec.training.configuration.defaults import FIELDS, default_config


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
