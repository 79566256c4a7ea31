"""Rewrites a model's jaxpr so that FSDP holds only a few gathered weights at a time.

Left alone, XLA may gather all weights before the model runs, and keep them until the backward pass
ends. Each device would then hold the whole model. Three changes prevent that:

1. Weights stay sharded while they are cast, sliced or masked. They are gathered by the equation
   that applies them to activations, which this module calls a layer.
2. Each layer is wrapped in `jax.checkpoint`, so that the backward pass gathers its weights again.
3. A barrier delays each gather until the layer before the previous one has finished, so that it
   overlaps with only the previous layer. The same barrier makes the backward pass reduce each
   gradient to shards before it goes on.
"""

import collections
import dataclasses
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend import core

from jaxdec.xla import internals, passes
from jaxdec.xla.scheduling.barrier import barrier
from jaxdec.xla.tracing.jaxpr_edit import (
    as_function,
    bodies_of,
    is_in,
    make_equation,
    with_bodies,
    with_inputs,
)
from jaxdec.xla.tracing.jaxprs import (
    bytes_of,
    free_inputs,
    inputs_of,
    outputs_of,
    size_of,
    walk,
    work_of,
)

# A block that the user has checkpointed counts as one layer if it has at most this share of the
# model. Its recomputation and its backward pass then share one gather.
_MAX_BLOCK_SHARE = 0.25


def insert(
    jaxpr: core.Jaxpr, sharded: Collection[Any], gather: Callable[[jax.Array], jax.Array]
) -> core.Jaxpr:
    """Returns `jaxpr` with `gather` applied to its inputs in `sharded` where they are used."""
    if not passes.understands("late_gather", jaxpr):
        return gather_first(jaxpr, sharded, gather)
    rewriter = _Rewriter(gather, _MAX_BLOCK_SHARE * bytes_of(list(sharded)))
    return rewriter.rewrite(jaxpr, sharded).jaxpr


def gather_first(
    jaxpr: core.Jaxpr, sharded: Collection[Any], gather: Callable[[jax.Array], jax.Array]
) -> core.Jaxpr:
    """Returns `jaxpr` with `gather` applied to its inputs in `sharded` before anything else."""
    shards = {v: core.Var(v.aval) for v in sharded if _shape(v)}
    gathers = [make_equation(gather, [shard], [v]) for v, shard in shards.items()]
    inputs = [shards.get(v, v) for v in jaxpr.invars]
    return jaxpr.replace(invars=inputs, eqns=[*gathers, *jaxpr.eqns])


class _RewrittenJaxpr(NamedTuple):
    jaxpr: core.Jaxpr
    returns_weight: list[bool]  # One flag for each output.
    has_layers: bool


@dataclasses.dataclass(frozen=True)
class _Rewriter:
    """Inserts gathers into a jaxpr and the jaxprs nested in it.

    Attributes:
      gather: All-gathers an array.
      max_block_bytes: The size of the largest block whose weights are gathered together.
      in_checkpoint: Whether the jaxpr is part of such a block that the user has checkpointed. It
        then needs no checkpoints or barriers of its own.
    """

    gather: Callable[[jax.Array], jax.Array]
    max_block_bytes: float
    in_checkpoint: bool = False

    def rewrite(self, jaxpr: core.Jaxpr, sharded: Collection[Any]) -> _RewrittenJaxpr:
        """Rewrites a jaxpr whose inputs in `sharded` are weights."""
        weights, equations, layers = set(filter(_shape, sharded)), list[core.JaxprEqn](), {}
        for each in jaxpr.eqns:
            used = list(dict.fromkeys(v for v in inputs_of(each) if v in weights))
            is_layer = False
            if not used:
                equations.append(each)
            elif bodies_of(each):
                block, returned, is_layer = self._rewrite_block(each, used)
                equations.append(block)
                weights.update(returned)
            elif not each.effects and _transforms_weights(each, used):
                equations.append(each)
                weights.update(filter(_shape, each.outvars))
            else:
                is_layer = any(map(_is_matrix, used))
                equations += self._with_gathers(jaxpr, each, used)
            if is_layer:
                layers[len(equations) - 1] = list(filter(_is_matrix, used))
        if not self.in_checkpoint:
            equations = _with_barriers(equations, layers)
        returns_weight = [is_in(v, weights) for v in jaxpr.outvars]
        is_high = jaxpr.is_high or any(map(internals.is_hijax, walk(equations)))  # A checkpoint.
        return _RewrittenJaxpr(
            jaxpr.replace(eqns=equations, is_high=is_high), returns_weight, bool(layers)
        )

    def _rewrite_block(
        self, equation: core.JaxprEqn, used: list[Any]
    ) -> tuple[core.JaxprEqn, list[Any], bool]:
        """Returns a rewritten block, its outputs that are weights, and whether it has layers."""
        inner = self
        if internals.is_checkpoint(equation) and bytes_of(used) <= self.max_block_bytes:
            inner = dataclasses.replace(self, in_checkpoint=True)
        results = []
        for body in bodies_of(equation):
            # The body takes the last operands. Any others belong to the condition.
            pairs = zip(reversed(equation.invars), reversed(body.invars), strict=False)
            results.append(inner.rewrite(body, [v for outer, v in pairs if is_in(outer, used)]))
        returned = [
            v
            for i, v in enumerate(equation.outvars)
            if all(each.returns_weight[i] for each in results)
        ]
        has_layers = any(each.has_layers for each in results)
        return with_bodies(equation, [each.jaxpr for each in results]), returned, has_layers

    def _with_gathers(
        self, jaxpr: core.Jaxpr, equation: core.JaxprEqn, used: list[Any]
    ) -> list[core.JaxprEqn]:
        """Returns equations that gather the weights in `used` and then compute `equation`."""
        whole, equations = {v: core.Var(v.aval) for v in used}, []
        for v in used:
            source = v
            if _is_matrix(v):
                # XLA applies a sharding constraint to the operation that produces its operand.
                # Without this identity, it would gather before the preceding barrier or checkpoint.
                source = core.Var(v.aval)
                equations.append(make_equation(barrier, [v], [source]))
            equations.append(make_equation(self.gather, [source], [whole[v]]))
        equations.append(with_inputs(equation, whole))
        # `jax.checkpoint` rejects most side effects.
        if self.in_checkpoint or equation.effects or not any(map(_is_matrix, used)):
            return equations
        inputs, outputs = free_inputs([equation]), _outputs(equation)
        checkpointed = jax.checkpoint(as_function(jaxpr, equations, inputs, outputs))
        return [make_equation(checkpointed, inputs, outputs)]


def _with_barriers(
    equations: Sequence[core.JaxprEqn], layers: dict[int, list[Any]]
) -> list[core.JaxprEqn]:
    """Passes the weights of layer k + 2 and the outputs of layer k through one barrier.

    The weights must exist by then. Other equations, such as casts, therefore move up to just after
    the last layer on which they depend.

    Args:
      equations: The equations of a jaxpr.
      layers: The weights of each layer, by the layer's index in `equations`.
    """
    stages: list[list[core.JaxprEqn]] = [[]]  # Each stage but the first begins with a layer.
    stage_of: dict[Any, int] = collections.defaultdict(int)
    for index, equation in enumerate(equations):
        delayed: dict[Any, Any] = {}
        if index in layers:
            earlier = len(stages) - 2
            delayed = {v: core.Var(v.aval) for v in layers[index] if stage_of[v] < earlier}
            if delayed:
                stages[earlier][:1] = _followed_by_barrier(stages[earlier][0], delayed)
            stages.append([])
        if index in layers or equation.effects:
            stage = len(stages) - 1
        else:
            stage = max((stage_of[v] for v in inputs_of(equation)), default=0)
        stages[stage].append(with_inputs(equation, delayed))
        stage_of.update(dict.fromkeys(equation.outvars, stage))
    return [equation for stage_equations in stages for equation in stage_equations]


def _followed_by_barrier(layer: core.JaxprEqn, delayed: dict[Any, Any]) -> list[core.JaxprEqn]:
    """Returns `layer` and a barrier on its outputs, which also renames variables by `delayed`."""
    before = {v: core.Var(v.aval) for v in _outputs(layer)}
    return [
        layer.replace(outvars=[before.get(v, v) for v in layer.outvars]),
        make_equation(barrier, [*before.values(), *delayed], [*before, *delayed.values()]),
    ]


def _transforms_weights(equation: core.JaxprEqn, used: list[Any]) -> bool:
    """Returns whether an equation's outputs are weights again, rather than activations."""
    spec = getattr(equation.params.get("sharding"), "spec", None)
    if equation.primitive.name == "sharding_constraint" and spec == jax.P():
        return False  # The model gathers this weight itself, once for all its uses.
    if all(v in used or not _shape(v) for v in inputs_of(equation)):
        # A broadcast over the batch at least doubles the size.
        return size_of(equation.outvars) < 2 * size_of(used)
    shapes = [_shape(v) for v in used if _is_matrix(v)]
    return not work_of(equation) and all(_shape(v) in shapes for v in equation.outvars)


def _outputs(equation: core.JaxprEqn) -> list[Any]:
    """Returns the arrays that an equation returns, without unused ones and mutable references."""
    return [v for v in outputs_of([equation]) if isinstance(v.aval, jax.core.ShapedArray)]


def _is_matrix(v: Any) -> bool:
    """Returns False for vectors such as biases, which are too small to be worth a barrier."""
    return sum(size > 1 for size in _shape(v)) > 1


def _shape(v: Any) -> tuple[int, ...]:
    return v.aval.shape
