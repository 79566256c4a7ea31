"""Scales the loss of a float16 model, and warns of a dtype that does not suit the run."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp

from jaxdec._typing import PyTree
from jaxdec.errors import flag, setting, warn
from jaxdec.models import blocks
from jaxdec.run.tasks import loss_scale
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla.tracing.jaxprs import outputs_of, walk


def lacks_bfloat16(device: jax.Device) -> bool:
    """Returns whether `device` is a GPU on which XLA computes bfloat16 products in float32."""
    return blocks.is_nvidia(device) and blocks.fast_dtype(device) == "float32"


def half_dtype(device: jax.Device) -> str:
    """Returns the name of the 16-bit dtype that suits `device`."""
    return "float16" if lacks_bfloat16(device) else "bfloat16"


def uses_float16(objective: Objective) -> bool:
    """Returns whether a trained parameter is float16, or a product or convolution takes that."""
    dtypes = jax.tree.leaves(objective.pure.dtypes)
    return "float16" in objective.product_dtypes or any(x == jnp.float16 for x in dtypes)


def needs_loss_scale(objective: Objective, batch: PyTree) -> bool:
    """Returns whether the backward pass computes in float16. Data and frozen layers may not."""
    pure = objective.pure
    if any(x == jnp.float16 for x in jax.tree.leaves(pure.dtypes)):
        return True
    if "float16" not in objective.product_dtypes:
        return False
    dtypes: set[Any] = set()

    def trace(params: PyTree, *others: PyTree) -> None:
        loss, backward = jax.vjp(lambda x: objective(x, *others, train=True)[0], params)
        equations = walk(jax.make_jaxpr(backward)(loss).eqns)
        dtypes.update(v.aval.dtype for v in outputs_of(equations))

    key = jax.eval_shape(jax.random.key, 0)
    jax.eval_shape(trace, pure.params, pure.statistics, pure.frozen, batch, key)
    return jnp.dtype("float16") in dtypes


def with_loss_scale(objective: Objective, *, repeats: bool = True) -> Objective:
    """Returns an objective that trains with a loss scale.

    Unless it `repeats` a microbatch after an overflow, that gradient is replaced by zeros.
    """
    pure = objective.pure._replace(bind=functools.partial(loss_scale.bind, objective.pure.bind))
    return dataclasses.replace(objective, pure=pure, scales_loss=True, repeats_overflows=repeats)


def warn_of_dtype(objective: Objective, device: jax.Device) -> None:
    """Warns of bfloat16 on a device that lacks it."""
    if lacks_bfloat16(device) and "bfloat16" in objective.product_dtypes:
        warn(
            f"the model's dtype is bfloat16, but a {device.device_kind} computes such products in "
            "float32, so they are rounded without being faster; use float16 "
            f"({flag(setting('model.dtype'))}=float16), or on peers float32"
        )
