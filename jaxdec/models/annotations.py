"""Reads the partitioning annotations of Flax NNX and Linen parameters."""

from typing import Any

import flax.linen as nn
import jax
from flax import nnx

from jaxdec.models.adapters import flax_linen
from jaxdec.models.adapters.base import by_name

# The mesh axis names on each axis of an array.
Annotation = tuple[frozenset[str], ...]


def read_annotations(model: Any) -> dict[str, Annotation]:
    """Returns a model's Flax partitioning annotations, keyed by dotted parameter name.

    An annotation has one set per array axis. The set names the mesh axes that shard this array
    axis, and is empty if none does. Logical axis names are translated by Flax's logical axis rules.

    Examples:
      >>> read_annotations({"w": nn.Partitioned(jax.numpy.ones((2, 2)), (None, "model"))})
      {'w': (frozenset(), frozenset({'model'}))}
    """
    if isinstance(model, nnx.Module):
        model = nnx.state(model)
    elif flax_linen.module_of(model) is not None:
        model = (model[1] if isinstance(model, tuple) else model.variables).get("params")
    boxes = by_name(model, lambda x: isinstance(x, nnx.Variable | nn.Partitioned))
    return {name: annotation for name, box in boxes.items() if (annotation := _annotation(box))}


def _annotation(box: Any) -> Annotation:
    names: Any
    if isinstance(box, nnx.Variable):
        metadata = box.get_metadata()
        names, own_rules = metadata.get("out_sharding"), metadata.get("sharding_rules")
    elif isinstance(box, nn.Partitioned):
        names, own_rules = box.names, getattr(box, "rules", None)
    else:
        return ()
    if isinstance(names, jax.NamedSharding):
        names = names.spec
    # The first rule for a logical name has priority.
    rules = dict(reversed([*(own_rules or ()), *nn.get_logical_axis_rules()]))
    mapped = (jax.tree.map(lambda name: rules.get(name, name), axis) for axis in names or ())
    return tuple(frozenset(jax.tree.leaves(axis)) for axis in mapped)
