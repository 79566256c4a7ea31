"""Copies a config to complete, change or freeze it. The original always stays as it is."""

import copy
from typing import Any

from ml_collections import ConfigDict

from jaxdec.config import task
from jaxdec.config.defaults import FIELDS, default_config
from jaxdec.config.fields import flat
from jaxdec.config.warmup import open_warmups
from jaxdec.errors import ConfigError, setting

_FIELDS = frozenset(name for name, (default, _) in FIELDS.items() if default is not ConfigDict)


def complete_config(config: ConfigDict) -> ConfigDict:
    """Returns a config that the user has handed over, with all that it leaves open filled in.

    Missing fields get their defaults, a recipe's warm-up fits the run, and `task.source` is read.

    Raises:
      ConfigError: The config has a single value in place of a group, or its task file is missing.

    Examples:
      >>> complete_config(ConfigDict({"topology": {"name": "ring"}})).topology.lazy
      False
    """
    missing = _FIELDS - flat(config).keys()
    lacks_source = not missing and task.lacks_source(config)
    if not (missing or lacks_source or open_warmups(config)):
        return config
    config = copy.deepcopy(config)
    with config.unlocked():
        _fill(config, default_config())
    for warmup in open_warmups(config):
        warmup.fits_run = True
    if task.lacks_source(config):
        task.read_source(config)
    return config


def _fill(config: ConfigDict, defaults: ConfigDict) -> None:
    for name, default in defaults.items(preserve_field_references=True):
        if name not in config:
            config[name] = default
        elif isinstance(default, ConfigDict):
            if not isinstance(config[name], ConfigDict):
                raise ConfigError(
                    f"{setting(name)}={config[name]!r} must be a group of fields, as in "
                    "jaxdec.default_config(); rename it if it is a field of your own"
                )
            _fill(config[name], default)


def with_overrides(config: ConfigDict, **fields: Any) -> ConfigDict:
    """Returns a copy with other values. Fields that were linked to these keep theirs."""
    config = config.copy_and_resolve_references()
    with config.ignore_type():  # The value "auto" of `local_steps` has a type of its own.
        config.update(fields)
    return config


class _Frozen(ConfigDict):
    """Unlike a `FrozenConfigDict`, it keeps a user's lists, and its copies can be changed."""

    _is_frozen = False

    def __setitem__(self, key: str, value: Any) -> None:
        if self._is_frozen:
            raise TypeError(f"the config of a built run is frozen, so {key} cannot be set; copy it")
        super().__setitem__(key, value)


def frozen(config: ConfigDict) -> ConfigDict:
    """Returns a copy without references, whose fields cannot be set.

    >>> frozen(default_config()).topology.name = "ring"
    Traceback (most recent call last):
    TypeError: the config of a built run is frozen, so name cannot be set; copy it
    """
    result = _Frozen()
    for name, value in config.items():
        result[name] = frozen(value) if isinstance(value, ConfigDict) else value
    object.__setattr__(result, "_is_frozen", True)
    return result
