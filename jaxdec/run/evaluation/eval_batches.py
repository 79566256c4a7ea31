"""Chooses an evaluation batch size that fits in device memory, provided that training fits."""

import jax
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.config.defaults import MAX_EVAL_BATCH
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla.jaxprs import bytes_of, jaxprs_of

# A test batch exceeds the training microbatch only while its activations stay below this size.
SMALL_BYTES = 2**28


def default_rows(objective: Objective, microbatch: PyTree, shards: int, replicas: int) -> int:
    """Returns the default evaluation batch size.

    It starts from the training microbatch size, and is raised if the model's activations need
    little memory. It is then capped at `MAX_EVAL_BATCH` and rounded to a multiple of `shards`.

    Args:
      objective: The model and its loss.
      microbatch: The shapes of one node's training microbatch.
      shards: The number of devices over which a node's batch is split.
      replicas: The number of nodes on one device.
    """
    pure, rows = objective.pure, row_count(microbatch)
    # JAX would print a `functools.partial` to name it, and with it all weights.
    forward = jax.make_jaxpr(lambda *arguments: objective(*arguments, train=True))
    key = jax.eval_shape(jax.random.key, 0)
    traced = forward(pure.params, pure.statistics, pure.frozen, microbatch, key)
    cheap = rows * SMALL_BYTES // max(1, replicas * _intermediate_bytes(traced.jaxpr))
    return max(1, min(max(rows, cheap), MAX_EVAL_BATCH) // shards) * shards


def _intermediate_bytes(jaxpr: core.Jaxpr) -> int:
    """Returns the total size of all intermediate arrays, as if none were fused or freed."""
    total = 0
    for equation in jaxpr.eqns:
        total += bytes_of([v for v in equation.outvars if isinstance(v.aval, jax.core.ShapedArray)])
        total += sum(map(_intermediate_bytes, jaxprs_of(equation)))
    return total


def row_count(batch: PyTree) -> int:
    """Returns the number of examples in a batch."""
    return next(x.shape[0] for x in jax.tree.leaves(batch) if x.shape)
