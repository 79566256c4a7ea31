"""Time-varying graphs, and topologies derived from other topologies."""

import dataclasses
import math
import pathlib
from collections.abc import Sequence

import numpy as np

from jaxdec import limits
from jaxdec.topology import array_files
from jaxdec.topology.core import (
    Exchange,
    Round,
    Topology,
    check_dense,
    check_neighbours,
    check_nodes,
    check_random,
    offsets_round,
    pairs_round,
    rounds_from_matrices,
)
from jaxdec.topology.static import at_least, complete, power_of_two


def one_peer_ring(n: int) -> Topology:
    """Creates a ring in which each node averages with its two neighbours in turn.

    Even steps pair nodes (2i, 2i + 1) and odd steps pair (2i, 2i − 1 mod n), with weights ½. The
    example lists each node's partner in steps 0 and 1.

    Args:
      n: The number of nodes.

    Returns:
      A symmetric topology with period 2.

    Raises:
      ValueError: If `n` is odd or less than 2.

    Examples:
      >>> from jaxdec.topology import one_peer_ring
      >>> [e.source for (e,) in one_peer_ring(4).rounds]
      [(1, 0, 3, 2), (3, 2, 1, 0)]
    """
    if n < 2 or n % 2:
        raise ValueError(
            f"topology one_peer_ring: n={n} must be even, at least 2; for any n use ring"
        )
    check_nodes("one_peer_ring", n)
    rounds = tuple(
        pairs_round(n, ((i, (i + step) % n) for i in range(0, n, 2))) for step in (1, -1)
    )
    return Topology(f"one_peer_ring({n})", n, rounds)


def one_peer_exponential(n: int, symmetric: bool = False) -> Topology:
    """Creates a graph in which each node averages with one peer, at a distance that doubles.

    At step t, let d = 2^(t mod ⌈log₂ n⌉). Node i receives from node (i − d) mod n, with weight ½.
    If n is a power of two, one period computes the global average.

    Args:
      n: The number of nodes, at least 2.
      symmetric: Whether nodes i and i XOR d exchange in both directions instead.

    Returns:
      A topology with period ⌈log₂ n⌉.

    Raises:
      ValueError: If `n` is less than 2, or `symmetric` is set and `n` is not a power of two.

    Examples:
      >>> import numpy as np
      >>> from jaxdec.topology import one_peer_exponential
      >>> bool(np.allclose(one_peer_exponential(8).period_matrix(), 1 / 8))
      True
    """
    if symmetric:
        bits = power_of_two("one_peer_exponential(symmetric=True)", n)
        rounds = tuple(pairs_round(n, ((i, i ^ (1 << b)) for i in range(n))) for b in range(bits))
        return Topology(f"one_peer_exponential({n}, symmetric=True)", n, rounds)
    at_least("one_peer_exponential", n, 2)
    rounds = tuple(offsets_round(n, (1 << bit,), 0.5) for bit in range((n - 1).bit_length()))
    return Topology(f"one_peer_exponential({n})", n, rounds)


def alternating_exponential_ring(n: int, local: int = 1) -> Topology:
    """Creates the alternating exponential ring, in which pairs of hosts take turns to communicate.

    The graph is from arXiv 2410.11998. For r = 0, 1, …, hosts j and j XOR 2^r form a pair during
    steps 2r and 2r + 1. The pairs are numbered from 0, in order of their lower host index. An
    odd-numbered pair averages across its two hosts in step 2r, and an even-numbered pair in step
    2r + 1. When it is not a pair's turn, its replicas average only within their own host. Each host
    thus uses the network in half of the steps.

    Args:
      n: The total number of replicas.
      local: The number of replicas per host.

    Returns:
      A hierarchical topology that computes the global average in one period.

    Raises:
      ValueError: If the number of hosts, n / local, is not a power of two of at least 2.

    Examples:
      >>> import numpy as np
      >>> from jaxdec.topology import alternating_exponential_ring
      >>> topology = alternating_exponential_ring(8, local=2)
      >>> topology.period, topology.outer.n, bool(np.allclose(topology.period_matrix(), 1 / 8))
      (4, 4, True)
    """
    name = f"alternating_exponential_ring({n}, local={local})"
    hosts = _hosts(name, n, local)
    bits = power_of_two(name, hosts, remedy="hierarchical with outer='base_k'")
    rounds = []
    for bit in range(bits):
        pairs = [(j, j ^ (1 << bit)) for j in range(hosts) if not j & (1 << bit)]
        rounds += [pairs_round(hosts, pairs[1::2]), pairs_round(hosts, pairs[0::2])]
    return _over_hosts(name, Topology(name, hosts, tuple(rounds)), local)


def random_matching(
    n: int, period: int = 8, seed: int = 0, bipartite: bool = False, lazy: bool = False
) -> Topology:
    """Creates a graph that pairs the nodes at random in each step.

    The example shows the weight that a node gives to its partner in the first step.

    Args:
      n: The number of nodes. If it is odd, one node is idle in each step.
      period: The number of matchings, after which they repeat.
      seed: The random seed.
      bipartite: Whether to pair even nodes only with odd nodes.
      lazy: Whether the partner's weight is ¼ instead of ½.

    Returns:
      A time-varying, symmetric topology.

    Raises:
      ValueError: If n < 2, period < 1 or seed < 0.

    Examples:
      >>> from jaxdec.topology import random_matching
      >>> random_matching(4, period=2, seed=0).rounds[0][0].weight
      0.5
    """
    at_least("random_matching", n, 2)
    at_least("random_matching", period, 1, "period")
    at_least("random_matching", seed, 0, "seed")
    check_random("random_matching", period, n)
    rng = np.random.default_rng(seed)
    rounds = []
    for _ in range(period):
        if bipartite:
            left, right = rng.permutation(range(0, n, 2)), rng.permutation(range(1, n, 2))
        else:
            left, right = np.array_split(rng.permutation(n)[: n - n % 2], 2)
        pairs = zip(left.tolist(), right.tolist(), strict=False)
        rounds.append(pairs_round(n, pairs, 0.25 if lazy else 0.5))
    options = ", bipartite=True" * bipartite + ", lazy=True" * lazy
    name = f"random_matching({n}, {period}, seed={seed}{options})"
    return Topology(name, n, tuple(rounds))


def hierarchical(outer: Topology, local: int) -> Topology:
    """Creates a topology that averages fully within each host and gossips between hosts.

    Args:
      outer: The topology between hosts.
      local: The number of replicas per host. Replica d of host h is node h · local + d.

    Returns:
      A topology with outer.n · local nodes and mixing matrices W_outer ⊗ 11ᵀ/local.

    Raises:
      ValueError: If `local` is less than 1.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology import hierarchical
      >>> topology = hierarchical(jaxdec.topology.ring(3), local=2)
      >>> topology.n, topology.matrix(0)[0].round(3).tolist()
      (6, [0.167, 0.167, 0.167, 0.167, 0.167, 0.167])
    """
    at_least("hierarchical", local, 1, "local")
    return _over_hosts(f"hierarchical({outer.name}, local={local})", outer, local)


def _hosts(name: str, n: int, local: int) -> int:
    if local < 1 or n % local:
        raise ValueError(f"topology {name}: local={local} must be at least 1 and divide n={n}")
    return n // local


def _over_hosts(name: str, outer: Topology, local: int) -> Topology:
    if outer.column_stochastic:
        raise ValueError(
            f"topology {name} needs a doubly stochastic graph between hosts (outer), such as ring"
        )
    check_nodes(name, n := outer.n * local)
    check_dense(name, n if outer.means else outer.n)
    check_neighbours(name, local - 1)
    rounds = tuple(_flatten(outer, phase, local) for phase in range(outer.period))
    return Topology(name, n, rounds, outer, local, outer.means, outer.mean_every)


def _flatten(outer: Topology, phase: int, local: int) -> Round:
    """Converts one gossip step between hosts into the equivalent messages between their replicas.

    `outer` is the topology between hosts, `phase` the step number, and `local` the
    number of replicas per host.
    """

    def over_replicas(source: Sequence[int], shift: int) -> tuple[int, ...]:
        return tuple(h * local + (d + shift) % local for h in source for d in range(local))

    def spread(weights: np.ndarray) -> float | tuple[float, ...]:
        if np.ptp(weights) == 0:
            return float(weights[0]) / local
        return tuple(np.repeat(weights / local, local).tolist())

    hosts, inside = range(outer.n), []
    if local > 1:
        own = spread(np.diag(outer.matrix(phase)))
        inside = [Exchange(over_replicas(hosts, shift), own) for shift in range(1, local)]
    between = []
    for source, weight in outer.rounds[phase]:
        for shift in range(local):
            replicas = over_replicas(source, shift)
            idle = np.repeat(np.equal(source, hosts), local)
            replicas = tuple(np.where(idle, np.arange(len(replicas)), replicas).tolist())
            between.append(Exchange(replicas, spread(np.broadcast_to(np.asarray(weight), outer.n))))
    return tuple(inside + between)


def lazy(topology: Topology) -> Topology:
    """Halves the weights that each node gives to its neighbours.

    A symmetric mixing matrix then has no negative eigenvalues.

    Args:
      topology: The original topology, with mixing matrices W.

    Returns:
      A topology with mixing matrices (I + W)/2.

    Raises:
      ValueError: If `with_mean` was already applied. Apply `lazy` first.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology import lazy
      >>> lazy(jaxdec.topology.one_peer_ring(2)).matrix(0).tolist()
      [[0.75, 0.25], [0.25, 0.75]]
    """

    def halve(weight: float | tuple[float, ...]) -> float | tuple[float, ...]:
        return tuple(w / 2 for w in weight) if isinstance(weight, tuple) else weight / 2

    if topology.mean_every is not None:
        raise ValueError(
            f"lazy({topology.name}) would halve the weights of its global averages; use "
            "with_mean(lazy(...))"
        )
    rounds = tuple(
        tuple(Exchange(source, halve(weight)) for source, weight in exchanges)
        for exchanges in topology.rounds
    )
    name = f"lazy({topology.name})"
    return dataclasses.replace(
        topology, name=name, rounds=rounds, outer=None, local=1, means=frozenset()
    )


def with_mean(topology: Topology, every: int) -> Topology:
    """Replaces the gossip round of a topology by a global average at regular intervals.

    Algorithms such as SlowMo, Gossip-PGA (periodic global averaging) and local SGD use this
    schedule.

    Args:
      topology: The topology for the other steps.
      every: The number of steps between global averages.

    Returns:
      A topology in which step t, counted from 0, is a global average if `every` divides t + 1. Its
      period is the least common multiple of `every` and the original period.

    Raises:
      ValueError: If `every` is less than 1, or `with_mean` was already applied.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology import with_mean
      >>> topology = with_mean(jaxdec.topology.one_peer_exponential(4), every=3)
      >>> topology.period, [topology.is_mean(phase) for phase in range(3)]
      (6, [False, False, True])
    """
    at_least("with_mean", every, 1, "every")
    if topology.mean_every is not None:
        raise ValueError(
            f"{topology.name} already has a global average every {topology.mean_every} steps; "
            "apply with_mean only once"
        )
    name = f"with_mean({topology.name}, every={every})"
    if topology.outer is not None:
        return _over_hosts(name, with_mean(topology.outer, every), topology.local)
    check_dense(name, topology.n)
    period = math.lcm(topology.period, every)
    limits.PERIOD.check(f"topology {name}: period", period, "average more often")
    (mean,) = complete(topology.n).rounds
    taken = {step for step in range(period) if (step + 1) % every == 0}
    rounds = tuple(
        mean if step in taken else topology.rounds[step % topology.period] for step in range(period)
    )
    means = taken | {step for step in range(period) if topology.is_mean(step)}
    return dataclasses.replace(
        topology, name=name, rounds=rounds, means=frozenset(means), mean_every=every
    )


def from_matrices(matrices: Sequence[np.ndarray] | np.ndarray | str | pathlib.Path) -> Topology:
    """Creates a topology from your own mixing matrices.

    In the example, `source=(1, 0)` means that node 0 receives from node 1, and node 1 from node 0.

    Args:
      matrices: An [n, n] array or DataFrame, a sequence of them, or the path of a .npy, .mat or
        text file. Rows must be non-negative and sum to one, to within 1e-6. If all weights are
        rounded to two or more digits, such as 0.33, a sum may also differ from one by as much as
        the rounding explains. Diagonal entries are adjusted to make the sums exact.

    Returns:
      A topology that cycles through the matrices, with the fewest possible `ppermute` calls per
      step.

    Raises:
      ValueError: If the file cannot be read, or a matrix is not square and row-stochastic.

    Examples:
      >>> from jaxdec.topology import from_matrices
      >>> from_matrices([[0.5, 0.5], [0.5, 0.5]]).rounds
      ((Exchange(source=(1, 0), weight=0.5),),)
    """
    if isinstance(matrices, str | pathlib.Path):
        try:
            loaded, labels, _ = array_files.load(matrices, square=True)
        except ValueError as error:
            raise ValueError(f"from_matrices: matrices={str(matrices)!r}: {error}") from error
    else:
        if hasattr(matrices, "axes"):  # a DataFrame
            array_files.check_labels("from_matrices: the DataFrame", *map(list, matrices.axes))
        loaded, labels = np.asarray(matrices, np.float64), list(array_files.row_labels(matrices))
    if loaded.ndim not in (2, 3):
        raise ValueError(f"from_matrices: shape {loaded.shape} must be [n, n] or [period, n, n]")
    stack = list(loaded if loaded.ndim == 3 else loaded[None])
    n = loaded.shape[-1]
    name = f"from_matrices({n}, period={len(stack)})"
    return Topology(name, n, rounds_from_matrices(stack), row_labels=tuple(labels))
