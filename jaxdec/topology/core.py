"""The `Topology` class, and the decomposition of mixing matrices into `ppermute` calls."""

import collections
import dataclasses
import functools
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdec import limits
from jaxdec.xla.calls.watched_step import WatchedStep

TOLERANCE = 1e-9
# The tolerance for user-supplied weights, which may have been rounded to float32.
GIVEN_TOLERANCE = 1e-6
# Larger graphs would take many minutes or many gigabytes to build or to compile.
MAX_DENSE_NODES = 2**14  # For graphs that are built or analysed with an [n, n] table.
MAX_NEIGHBOURS = 2**11  # Per node, in a round that is not a global average.
MAX_MESSAGES = 2**20  # Per matrix that is split into exchanges.


class Exchange(NamedTuple):
    """A set of simultaneous messages in which each node sends and receives at most once.

    Attributes:
      source: For each node i, the node from which it receives, or i itself if it receives nothing.
      weight: The mixing weight of the received value, either one number or one per node.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology import Exchange
      >>> swap = Exchange(source=(1, 0), weight=0.25)
      >>> jaxdec.topology.Topology("pair", 2, rounds=((swap,),)).matrix(0).tolist()
      [[0.75, 0.25], [0.25, 0.75]]
    """

    source: tuple[int, ...]
    weight: float | tuple[float, ...]


Round = tuple[Exchange, ...]


@dataclasses.dataclass(frozen=True)
class Topology:
    """A repeating sequence of mixing matrices W_0, W_1, …, stored as the messages that nodes send.

    At step t, node i replaces its model x_i by Σ_j W_t[i, j] x_j. Each matrix is stored as a
    "round", which is a tuple of `Exchange` objects. An `Exchange` is one `ppermute`, in which each
    node sends to at most one other. The self-weight W_t[i, i] is one minus the weights of the
    models that node i receives. A `phase` is a step number, and selects matrix `phase % period`.

    Args:
      name: A name for logs and plots, usually the constructor with its arguments.
      n: The number of nodes.
      rounds: For each step of a period, a tuple of `Exchange`.
      outer: The topology between hosts, if this topology is hierarchical.
      local: The number of nodes per host, so that n = outer.n · local.
      means: The steps of a period whose round is a global average, which runs as one `psum`.
      mean_every: The number of steps between the global averages added by `with_mean`, if any.
      column_stochastic: Whether each self-weight makes its column sum to one, instead of its row.
        Such a topology needs push-sum, or `Gossip.push`.
      labels: The name of each node, if the nodes have names. Equality does not depend on them.
      dead_links: The number of links that `drop_links` has removed from every round. Equality does
        not depend on it either.
      row_labels: The labels of the table that the matrices came from. They name no node, and only
        let a run warn if its data have another order.

    Raises:
      ValueError: If there are no nodes or rounds, an exchange is invalid, a self-weight would be
        negative, or a round in `means` is not a global average.

    Examples:
      >>> import jaxdec
      >>> topology = jaxdec.topology.one_peer_exponential(4)
      >>> topology.period, topology.rounds[1]
      (2, (Exchange(source=(2, 3, 0, 1), weight=0.5),))
      >>> topology.matrix(0)
      array([[0.5, 0. , 0. , 0.5],
             [0.5, 0.5, 0. , 0. ],
             [0. , 0.5, 0.5, 0. ],
             [0. , 0. , 0.5, 0.5]])
    """

    name: str
    n: int
    rounds: tuple[Round, ...]
    outer: "Topology | None" = None
    local: int = 1
    means: frozenset[int] = frozenset()
    mean_every: int | None = None
    column_stochastic: bool = False
    labels: tuple[Hashable, ...] | None = dataclasses.field(default=None, compare=False, repr=False)
    dead_links: int = dataclasses.field(default=0, compare=False, repr=False)
    row_labels: tuple[Hashable, ...] = dataclasses.field(default=(), compare=False, repr=False)

    def __post_init__(self) -> None:
        check_nodes(self.name, self.n)
        # Drop exchanges in which no node receives anything.
        nobody = tuple(range(self.n))
        # A long period repeats a few objects, which are converted and checked once each.
        given = tuple(self.rounds)
        distinct = {id(each): each for each in given}
        kept = {
            key: tuple(Exchange(*exchange) for exchange in each if tuple(exchange[0]) != nobody)
            for key, each in distinct.items()
        }
        object.__setattr__(self, "rounds", tuple(kept[id(each)] for each in given))
        if self.n < 1:
            raise ValueError(f"topology {self.name}: n={self.n} must be at least 1")
        if self.labels is not None and not len(self.labels) == len(set(self.labels)) == self.n:
            raise ValueError(f"topology {self.name}: labels must hold {self.n} distinct names")
        if not self.rounds:
            raise ValueError(
                f"topology {self.name}: it has no mixing matrices; period (the number of matrices) "
                "must be at least 1"
            )
        for phase in self._without_repeats(range(self.period)):
            _check_round(
                self.rounds[phase],
                self.n,
                self.column_stochastic,
                where=f"topology {self.name}, matrix {phase}",
            )
        for phase in self._without_repeats(self.means):
            matrix = self.matrix(phase)
            if max(matrix.max() - 1 / self.n, 1 / self.n - matrix.min()) > TOLERANCE:
                raise ValueError(
                    f"topology {self.name}: matrix {phase} is marked as a global average, but "
                    f"its weights are not 1/n; remove {phase} from Topology(means=...)"
                )

    def _without_repeats(self, phases: Iterable[int]) -> Iterable[int]:
        """Returns the first of `phases` for each object in `rounds`."""
        first: dict[int, int] = {}
        return [t for t in phases if first.setdefault(id(self.rounds[t % self.period]), t) == t]

    @property
    def period(self) -> int:
        """The number of steps after which the mixing matrices repeat."""
        return len(self.rounds)

    def _index(self, step: int, *, reads_matrix: bool = True) -> int:
        if isinstance(step, WatchedStep):
            return step.round_of(self, reads_matrix=reads_matrix)
        return step % self.period

    def matrix(self, step: int) -> np.ndarray:
        """Returns the float64 [n, n] mixing matrix of a step. Row i holds node i's weights."""
        receiver = np.arange(self.n)
        matrix = np.zeros((self.n, self.n))
        for exchange in self.rounds[self._index(step)]:
            source = np.asarray(exchange.source)
            weight = np.broadcast_to(np.asarray(exchange.weight, np.float64), self.n)
            matrix[receiver, source] += np.where(source == receiver, 0.0, weight)
        matrix[receiver, receiver] += 1.0 - matrix.sum(axis=0 if self.column_stochastic else 1)
        return matrix

    def period_matrix(self) -> np.ndarray:
        """Returns the product W_{period-1} … W_1 W_0 as a float64 [n, n] matrix."""
        return functools.reduce(
            lambda product, phase: self.matrix(phase) @ product, range(self.period), np.eye(self.n)
        )

    def is_mean(self, phase: int) -> bool:
        """Returns whether `means` lists the mixing matrix of step `phase` as a global average."""
        return self._index(phase, reads_matrix=False) in self.means

    def messages(self, phase: int) -> int:
        """Returns the total number of messages that nodes send in step `phase`."""
        exchanges, nodes = self.rounds[self._index(phase)], np.arange(self.n)
        return sum(int(np.count_nonzero(nodes != exchange.source)) for exchange in exchanges)

    def phase(self, step: int) -> int:
        """Returns the earliest step that uses the same mixing matrix as `step`.

        Steps that use the same mixing matrix can share one compiled training function.

        Examples:
          >>> import jaxdec
          >>> topology = jaxdec.topology.with_mean(jaxdec.topology.ring(4), every=3)
          >>> [topology.phase(step) for step in range(7)]
          [0, 0, 2, 0, 0, 2, 0]
        """
        return self._first_phases[self._index(step)]

    @property
    def distinct_phases(self) -> tuple[int, ...]:
        """For each distinct mixing matrix of the topology, the first step that uses it.

        A run compiles one training step for each of these matrices.
        """
        return tuple(sorted(set(self._first_phases)))

    @functools.cached_property
    def _first_phases(self) -> tuple[int, ...]:
        # The averaging steps of `with_mean` are distinct, because SlowMo does extra work in them.
        every = self.mean_every
        first: dict[tuple[Round, bool, bool], int] = {}
        return tuple(
            first.setdefault(
                (
                    exchanges,
                    self.is_mean(phase),
                    every is not None and (phase + 1) % every == 0,
                ),
                phase,
            )
            for phase, exchanges in enumerate(self.rounds)
        )


def _check_round(exchanges: Round, n: int, by_sender: bool, where: str) -> None:
    receiver = np.arange(n)
    total = np.zeros(n)
    for source_, weight_ in exchanges:
        source, weight = np.asarray(source_), np.asarray(weight_, np.float64)
        if source.shape != (n,) or source.min() < 0 or source.max() >= n:
            raise ValueError(
                f"{where}: source={source_} must hold {n} node indices in [0, {n}); entry i is "
                "the node from which node i receives"
            )
        if weight.shape not in ((), (n,)) or not np.all(np.isfinite(weight) & (weight >= 0)):
            raise ValueError(
                f"{where}: weight={weight_} must be one number or {n} numbers, all ≥ 0"
            )
        senders = source[source != receiver]
        if np.bincount(senders).max() > 1:
            raise ValueError(
                f"{where}: source={source_} makes a node send twice in one Exchange, which is a "
                "single ppermute; move the second message to another Exchange"
            )
        sent = np.where(source == receiver, 0.0, weight)
        total += np.bincount(source, sent, n) if by_sender else sent
    if np.any(total > 1 + TOLERANCE):
        raise ValueError(
            f"{where}: the neighbour weights of node {total.argmax()} sum to {total.max()}; "
            "they must sum to at most one"
        )


def offsets_round(n: int, offsets: Iterable[int], weight: float) -> Round:
    """Returns a gossip step in which node i receives from node (i − o) mod n for each offset o.

    Every received model has the mixing weight `weight`.
    """
    nodes = tuple(range(n))  # Slices share its integer objects, which saves time and memory.
    return tuple(Exchange(nodes[-o % n :] + nodes[: -o % n], weight) for o in offsets)


def check_nodes(name: str, n: int) -> None:
    """Raises ValueError if the topology `name` has more nodes than any graph may have."""
    limits.NODES.check(f"topology {name}: n", n, "use fewer nodes")


def check_random(name: str, period: int, messages: int) -> None:
    """Raises ValueError unless `period` random rounds of `messages` each can be stored."""
    limits.RANDOM_ROUNDS.check(f"topology {name}: period", period)
    if period * messages > limits.RANDOM_MESSAGES.most:
        subject = f"topology {name}, with {period=} and {messages:,} messages per round,"
        raise limits.RANDOM_MESSAGES.error(subject, "use a shorter period or a smaller graph")


def check_dense(name: str, n: int) -> None:
    """Raises ValueError if the topology `name`, which may need an [n, n] table, is too large."""
    if n > MAX_DENSE_NODES:
        raise ValueError(
            f"topology {name}: n={n} exceeds the limit of {MAX_DENSE_NODES} nodes for this graph; "
            "use fewer nodes, one_peer_exponential or ring"
        )


def check_neighbours(name: str, count: int) -> None:
    """Raises ValueError if a round would need too many `ppermute` calls, one per neighbour."""
    if count > MAX_NEIGHBOURS:
        raise ValueError(
            f"a node of {name} has {count} neighbours, above the limit of {MAX_NEIGHBOURS}; use a "
            "sparser graph, or the topology complete, which runs as one all-reduce"
        )


def check_sparse(edges: Any) -> None:
    """Checks the size of a dense or sparse Boolean adjacency matrix."""
    degree = int(max(edges.sum(axis=0).max(), edges.sum(axis=1).max()))
    _check_messages(edges.shape[0], degree, int(edges.sum()))


def _check_messages(n: int, degree: int, messages: int) -> None:
    check_neighbours("this topology", degree)
    if messages > MAX_MESSAGES:
        raise ValueError(
            f"this topology of {n} nodes sends {messages} messages per round, above the limit of "
            f"{MAX_MESSAGES}; use a sparser graph, or the topology complete, which runs as one "
            "all-reduce"
        )


def pairs_round(n: int, pairs: Iterable[tuple[int, int]], weight: float = 0.5) -> Round:
    """Returns a gossip step in which the nodes of each pair average, and all others are idle.

    `weight` is the mixing weight that a node gives to its partner.
    """
    source = list(range(n))
    for i, j in pairs:
        source[i], source[j] = j, i
    return (Exchange(tuple(source), weight),)


def undirected_round(n: int, weights: Mapping[tuple[int, int], float]) -> Round:
    """Returns a gossip step in which the two nodes of each edge give each other its weight."""
    both = {**weights, **{(j, i): weight for (i, j), weight in weights.items()}}
    return _exchanges(n, dict(sorted(both.items())))


def metropolis_round(n: int, edges: Iterable[Sequence[int]]) -> Round:
    """Returns a gossip step with Metropolis weights. An edge may be listed more than once."""
    distinct = {(min(edge), max(edge)) for edge in edges}
    degree = collections.Counter(node for edge in distinct for node in edge)
    return undirected_round(n, {(i, j): 1 / (1 + max(degree[i], degree[j])) for i, j in distinct})


def most_exchanges(topology: Topology) -> int:
    """Returns the largest number of exchanges in a round that is not a global average."""
    rounds = enumerate(topology.rounds)
    return max((len(each) for phase, each in rounds if not topology.is_mean(phase)), default=0)


def by_columns(name: str, matrices: Iterable[np.ndarray], **fields: Any) -> Topology:
    """Builds a topology with further `fields` from mixing matrices whose columns sum to one.

    The topology is marked as `column_stochastic` unless the rows also sum to one.
    """
    rounds, is_balanced = [], True
    for matrix in matrices:
        rounds.append(exchanges_of(matrix))
        is_balanced &= np.allclose(matrix.sum(axis=1), 1, rtol=0, atol=1e-12)
    return Topology(name, len(matrix), tuple(rounds), column_stochastic=not is_balanced, **fields)


def metropolis(adjacency: np.ndarray) -> np.ndarray:
    """Returns the Metropolis weights A[i, j] / (1 + max(degree_i, degree_j)) for a symmetric A."""
    check_sparse(adjacency != 0)
    return mixing_weights(adjacency, directed=False).toarray()


def mixing_weights(adjacency: Any, *, directed: bool) -> Any:
    """Returns the sparse mixing matrix for a dense or sparse [receiver, sender] adjacency matrix.

    An undirected graph gets Metropolis weights. In a directed one, each node divides a weight of
    one among itself and its successors. The graph must have no self-loops.
    """
    from scipy import sparse

    if directed:
        shares = adjacency + sparse.eye_array(adjacency.shape[0])
        weights = sparse.coo_array(shares)
        weights.data = weights.data / shares.sum(axis=0)[weights.col]
        return weights.tocsr()
    weights, degree = sparse.coo_array(adjacency), adjacency.sum(axis=1)
    weights.data = weights.data / (1 + np.maximum(degree[weights.row], degree[weights.col]))
    return weights + sparse.diags_array(1 - weights.sum(axis=1))


def is_connected(adjacency: np.ndarray) -> bool:
    """Tests whether a directed graph is strongly connected.

    Args:
      adjacency: An [n, n] matrix whose nonzero entries are the edges.

    Returns:
      Whether every node can reach every other node.

    Examples:
      >>> import numpy as np
      >>> from jaxdec.topology import is_connected
      >>> is_connected(np.ones((2, 2))), is_connected(np.eye(2))
      (True, False)
    """
    return connects(len(adjacency), *np.nonzero(adjacency))


def connects(n: int, heads: np.ndarray, tails: np.ndarray) -> bool:
    """Returns whether the edges from `tails` to `heads` lead from each of n nodes to all others."""
    return _reaches_all(n, heads, tails) and _reaches_all(n, tails, heads)


def _reaches_all(n: int, heads: np.ndarray, tails: np.ndarray) -> bool:
    """Returns whether a search from node 0 reaches every node. It follows each edge once."""
    # Every run calls this, and importing scipy.sparse.csgraph would slow its start.
    successors = np.split(heads[np.argsort(tails)], np.bincount(tails, minlength=n).cumsum())
    reached, waiting = {0}, [0]
    while waiting:
        new = set(successors[waiting.pop()].tolist()) - reached
        reached |= new
        waiting += new
    return len(reached) == n


def rounds_from_matrices(matrices: Sequence[np.ndarray]) -> tuple[Round, ...]:
    """Validates mixing matrices and decomposes each into the fewest possible exchanges.

    An exchange is a set of simultaneous messages in which each node sends and receives at most
    once.
    """
    if not len(matrices):
        raise ValueError("matrices is empty; give at least one [n, n] matrix")
    n = len(matrices[0])
    rounds = []
    for phase, matrix_ in enumerate(matrices):
        matrix = np.asarray(matrix_, np.float64)
        if matrix.shape != (n, n):
            raise ValueError(f"matrix {phase} has shape {matrix.shape}; expected ({n}, {n})")
        if len(invalid := matrix[~np.isfinite(matrix) | (matrix < -GIVEN_TOLERANCE)]):
            raise ValueError(
                f"matrix {phase} has a negative or non-finite weight {invalid.min()}; "
                "use mixing weights from 0 to 1"
            )
        sums = matrix.sum(axis=1)
        row = np.abs(sums - 1).argmax()
        off = abs(sums[row] - 1)
        if off > GIVEN_TOLERANCE and off > _row_sum_tolerance(matrix):
            raise ValueError(
                f"matrix {phase} is not stochastic: row {row} sums to {sums[row]}, not 1; "
                "make rows and columns sum to one, as the Metropolis weights of from_networkx do, "
                "or for push-sum pass topology.column_stochastic(W / W.sum(0))"
            )
        rounds.append(exchanges_of(_remove_rounding_errors(matrix)))
    return tuple(rounds)


def _row_sum_tolerance(matrix: np.ndarray) -> float:
    """Returns the tolerance for checking that the rows of a mixing matrix sum to one.

    If the weights appear to be rounded to between 2 and 7 decimal places, this is the largest error
    that the rounding could cause in a row sum. Otherwise it is 0.
    """
    for digits in range(1, 8):
        if np.allclose(matrix, np.round(matrix, digits), rtol=1e-7, atol=0):  # float32 precision
            most = int(np.count_nonzero(matrix, axis=1).max())
            return most * 0.5 * 10.0**-digits if digits > 1 else 0.0
    return 0.0


def _remove_rounding_errors(matrix: np.ndarray) -> np.ndarray:
    """Removes rounding errors from a mixing matrix.

    Negative weights become zero. If a row's off-diagonal weights sum to more than one, they are
    scaled to sum to one.
    """
    matrix = np.maximum(matrix, 0)
    off = ~np.eye(len(matrix), dtype=bool)
    excess = np.maximum(matrix.sum(axis=1, where=off), 1)
    return np.where(off, matrix / excess[:, None], matrix)


def exchanges_of(matrix: np.ndarray) -> Round:
    """Splits the messages that a mixing matrix requires into sets that each fit one `ppermute`."""
    support = (np.abs(matrix) > 1e-15) & ~np.eye(len(matrix), dtype=bool)
    check_sparse(support)  # Before the messages become Python objects.
    messages = ((i, j) for i, j in np.argwhere(support).tolist())
    return _exchanges(len(matrix), dict(zip(messages, map(float, matrix[support]), strict=True)))


def _exchanges(n: int, messages: Mapping[tuple[int, int], float]) -> Round:
    """Splits messages, which map (receiver, sender) to a weight, into the fewest exchanges.

    The method is bipartite edge colouring, with König's alternating paths. Its result depends on
    the order of the messages.
    """
    ends = zip(*messages, strict=True)
    degree = max((int(np.bincount(nodes).max()) for nodes in ends), default=0)
    _check_messages(n, degree, len(messages))
    receives_from = [[-1] * degree for _ in range(n)]  # [receiver][colour]
    sends_to = [[-1] * degree for _ in range(n)]  # [sender][colour]
    for i, j in messages:
        free, wanted = sends_to[j].index(-1), receives_from[i].index(-1)
        # Swap the two colours along the alternating path that starts at i with colour `free`. The
        # path cannot reach j, which has no edge of that colour.
        path, node, colour, at_receiver = [], i, free, True
        while (partner := (receives_from if at_receiver else sends_to)[node][colour]) != -1:
            path.append((node, partner, colour) if at_receiver else (partner, node, colour))
            node, at_receiver = partner, not at_receiver
            colour = wanted if colour == free else free
        for receiver, sender, colour in path:
            receives_from[receiver][colour] = sends_to[sender][colour] = -1
        for receiver, sender, colour in path:
            other = wanted if colour == free else free
            receives_from[receiver][other], sends_to[sender][other] = sender, receiver
        receives_from[i][free], sends_to[j][free] = j, i
    exchanges = []
    for colour in range(degree):
        source = tuple(j if (j := receives_from[i][colour]) != -1 else i for i in range(n))
        weights = tuple(messages[i, j] if i != j else 0.0 for i, j in enumerate(source))
        used = {weight for i, weight in enumerate(weights) if source[i] != i}
        exchanges.append(Exchange(source, used.pop() if len(used) == 1 else weights))
    return tuple(exchanges)
