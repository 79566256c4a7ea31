"""Chooses an evaluation batch size that fits in device memory, provided that training fits."""

import jax

from jaxdec._typing import PyTree
from jaxdec.config.defaults import MAX_EVAL_BATCH
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla.tracing.jaxprs import intermediate_bytes

# A test batch exceeds the training microbatch only while its activations stay below this size.
SMALL_BYTES = 2**28
LEAST_COUPLED_ROWS = 32


def coupled_rows(bytes_per_row: int) -> int:
    """Returns the default batch size of estimates that mix rows. No layout changes it."""
    fitting = max(SMALL_BYTES // bytes_per_row, LEAST_COUPLED_ROWS)
    return min(1 << fitting.bit_length() - 1, MAX_EVAL_BATCH)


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
    cheap = rows * SMALL_BYTES // max(1, replicas * intermediate_bytes(traced.jaxpr))
    return max(1, min(max(rows, cheap), MAX_EVAL_BATCH) // shards) * shards


def row_count(batch: PyTree) -> int:
    """Returns the number of examples in a batch."""
    return next(x.shape[0] for x in jax.tree.leaves(batch) if x.shape)
