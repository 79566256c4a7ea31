"""Helpers for inspecting jaxpr equations."""

import math
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend import core


def inputs_of(equation: core.JaxprEqn) -> list[Any]:
    """Returns the input variables of an equation, without literals."""
    return [v for v in equation.invars if not isinstance(v, core.Literal)]


def inner_of(equation: core.JaxprEqn) -> list[core.JaxprEqn]:
    """Returns the equations nested directly in an equation, such as the body of a loop."""
    return [each for jaxpr in core.jaxprs_in_params(equation.params) for each in jaxpr.eqns]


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


def axis_names(equation: core.JaxprEqn) -> frozenset[str]:
    """Returns the named axes over which a collective runs."""
    return frozenset(jax.tree.leaves(equation.params.get("axes", equation.params.get("axis_name"))))


def size_of(values: Sequence[Any]) -> int:
    """Returns the total number of elements of jaxpr variables."""
    return sum(v.aval.size for v in values)


def bytes_of(values: Sequence[Any]) -> int:
    """Returns the total size of jaxpr variables in bytes."""
    return sum(v.aval.size * v.aval.dtype.itemsize for v in values)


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


def bytes_written(equations: Sequence[core.JaxprEqn]) -> int:
    """Returns the total bytes of the outputs of the equations, including nested ones."""
    total = 0
    for each in equations:
        inner = bytes_written(inner_of(each))
        total += inner * each.params.get("length", 1) or bytes_of(each.outvars)
    return total


def has_convolution(equations: Sequence[core.JaxprEqn]) -> bool:
    """Returns whether the equations, including nested ones, contain a convolution."""
    return any(
        each.primitive.name == "conv_general_dilated" or has_convolution(inner_of(each))
        for each in equations
    )
