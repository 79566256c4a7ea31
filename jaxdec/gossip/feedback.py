"""An all-reduce of gradients in 4 bits, with error feedback.

Each node adds its last rounding error to its gradient, and the nodes average in two hops, as in
`slices`. Before that, they agree on `magnitudes`.

SDP4Bit (arXiv 2410.15526) and LoCo (arXiv 2407.04480) are related.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdec._typing import PyTree
from jaxdec.gossip import magnitudes, rows, slices, stages, wire
from jaxdec.gossip.gossip import Gossip, check_floating
from jaxdec.gossip.packing import partition_leaves
from jaxdec.gossip.rows import Arrays, Axes
from jaxdec.xla.scheduling import overlap, streams

# Fields of the states in `algorithms`, for code that knows only the names of arrays.
ERRORS, UNSENT, LOOK_AHEAD = "gradient_errors", "unsent_step", "look_ahead_step"

_INT4 = rows.RowFormat(bits=4)
_BUCKET = 2**23  # The entries per transfer. Each leaves as soon as its gradients are ready.


class _AllReduceStages(NamedTuple):
    """What a device holds between the stages of an all-reduce."""

    share: jax.Array | None  # [1]; the factor on this node's gradients, if nodes have weights.
    agreed: Arrays  # The magnitudes of each array.
    sent: Arrays  # Each array in 4 bits, with one row for each node.
    exact: Arrays  # The mean of this node's row of each array, once it is known.
    message: jax.Array  # What the device sends next, or has just received.


def mean(
    gossip: Gossip,
    gradients: PyTree,
    errors: PyTree,
    weight: jax.Array | None,
    after: PyTree = None,
) -> tuple[PyTree, PyTree]:
    """Averages gradients over all nodes, whatever the graph.

    If some node has an entry that is not finite, so does the mean, and all nodes keep their errors.

    Args:
      gossip: Supplies the axes and the shardings.
      gradients: This node's pytree of floating-point arrays.
      errors: A tree like it in bfloat16: zeros at first, and then the previous call's.
      weight: This node's weight in the mean, or None if all count equally.
      after: A tree like it that is computed meanwhile. Each hop is then one message, and
        `overlap.interleave_collectives` can divide that computation between the two.

    Returns:
      The mean, which is bitwise equal on all nodes, and the new errors.
    """
    check_floating(gradients)
    axes = gossip.axis_name if gossip.local_axis is None else gossip.axes
    on_shards = functools.partial(rows.on_shards, gossip)
    if after is None or gossip.topology.n == 1:
        in_buckets = functools.partial(_in_buckets, axes)
        means, new = on_shards(in_buckets, lambda *same: same, weight, gradients, errors)
    else:
        hops = streams.early()(_send_to_owners), _average, streams.early()(_send_means_to_all)
        before = [functools.partial(f, axes) for f in (_begin, *hops)]
        last = functools.partial(_finish, axes)
        trees = gradients, errors, after
        means, new, _ = on_shards(last, lambda *same: same, weight, *trees, before=before)
    # In a step that overflows, even the finite entries may be huge, and so would be their errors.
    is_finite = jnp.array([jnp.isfinite(x).all() for x in jax.tree.leaves(means)]).all()
    return means, jax.tree.map(functools.partial(jnp.where, is_finite), new, errors)


def is_delayed(state: PyTree) -> bool:
    """Returns whether a state contains that of `algorithms.delayed_allreduce`."""
    paths = (path for path, _ in jax.tree.leaves_with_path(state))
    names = (jax.tree_util.keystr(path, simple=True, separator=".") for path in paths)
    return any(UNSENT in name.split(".") for name in names)  # A run may flatten it to such names.


def bytes_sent(tree: PyTree, n: int) -> float:
    """Returns the bytes that each of `n` nodes sends to average gradients like `tree`."""
    arrays = [x for x in jax.tree.leaves(tree) if x.size]
    one_slice = (jax.ShapeDtypeStruct((-(-x.size // n),), x.dtype) for x in arrays)
    agreed = sum(-(-magnitudes.size(x.shape) // n) for x in arrays)
    return 2.0 * (n - 1) * (agreed + sum(wire.message_bytes(_INT4, x) for x in one_slice))


def _in_buckets(
    axes: str | Axes,
    spare: Sequence[Axes],
    weight: jax.Array | None,
    gradients: Arrays,
    errors: Arrays,
) -> tuple[Arrays, Arrays]:
    if lax.axis_size(axes) == 1:
        return gradients, errors
    share, wide = _share(axes, weight), list(map(_widen, gradients))
    parts = _encode, _send_to_owners, _average, _send_means_to_all, _decode
    steps = [functools.partial(f, axes) for f in parts]
    buckets = -(-sum(x.size for x in wide) // _BUCKET)
    means, lost = [], []
    for bucket in partition_leaves(wide, buckets, cuts_leaves=False):
        members = [i for i, _, _ in bucket]
        lists = ([arrays[i] for i in members] for arrays in (gradients, errors))
        averages, new = stages.in_turn(steps, [spare[i] for i in members], share, *lists)
        means += averages
        lost += new
    return means, lost


def _begin(
    axes: str | Axes, spare: Sequence[Axes], weight: jax.Array | None, *lists: Arrays
) -> _AllReduceStages:
    gradients, errors, _ = lists
    return _encode(axes, spare, _share(axes, weight), gradients, errors)


def _finish(
    axes: str | Axes, spare: Sequence[Axes], own: _AllReduceStages, *lists: Arrays
) -> tuple[Arrays, ...]:
    gradients, errors, after = lists
    own = own._replace(message=overlap.used_after(after, own.message))
    return *_decode(axes, spare, own, gradients, errors), after


def _share(axes: str | Axes, weight: jax.Array | None) -> jax.Array | None:
    if weight is None:
        return None
    total = lax.psum(weight, axes)
    return jnp.atleast_1d(lax.axis_size(axes) * weight / jnp.where(total == 0, 1, total))


def _widen(x: jax.Array, share: jax.Array | None = None) -> jax.Array:
    wide = x.astype(wire.sum_dtype(x.dtype))
    return wide if share is None else wide * share[0].astype(wide.dtype)


def _in_units(agreed: jax.Array, x: jax.Array, error: jax.Array, n: int) -> jax.Array:
    """Returns the `n` rows that a node would like to send for the gradient `x`."""
    wanted = x + magnitudes.without_spike(agreed, error.astype(x.dtype), n)
    return slices.split_into_rows(wanted / magnitudes.units(agreed, x), n)


def _decode_rows(messages: jax.Array, like: jax.Array, n: int) -> jax.Array:
    """Decodes rows of an array `like`, of which each of `n` nodes averages one."""
    row: Any = jax.ShapeDtypeStruct((-(-like.size // n),), like.dtype)
    return jax.vmap(lambda message: _INT4.decode_all(message, [row])[0])(messages)


def _encode(
    axes: str | Axes,
    spare: Sequence[Axes],
    share: jax.Array | None,
    gradients: Arrays,
    errors: Arrays,
) -> _AllReduceStages:
    n, wide = lax.axis_size(axes), [_widen(x, share) for x in gradients]
    own = [
        magnitudes.encode_magnitudes(x, e.astype(x.dtype))
        for x, e in zip(wide, errors, strict=True)
    ]
    agreed = _maxima(own, spare, axes)
    sliced = (_in_units(*each, n) for each in zip(agreed, wide, errors, strict=True))
    # Without the barrier, XLA would encode again where a node decodes its own message.
    sent = lax.optimization_barrier([slices.encode_rows(x, _INT4)[0] for x in sliced])
    return _AllReduceStages(share, agreed, sent, [], rows.pack_messages(sent, spare))


def _send_to_owners(
    axes: str | Axes, spare: Sequence[Axes], own: _AllReduceStages, *lists: Arrays
) -> _AllReduceStages:
    del spare, lists
    return own._replace(message=_to_owners(axes, own.message))


def _average(
    axes: str | Axes, spare: Sequence[Axes], own: _AllReduceStages, *lists: Arrays
) -> _AllReduceStages:
    """Averages row j of each array on node j."""
    received = zip(rows.unpack_messages(own.message, own.sent, spare), lists[0], strict=True)
    exact = [_decode_rows(*each, lax.axis_size(axes)).mean(0, keepdims=True) for each in received]
    rounded = [slices.encode_rows(x, _INT4)[0] for x in exact]
    return own._replace(exact=exact, message=rows.pack_messages(rounded, spare))


def _send_means_to_all(
    axes: str | Axes, spare: Sequence[Axes], own: _AllReduceStages, *lists: Arrays
) -> _AllReduceStages:
    del spare, lists
    return own._replace(message=_to_all(axes, own.message))


def _decode(
    axes: str | Axes,
    spare: Sequence[Axes],
    own: _AllReduceStages,
    gradients: Arrays,
    errors: Arrays,
) -> tuple[Arrays, Arrays]:
    """Returns for each array its rounded mean, and this node's error."""
    n = lax.axis_size(axes)
    is_own = (jnp.arange(n) == lax.axis_index(axes))[:, jnp.newaxis]
    means, lost = [], []
    for i, answer in enumerate(rows.unpack_messages(own.message, own.sent, spare)):
        x = _widen(gradients[i], own.share)
        average, units = _decode_rows(answer, x, n), magnitudes.units(own.agreed[i], x)
        error = _in_units(own.agreed[i], x, errors[i], n) - _decode_rows(own.sent[i], x, n)
        error += jnp.where(is_own, n * (own.exact[i] - average), 0)
        means.append((slices.join_rows(average, x) * units).astype(gradients[i].dtype))
        lost.append(rows.as_bfloat16(slices.join_rows(error, x) * units))
    return means, lost


def _to_owners(axes: str | Axes, messages: jax.Array) -> jax.Array:
    if not {*jax.tree.leaves(axes)} <= {*jax.sharding.get_abstract_mesh().manual_axes}:
        # Under `vmap`, JAX fails on an operand that all nodes share, such as a scan's first carry.
        messages = jnp.where(lax.axis_index(axes) >= 0, messages, 0)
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
    return list(map(slices.join_rows, rows.send_together(maximum, sliced, spare), vectors))
