"""An all-reduce of gradients in 4 bits, with error feedback.

Each node adds its last rounding error to its gradient, and the nodes average in two hops, as in
`slices`. Before that, they agree on `magnitudes`.

SDP4Bit (arXiv 2410.15526) and LoCo (arXiv 2407.04480) are related.
"""

import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jax import lax

from jaxdec._typing import PyTree
from jaxdec.gossip import magnitudes, rows, slices, wire
from jaxdec.gossip.gossip import Gossip, check_floating
from jaxdec.gossip.packing import partition_leaves
from jaxdec.gossip.rows import Arrays, Axes
from jaxdec.xla import streams

_INT4 = rows.Rows(bits=4)
_BUCKET = 2**23  # The entries per transfer. Each leaves as soon as its gradients are ready.


def mean(
    gossip: Gossip, gradients: PyTree, errors: PyTree, weight: jax.Array | None
) -> tuple[PyTree, PyTree]:
    """Averages gradients over all nodes, whatever the graph.

    If some node has an entry that is not finite, so does the mean, and all nodes keep their errors.

    Args:
      gossip: Supplies the axes and the shardings.
      gradients: This node's pytree of floating-point arrays.
      errors: A tree like it in bfloat16: zeros at first, and then the previous call's.
      weight: This node's weight in the mean, or None if all count equally.

    Returns:
      The mean, which is bitwise equal on all nodes, and the new errors.
    """
    check_floating(gradients)
    axes = gossip.axis_name if gossip.local_axis is None else gossip.axes
    on_device = functools.partial(_on_device, axes)
    means, new = rows.on_shards(gossip, on_device, lambda *same: same, weight, gradients, errors)
    # In a step that overflows, even the finite entries may be huge, and so would be their errors.
    is_finite = jnp.array([jnp.isfinite(x).all() for x in jax.tree.leaves(means)]).all()
    return means, jax.tree.map(functools.partial(jnp.where, is_finite), new, errors)


def bytes_sent(tree: PyTree, n: int) -> float:
    """Returns the bytes that each of `n` nodes sends to average gradients like `tree`."""
    arrays = [x for x in jax.tree.leaves(tree) if x.size]
    one_slice = (jax.ShapeDtypeStruct((-(-x.size // n),), x.dtype) for x in arrays)
    agreed = sum(-(-(1 + magnitudes.columns(x.shape)) // n) for x in arrays)
    return 2.0 * (n - 1) * (agreed + sum(wire.message_bytes(_INT4, x) for x in one_slice))


def _on_device(
    axes: str | Axes,
    spare: Sequence[Axes],
    weight: jax.Array | None,
    gradients: Arrays,
    errors: Arrays,
) -> tuple[Arrays, Arrays]:
    n = lax.axis_size(axes)
    if n == 1:
        return gradients, errors
    wide = [x.astype(wire.sum_dtype(x.dtype)) for x in gradients]
    if weight is not None:
        total = lax.psum(weight, axes)
        share = n * weight / jnp.where(total == 0, 1, total)
        wide = [x * share.astype(x.dtype) for x in wide]
    errors = [e.astype(x.dtype) for x, e in zip(wide, errors, strict=True)]
    buckets = -(-sum(x.size for x in wide) // _BUCKET)
    means, lost = [], []
    for bucket in partition_leaves(wide, buckets, cuts_leaves=False):
        members = [i for i, _, _ in bucket]
        shared = [spare[i] for i in members]
        own = [magnitudes.described(wide[i], errors[i]) for i in members]
        units, sliced = {}, []
        for i, agreed in zip(members, _maxima(own, shared, axes), strict=True):
            units[i] = magnitudes.units(agreed, wide[i])
            wanted = wide[i] + magnitudes.without_spike(agreed, errors[i], n)
            sliced.append(slices.sliced(wanted / units[i], n))
        for i, found in zip(members, _in_two_hops(sliced, shared, axes), strict=True):
            average, error = (slices.joined(x, wide[i]) * units[i] for x in found)
            means.append(average.astype(gradients[i].dtype))
            lost.append(rows.as_bfloat16(error))
    return means, lost


def _to_owners(axes: str | Axes, messages: jax.Array) -> jax.Array:
    with streams.between_nodes():
        return lax.all_to_all(messages, axes, 0, 0, tiled=True)


def _to_all(axes: str | Axes, answer: jax.Array) -> jax.Array:
    return _to_owners(axes, jnp.repeat(answer, lax.axis_size(axes), axis=0))


def _maxima(vectors: Arrays, spare: Sequence[Axes], axes: str | Axes) -> Arrays:
    """Computes `lax.pmax`, which itself cannot be put on the stream for transfers between nodes."""
    n = lax.axis_size(axes)

    def maximum(x: jax.Array) -> jax.Array:
        return _to_all(axes, _to_owners(axes, x).max(0, keepdims=True))

    sliced = [jnp.pad(x, (0, -x.size % n)).reshape(n, -1, 1) for x in vectors]
    return list(map(slices.joined, rows.send_together(maximum, sliced, spare), vectors))


def _in_two_hops(
    sliced: Arrays, spare: Sequence[Axes], axes: str | Axes
) -> list[tuple[jax.Array, jax.Array]]:
    """Returns for each array its rounded mean, and this node's error. Node j averages row j."""
    n = lax.axis_size(axes)
    to_owners, to_all = functools.partial(_to_owners, axes), functools.partial(_to_all, axes)
    messages, decoders = zip(*(slices.encoded(x, _INT4) for x in sliced), strict=True)
    # Without the barrier, XLA would encode again where a node decodes its own message.
    sent = lax.optimization_barrier(list(messages))
    received = rows.send_together(to_owners, sent, spare)
    exact = [decode(x).mean(0, keepdims=True) for decode, x in zip(decoders, received, strict=True)]
    answers = rows.send_together(to_all, [slices.encoded(x, _INT4)[0] for x in exact], spare)
    is_own = (jnp.arange(n) == lax.axis_index(axes))[:, jnp.newaxis]
    results = []
    for i, decode in enumerate(decoders):
        average = decode(answers[i])
        error = sliced[i] - decode(sent[i]) + jnp.where(is_own, n * (exact[i] - average), 0)
        results.append((average, error))
    return results
