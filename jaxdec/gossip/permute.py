"""One exchange of a round: what each node receives, and what it makes of that."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata

from jaxdec.gossip.wire import Format
from jaxdec.topology.core import Round


def exchange(x: jax.Array, source: tuple[int, ...], axis_name: str) -> jax.Array:
    """What each node receives: x of node source[i], or its own x where source[i] == i.

    A partial permutation sends nothing for idle nodes on a mesh. `vmap` knows full permutations
    only, so there the idle ones are paired up; either way an idle node selects its own value, and
    no other node's NaN can reach it.

    Args:
      x: any shape; this node's value.
      source: [n], distinct among the nodes that receive.
      axis_name: the node axis.

    >>> shift = (3, 0, 1, 2)
    >>> jax.vmap(lambda x: exchange(x, shift, "node"), axis_name="node")(jnp.arange(4)).tolist()
    [3, 0, 1, 2]
    """
    return select_received(arriving(x, source, axis_name), x, receives(source, axis_name))


def arriving(x: jax.Array, source: tuple[int, ...], axis_name: str) -> jax.Array:
    """What arrives of x; anything at all where nothing does."""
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
    """Whether anything arrives at this node; None: at all of them."""
    receives = np.array([sender != i for i, sender in enumerate(source)])
    return None if receives.all() else this_nodes(receives, axis_name)


def select_received(arrived: jax.Array, x: jax.Array, hears: jax.Array | None) -> jax.Array:
    """What arrived, or one's own x where nothing did."""
    return arrived if hears is None else lax.select(hears, arrived, x)


def this_nodes(values: np.ndarray, axis_name: str) -> jax.Array:
    """This node's of one value a node; traced at a fraction of the cost of `values[...]`."""
    return lax.dynamic_index_in_dim(values, lax.axis_index(axis_name), keepdims=False)


def _permute(x: jax.Array, pairs: list[tuple[int, int]], axis_name: str) -> jax.Array:
    # XLA on CPU would widen two-byte floats to four on the wire.
    if jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize == 2:
        bits = _permute(lax.bitcast_convert_type(x, jnp.uint16), pairs, axis_name)
        return lax.bitcast_convert_type(bits, x.dtype)
    # For a TPU's scheduler: start as early and wait as late as may be. A transfer that waits for
    # another would start when the compiler believes it must, beside no product at all.
    with set_xla_metadata(scheduler_hint="force_delay_async"):
        return lax.ppermute(x, axis_name, pairs)


class Link(NamedTuple):
    """An exchange as this node sees it; the same for all leaves."""

    source: tuple[int, ...]
    weight: float | tuple[float, ...]  # as the topology has it
    mine: float | jax.Array
    hears: jax.Array | None


Links = list[Link] | None  # of a round; None: an exact mean


def links_of(exchanges: Round, axis_name: str) -> list[Link]:
    """The exchanges of a round as this node sees them."""
    found = []
    for source, weight in exchanges:
        mine: float | jax.Array = (
            this_nodes(np.asarray(weight, jnp.result_type(float)), axis_name)
            if isinstance(weight, tuple)
            else weight
        )
        found.append(Link(source, weight, mine, receives(source, axis_name)))
    return found


def mixed_messages(
    x: jax.Array,
    form: Format,
    links: Sequence[Link],
    key: jax.Array | None,
    axis_name: str,
    *,
    is_lossy: bool,
    waits: bool = False,
) -> tuple[jax.Array, jax.Array]:
    """q(x) and W q(x) − q(x) in the dtype of sums: what all gossip of a leaf comes down to.

    Args:
      x: a leaf, this node's.
      form: q.
      links: of the round.
      key: of a q that draws, the same on all nodes.
      axis_name: the node axis.
      is_lossy: see `difference`.
      waits: nothing is added up before all has arrived. Else a compiler does so where it next reads
        the parameters, maybe much later.
    """
    message, decode = form.encode(x, key)
    arrived = [arriving(message, link.source, axis_name) for link in links]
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
    """Σ w (q_j − q_i), of what a node received in a round.

    Args:
      own: q_i, in the dtype of sums.
      received: of each exchange q_j, this node's weight w, and the weight as the topology has it.
      is_lossy: whether q rounds; see `Gossip`.
    """
    delta = jnp.zeros_like(own)
    for theirs, mine, weight in received:
        if is_lossy:
            delta += _on_grid(mine * theirs, weight) - _on_grid(mine * own, weight)
        else:
            delta += mine * (theirs - own)
    return delta


def _on_grid(weighted: jax.Array, weight: float | tuple[float, ...]) -> jax.Array:
    """W q, rounded to multiples of two units in the last place of q in the dtype of sums."""
    smallest = min((w for w in np.atleast_1d(weight) if w > 0), default=1.0)
    finfo = jnp.finfo(weighted.dtype)
    bits = max(0, finfo.nmant - 1 + math.floor(math.log2(smallest)))
    return lax.reduce_precision(weighted, finfo.nexp, bits)


def axis_size(axis_name: str) -> int:
    """Nodes, or replicas of a host, on an axis of the lift.

    Raises:
      NameError: there is no such axis.
    """
    try:
        return lax.axis_size(axis_name)
    except NameError:
        raise NameError(
            f"there is no axis {axis_name!r} here; call gossip and update inside a function of one "
            "node, lifted by jaxdec.nodes.simulate (which has no axis 'local') or on_mesh"
        ) from None
