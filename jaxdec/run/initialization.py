"""Initializes a model that has only shapes. Under `jax.jit`, a device creates only its shards."""

import jax
import jax.numpy as jnp

from jaxdec import nodes
from jaxdec._typing import PyTree
from jaxdec.distributed.placement import Placement
from jaxdec.gossip import wire
from jaxdec.models.pure import Pure
from jaxdec.xla.calls import determinism


def params_on_host(model: Pure) -> PyTree:
    """Returns one node's parameters. Unlike one program for all, layers of one shape share code."""
    assert model.initialize is not None
    params = jax.device_get(model.initialize()[0])
    return jax.tree.map(lambda x, like: x.astype(like.dtype, copy=False), params, model.params)


def params_initializer(model: Pure, placement: Placement, specs: PyTree) -> jax.stages.Wrapped:
    """Returns a jitted function without arguments that creates the parameters of all nodes."""

    def initialize() -> PyTree:
        assert model.initialize is not None
        params, _ = model.initialize()
        master_weights = jax.tree.map(wire.rounded, params)
        return nodes.stack(master_weights, placement.n)

    return determinism.jit(initialize, out_shardings=placement.shardings(specs))


def initializes_infinite(model: Pure, placement: Placement, specs: PyTree) -> bool:
    """Returns whether the parameters that `model.initialize` creates have an infinite entry."""
    create = params_initializer(model, placement, specs)

    def has_infinite() -> jax.Array:
        return jnp.array([jnp.isinf(x).any() for x in jax.tree.leaves(create())]).any()

    return bool(determinism.jit(has_infinite, out_shardings=placement.replicated)())


def frozen_initializer(model: Pure, placement: Placement, specs: PyTree) -> jax.stages.Wrapped:
    """Returns a jitted function without arguments that creates the frozen parameters."""
    initialize = model.initialize
    assert initialize is not None
    return determinism.jit(lambda: initialize()[1], out_shardings=placement.shared(specs))
