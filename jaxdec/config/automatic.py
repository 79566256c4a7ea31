"""Settles `local_steps="auto"` and an unnamed graph. A workdir or a hub saves only the choices."""

import copy
from collections.abc import Mapping
from typing import Any

from ml_collections import ConfigDict

from jaxdec._lazy import lazy_imports
from jaxdec.algorithms import outer_rates
from jaxdec.config import factories
from jaxdec.config.defaults import AUTO, Automatic
from jaxdec.errors import ConfigError, setting

with lazy_imports():
    from jaxdec.contrib.peers.protocol import plan

# The fields of `config.outer` that are chosen if they have these values.
OPEN = {"delay": 0, "fragments": 1, "learning_rate": None, "momentum": None}


class RecipeLimit(float):
    """A recipe's `outer.hub_gb_per_hour`, which lapses if a user fixes the local steps."""


def is_open(config: ConfigDict) -> bool:
    """Returns whether a config leaves its local steps to be chosen."""
    return isinstance(config.get("local_steps"), Automatic)


def resolve_automatic(config: ConfigDict) -> ConfigDict:
    """Returns a config that names its graph, and has numbers for "auto" that need no measuring.

    Raises:
      ConfigError: The limit on the hub's traffic is invalid.

    Examples:
      >>> import jaxdec
      >>> config = jaxdec.default_config()
      >>> config.local_steps, config.steps, config.outer.name = "auto", 200, "diloco"
      >>> resolve_automatic(config).local_steps, resolve_automatic(config).outer.learning_rate
      (10, 1.0)
    """
    config = factories.with_graph(config)
    limit = config.outer.get("hub_gb_per_hour")
    if isinstance(limit, RecipeLimit) and not is_open(config):
        config = copy.deepcopy(config)
        config.outer.hub_gb_per_hour = None
        return config
    if limit is not None and not (limit > 0 and is_open(config)):
        raise ConfigError(
            f"{setting('outer.hub_gb_per_hour')}={limit} must be positive, and needs "
            f"{setting('local_steps')}='auto'; set that, or set it to None"
        )
    if not is_open(config):
        return config
    delay, fragments = config.outer.delay, config.outer.fragments
    every = max(min(int(AUTO), config.steps // plan.MIN_ROUNDS), delay, fragments, 1)
    return with_rounds(config, every, delay, fragments)


def with_rounds(config: ConfigDict, every: int, delay: int, fragments: int) -> ConfigDict:
    """Returns a config with these exchanges, and with η and μ for them unless they are given."""
    outer: dict[str, Any] = {"delay": delay, "fragments": fragments}
    # Gossip removes the noise of only one partner, however large the group.
    averaged = {"diloco": config.nodes, "nesterov": min(config.nodes, 2)}.get(config.outer.name)
    if averaged is not None:
        outer["learning_rate"], outer["momentum"] = outer_rates.suggested(averaged, every, delay)
    return as_saved(config, {"local_steps": every, "outer": outer})


def as_saved(config: ConfigDict, saved: Mapping[str, Any] | None) -> ConfigDict:
    """Returns a config in which "auto" has the numbers of a saved config, if that has any."""
    if not is_open(config) or saved is None or saved["local_steps"] is None:
        return config
    chosen = [name for name, value in OPEN.items() if config.outer[name] == value]
    config = copy.deepcopy(config)
    with config.ignore_type():  # With references resolved, the field has the type `Automatic`.
        config.local_steps, config.outer.hub_gb_per_hour = saved["local_steps"], None
    config.outer.update({name: saved["outer"].get(name) for name in chosen})
    return config
