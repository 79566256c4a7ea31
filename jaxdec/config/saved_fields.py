"""Flattens a saved config to dotted names, and defines the key of its metadata."""

import functools
import json
from typing import Any

from flax.traverse_util import flatten_dict

from jaxdec.config.defaults import USUAL_GRAPH, default_config

RECORD = "jaxdec"  # The key of the metadata in config.json.


def by_dotted_name(nested: dict[str, Any]) -> dict[str, Any]:
    """Returns the values of nested dicts, as in config.json, by their dotted names."""
    return flatten_dict(nested, keep_empty_nodes=True, sep=".")


@functools.cache
def default_fields() -> dict[str, Any]:
    """Returns the default of each of jaxdec's fields, as JSON and by its dotted name."""
    return by_dotted_name(json.loads(default_config().to_json())) | {"topology.name": USUAL_GRAPH}
