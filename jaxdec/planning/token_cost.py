"""How many more tokens than an exact all-reduce a method needs for the same loss."""

import numpy as np
from ml_collections import ConfigDict

from jaxdec import algorithms
from jaxdec.config import factories, variants
from jaxdec.topology import Topology, spectrum

# By the number of nodes, the tokens of one-peer gossip as a multiple of all-reduce's.
# experiments/token_cost measures them. Those of 64 nodes come from a shorter run.
MEASURED = {1: 1.0, 4: 1.16, 16: 1.685, 64: 2.86}  # With a tuned learning rate, except on 64.
GOSSIP_IN_FEW_BITS = 1.01  # A further factor.
SCALED = {1: 1.0, 4: 1.044, 16: 1.337, 64: 2.09}  # With `scale_to_nodes`, in int2.
WITH_MOMENTUM = {1: 1.0, 4: 1.035, 16: 1.244, 64: 1.93}  # With `gossip_momentum` too.
ALL_REDUCE_IN_INT4 = 1.04  # On another GPT than `DELAYED`, so the two cannot be compared.
DELAYED = {1: 1.0, 4: 1.011, 16: 1.0, 64: 1.02}  # The delayed all-reduce in int4.
# These costs are applied to no graph on which a step leaves more of the consensus distance.
MAX_LEFT = 0.85


def interpolated_cost(nodes: int, costs: dict[int, float] = MEASURED) -> float:
    """Returns the cost in tokens, interpolated in log(nodes), and constant beyond the last one."""
    return float(np.interp(np.log(nodes), np.log(list(costs)), list(costs.values())))


def cost_of_config(config: ConfigDict, graph: Topology) -> float | None:
    """Returns a config's cost, or None if it mixes much less than the measured methods."""
    if config.algorithm.name == "allreduce" and config.algorithm.delayed:
        return interpolated_cost(graph.n, DELAYED)
    if config.algorithm.name == "allreduce":
        return ALL_REDUCE_IN_INT4 if config.wire_dtype == "int4" else 1.0
    compresses = config.algorithm.name in algorithms.having(compresses=True)
    messages = [graph.messages(t) for t in range(graph.period)]
    pauses = config.local_steps or not all(messages) or np.mean(messages) <= graph.n / 2
    if compresses or pauses or _left(graph, 2 * graph.n.bit_length()) > MAX_LEFT:
        return None
    if config.algorithm.scale_to_nodes and variants.suits_scaling(config):
        return interpolated_cost(graph.n, WITH_MOMENTUM if config.gossip_momentum else SCALED)
    return interpolated_cost(graph.n) * (
        GOSSIP_IN_FEW_BITS if factories.has_references(config) else 1
    )


def _left(graph: Topology, steps: int) -> float:
    """Returns the share of the consensus distance that each of the first `steps` leaves.

    Only a few count, so that a rare global average cannot make up for slow mixing.
    """
    graph = graph.outer or graph
    rounds = tuple(graph.rounds[t % graph.period] for t in range(steps))
    first = Topology(graph.name, graph.n, rounds, column_stochastic=graph.column_stochastic)
    return spectrum.norm(first) ** (1 / steps)
