"""Partition specs that shard one node's parameters, following any Flax annotations."""

from collections.abc import Mapping
from typing import Any

import flax.linen as nn
import jax
from flax import nnx
from jax.sharding import PartitionSpec

from jaxdec._typing import PyTree
from jaxdec.models.adapters import flax_linen
from jaxdec.models.adapters.base import by_name, name_of

STYLES = ("fsdp", "tensor")
AXIS = "model"
# The axis names in Flax annotations that each style shards, in order of preference.
ANNOTATED_AXES = {"fsdp": ("fsdp", "data", "model"), "tensor": ("tensor", "tp", "model")}
# Optimizer state that matches no parameter is sharded if it has at least this many entries.
_MIN_SHARDED_SIZE = 2**12
# The mesh axis names on each axis of an array.
Annotation = tuple[frozenset[str], ...]


def specs(
    model: nnx.Module,
    params: PyTree,
    devices: int,
    style: str,
    annotations: Mapping[str, Annotation] | None = None,
    splits_embeddings: bool = True,
) -> PyTree:
    """Returns the PartitionSpec of each parameter over the mesh axis "model".

    The style "fsdp" shards each parameter of rank two or more along the longest axis whose size is
    divisible by `devices`. A Flax partitioning annotation can override this choice. The compiler
    gathers each parameter where it is used. The batch is also split across the devices.

    The style "tensor" is tensor parallelism, as in Megatron-LM (arXiv 1909.08053). The model's
    `split_axes` method chooses the axes to shard. If the model has no such method, its Flax
    annotations choose them.

    In both styles, all remaining parameters are replicated.

    Args:
      model: the model, which may be abstract.
      params: its parameters, or their shapes.
      devices: the size of the mesh axis.
      style: "fsdp" or "tensor".
      annotations: the model's partitioning annotations, by parameter name.
      splits_embeddings: whether "tensor" follows the annotations of Flax's `Embed` layers.

    Raises:
      ValueError: for "tensor", the model marks nothing to shard, or the size of a chosen axis is
        not divisible by `devices`.

    >>> from jaxdec.models import Mlp, functional
    >>> model = Mlp((4,), 3, hidden=(8,), rngs=nnx.Rngs(0))
    >>> split = specs(model, functional(model).params, 2, "fsdp")
    >>> split.layers[0].kernel.get_value(), split.layers[0].bias.get_value()
    (P(None, 'model'), P())
    """
    annotated = annotations or {}
    split_axes = None
    if style == "tensor":
        if hasattr(model, "split_axes"):
            split_axes = model.split_axes(devices)
        elif not any(_annotated_axes(each, style) for each in annotated.values()):
            raise ValueError(
                f"{type(model).__name__} has no split_axes method, which style='tensor' needs; use "
                "'fsdp', or annotate parameters with with_partitioning(init, (None, 'model'))"
            )

    def spec_of(path: Any, x: jax.Array) -> PartitionSpec:
        name = name_of(path).removesuffix(".value")
        annotation = annotated.get(name, ())
        axes = _annotated_axes(annotation[: x.ndim], style)
        if style == "fsdp":
            if annotation and not any(annotation):
                return PartitionSpec()
            axes = [axis for axis in axes if x.shape[axis] % devices == 0]
            return _split(axes[0]) if axes else _longest(x.shape, devices)
        if split_axes is not None:
            name = ".".join(name_of(path).split(".")[-3:-1])
            axes = [split_axes[name]] if name in split_axes else []
        elif name.split(".")[-1] == "embedding" and not splits_embeddings:
            axes = []
        if axes and x.shape[axes[0]] % devices:
            raise ValueError(
                f"axis {axes[0]} of {name} has {x.shape[axes[0]]} entries, which do not divide "
                f"evenly over {devices} devices; pad the axis to a multiple of {devices}, or use "
                "model_parallel='fsdp'"
            )
        return _split(axes[0]) if axes else PartitionSpec()

    return jax.tree.map_with_path(spec_of, params)


def _annotated_axes(annotation: Annotation, style: str) -> list[int]:
    """Returns the axes of a parameter that its Flax partitioning annotation allows to be sharded.

    `style` is "fsdp" or "tensor". The axes are listed in order of preference.
    """
    return [
        axis
        for name in ANNOTATED_AXES[style]
        for axis, names in enumerate(annotation)
        if name in names
    ]


def shard_locally(tree: PyTree, devices: int) -> PyTree:
    """Shards host arrays as in FSDP, over at most `devices` devices of this process.

    All shards are local, so computing with the result needs no other process.
    """
    local = jax.local_devices()[:devices]
    if len(local) == 1:
        return jax.device_put(tree)
    mesh = jax.sharding.Mesh(local, (AXIS,))
    return jax.tree.map(
        lambda x: jax.device_put(x, jax.NamedSharding(mesh, default_spec(x, mesh))), tree
    )


def default_spec(x: Any, mesh: jax.sharding.Mesh) -> PartitionSpec:
    """Returns how FSDP shards an array that has no annotation."""
    return _longest(x.shape, mesh.shape[AXIS])


def state_specs(state: PyTree, params: PyTree, param_specs: PyTree, devices: int = 1) -> PyTree:
    """Returns the PartitionSpec of each array of an optimizer's state.

    An array is split like a parameter if it has that parameter's shape, and its pytree path ends
    with that parameter's path. Any other array with at least 4096 entries, such as the history of
    L-BFGS, is split along the longest axis whose size is divisible by `devices`. The rest are
    replicated.
    """
    pairs = zip(by_name(params).items(), jax.tree.leaves(param_specs), strict=True)
    known = {(name, x.shape): spec for (name, x), spec in pairs}

    def spec_of(path: Any, x: jax.Array) -> PartitionSpec:
        parts = name_of(path).split(".")
        endings = ((".".join(parts[i:]), x.shape) for i in range(len(parts)))
        is_large = devices > 1 and x.size >= _MIN_SHARDED_SIZE
        other = _longest(x.shape, devices, min_rank=1) if is_large else PartitionSpec()
        return next((known[ending] for ending in endings if ending in known), other)

    return jax.tree.map_with_path(spec_of, state)


def _longest(shape: tuple[int, ...], devices: int, min_rank: int = 2) -> PartitionSpec:
    fitting = [axis for axis, size in enumerate(shape) if size % devices == 0]
    if len(shape) < min_rank or not fitting:
        return PartitionSpec()
    return _split(max(fitting, key=lambda axis: shape[axis]))


def _split(axis: int) -> PartitionSpec:
    return PartitionSpec(*(None,) * axis, AXIS)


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
