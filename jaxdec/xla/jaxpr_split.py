"""A traced per-node function, cut in two: what a node computes alone, and what is left for all."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend import core
from jax.interpreters import partial_eval

from jaxdec.xla.jaxprs import bytes_of, inner_of, inputs_of, work_of

# Capacities for scipy, in int32: what no cut goes through, and the bytes that are one.
UNCUT = 2**29
UNIT = 1024


class Halves(NamedTuple):
    """Two functions that follow one another.

    Attributes:
      alone: (a node's index, once for each time that it is asked for; some arguments) → values.
      indices: how often it is asked for.
      takes: of all arguments, whether `alone` takes them.
      together: (values, all arguments) → results.
    """

    alone: core.ClosedJaxpr
    indices: int
    takes: list[bool]
    together: core.ClosedJaxpr


def cut(closed: core.ClosedJaxpr, differs: Sequence[bool]) -> Halves:
    """Cut a function where the least is handed over.

    Matrix products and convolutions are done alone, unless they wait for neighbours. Other
    arithmetic is on the side where less is handed over: an optimizer's step is with the rest, and
    takes a gradient. What is the same on all nodes is computed on both sides.

    Args:
      closed: the function, of one node's arguments.
      differs: whether an argument does, by node.
    """
    jaxpr = closed.jaxpr
    own = {v for v, is_own in zip(jaxpr.invars, differs, strict=True) if is_own}
    waits = set[Any]()
    indices, local, shared, rest = [], [], [], []
    for each in jaxpr.eqns:
        if each.primitive.name == "axis_index":
            indices += each.outvars
            own.update(each.outvars)
            rest.append(each)
        elif _speaks(each) or not waits.isdisjoint(inputs_of(each)):
            waits.update(each.outvars)
            rest.append(each)
        elif own.isdisjoint(inputs_of(each)):
            shared.append(each)
        else:
            own.update(each.outvars)
            local.append(each)
    results = {v for v in jaxpr.outvars if not isinstance(v, core.Literal)}
    alone = _before_least_cut(local, results.union(*map(inputs_of, rest)))
    chosen = set(map(id, alone))
    rest = [each for each in jaxpr.eqns if id(each) not in chosen]
    needed = results.union(*map(inputs_of, rest))
    values = [v for each in alone for v in each.outvars if v in needed]
    chosen.update(map(id, shared))
    first, takes = _part(closed, chosen, jaxpr.invars, values, indices)
    second, _ = _part(closed, set(map(id, rest)), jaxpr.invars, jaxpr.outvars, values, keep=True)
    return Halves(first, len(indices), takes, second)


def _speaks(equation: core.JaxprEqn) -> bool:
    """Whether it names an axis of nodes, as a loop's body may, or has another effect."""
    axes = equation.params.get("axis_name", equation.params.get("axes"))
    if equation.effects or any(
        isinstance(axis, str) for axis in (axes if isinstance(axes, tuple) else (axes,))
    ):
        return True
    return any(map(_speaks, inner_of(equation)))


def _part(
    whole: core.ClosedJaxpr,
    chosen: set[int],
    given: Sequence[Any],
    made: Sequence[Any],
    before: Sequence[Any],
    *,
    keep: bool = False,
) -> tuple[core.ClosedJaxpr, list[bool]]:
    """The function (before, given) → made of some equations; and which of the given it takes.

    Without equations that it does not need, and unless it is to keep them, arguments.
    """
    jaxpr = whole.jaxpr.replace(
        eqns=[each for each in whole.jaxpr.eqns if id(each) in chosen],
        invars=[*before, *given],
        outvars=list(made),
        debug_info=whole.jaxpr.debug_info.with_unknown_names(),
    )
    kept = [True] * len(before) + [keep] * len(given)
    jaxpr, takes = partial_eval.dce_jaxpr(jaxpr, [True] * len(made), instantiate=kept)
    return core.ClosedJaxpr(jaxpr, whole.consts), takes[len(before) :]


def _before_least_cut(equations: Sequence[core.JaxprEqn], needed: set[Any]) -> list[core.JaxprEqn]:
    """Of equations, the products and all on their side of the least cut.

    Values are the edges that are cut, between the products and what is needed elsewhere.
    """
    from scipy.sparse import csgraph, csr_array  # takes a while, and small functions need no cut

    source, sink = 0, 1
    makers = {v: i for i, each in enumerate(equations, 2) for v in each.outvars}
    places = {v: i for i, v in enumerate(makers, 2 + len(equations))}
    # Of values of one size, the transposed one: the other side would read across rows.
    edges = {
        (makers[v], i): 2 * (bytes_of([v]) // UNIT + 1)
        - (equations[makers[v] - 2].primitive.name == "transpose")
        for v, i in places.items()
    }
    edges |= {(places[v], sink): UNCUT for v in needed if v in places}
    for i, each in enumerate(equations, 2):
        if work_of(each):
            edges[source, i] = UNCUT
        for v in inputs_of(each):
            if v in makers:
                edges[places[v], i] = edges[i, makers[v]] = UNCUT
    capacities = np.fromiter(edges.values(), np.int32, len(edges))
    size = 2 + len(equations) + len(places)
    graph = csr_array((capacities, np.array([*edges]).reshape(-1, 2).T), shape=(size, size))
    left = graph - csgraph.maximum_flow(graph, source, sink).flow
    left.eliminate_zeros()
    reached = csgraph.breadth_first_order(left, source, return_predecessors=False)
    return [equations[i - 2] for i in sorted(reached) if 2 <= i < 2 + len(equations)]
