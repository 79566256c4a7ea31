"""Runs identical layers in one `lax.scan`, so that compile time does not grow with depth."""

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any

import jax
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec

from jaxdec._typing import PyTree

# Models are traced without a mesh, so the sharding of a gathered layer is passed separately.
_GATHERED = contextvars.ContextVar[NamedSharding | None]("gathered", default=None)


class StackedParam(nnx.Param):
    """One parameter of all layers of a `LayerStack`."""


class LayerStack(nnx.Module):
    """Identical layers whose parameters are stacked.

    Matrices get a leading layer axis. Vectors are concatenated instead, so that weight decay masks
    and sharding rules, which go by rank, still recognize them as biases and scales.

    Args:
      make_layer: builds one layer from `rngs=`. A layer maps (x, key) to an array like x, and all
        its state must be parameters of rank one or more.
      count: the number of layers.
      remat: whether to use gradient checkpointing on each layer.
      rngs: the random streams for initialization.
    """

    def __init__(
        self, make_layer: Callable[..., nnx.Module], count: int, *, remat: bool, rngs: nnx.Rngs
    ):
        self.count, self.remat = count, remat
        keys = jax.random.split(rngs.params(), count)
        graph, params = jax.vmap(lambda key: nnx.split(make_layer(rngs=nnx.Rngs(key))))(keys)
        params = jax.tree.map(lambda x: x.ravel() if x.ndim == 2 else x, params)
        self.layers = nnx.merge(graph, nnx.map_state(lambda _, x: StackedParam(x[...]), params))

    def __call__(self, x: jax.Array, keys: jax.Array | None = None) -> jax.Array:
        """Applies the layers in order. `keys` has one dropout key per layer."""
        graph, stacked = nnx.split(self.layers)
        stacked = jax.tree.map(lambda p: p.reshape(self.count, -1) if p.ndim == 1 else p, stacked)
        gathered = _GATHERED.get()

        def layer(x: jax.Array, inputs: tuple[PyTree, jax.Array | None]) -> tuple[jax.Array, None]:
            params, key = inputs
            if gathered is not None:
                params = jax.lax.with_sharding_constraint(params, gathered)
            return nnx.merge(graph, params)(x, key), None

        body = jax.checkpoint(layer, prevent_cse=False) if self.remat else layer
        return jax.lax.scan(body, x, (stacked, keys))[0]


@contextlib.contextmanager
def gathered_for_fsdp(params: PyTree) -> Iterator[PyTree]:
    """Yields sharded parameters gathered on every device, except those of a `LayerStack`.

    A stack that is called in this context gathers one layer at a time, inside its loop.
    """
    replicated = NamedSharding(jax.sharding.get_abstract_mesh(), PartitionSpec())

    def is_stacked(x: Any) -> bool:
        return isinstance(x, StackedParam)

    def gather(x: Any) -> Any:
        return x if is_stacked(x) else jax.lax.with_sharding_constraint(x, replicated)

    token = _GATHERED.set(replicated)
    try:
        yield jax.tree.map(gather, params, is_leaf=is_stacked)
    finally:
        _GATHERED.reset(token)
