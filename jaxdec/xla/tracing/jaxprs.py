"""Helpers for inspecting jaxpr equations."""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
from jax.extend import core

from jaxdec.xla import internals

SUMS = frozenset(("psum", "psum_invariant"))
GATHERS = frozenset(("all_gather", "all_gather_invariant"))
# The collectives whose results are the same on all nodes, and all that the passes know.
REPLICATING = SUMS | GATHERS | {"pbroadcast", "pmax", "pmin"}
COLLECTIVES = REPLICATING | {"all_to_all", "ppermute", "ragged_all_to_all", "reduce_scatter"}
# Primitives that name an axis without sending anything.
_LOCAL = ("axis_index", "pvary", "preduced", "reduced_vary_cast", "vary_unreduced_cast")
# Prefixes of the primitives with nested jaxprs that the passes know. The passes rewrite the bodies
# of jitted calls and control flow, and treat each of the others as one operation.
_NESTING = (
    "closed_call",
    "composite",
    "cond",
    "custom_",
    "eval_jaxpr",
    "jit",
    "linear_call",
    "pallas_call",
    "reduce",
    "scan",
    "scatter",
    "select_and_scatter",
    "shard_map",
    "while",
)


def variables(atoms: Iterable[Any]) -> list[Any]:
    """Returns the variables among a jaxpr's operands or results, without literals."""
    return [v for v in atoms if not isinstance(v, core.Literal)]


def inputs_of(equation: core.JaxprEqn) -> list[Any]:
    """Returns the input variables of an equation, without literals."""
    return variables(equation.invars)


def outputs_of(equations: Iterable[core.JaxprEqn]) -> list[Any]:
    """Returns the variables that the equations compute, without those that JAX marks as unused."""
    return [v for each in equations for v in each.outvars if not isinstance(v, core.DropVar)]


def free_inputs(equations: Sequence[core.JaxprEqn]) -> list[Any]:
    """Returns the variables that the equations read but do not compute, in order of first use."""
    produced = set(outputs_of(equations))
    return list({v: 0 for each in equations for v in inputs_of(each) if v not in produced})


def inner_of(equation: core.JaxprEqn) -> list[core.JaxprEqn]:
    """Returns the equations nested directly in an equation, such as the body of a loop."""
    return [each for jaxpr in jaxprs_of(equation) for each in jaxpr.eqns]


def jaxprs_of(equation: core.JaxprEqn) -> list[core.Jaxpr]:
    """Returns all jaxprs among an equation's parameters."""
    return list(core.jaxprs_in_params(internals.params_of(equation)))


def walk(equations: Iterable[core.JaxprEqn]) -> Iterator[core.JaxprEqn]:
    """Yields the equations, and those nested in them at any depth."""
    for each in equations:
        yield each
        yield from walk(inner_of(each))


def has_reference(atoms: Iterable[Any]) -> bool:
    """Returns whether any of a jaxpr's variables is a mutable reference."""
    return any(isinstance(v.aval, jax.ref.AbstractRef) for v in atoms)


def calls_python(equations: Iterable[core.JaxprEqn]) -> bool:
    """Returns whether the equations print, or have a callback."""
    return any(
        each.primitive.name.endswith(("_callback", "debug_print")) for each in walk(equations)
    )


def is_collective(equation: core.JaxprEqn) -> bool:
    """Returns whether an equation communicates, which is assumed of any that names an axis."""
    return bool(axis_names(equation)) and not equation.primitive.name.startswith(_LOCAL)


def first_unknown(equations: Iterable[core.JaxprEqn]) -> core.JaxprEqn | None:
    """Returns the first equation that communicates or nests code in a way that no pass knows.

    Any other primitive is a function of its operands, which a pass can move without knowing it.
    """
    for each in walk(equations):
        name = each.primitive.name
        if is_collective(each) and name not in COLLECTIVES:
            return each
        nests = internals.is_hijax(each) or jaxprs_of(each)
        if nests and not (name.startswith(_NESTING) or internals.is_checkpoint(each)):
            return each
    return None


def ancestors(
    equations: Sequence[core.JaxprEqn], before: Sequence[core.JaxprEqn]
) -> list[core.JaxprEqn]:
    """Returns the equations in `before` on which `equations` depend, directly or indirectly."""
    needed = {v for each in equations for v in inputs_of(each)}
    found = []
    for each in reversed(before):
        if not needed.isdisjoint(each.outvars):
            needed.update(inputs_of(each))
            found.append(each)
    return found[::-1]


def descendants(
    equations: Sequence[core.JaxprEqn], after: Sequence[core.JaxprEqn]
) -> list[core.JaxprEqn]:
    """Returns the equations in `after` that depend on `equations`, directly or indirectly."""
    produced = set(outputs_of(equations))
    found = []
    for each in after:
        if not produced.isdisjoint(inputs_of(each)):
            produced.update(each.outvars)
            found.append(each)
    return found


def axis_names(equation: core.JaxprEqn) -> frozenset[str]:
    """Returns the named axes over which a collective runs."""
    axes = equation.params.get("axis_name", equation.params.get("axes"))
    return frozenset(axis for axis in jax.tree.leaves(axes) if isinstance(axis, str))


def axes_within(equation: core.JaxprEqn) -> frozenset[str]:
    """Returns the named axes that an equation uses, or any that is nested in it."""
    return frozenset[str]().union(*map(axis_names, walk([equation])))


def size_of(values: Sequence[Any]) -> int:
    """Returns the total number of elements of jaxpr variables."""
    return sum(v.aval.size for v in values)


def bytes_of(values: Sequence[Any]) -> int:
    """Returns the total size of jaxpr variables in bytes."""
    # Flax's dtype for FP8 scales wraps float32, and does not tell its size.
    return sum(v.aval.size * getattr(v.aval.dtype, "itemsize", 4) for v in values)


def intermediate_bytes(jaxpr: core.Jaxpr) -> int:
    """Returns the total size of all intermediate arrays, as if none were fused or freed."""
    results = (v for each in walk(jaxpr.eqns) for v in each.outvars)
    return bytes_of([v for v in results if isinstance(v.aval, jax.core.ShapedArray)])


def work_of(equation: core.JaxprEqn, flops_a_byte: float = 0) -> float:
    """Returns the FLOPs of the matrix products and convolutions in an equation.

    Args:
      equation: A jaxpr equation. Nested equations are included.
      flops_a_byte: Accounts for limited memory bandwidth. The cost of each operation is the larger
        of its FLOPs and `flops_a_byte` times the bytes that it reads and writes.
    """
    name, params = equation.primitive.name, equation.params
    operands: list[Any] = [v.aval for v in equation.invars]
    results: list[Any] = [v.aval for v in equation.outvars]
    if name == "dot_general":
        ((contracted, _), _) = params["dimension_numbers"]
        flops = 2.0 * results[0].size * math.prod(operands[0].shape[i] for i in contracted)
    elif name == "conv_general_dilated":
        kernel = operands[1]
        filters = kernel.shape[params["dimension_numbers"].rhs_spec[0]]
        flops = 2.0 * results[0].size * kernel.size / filters
    else:
        inner = sum(work_of(each, flops_a_byte) for each in inner_of(equation))
        return inner * params.get("length", 1)
    return max(flops, flops_a_byte * bytes_of([*equation.invars, *equation.outvars]))


def bytes_written(equations: Sequence[core.JaxprEqn], nodes: int = 1) -> int:
    """Returns the total bytes of the outputs of the equations, including nested ones.

    For a function that is vmapped over `nodes`, an array with an axis of that size counts with one
    node's share.
    """
    total = 0
    for each in equations:
        inner = bytes_written(inner_of(each), nodes) * each.params.get("length", 1)
        results: list[Any] = each.outvars
        total += inner or sum(
            bytes_of([v]) // (nodes if nodes in v.aval.shape else 1) for v in results
        )
    return total


def has_convolution(equations: Sequence[core.JaxprEqn]) -> bool:
    """Returns whether the equations, including nested ones, contain a convolution."""
    return any(each.primitive.name == "conv_general_dilated" for each in walk(equations))
