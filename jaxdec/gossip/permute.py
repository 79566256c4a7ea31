"""Exchanges arrays between nodes with `lax.ppermute` and combines the received values."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata

from jaxdec.gossip import shared_devices
from jaxdec.gossip.packing import in_shares
from jaxdec.gossip.wire import Format
from jaxdec.topology.core import Round
from jaxdec.xla.scheduling import streams


def exchange(x: jax.Array, source: tuple[int, ...], axis_name: str) -> jax.Array:
    """Sends an array between nodes according to a full or partial permutation.

    A node without a sender is called idle, and gets its own `x` back. On a device mesh, nothing is
    sent to it. `vmap` supports only full permutations, so under `vmap` each idle node receives a
    dummy message. That message never affects the result, even if it contains NaN.

    Args:
      x: This node's array.
      source: For each node i, the node from which it receives, or i itself if it is idle. A node
        may send to at most one other node.
      axis_name: The name of the node axis.

    Returns:
      On node i, the value that `x` has on node `source[i]`.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.gossip import exchange
      >>> shift = (3, 0, 1, 2)
      >>> jax.vmap(lambda x: exchange(x, shift, "node"), axis_name="node")(jnp.arange(4)).tolist()
      [3, 0, 1, 2]
    """
    return select_received(send_and_receive(x, source, axis_name), x, receives(source, axis_name))


def send_and_receive(
    x: jax.Array, source: tuple[int, ...] | jax.Array, axis_name: str
) -> jax.Array:
    """Returns, on node i, the value that `x` has on node `source[i]`.

    If `source[i]` is i, node i receives nothing, and its result is arbitrary. For simulated nodes,
    `source` may instead be the traced index of this node's sender.
    """
    if isinstance(source, jax.Array):  # Under `vmap`, gathering copies nothing.
        return lax.all_gather(x, axis_name).at[source].get(mode="promise_in_bounds")
    if _shares_devices(axis_name):
        return _between_shared_devices(x, (tuple(source),))[0]
    n = len(source)
    sends = [(sender, i) for i, sender in enumerate(source) if sender != i]
    pairs = sends
    if len(sends) < n and axis_name not in jax.sharding.get_abstract_mesh().manual_axes:
        senders, receivers = {s for s, _ in sends}, {r for _, r in sends}
        idle = zip(
            [i for i in range(n) if i not in senders],
            [i for i in range(n) if i not in receivers],
            strict=True,
        )
        pairs = sends + list(idle)
    return _permute(x, pairs, axis_name)


def receives(source: tuple[int, ...], axis_name: str) -> jax.Array | None:
    """Returns whether this node receives data in a permutation, or None if all nodes do.

    Node i receives from node `source[i]`, and receives nothing if `source[i]` is i.
    """
    receives = np.array([sender != i for i, sender in enumerate(source)])
    return None if receives.all() else select_for_node(receives, axis_name)


def select_received(arrived: jax.Array, x: jax.Array, hears: jax.Array | None) -> jax.Array:
    """Returns the received array `arrived`, or this node's own array `x` if it received nothing.

    `hears` is a boolean that says whether this node received an array. None means that all nodes
    did.
    """
    return arrived if hears is None else lax.select(hears, arrived, x)


def select_for_node(values: np.ndarray, axis_name: str) -> jax.Array:
    """Returns `values[i]` on node i. This traces much faster than NumPy-style indexing."""
    return lax.dynamic_index_in_dim(values, lax.axis_index(axis_name), keepdims=False)


def _shares_devices(axis_name: str) -> bool:
    return shared_devices.current_mesh.value is not None and axis_name == shared_devices.AXIS


def _between_shared_devices(x: jax.Array, sources: shared_devices.Sources) -> list[jax.Array]:
    if _is_sent_as_bits(x):
        bits = _between_shared_devices(lax.bitcast_convert_type(x, jnp.uint16), sources)
        return [lax.bitcast_convert_type(each, x.dtype) for each in bits]
    return shared_devices.receive(shared_devices.current_mesh.value, sources, x)


def _is_sent_as_bits(x: jax.Array) -> bool:
    """16-bit floats are sent as integers, because XLA on CPU would widen them to 32 bits."""
    return jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize == 2


def _permute(x: jax.Array, pairs: list[tuple[int, int]], axis_name: str) -> jax.Array:
    if _is_sent_as_bits(x):
        bits = _permute(lax.bitcast_convert_type(x, jnp.uint16), pairs, axis_name)
        return lax.bitcast_convert_type(bits, x.dtype)

    def send(x: jax.Array) -> jax.Array:
        # Ask the TPU scheduler to start the transfer early and wait for it late. Otherwise a
        # transfer that depends on another one overlaps with no computation.
        with set_xla_metadata(scheduler_hint="force_delay_async"), streams.between_nodes():
            return lax.ppermute(x, axis_name, pairs)

    return in_shares(send, x)


def psum(x: jax.Array, axes: str | tuple[str, ...]) -> jax.Array:
    """Computes `lax.psum` over nodes, each of which sends `x` once however many devices it has."""
    return in_shares(lambda share: lax.psum(share, axes), x)


class PermuteLink(NamedTuple):
    """The senders and mixing weights of one `ppermute` in a gossip round.

    Attributes:
      source: For each node, the node from which it receives. See `send_and_receive`.
      weight: The weight that a node gives to the message it receives. It is one number for all
        nodes, or a tuple with an entry per node.
      mine: The value of `weight` for this node.
      hears: Whether this node receives a message, or None if all nodes do.
    """

    source: tuple[int, ...] | jax.Array
    weight: float | tuple[float, ...]
    mine: float | jax.Array
    hears: jax.Array | None


Links = list[PermuteLink] | None  # The exchanges of a round. None stands for a global average.


def links_of(exchanges: Round, axis_name: str) -> list[PermuteLink]:
    """Returns the senders and this node's mixing weight for each `ppermute` of a gossip step.

    `exchanges` holds one pair (senders, weights of all nodes) per `ppermute`.
    """
    found = []
    for source, weight in exchanges:
        mine: float | jax.Array = (
            select_for_node(np.asarray(weight, jnp.result_type(float)), axis_name)
            if isinstance(weight, tuple)
            else weight
        )
        found.append(PermuteLink(source, weight, mine, receives(source, axis_name)))
    return found


def sender(link: PermuteLink, axis_name: str) -> jax.Array:
    """Returns the index of this node's sender in `link`, or its own if it has none."""
    if isinstance(link.source, jax.Array):
        return link.source
    return select_for_node(np.array(link.source, np.int32), axis_name)


def receive(x: jax.Array, link: PermuteLink, axis_name: str) -> jax.Array:
    """Returns the value of `x` on this node's sender in `link`, or its own if it has none."""
    return select_received(send_and_receive(x, link.source, axis_name), x, link.hears)


def mixed_messages(
    x: jax.Array,
    form: Format,
    links: Sequence[PermuteLink],
    key: jax.Array | None,
    axis_name: str,
    *,
    is_lossy: bool,
    waits: bool = False,
) -> tuple[jax.Array, jax.Array]:
    """Encodes one array, exchanges it with the neighbours and combines their messages.

    Args:
      x: This node's array.
      form: The format in which the array is sent. q(x) denotes x after encoding and decoding.
      links: The senders and weights of the round, which define the mixing matrix W.
      key: A PRNG key for a randomized format, equal on all nodes.
      axis_name: The name of the node axis.
      is_lossy: Whether q(x) can differ from x. If so, the weighted messages are rounded in a way
        that preserves the mean over nodes. See `difference`.
      waits: Whether to put an optimization barrier between receiving the messages and summing them.
        The barrier keeps the compiler from postponing the sum until the model's parameters are next
        read.

    Returns:
      q(x) and W q(x) − q(x), in float32 or wider.
    """
    message, decode = form.encode(x, key)
    sources: Any = tuple(link.source for link in links)
    if links and _shares_devices(axis_name):  # Several links may need the same row.
        arrived = _between_shared_devices(message, sources)
    else:
        arrived = [send_and_receive(message, source, axis_name) for source in sources]
    if waits and links:
        message, arrived = lax.optimization_barrier((message, arrived))
    own = decode(message)
    received = []
    for link, theirs in zip(links, arrived, strict=True):
        mine = link.mine.astype(own.dtype) if isinstance(link.mine, jax.Array) else link.mine
        received.append((decode(select_received(theirs, message, link.hears)), mine, link.weight))
    return own, difference(own, received, is_lossy=is_lossy)


def difference(
    own: jax.Array,
    received: Sequence[tuple[jax.Array, float | jax.Array, float | tuple[float, ...]]],
    *,
    is_lossy: bool,
) -> jax.Array:
    """Returns the weighted sum of differences Σ_j w_j (q_j − q_i) over the neighbours j.

    Args:
      own: This node's decoded message q_i, in float32 or wider.
      received: A tuple (q_j, w_j, weights) per neighbour j. q_j is the neighbour's decoded message,
        and w_j is the weight that this node gives it. `weights` holds the weight that each node
        uses in the same `ppermute`, as Python numbers (`Exchange.weight`). It only sets the
        precision of the rounding.
      is_lossy: Whether encoding a message loses precision. If so, each term is rounded in a way
        that preserves the mean over nodes. See `Gossip`.
    """
    terms = (
        _round_product(mine * theirs, weight) - _round_product(mine * own, weight)
        if is_lossy
        else mine * (theirs - own)
        for theirs, mine, weight in received
    )
    return sum(terms, next(terms)) if received else jnp.zeros_like(own)


def _round_product(weighted: jax.Array, weight: float | tuple[float, ...]) -> jax.Array:
    """Drops the lowest bits of one term of a weighted sum over neighbours.

    Those bits would cause rounding errors in the sum, which would shift the mean over nodes.

    `weighted` is w·q, for a mixing weight w and a received value q. It is rounded to a multiple of
    about twice the floating-point spacing (ulp) at q. `weight` is w. If w differs between nodes,
    `weight` is a tuple of all the values, and the smallest positive one sets the precision.
    """
    smallest = min((w for w in np.atleast_1d(weight) if w > 0), default=1.0)
    finfo = jnp.finfo(weighted.dtype)
    bits = max(0, finfo.nmant - 1 + math.floor(math.log2(smallest)))
    return lax.reduce_precision(weighted, finfo.nexp, bits)


def axis_size(axis_name: str) -> int:
    """Returns the size of a named axis.

    Raises:
      NameError: If the axis is not bound, as happens outside a per-node function.
    """
    try:
        return lax.axis_size(axis_name)
    except NameError:
        raise NameError(
            f"axis {axis_name!r} is not bound; call gossip and the optimizer's update inside a "
            "function wrapped by jaxdec.nodes.simulate or jaxdec.nodes.on_mesh (only on_mesh can "
            "bind the mesh axis 'local')"
        ) from None


def psum_scatter(x: jax.Array, axis_name: str) -> jax.Array:
    """Computes `lax.psum_scatter(..., tiled=True)` with one `ppermute` per peer."""
    members, me = lax.axis_size(axis_name), lax.axis_index(axis_name)
    size = x.size // members

    def shard_for(member: jax.Array) -> jax.Array:
        return lax.dynamic_slice_in_dim(x, member % members * size, size)

    received = [
        exchange(shard_for(me + offset), _cyclic_sources(members, offset), axis_name)
        for offset in range(1, members)
    ]
    return sum(received, start=shard_for(me))


def all_gather(shard: jax.Array, axis_name: str) -> jax.Array:
    """Computes `lax.all_gather(..., tiled=True)` with one `ppermute` per peer."""
    members, me = lax.axis_size(axis_name), lax.axis_index(axis_name)
    whole = jnp.concatenate([shard] * members)
    for offset in range(1, members):
        theirs = exchange(shard, _cyclic_sources(members, offset), axis_name)
        start = (me - offset) % members * shard.size
        whole = lax.dynamic_update_slice_in_dim(whole, theirs, start, axis=0)
    return whole


def _cyclic_sources(size: int, offset: int) -> tuple[int, ...]:
    return tuple((i - offset) % size for i in range(size))
