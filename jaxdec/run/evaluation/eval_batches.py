"""Chooses an evaluation batch size that fits in device memory, provided that training fits."""

from typing import NamedTuple

import jax
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.config.defaults import MAX_EVAL_BATCH
from jaxdec.data.dataset import abstract_batch
from jaxdec.run.evaluation.coupling import couples
from jaxdec.run.tasks.objective import WEIGHT, Objective
from jaxdec.xla.jaxprs import bytes_of, jaxprs_of

# A test batch exceeds the training microbatch only while its activations stay below this size.
SMALL_BYTES = 2**28
LEAST_COUPLED_ROWS = 32
_PRIMES = (251, 257, 263)  # Four times one of them is about `MAX_EVAL_BATCH`.


class CoupledBatches(NamedTuple):
    """The test batches of metrics that couple examples. Only the model and the data decide them."""

    rows: int
    bytes_per_row: int


def coupled_batches(objective: Objective, batch: PyTree) -> CoupledBatches | None:
    """Returns the default test batches if the metrics couple examples like those in `batch`."""
    pure, key = objective.pure, jax.eval_shape(jax.random.key, 0)
    model = pure.params, pure.statistics, pure.frozen
    sizes = [x.size for x in jax.tree.leaves((model, abstract_batch(batch, 1)))]
    prime = min(_PRIMES, key=lambda p: sum(size % p == 0 for size in sizes))
    scores = jax.make_jaxpr(lambda *xs: objective(*xs, train=False)[1], return_shape=True)
    try:
        traced, names = scores(*model, abstract_batch(batch, 4 * prime), key)
    except Exception:  # The loss needs certain batches. Any other error recurs in the evaluation.
        return None
    outputs = dict(zip(sorted(names), traced.jaxpr.outvars, strict=True))
    if not couples(traced.jaxpr, prime, [outputs[WEIGHT]] if WEIGHT in outputs else []):
        return None
    size = max(1, _intermediate_bytes(traced.jaxpr) // (4 * prime))
    fitting = max(SMALL_BYTES // size, LEAST_COUPLED_ROWS)
    return CoupledBatches(min(1 << fitting.bit_length() - 1, MAX_EVAL_BATCH), size)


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
