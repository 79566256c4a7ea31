"""Checks that gossip on a graph brings all nodes to their mean."""

import functools

import numpy as np

from jaxdec.topology import iteration
from jaxdec.topology.blocks import column_error, edges, is_row_stochastic_only
from jaxdec.topology.core import GIVEN_TOLERANCE, MAX_DENSE_NODES, Topology, connects
from jaxdec.topology.spectrum import DENSE


@functools.lru_cache(maxsize=16)
def check(topology: Topology) -> None:
    """Raises ValueError if the graph is unbalanced or disconnected, or its nodes never agree.

    A graph without any link passes, because nobody expects it to mix.
    """
    if not any(topology.rounds) or topology.n > MAX_DENSE_NODES:
        return
    check_columns("gossip", topology)
    check_connected(topology)
    if topology.n > DENSE or _has_self_weights(topology):
        return
    if iteration.radii(topology)(lambda W: W) > 1 - GIVEN_TOLERANCE:
        raise ValueError(
            f"{topology.name} never reaches consensus, because gossip does not shrink some "
            "differences between nodes; put positive weights on the diagonal, as (W + I) / 2 does"
        )


def _has_self_weights(topology: Topology) -> bool:
    """Returns whether every node always keeps a share, with which a connected graph mixes."""
    rounds = (edges(topology, phase) for phase in topology.distinct_phases)
    return all(
        np.sum((x.receiver == x.source) & (x.weight > GIVEN_TOLERANCE)) == topology.n
        for x in rounds
    )


def check_connected(topology: Topology) -> None:
    """Raises ValueError unless every node can reach every other."""
    if topology.means:
        return
    rounds = [edges(topology, phase) for phase in topology.distinct_phases]
    receivers, sources, _ = map(np.concatenate, zip(*rounds, strict=True))
    if not connects(topology.n, receivers, sources):
        raise ValueError(
            f"{topology.name} is not connected over its period: some nodes cannot reach "
            "others; add edges, or use ring or one_peer_exponential"
        )


def check_columns(algorithm: str, topology: Topology) -> None:
    """Raises ValueError unless the columns of each mixing matrix sum to one."""
    if is_row_stochastic_only(topology):
        raise ValueError(
            f"{topology.name} is not doubly stochastic (a column sum is off by "
            f"{column_error(topology):.2g}), so {algorithm} would not preserve the mean model; "
            "use the Metropolis weights of from_networkx, or keep one-way links with push-sum, by "
            "passing topology.column_stochastic(W / W.sum(0))"
        )
