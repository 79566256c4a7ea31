"""Runs the stages of an exchange on each device's shards of some arrays.

Every stage is a function `stage(spare, own, *lists)`. `own` is a number of the node for the first
stage, and for each later one what the previous stage has returned on the same device: a pytree of
arrays with at least one axis. The last stage returns lists like `lists`.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

Stage = Callable[..., Any]


def in_turn(stages: Sequence[Stage], spare: Any, own: Any, *lists: list[jax.Array]) -> Any:
    """Runs the stages on the device of the caller."""
    for stage in stages:
        own = stage(spare, own, *lists)
    return own


def on_devices(
    stages: Sequence[Stage],
    spare: Any,
    numbers: jax.Array | None,
    lists: list[list[jax.Array]],
    specs: list[jax.P],
    mesh: Any,
) -> Sequence[list[jax.Array]]:
    """Runs each stage in a `shard_map` of its own, so that computation can be put between them.

    Args:
      stages: The stages.
      spare: Their first argument.
      numbers: One number for each node, or within one node for that node. It may be None.
      lists: Lists of arrays, which all have the same shapes.
      specs: The sharding of each array of a list.
      mesh: The mesh, all of whose axes become manual.
    """
    axes = tuple(name for name in mesh.axis_names if name not in mesh.manual_axes)
    own: Any = numbers
    own_spec = jax.P() if mesh.manual_axes else jax.P("node")

    def first(spare: Any, numbers: jax.Array | None, *lists: list[jax.Array]) -> Any:
        return stages[0](spare, None if numbers is None else numbers[0], *lists)

    for i, stage in enumerate([first, *stages[1:]], 1):
        # Between two stages, the arrays of all devices are concatenated.
        own = jax.shard_map(
            functools.partial(stage, spare),
            mesh=mesh,
            in_specs=(own_spec, *[specs] * len(lists)),
            out_specs=(specs,) * len(lists) if i == len(stages) else jax.P(axes),
            axis_names=set(axes),
            check_vma=False,
        )(own, *lists)
        own_spec = jax.P(axes)
    return own
