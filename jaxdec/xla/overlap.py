"""Spread collectives that wait for each other over the arithmetic that waits for none of them.

A round over hosts is a chain: reduce-scatter, permute, all-gather. So is one in which a model
travels in parts. Each could start as soon as the one before it ended, and compilers let all of them
end before the forward pass begins, hidden by nothing. Here each is held until a share of the step's
arithmetic is done.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core
from jax.interpreters import partial_eval

from jaxdec.xla.jaxprs import bytes_of, inputs_of, work_of

SUMS = frozenset(("psum", "psum_invariant"))
COLLECTIVES = SUMS | {"all_gather", "all_to_all", "ppermute", "reduce_scatter"}
# Places looked at between two products.
CUTS = 6
# That an accelerator does while it moves a byte to or from its memory: 150 to 560 of today's.
FLOPS_A_BYTE = 250


def interleave_collectives(
    step: Callable[..., Any], edge: float | None = None, *, prepares_again: bool = True
) -> Callable[..., Any]:
    """The same function, its chained collectives held back by `lax.optimization_barrier`.

    Of a chain that no matrix product or convolution leads to, each collective is given a share of
    the work of what does not wait for the chain, and starts when those of the ones before it are
    done; to that work belongs that results are read and written in the end, as by an optimizer. No
    value changes, only the order. A loop is not cut.

    Args:
      step: of arrays, as one node runs it; its keywords are static.
      edge: the share of the first and of the last of three, where these take less time than their
        bytes; None: all shares are as the bytes. The work of the long one between them is cut in
        two: compilers would put off the gradients of all layers until it ends.
      prepares_again: whether what links need and takes no arithmetic, such as a cut or a cast, is
        done for each when it starts, and not held since the first.
    """

    @functools.wraps(step)
    def interleaved(*args: Any, **static: Any) -> Any:
        closed, shapes = jax.make_jaxpr(functools.partial(step, **static), return_shape=True)(*args)
        results = _evaluate(closed, jax.tree.leaves(args), edge, prepares_again)
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return interleaved


def after(value: jax.Array, x: jax.Array) -> jax.Array:
    """x, once a value is there, and NaN where that is: an order that no compiler drops.

    >>> after(jnp.array(0.0), jnp.arange(2.0)).tolist()
    [0.0, 1.0]
    """
    return jnp.where(jnp.isnan(value), jnp.nan, x)


class _Parts(NamedTuple):
    """The equations of a step, by what they wait for; in their order, in each part."""

    preparing: list[core.JaxprEqn]  # for collectives, without arithmetic, waiting for none
    links: list[list[core.JaxprEqn]]  # collectives that wait for equally many others, in a row
    beside: list[core.JaxprEqn]  # what waits for none of these
    work: list[float]  # of each of these
    after: list[core.JaxprEqn]
    products: set[Any]  # what arithmetic makes


def _evaluate(
    closed: core.ClosedJaxpr,
    arguments: Sequence[Any],
    edge: float | None,
    prepares_again: bool,
) -> list[Any]:
    # Unused work, such as the forward pass traced for a batch's weight, would overlap with nothing.
    used = [True] * len(closed.jaxpr.outvars)
    jaxpr, _ = partial_eval.dce_jaxpr(closed.jaxpr, used, instantiate=True)
    parts = _sort(jaxpr.eqns)
    if len(parts.links) < 2 or not any(parts.work):
        return core.jaxpr_as_fun(closed)(*arguments)
    values = dict(zip(jaxpr.constvars, closed.consts, strict=True))
    values |= zip(jaxpr.invars, arguments, strict=True)

    def run(equations: Sequence[core.JaxprEqn]) -> None:
        makes = _outputs(equations)
        inputs = dict.fromkeys(v for each in equations for v in inputs_of(each))
        inner = set(makes)
        needs = [v for v in inputs if v in values and v not in inner]
        part = jaxpr.replace(
            eqns=list(equations),
            constvars=[],
            invars=needs,
            outvars=makes,
            debug_info=jaxpr.debug_info.with_unknown_names(),
        )
        found = core.jaxpr_as_fun(core.ClosedJaxpr(part, []))(*(values[v] for v in needs))
        values.update(zip(makes, found, strict=True))

    def hold(together: Sequence[Any]) -> None:
        found = jax.lax.optimization_barrier([values[v] for v in together])
        values.update(zip(together, found, strict=True))

    results = [v for v in jaxpr.outvars if not isinstance(v, core.Literal)]
    given: list[Any] = [*jaxpr.constvars, *jaxpr.invars]
    cuts = _Cuts(parts, results)
    middle, between = (0, []) if edge is None else cuts.at(cuts.done[-1] / 2)

    def run_after(held: Sequence[Any], equations: Sequence[core.JaxprEqn]) -> None:
        """Equations that wait for values, and what they need prepared."""
        preparing = _leading_to(equations, parts.preparing) if prepares_again else []
        needed = {v for each in preparing for v in inputs_of(each)}
        sources = [v for v in given if v in needed and jnp.issubdtype(v.aval.dtype, jnp.floating)]
        before = {v: values[v] for v in (*sources, *_outputs(preparing))}
        hold([*held, *sources])
        run(preparing)
        run(equations)
        values.update(before)

    run(parts.preparing)
    begin, received = 0, list[Any]()
    starts = _starts(parts.links, cuts.done[-1], 2 * FLOPS_A_BYTE * bytes_of(results), edge)
    for link, work in zip(parts.links, starts, strict=True):
        held = _needed(received, link)
        end, frontier = cuts.at(work) if held else (begin, [])
        if begin < middle < end:
            run(parts.beside[begin:middle])
            hold(between)
            begin = middle
        run(parts.beside[begin:end])
        if frontier:
            run_after([*held, *frontier], link)
        else:
            run(link)
        # A barrier would let a sum over nodes, the same on all of them, vary.
        received = [v for each in link if each.primitive.name not in SUMS for v in each.outvars]
        begin = end
    run(parts.beside[begin:])
    if parts.preparing and prepares_again:
        run_after(_needed(received, parts.after), parts.after)
    else:
        run(parts.after)
    return [v.val if isinstance(v, core.Literal) else values[v] for v in jaxpr.outvars]


def _sort(equations: Sequence[core.JaxprEqn]) -> _Parts:
    behind: dict[Any, float] = {}  # collectives in a row before a variable; ∞: arithmetic is
    waits: set[Any] = set()  # for a link
    depths: list[float] = []
    linked: list[bool] = []
    works = [work_of(each, FLOPS_A_BYTE) for each in equations]
    for each, work in zip(equations, works, strict=True):
        depth = max((behind.get(v, 0) for v in inputs_of(each)), default=0)
        depths.append(math.inf if work else depth)
        is_collective = each.primitive.name in COLLECTIVES
        linked.append(is_collective and math.isfinite(depths[-1]))
        behind.update(dict.fromkeys(each.outvars, depths[-1] + is_collective))
        if linked[-1] or not waits.isdisjoint(inputs_of(each)):
            waits.update(each.outvars)
    needed: set[Any] = set()
    for index in reversed(range(len(equations))):
        linked[index] |= not needed.isdisjoint(equations[index].outvars)
        if linked[index]:
            needed.update(inputs_of(equations[index]))
    products = {v for i, each in enumerate(equations) if works[i] for v in each.outvars}
    parts = _Parts([], [], [], [], [], products)
    for each, work, own, depth in zip(equations, works, linked, depths, strict=True):
        if own and (depth > 0 or each.primitive.name in COLLECTIVES):
            parts.links.extend([] for _ in range(int(depth) + 1 - len(parts.links)))
            parts.links[int(depth)].append(each)
        elif own:
            parts.preparing.append(each)
        elif waits.isdisjoint(each.outvars):
            parts.beside.append(each)
            parts.work.append(work)
        else:
            parts.after.append(each)
    return parts


def _needed(values: Sequence[Any], equations: Sequence[core.JaxprEqn]) -> list[Any]:
    """Those that equations take."""
    taken = {v for each in equations for v in inputs_of(each)}
    return [v for v in values if v in taken]


def _leading_to(
    equations: Sequence[core.JaxprEqn], before: Sequence[core.JaxprEqn]
) -> list[core.JaxprEqn]:
    """Those before that make what equations need, at first hand or not."""
    needed = {v for each in equations for v in inputs_of(each)}
    found = []
    for each in reversed(before):
        if not needed.isdisjoint(each.outvars):
            needed.update(inputs_of(each))
            found.append(each)
    return found[::-1]


def _outputs(equations: Sequence[core.JaxprEqn]) -> list[Any]:
    return [v for each in equations for v in each.outvars if not isinstance(v, core.DropVar)]


class _Cuts:
    """Places between the arithmetic beside links.

    Args:
      parts: of the step.
      results: of the step.

    Attributes:
      done: the work before each equation, and of all.
    """

    def __init__(self, parts: _Parts, results: Sequence[Any]):
        equations = [*parts.beside, *parts.after]
        self.done = np.cumsum([0, *parts.work])
        self._inputs = list(map(inputs_of, equations))
        self._outputs: list[list[Any]] = [each.outvars for each in equations]
        self._computes = list(map(parts.products.issuperset, self._outputs))
        self._last_use = {v: i for i, needed in enumerate(self._inputs) for v in needed}
        self._last_use |= dict.fromkeys(results, len(equations))
        self._waits: dict[Any, int] = {}  # bit i: for the arithmetic of equation i
        for i in range(len(parts.beside)):
            own = self._union(self._waits, i) | self._computes[i] << i
            self._waits.update(dict.fromkeys(self._outputs[i], own))

    def at(self, work: float) -> tuple[int, list[Any]]:
        """Where about so much work is done, and what has to be held there: the least.

        Between one product and the next that may be a batch's logits, or a number for each.
        """
        first = int(np.argmin(np.abs(self.done - work)))
        if first == 0:
            return 0, []
        last = int(np.searchsorted(self.done, self.done[first], side="right")) - 1
        cuts = []
        for end in sorted(set(np.linspace(first, last, CUTS).astype(int).tolist())):
            frontier = self._frontier(end)
            cuts.append((bytes_of(frontier), end, frontier))
        _, end, frontier = min(cuts, key=lambda cut: cut[:2])
        return end, frontier

    def _frontier(self, end: int) -> list[Any]:
        """The fewest floating-point values between the arithmetic done so far and the rest.

        They wait for all that is done, and all of the rest waits for one of them. More would have
        to be in memory, where the compiler might never put them.
        """
        made = [
            v
            for outputs in self._outputs[:end]
            for v in outputs
            if self._last_use.get(v, 0) >= end and jnp.issubdtype(v.aval.dtype, jnp.floating)
        ]
        made.sort(key=lambda v: (-self._waits[v].bit_count(), bytes_of([v])))
        frontier, covered = 0, list[int]()  # bit i: made[i]
        for i, v in enumerate(made):
            if not any(self._waits[v] | other == other for other in covered):
                covered.append(self._waits[v])
                frontier |= 1 << i
        sources = {v: 1 << i for i, v in enumerate(made)}
        for i in range(end, len(self._inputs)):
            own = self._union(sources, i)
            if own and not own & frontier and self._computes[i]:
                frontier |= own & -own  # the one that waits for most
            sources.update(dict.fromkeys(self._outputs[i], own))
        return [v for i, v in enumerate(made) if frontier >> i & 1]

    def _union(self, bits: dict[Any, int], i: int) -> int:
        """Of what equation i takes."""
        found = 0
        for v in self._inputs[i]:
            found |= bits.get(v, 0)
        return found


def _starts(
    links: Sequence[Sequence[core.JaxprEqn]],
    work: float,
    update: float,
    edge: float | None,
) -> list[float]:
    """The work that is done when each link starts, of all that precedes an update.

    The last has half of its share of the work beside it at the least, however long the update is.
    """
    if edge is not None:
        return [0.0, *(work * np.linspace(1 - edge, edge, len(links) - 1)[::-1]).tolist()]
    sizes = [sum(_bytes(each) for each in link) for link in links]
    shares = np.cumsum(sizes[:-1]) / sum(sizes)
    latest = (1 + shares[-1]) / 2
    shares *= min(1 + update / work, latest / shares[-1])
    return [0.0, *(work * shares).tolist()]


def _bytes(equation: core.JaxprEqn) -> int:
    """Of what a collective takes or makes, the larger."""
    if equation.primitive.name not in COLLECTIVES:
        return 0
    return max(bytes_of(equation.invars), bytes_of(equation.outvars))
