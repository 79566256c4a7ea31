"""Overlaps a chain of dependent collectives with independent computation.

One such chain is hierarchical gossip: a reduce-scatter, a permute and an all-gather. Another arises
when a model is sent one part after another. By default, XLA would finish the chain before the
forward pass starts. This module delays each stage of the chain until a share of the step's
computation is done.
"""

import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec.xla import internals, passes
from jaxdec.xla.scheduling import streams
from jaxdec.xla.tracing.jaxpr_edit import OrderedInterpreter
from jaxdec.xla.tracing.jaxprs import (
    COLLECTIVES,
    SUMS,
    ancestors,
    bytes_of,
    inner_of,
    inputs_of,
    outputs_of,
    variables,
    work_of,
)

# The number of candidate barrier positions between two matrix products.
CUTS = 6
# The ratio of FLOP/s to memory bandwidth. Current accelerators have 150 to 560.
FLOPS_A_BYTE = 250


def interleave_collectives(
    step: Callable[..., Any],
    edge: float | None = None,
    *,
    prepares_again: bool = True,
    delayed: bool = False,
) -> Callable[..., Any]:
    """Returns `step` with optimization barriers that spread its collectives over its computation.

    A stage is a group of collectives. A chain is a sequence of stages, each of which needs the
    result of the previous one. A chain is affected only if its inputs depend on no matrix product
    or convolution.

    The computation that does not depend on the chain is divided among the stages, and each stage
    runs alongside its part. The division also counts the final optimizer update, whose cost is
    estimated from its memory traffic. Loops are not split. The results of `step` do not change.

    If a node's devices each receive a share of the last stage, they gather the shares after the
    last matrix product. This also applies to a single stage.

    Args:
      step: A function of one node's arrays. Its keyword arguments are static.
      edge: The fraction of the computation that overlaps with the first stage of a three-stage
        chain. The last stage gets the same fraction. Set `edge` when these two stages use faster
        links than the middle one. Setting it also adds a barrier halfway through the computation,
        so that XLA cannot postpone all gradients until the middle stage ends. If None, each stage's
        fraction is proportional to the bytes that it sends.
      prepares_again: Whether to recompute cheap inputs, such as slices and casts, for each stage
        instead of keeping them in memory.
      delayed: Whether the chain is a delayed all-reduce. The optimizer update needs its result, and
        so does not count. The computation waits until each stage's message is ready, or XLA might
        encode it only after the next loop.
    """

    @functools.wraps(step)
    def interleaved(*args: Any, **static: Any) -> Any:
        closed, shapes = jax.make_jaxpr(functools.partial(step, **static), return_shape=True)(*args)
        results = _evaluate(closed, jax.tree.leaves(args), edge, prepares_again, delayed)
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return interleaved


def after(value: jax.Array, x: jax.Array) -> jax.Array:
    """Returns `x` with a data dependency on `value` that the compiler cannot remove.

    The result is NaN if `value` is NaN.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.xla.scheduling.overlap import after
      >>> after(jnp.array(0.0), jnp.arange(2.0)).tolist()
      [0.0, 1.0]
    """
    return jnp.where(jnp.isnan(value), jnp.nan, x)


def used_after(arrays: Sequence[jax.Array], message: jax.Array) -> jax.Array:
    """Returns `message`, for which XLA then waits only when it has computed `arrays`.

    A barrier on both would make it wait before a scan over layers. Unlike `after`, this leaves the
    message as it is after an overflow, or the ends of a link would disagree.
    """
    firsts = [x.ravel()[0].astype(jnp.float32) for x in jax.lax.optimization_barrier(arrays)]
    end = jnp.stack(firsts).max()
    return jnp.where((end < 0) & (end > 1), 0, message)


class _Parts(NamedTuple):
    """The jaxpr equations of a training step, grouped by their relation to its communication.

    The collectives form a chain of stages. Each stage needs the result of the previous one.

    Attributes:
      preparing: Cheap equations that compute the inputs of the collectives.
      stages: For each stage in order, its collectives and the equations that connect them to
        earlier stages.
      independent: Equations that do not depend on the chain and can overlap with it.
      work: The estimated FLOPs of each independent equation.
      after: Equations that use the results of the chain.
      products: The outputs of matrix products and convolutions.
    """

    preparing: list[core.JaxprEqn]
    stages: list[list[core.JaxprEqn]]
    independent: list[core.JaxprEqn]
    work: list[float]
    after: list[core.JaxprEqn]
    products: set[Any]


def _evaluate(
    closed: core.ClosedJaxpr,
    arguments: Sequence[Any],
    edge: float | None,
    prepares_again: bool,
    delayed: bool,
) -> list[Any]:
    if not passes.understands("overlap", closed.jaxpr):
        return core.jaxpr_as_fun(closed)(*arguments)
    # Remove dead code first. XLA will drop it, so nothing can overlap with it.
    jaxpr, _ = internals.dce_jaxpr(closed.jaxpr, instantiate=True)
    parts = _group_equations(jaxpr.eqns)
    resharding = [each for each in parts.after if each.primitive.name == "sharding_constraint"]
    kept = [each for each in parts.after if each.primitive.name == "jaxdec_keep_sharding"]
    resharding += ancestors(resharding, kept)
    shares = _used_inputs(outputs_of(itertools.chain(*parts.stages[-1:])), resharding)
    if not any(parts.work) or (len(parts.stages) < 2 and not shares):
        return core.jaxpr_as_fun(closed)(*arguments)
    evaluation = OrderedInterpreter(jaxpr, closed.consts, arguments)
    values, run = evaluation.values, evaluation.run

    def barrier(together: Sequence[Any]) -> None:
        found = jax.lax.optimization_barrier([values[v] for v in together])
        values.update(zip(together, found, strict=True))

    results = variables(jaxpr.outvars)
    given: list[Any] = [*jaxpr.constvars, *jaxpr.invars]
    cuts = _BarrierPositions(parts, results)
    middle, between = (0, []) if edge is None else cuts.at(cuts.done[-1] / 2)

    def run_after(held: Sequence[Any], equations: Sequence[core.JaxprEqn]) -> None:
        """Puts an optimization barrier on the variables `held`, and then evaluates `equations`.

        If `interleave_collectives` was called with `prepares_again=True`, the cheap operations that
        feed `equations`, such as slices and casts, are repeated after the barrier. Their earlier
        results then need not stay in memory.
        """
        preparing = ancestors(equations, parts.preparing) if prepares_again else []
        needed = {v for each in preparing for v in inputs_of(each)}
        sources = _floating_variables([v for v in given if v in needed])
        before = {v: values[v] for v in (*sources, *outputs_of(preparing))}
        barrier([*held, *sources])
        run(preparing)
        run(equations)
        values.update(before)

    run(parts.preparing)
    begin, received = 0, list[Any]()
    update = 0 if delayed else 2 * FLOPS_A_BYTE * bytes_of(results)
    starts = _starts(parts.stages, cuts.done[-1], update, edge)
    for stage, work in zip(parts.stages, starts, strict=True):
        held = _used_inputs(received, stage)
        end, frontier = cuts.at(work) if held else (begin, [])
        if begin < middle < end:
            run(parts.independent[begin:middle])
            barrier(between)
            begin = middle
        run(parts.independent[begin:end])
        if delayed and held and end == 0:  # Nothing is computed yet, so hold the inputs.
            frontier = _floating_variables(_used_inputs(given, parts.independent))
        if frontier and delayed:
            sends = list(filter(_sends, stage))
            leading = [each for each in stage if not _sends(each)]
            run_after([*held, *frontier], leading)
            barrier([*_used_inputs(outputs_of(leading), sends), *frontier])
            run(sends)
        elif frontier:
            run_after([*held, *frontier], stage)
        else:
            run(stage)
        # Exclude psum results, because a barrier would mark them as varying across nodes.
        received = [v for each in stage if each.primitive.name not in SUMS for v in each.outvars]
        begin = end
    if shares:  # XLA would wait for them early, so as to gather them early.
        end, frontier = cuts.at(cuts.done[-1])
        run(parts.independent[begin:end])
        barrier([*shares, *frontier])
        begin = end
    run(parts.independent[begin:])
    if parts.preparing and prepares_again:
        # XLA would wait for a hop before the last loop, if a barrier held its result.
        held = cuts.at(cuts.done[-1])[1] if delayed else _used_inputs(received, parts.after)
        run_after(held, parts.after)
    else:
        run(parts.after)
    return evaluation.results()


def _group_equations(equations: Sequence[core.JaxprEqn]) -> _Parts:
    # The number of chained collectives before each variable, or infinity after a matrix product.
    depth_of: dict[Any, float] = {}
    waits: set[Any] = set()  # Variables that depend on the chain.
    depths: list[float] = []
    in_chain: list[bool] = []
    works = [work_of(each, FLOPS_A_BYTE) for each in equations]
    for each, work in zip(equations, works, strict=True):
        depth = max((depth_of.get(v, 0) for v in inputs_of(each)), default=0)
        depths.append(math.inf if work else depth)
        is_collective = _sends(each)
        in_chain.append(is_collective and math.isfinite(depths[-1]))
        depth_of.update(dict.fromkeys(each.outvars, depths[-1] + is_collective))
        if in_chain[-1] or not waits.isdisjoint(inputs_of(each)):
            waits.update(each.outvars)
    sends = list(itertools.compress(equations, in_chain))
    chained = set(map(id, [*sends, *ancestors(sends, equations)]))
    products = {v for i, each in enumerate(equations) if works[i] for v in each.outvars}
    parts = _Parts([], [], [], [], [], products)
    for each, work, depth in zip(equations, works, depths, strict=True):
        if id(each) in chained and (depth > 0 or _sends(each)):
            parts.stages.extend([] for _ in range(int(depth) + 1 - len(parts.stages)))
            parts.stages[int(depth)].append(each)
        elif id(each) in chained:
            parts.preparing.append(each)
        elif waits.isdisjoint(each.outvars):
            parts.independent.append(each)
            parts.work.append(work)
        else:
            parts.after.append(each)
    return parts


def _sends(equation: core.JaxprEqn) -> bool:
    """Returns whether an equation is a collective, a group, or a `shard_map` with an all-to-all."""
    return equation.primitive.name in COLLECTIVES or bool(_inner_sends(equation))


def _inner_sends(equation: core.JaxprEqn) -> list[core.JaxprEqn]:
    if streams.is_group(equation):
        return inner_of(equation)
    inner = inner_of(equation) if equation.primitive.name == "shard_map" else []
    return [each for each in inner if each.primitive.name == "all_to_all"]


def _floating_variables(values: Sequence[Any]) -> list[Any]:
    return [v for v in values if jnp.issubdtype(v.aval.dtype, jnp.floating)]


def _used_inputs(values: Sequence[Any], equations: Sequence[core.JaxprEqn]) -> list[Any]:
    """Returns the variables in `values` that are inputs of `equations`."""
    taken = {v for each in equations for v in inputs_of(each)}
    return [v for v in values if v in taken]


def barrier_after(equations: Sequence[core.JaxprEqn], least: int) -> tuple[int, list[Any]]:
    """Chooses a barrier that follows the first `least` equations. See `_BarrierPositions.at`."""
    work = [work_of(each, FLOPS_A_BYTE) for each in equations]
    products = set(outputs_of(itertools.compress(equations, work)))
    cuts = _BarrierPositions(_Parts([], [], list(equations), work, [], products), [])
    return cuts.at(cuts.done[min(least + 1, len(equations))])


class _BarrierPositions:
    """Chooses where to put optimization barriers in computation that overlaps with collectives.

    Args:
      parts: The training step's jaxpr equations, grouped by their relation to the collectives.
      results: The output variables of the step.

    Attributes:
      done: `done[i]` is the FLOP count of the first i equations of `parts.independent`, the
        computation that does not depend on the collectives. `done[-1]` is the total.
    """

    def __init__(self, parts: _Parts, results: Sequence[Any]):
        equations = [*parts.independent, *parts.after]
        self.done = np.cumsum([0, *parts.work])
        self._inputs = list(map(inputs_of, equations))
        self._outputs: list[list[Any]] = [each.outvars for each in equations]
        self._computes = list(map(parts.products.issuperset, self._outputs))
        self._last_use = {v: i for i, needed in enumerate(self._inputs) for v in needed}
        self._last_use |= dict.fromkeys(results, len(equations))
        self._waits: dict[Any, int] = {}  # Bit i is set if the variable depends on product i.
        for i in range(len(parts.independent)):
            own = self._union(self._waits, i) | self._computes[i] << i
            self._waits.update(dict.fromkeys(self._outputs[i], own))

    def at(self, work: float) -> tuple[int, list[Any]]:
        """Chooses the place for an optimization barrier after about `work` FLOPs of computation.

        Returns the index of the equation that follows the barrier, and the variables to pass
        through the barrier.

        All positions between two matrix products have the same FLOP count. Several of them are
        tried, and the one that passes the fewest bytes through the barrier is chosen. For example,
        per-example losses are preferred to logits.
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
        """Chooses the variables to pass through an optimization barrier before equation `end`.

        The barrier should make the later matrix products wait for all earlier ones. To that end,
        this method picks floating-point variables that are computed from the earlier products and
        needed by the later ones. It keeps the list short, because a barrier forces its operands to
        be stored in memory.
        """
        produced = [
            v
            for outputs in self._outputs[:end]
            for v in outputs
            if self._last_use.get(v, 0) >= end and jnp.issubdtype(v.aval.dtype, jnp.floating)
        ]
        produced.sort(key=lambda v: (-self._waits[v].bit_count(), bytes_of([v])))
        frontier, covered = 0, list[int]()  # Bit i of `frontier` selects produced[i].
        for i, v in enumerate(produced):
            if not any(self._waits[v] | other == other for other in covered):
                covered.append(self._waits[v])
                frontier |= 1 << i
        sources = {v: 1 << i for i, v in enumerate(produced)}
        for i in range(end, len(self._inputs)):
            own = self._union(sources, i)
            if own and not own & frontier and self._computes[i]:
                frontier |= own & -own  # The lowest bit is the variable with the most dependencies.
            sources.update(dict.fromkeys(self._outputs[i], own))
        return [v for i, v in enumerate(produced) if frontier >> i & 1]

    def _union(self, bits: dict[Any, int], i: int) -> int:
        """Returns the bitwise OR of the masks in `bits` over the inputs of equation `i`.

        `bits` maps jaxpr variables to integer bit masks.
        """
        found = 0
        for v in self._inputs[i]:
            found |= bits.get(v, 0)
        return found


def _starts(
    stages: Sequence[Sequence[core.JaxprEqn]],
    work: float,
    update: float,
    edge: float | None,
) -> list[float]:
    """Returns when each stage of collectives should start, measured in FLOPs computed so far.

    `stages` lists groups of collectives that run one after another. `work` is the cost of the
    computation that can overlap with them, and `update` is the cost of the optimizer update that
    follows.

    If `edge` is given, the first and the last stage each overlap with that fraction of `work`.
    Otherwise `work + update` is divided among the stages in proportion to the bytes that they send.
    This could leave the last stage with none of `work`, so the starts are moved earlier if needed:
    a last stage that sends a fraction p of the bytes overlaps with at least `work * p / 2`.
    """
    if len(stages) == 1:
        return [0.0]
    if edge is not None:
        return [0.0, *(work * np.linspace(1 - edge, edge, len(stages) - 1)[::-1]).tolist()]
    sizes = [sum(_bytes(each) for each in stage) for stage in stages]
    shares = np.cumsum(sizes[:-1]) / sum(sizes)
    latest = (1 + shares[-1]) / 2
    shares *= min(1 + update / work, latest / shares[-1])
    return [0.0, *(work * shares).tolist()]


def _bytes(equation: core.JaxprEqn) -> int:
    """Returns the larger of a collective's input and output bytes, or 0 if nothing is sent."""
    if equation.primitive.name not in COLLECTIVES:
        return sum(map(_bytes, _inner_sends(equation)))
    return max(bytes_of(equation.invars), bytes_of(equation.outvars))
