"""Finds out whether a model computes in bfloat16, and warns if the GPU has no units for it."""

import functools

import jax
import jax.numpy as jnp

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.models import blocks
from jaxdec.training.tasks.objective import Objective
from jaxdec.xla.jaxprs import inputs_of, walk

_PRODUCTS = ("dot_general", "conv_general_dilated")


def lacks_bfloat16(device: jax.Device) -> bool:
    """Returns whether `device` is a GPU on which XLA computes bfloat16 products in float32."""
    return blocks.is_nvidia(device) and blocks.fast_dtype(device) == "float32"


def has_bfloat16_products(objective: Objective, batch: PyTree) -> bool:
    """Returns whether the model or its loss multiplies matrices in bfloat16."""
    pure = objective.pure
    loss = functools.partial(objective, train=True)
    given = pure.params, pure.statistics, pure.frozen, batch, jax.random.key(0)
    equations = walk(jax.make_jaxpr(loss)(*given).eqns)
    products = (each for each in equations if each.primitive.name in _PRODUCTS)
    return any(v.aval.dtype == jnp.bfloat16 for each in products for v in inputs_of(each))


def warn_if_bfloat16(objective: Objective, batch: PyTree, device: jax.Device) -> None:
    """Warns if the model or its loss has bfloat16 products, for a device that lacks them."""
    if has_bfloat16_products(objective, batch):
        warn(
            f"the model's dtype is bfloat16, but a {device.device_kind} computes such products in "
            "float32, so they are rounded without being faster; use float32 "
            "(config.model.dtype=float32), or a GPU of compute capability 8.0 or more"
        )
