"""Splits a per-node jaxpr into a local computation and a part that communicates."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend import core

from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxprs import axes_within, bytes_of, inputs_of, variables, walk, work_of

# Capacities in the flow graph must fit in int32. UNCUT marks an edge that must not be cut, and
# array sizes are counted in multiples of UNIT bytes.
UNCUT = 2**29
UNIT = 1024


class SplitFunction(NamedTuple):
    """A per-node function, split into a stage without communication and a stage with it.

    Attributes:
      alone: The local stage, which each node runs by itself to compute intermediate values. It
        takes one copy of the node's index per `axis_index` call, followed by the original
        arguments that it uses.
      indices: The number of `axis_index` calls in the original function.
      takes: For each original argument, whether the local stage uses it.
      together: The joint stage, which all nodes run together. It maps the intermediate values and
        all arguments to the results.
    """

    alone: core.ClosedJaxpr
    indices: int
    takes: list[bool]
    together: core.ClosedJaxpr


def split(
    closed: core.ClosedJaxpr, differs: Sequence[bool], *, late: bool = False
) -> SplitFunction:
    """Splits a per-node function into two stages, so that only the second communicates.

    Each node runs the first (local) stage by itself. All nodes then run the second (joint) stage
    together. The split minimizes the bytes that are passed between the stages.

    Matrix products and convolutions go to the local stage unless they depend on a collective. In a
    training step, the local stage typically computes the gradient, and the joint stage runs the
    optimizer and gossip. Values that are equal on all nodes are computed in both stages.

    Args:
      closed: The jaxpr of the per-node function.
      differs: For each argument, whether it differs between nodes.
      late: Whether the local stage takes all that it can, however many bytes it then passes on.
    """
    jaxpr = closed.jaxpr
    varying = {v for v, varies in zip(jaxpr.invars, differs, strict=True) if varies}
    waits = set[Any]()
    indices, local, shared, rest = [], [], [], []
    for each in jaxpr.eqns:
        stays = axes_within(each) or any(x.effects for x in walk([each]))
        if each.primitive.name == "axis_index":
            indices += each.outvars
            varying.update(each.outvars)
            rest.append(each)
        elif stays or not waits.isdisjoint(inputs_of(each)):
            waits.update(each.outvars)
            rest.append(each)
        elif varying.isdisjoint(inputs_of(each)):
            shared.append(each)
        else:
            varying.update(each.outvars)
            local.append(each)
    results = set(variables(jaxpr.outvars))
    alone = local if late else _before_min_cut(local, results.union(*map(inputs_of, rest)))
    chosen = set(map(id, alone))
    rest = [each for each in jaxpr.eqns if id(each) not in chosen]
    needed = results.union(*map(inputs_of, rest))
    values = [v for each in alone for v in each.outvars if v in needed]
    chosen.update(map(id, shared))
    first, takes = _sub_jaxpr(closed, chosen, jaxpr.invars, values, indices)
    second, _ = _sub_jaxpr(
        closed, set(map(id, rest)), jaxpr.invars, jaxpr.outvars, values, keep=True
    )
    return SplitFunction(first, len(indices), takes, second)


def _sub_jaxpr(
    whole: core.ClosedJaxpr,
    chosen: set[int],
    given: Sequence[Any],
    outputs: Sequence[Any],
    before: Sequence[Any],
    *,
    keep: bool = False,
) -> tuple[core.ClosedJaxpr, list[bool]]:
    """Builds a jaxpr from a subset of another jaxpr's equations, and removes dead code.

    Args:
      whole: The original jaxpr.
      chosen: The Python `id` of each equation to include.
      given: Input variables that are dropped if unused.
      outputs: The output variables.
      before: Input variables that precede `given` and are never dropped.
      keep: Whether to keep even the unused variables in `given`.

    Returns:
      The new jaxpr and, for each variable in `given`, whether it is still an input.
    """
    jaxpr = internals.replace_jaxpr(
        whole.jaxpr,
        eqns=[each for each in whole.jaxpr.eqns if id(each) in chosen],
        invars=[*before, *given],
        outvars=list(outputs),
    )
    kept = [True] * len(before) + [keep] * len(given)
    jaxpr, takes = internals.dce_jaxpr(jaxpr, instantiate=kept)
    return core.ClosedJaxpr(jaxpr, whole.consts), takes[len(before) :]


def _before_min_cut(equations: Sequence[core.JaxprEqn], needed: set[Any]) -> list[core.JaxprEqn]:
    """Splits `equations` into an earlier and a later part, and returns the earlier part.

    The split minimizes the bytes that the earlier part passes to the later part.

    The earlier part contains all matrix products and convolutions. The variables in `needed` must
    be available in the later part. The split is a minimum cut of the dataflow graph, in which the
    capacity of an edge is the size of its array.
    """
    from scipy.sparse import csgraph, csr_array  # Slow to import.

    source, sink = 0, 1
    producers = {v: i for i, each in enumerate(equations, 2) for v in each.outvars}
    vertices = {v: i for i, v in enumerate(producers, 2 + len(equations))}
    # Break ties by cutting after a transpose, so that the joint stage reads memory in order.
    edges = {
        (producers[v], i): 2 * (bytes_of([v]) // UNIT + 1)
        - (equations[producers[v] - 2].primitive.name == "transpose")
        for v, i in vertices.items()
    }
    edges |= {(vertices[v], sink): UNCUT for v in needed if v in vertices}
    for i, each in enumerate(equations, 2):
        if work_of(each):
            edges[source, i] = UNCUT
        for v in inputs_of(each):
            if v in producers:
                edges[vertices[v], i] = edges[i, producers[v]] = UNCUT
    capacities = np.fromiter(edges.values(), np.int32, len(edges))
    size = 2 + len(equations) + len(vertices)
    graph = csr_array((capacities, np.array([*edges]).reshape(-1, 2).T), shape=(size, size))
    residual = graph - csgraph.maximum_flow(graph, source, sink).flow
    residual.eliminate_zeros()
    reached = csgraph.breadth_first_order(residual, source, return_predecessors=False)
    return [equations[i - 2] for i in sorted(reached) if 2 <= i < 2 + len(equations)]
