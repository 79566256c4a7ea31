"""Says whether a config's algorithm is stable on a graph, and finds a graph on which it is."""

from collections.abc import Callable, Iterator
from typing import Any

from ml_collections import ConfigDict

from jaxdec import algorithms, analysis, errors
from jaxdec import topology as topologies
from jaxdec.algorithms import linear
from jaxdec.config import random_graphs
from jaxdec.config.defaults import USUAL_GRAPH
from jaxdec.distributed import engine_table
from jaxdec.topology import Topology, consensus, iteration, pairs

Fields = dict[str, Any]  # The fields of `config.topology`.

_OF_ANY_GRAPH = ("lazy", "mean_every", "drop_probability")
# Differences between nodes may not grow by this factor in the second half of so many random rounds.
# On a graph that mixes slowly, those of a stable method can double.
_MOST_GROWTH, _ROUNDS = 4, 400


def for_elastic_run(config: ConfigDict, fields: Fields) -> tuple[Fields, str | None]:
    """Replaces a graph that does not exist, or is unstable, for an elastic run's number of nodes.

    The config keeps its own graph, so the run returns to it when its hosts do.

    Returns:
      The fields of the graph to use, and why it replaces the one of `fields`, if it does.

    Raises:
      ValueError: The graph does not have one of the options.
    """
    name = fields["name"]
    has_any_size = name in topologies.NAMES and not topologies.file_field(name)
    has_any_size &= name != "isolated"  # No number of nodes would connect it.
    if not (config.elastic and has_any_size and config.nodes > 1):
        return fields, None
    given = {field: x for field, x in fields.items() if x is not None and field != "name"}
    shared = {field: given.pop(field) for field in _OF_ANY_GRAPH if field in given}
    for field in given.keys() & {"seed", "period"} if "drop_probability" in shared else ():
        shared[field] = given.pop(field)
    errors.lookup("topology", topologies.NAMES, name, given, given=1)
    if (problem := obstacle(config, fields)) is not None:
        for substitute in _substitutes(config):
            if obstacle(config, shared | substitute) is None:
                return shared | substitute, problem.partition(";")[0]
    return fields, None


def _substitutes(config: ConfigDict) -> Iterator[Fields]:
    """Yields graphs for any number of nodes. Those that mix faster come first."""
    local = config.topology.local or 1
    for name in ("base_k", "symmetric_exponential", "complete_bipartite", "complete"):
        if local > 1 and config.nodes % local == 0:
            yield {"name": "hierarchical", "outer": name, "local": local}
        else:
            yield {"name": name}


def for_unnamed(config: ConfigDict) -> Iterator[Fields]:
    """Yields the graphs to try after the usual one. Those that send less come first."""
    if engine_table.row(config.engine).has_workers:
        yield from ({"name": "odd_hops"}, {"name": "complete_bipartite"})
        return
    yield {"name": USUAL_GRAPH, "symmetric": True, "lazy": True}
    yield {"name": "base_k", "lazy": True}
    yield {"name": "symmetric_exponential"}
    yield {"name": "symmetric_exponential", "lazy": True}
    yield from ({"name": "binary_tree"}, {"name": "complete"})


def obstacle(config: ConfigDict, fields: Fields) -> str | None:
    """Explains why the config cannot run on a graph, or returns None if it can."""
    engine = engine_table.row(config.engine)
    mixing = config.algorithm if config.local_steps is None else config.outer
    try:
        graph = topologies.by_name(n=config.nodes, **fields)
        if engine.has_workers:
            pairs.pairs(graph)
        if config.clock.enabled and config.clock.method == "wait_free" and graph.period > 1:
            return f"wait-free workers need a static graph, but {graph.name} changes"
        is_known = mixing.name in algorithms.NAMES | algorithms.outer.NAMES
        if not (is_known and engine.is_synchronous):
            return None
        if config.local_steps is not None:
            return outer_instability(mixing, graph)
        nesterov = bool(mixing.nesterov)
        return analysis.instability(mixing.name, graph, mixing.momentum, mixing.mu, nesterov)
    except ValueError as error:
        return str(error)


def graph_problem(topology: Topology) -> str | None:
    """Explains why gossip does not bring the nodes to their mean, or returns None if it does."""
    try:
        consensus.check(topology)
    except ValueError as error:
        random_graphs.check_links(topology)  # Dead links are refused as the likelier cause.
        return str(error)
    return None


def outer_instability(outer: ConfigDict, topology: Topology) -> str | None:
    """Explains why the optimizer `outer` is unstable on a topology, or returns None if stable.

    `outer` is the optimizer that combines the nodes' models after their local steps.
    """
    try:
        analysis.check_outer(outer.name, topology, outer.learning_rate, outer.momentum)
    except ValueError as error:
        return str(error)
    return None


def instability(algorithm: ConfigDict, topology: Topology) -> str | None:
    """Explains why an algorithm is unstable on a topology, or returns None if it is stable."""
    try:
        analysis.check(
            algorithm.name,
            topology,
            algorithm.momentum,
            mu=algorithm.mu,
            nesterov=bool(algorithm.nesterov),
        )
    except ValueError as error:
        return str(error)
    return None


def redrawn_instability(
    fields: ConfigDict, topology: Topology, draw: Callable[[int], Any]
) -> str | None:
    """Like `instability`, for the mixing matrices `draw(t)` with the means of `topology`."""
    row = algorithms.TABLE.get(fields.name)
    if topology.column_stochastic or (row and row.zero_gradient is linear.gossip_only):
        return None
    if (step := analysis.transition(fields.name, fields.to_dict())) is None:
        return None
    matrices = (None if topology.is_mean(t) else draw(t) for t in range(_ROUNDS))
    if iteration.late_growth(matrices, topology, step) <= _MOST_GROWTH:
        return None
    return (
        f"{fields.name} is unstable on the random graphs of topology.redraw='step', where the "
        "differences between nodes grow; use a lower momentum, topology.lazy=True or another graph"
    )
