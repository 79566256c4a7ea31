"""Runs identical layers in one `lax.scan`, so that compile time does not grow with depth."""

from collections.abc import Callable

import jax
from flax import nnx

from jaxdec._typing import PyTree
from jaxdec.models.node_mesh import StackedParam


class LayerStack(nnx.Module):
    """Identical layers whose parameters are stacked.

    Matrices get a leading layer axis. Vectors are concatenated instead, so that weight decay masks
    and sharding rules, which go by rank, still recognize them as biases and scales.

    Args:
      make_layer: builds one layer when called as `make_layer(rngs=...)`. A layer maps an input x
        and a dropout key to an array like x. All its state must be parameters of rank one or more.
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

    def __call__(
        self, x: jax.Array, keys: jax.Array | None = None, *shared: PyTree, each: PyTree = ()
    ) -> jax.Array:
        """Applies the layers in order.

        A layer's arguments are x, its own one of `keys`, all of `shared`, and its own row of every
        array in the tuple `each`.
        """
        graph, stacked = nnx.split(self.layers)
        stacked = jax.tree.map(lambda p: p.reshape(self.count, -1) if p.ndim == 1 else p, stacked)

        def layer(x: jax.Array, inputs: PyTree) -> tuple[jax.Array, None]:
            params, key, own = inputs
            return nnx.merge(graph, params)(x, key, *shared, *own), None

        body = jax.checkpoint(layer, prevent_cse=False) if self.remat else layer
        return jax.lax.scan(body, x, (stacked, keys, each))[0]
