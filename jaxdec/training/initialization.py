"""Initializes a model's parameters under `jax.jit`, so that each device creates only its shards."""

import jax

from jaxdec import nodes
from jaxdec._typing import PyTree
from jaxdec.models.pure import Pure
from jaxdec.training.placement import Placement


def params_initializer(model: Pure, placement: Placement, specs: PyTree) -> jax.stages.Wrapped:
    """Returns a jitted function without arguments that creates the parameters of all nodes."""

    def initialize() -> PyTree:
        assert model.initialize is not None
        params, _ = model.initialize()
        master_weights = jax.tree.map(lambda x, like: x.astype(like.dtype), params, model.params)
        return nodes.stack(master_weights, placement.n)

    return jax.jit(initialize, out_shardings=placement.shardings(specs))


def frozen_initializer(model: Pure, placement: Placement, specs: PyTree) -> jax.stages.Wrapped:
    """Returns a jitted function without arguments that creates the frozen parameters."""
    initialize = model.initialize
    assert initialize is not None
    return jax.jit(lambda: initialize()[1], out_shardings=placement.shared(specs))
