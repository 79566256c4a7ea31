"""Partition specs that shard one node's parameters across its devices."""

from typing import Any

import jax
from flax import nnx
from jax.sharding import PartitionSpec

from jaxdec._typing import PyTree
from jaxdec.models.adapters.base import by_name, name_of

STYLES = ("fsdp", "tensor")
AXIS = "model"


def specs(model: nnx.Module, params: PyTree, devices: int, style: str) -> PyTree:
    """Returns the PartitionSpec of each parameter over the mesh axis "model".

    "fsdp" shards each parameter of rank two or more along its longest divisible axis. The compiler
    gathers it where it is used, and the batch is also split across the devices. "tensor" shards the
    axes given by the model's `split_axes` method, as in Megatron-LM (arXiv 1909.08053). All other
    parameters are replicated.

    Args:
      model: the model, which may be abstract.
      params: its parameters, or their shapes.
      devices: the size of the mesh axis.
      style: one of `STYLES`.

    Raises:
      ValueError: for "tensor", the model has no `split_axes`, or an axis is not divisible.

    >>> from jaxdec.models import Mlp, functional
    >>> model = Mlp((4,), 3, hidden=(8,), rngs=nnx.Rngs(0))
    >>> split = specs(model, functional(model).params, 2, "fsdp")
    >>> split.layers[0].kernel.get_value(), split.layers[0].bias.get_value()
    (P(None, 'model'), P())
    """
    if style == "fsdp":
        return jax.tree.map(lambda x: _longest(x.shape, devices), params)
    if not hasattr(model, "split_axes"):
        raise ValueError(
            f"{type(model).__name__} has no split_axes method, which style='tensor' needs; use "
            "'fsdp'"
        )
    axes = model.split_axes(devices)

    def of(path: Any, x: jax.Array) -> PartitionSpec:
        name = ".".join(jax.tree_util.keystr(path, simple=True, separator=".").split(".")[-3:-1])
        if name not in axes:
            return PartitionSpec()
        axis = axes[name]
        if x.shape[axis] % devices:
            raise ValueError(
                f"axis {axis} of {name} has {x.shape[axis]} entries, which do not divide over "
                f"{devices} devices; pad it to a multiple, or use style='fsdp'"
            )
        return _split(axis)

    return jax.tree_util.tree_map_with_path(of, params)


def state_specs(state: PyTree, params: PyTree, param_specs: PyTree) -> PyTree:
    """Returns the PartitionSpec of each array of an optimizer's state.

    An array is split like a parameter if it has that parameter's shape, and its path ends in that
    parameter's. All others are replicated.
    """
    pairs = zip(by_name(params).items(), jax.tree.leaves(param_specs), strict=True)
    known = {(name, x.shape): spec for (name, x), spec in pairs}

    def spec_of(path: Any, x: jax.Array) -> PartitionSpec:
        parts = name_of(path).split(".")
        endings = ((".".join(parts[i:]), x.shape) for i in range(len(parts)))
        return next((known[ending] for ending in endings if ending in known), PartitionSpec())

    return jax.tree.map_with_path(spec_of, state)


def _longest(shape: tuple[int, ...], devices: int) -> PartitionSpec:
    fitting = [axis for axis, size in enumerate(shape) if size % devices == 0]
    if len(shape) < 2 or not fitting:
        return PartitionSpec()
    return _split(max(fitting, key=lambda axis: shape[axis]))


def _split(axis: int) -> PartitionSpec:
    return PartitionSpec(*(None,) * axis, AXIS)
