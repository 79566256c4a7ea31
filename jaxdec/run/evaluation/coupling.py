"""Finds out whether test metrics couple examples, so that they depend on the batches.

The loss is traced on a batch whose size has a large prime factor, which marks the axis of the
examples in all arrays. Metrics do not couple examples if they are linear in sums over that axis.
"""

import enum
from typing import Any

from jax.extend import core

from jaxdec.xla import internals
from jaxdec.xla.jaxprs import jaxprs_of

_SUMS = ("reduce_sum", "dot_general")
# `mul` and `div` are linear only in one operand, and `select_n` only in its cases.
_LINEAR = (
    *("add", "sub", "neg", "reduce_sum", "convert_element_type", "copy", "stop_gradient"),
    *("broadcast_in_dim", "reshape", "squeeze", "slice", "concatenate", "stack"),
)


class _Kind(enum.IntEnum):
    """What an array is computed from."""

    FIXED = 0  # Only constants and the inputs of the batch's weight.
    SEPARATE = 1  # Each example by itself.
    SUMMED = 2  # It is linear in sums over the examples.
    COUPLED = 3


def couples(jaxpr: core.Jaxpr, prime: int, weight: list[Any]) -> bool:
    """Returns whether an output couples examples. `weight` lists the one with the batch's weight.

    >>> import jax, numpy as np
    >>> losses = (lambda x: (x**2).mean(), lambda x: x.mean() ** 2)
    >>> [couples(jax.make_jaxpr(f)(np.ones(7)).jaxpr, 7, []) for f in losses]
    [False, True]
    """
    _, is_fixed = internals.dce_jaxpr(internals.replace_jaxpr(jaxpr, outvars=weight))
    inputs = [_Kind.FIXED if each else _Kind.SEPARATE for each in is_fixed]
    return _Kind.COUPLED in _outputs(jaxpr, inputs, prime)


def _outputs(jaxpr: core.Jaxpr, inputs: list[_Kind], prime: int) -> list[_Kind]:
    kinds = dict(zip(jaxpr.invars, inputs, strict=True))

    def read(atoms: Any) -> list[_Kind]:
        return [
            kinds.get(v, _Kind.FIXED) if isinstance(v, core.Var) else _Kind.FIXED for v in atoms
        ]

    for each in jaxpr.eqns:
        given, inner = read(each.invars), jaxprs_of(each)
        if [(len(x.invars), len(x.outvars)) for x in inner] == [(len(given), len(each.outvars))]:
            kinds.update(zip(each.outvars, _outputs(inner[0], given, prime), strict=True))
        elif each.primitive.name == "optimization_barrier":
            kinds.update(zip(each.outvars, given, strict=True))
        else:
            kinds.update({v: _result(each, v, given, prime) for v in each.outvars})
    return read(jaxpr.outvars)


def _result(equation: Any, result: Any, given: list[_Kind], prime: int) -> _Kind:
    name, most = equation.primitive.name, max(given, default=_Kind.FIXED)
    has_examples = result.aval.size % prime == 0
    if most == _Kind.FIXED:
        return most
    if most == _Kind.SUMMED:
        is_scaled = given.count(most) == 1 and (
            name == "mul" or (name == "div" and given[0] == most)
        )
        is_linear = is_scaled or name in _LINEAR or (name == "select_n" and given[0] != most)
        return most if is_linear and not has_examples else _Kind.COUPLED
    pools = not has_examples and any(v.aval.size % prime == 0 for v in equation.invars)
    reorders = any(equation.invars[0].aval.shape[i] % prime == 0 for i in _ordered_axes(equation))
    if reorders or result.aval.size % prime**2 == 0 or (pools and name not in _SUMS):
        return _Kind.COUPLED
    return max(most, _Kind.SUMMED) if pools else most


def _ordered_axes(equation: Any) -> tuple[int, ...]:
    """Returns the axes of the first operand along which an equation moves values."""
    name, params = equation.primitive.name, equation.params
    if name == "gather":  # A further index selects within an example, as in x[arange(n), labels].
        indexed = params["dimension_numbers"].start_index_map
        return indexed if len(indexed) == 1 else ()
    if name == "sort" or name.startswith("cum"):
        return (params["dimension" if name == "sort" else "axis"],)
    return params["dimensions"] if name == "rev" else ()
