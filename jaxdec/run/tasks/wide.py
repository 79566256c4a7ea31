"""Evaluates equations in types that are wide enough for the sums of any number of rows.

Arithmetic on integers is done in float64, which counts exactly up to 2⁵³, and arithmetic on
float16 in float32. Any other primitive gets the types for which it was traced.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec.xla import internals
from jaxdec.xla.calls import determinism
from jaxdec.xla.platforms import host_device
from jaxdec.xla.tracing import jaxprs
from jaxdec.xla.tracing.inlining import open_calls
from jaxdec.xla.tracing.jaxpr_edit import apply

_ARITHMETIC = """abs add add_any broadcast_in_dim clamp concatenate copy cummax cummin cumprod
    cumsum div dot_general eq ge gt integer_pow le lt max min mul ne neg pad reduce_max reduce_min
    reduce_prod reduce_sum rem reshape rev sign slice sort square squeeze stack stop_gradient sub
    transpose unstack"""
_OF_FLOATS = """cbrt ceil exp exp2 expm1 floor is_finite log log1p log2 logistic pow round rsqrt
    sqrt tanh"""
# The operands of each primitive that may be wide. The others are indices.
_WIDE = dict.fromkeys(f"{_ARITHMETIC} {_OF_FLOATS}".split(), slice(None)) | {
    "select_n": slice(1, None),
    "gather": slice(1),
    "dynamic_slice": slice(1),
    "scatter-add": slice(0, None, 2),
}
# These suffice for a mean or a perplexity, which is then not worth compiling.
_IN_NUMPY: dict[str, Callable[..., Any]] = {
    "add": np.add,
    "convert_element_type": np.asarray,
    "div": np.divide,
    "exp": np.exp,
    "max": np.maximum,
    "mul": np.multiply,
    "sqrt": np.sqrt,
    "sub": np.subtract,
}


def function(
    equations: Sequence[core.JaxprEqn],
    inputs: Sequence[Any],
    outputs: Sequence[Any],
    constants: Sequence[tuple[Any, Any]] = (),
) -> Callable[[Sequence[np.ndarray], int], list[np.ndarray]]:
    """Turns equations into a function that runs on the host.

    Args:
      equations: The equations, in order.
      inputs: The variables and literals whose values are given.
      outputs: Those that are returned.
      constants: Further variables, each with its value.

    Returns:
      A function of the inputs, stacked for some models, and of the number of those models.

    >>> square = jax.make_jaxpr(jax.lax.square)(1).jaxpr
    >>> function(square.eqns, square.invars, square.outvars)([np.array([10**6])], 1)
    [array([1.e+12])]
    """
    atoms, values = [*(v for v, _ in constants), *inputs], [x for _, x in constants]

    @functools.partial(determinism.jit, static_argnums=1)
    def of_models(stacked: list[jax.Array], count: int) -> list[jax.Array]:
        def of_one(_: None, own: list[jax.Array]) -> tuple[None, list[jax.Array]]:
            return None, _evaluate(equations, atoms, [*values, *own], outputs)

        return jax.lax.scan(of_one, None, stacked, count)[1]

    is_simple = all(map(_is_simple, equations)) and not any(v.aval.shape for v in outputs)

    @np.errstate(all="ignore")
    def call(stacked: Sequence[np.ndarray], count: int) -> list[np.ndarray]:
        given = zip(stacked, inputs, strict=True)
        cast = [x.astype(_input_type(x.dtype, v.aval.dtype)) for x, v in given]
        if is_simple:
            found = _in_numpy(equations, atoms, [*values, *cast], outputs)
            return [np.full(count, x) for x in found]
        with jax.enable_x64(True), jax.default_device(host_device()):
            return jax.device_get(of_models(cast, count))

    return call


def _is_simple(equation: Any) -> bool:
    """Returns whether an equation is among `_IN_NUMPY`, and takes real scalars to a wide float."""
    types = [v.aval for v in (*equation.invars, *equation.outvars)]
    if equation.primitive.name not in _IN_NUMPY or types[-1].dtype not in ("float32", "float64"):
        return False
    return not any(x.shape or jnp.issubdtype(x.dtype, jnp.complexfloating) for x in types)


def _in_numpy(
    equations: Sequence[Any], inputs: Sequence[Any], given: Sequence[Any], outputs: Sequence[Any]
) -> list[np.ndarray]:
    """Like `_evaluate`, for simple equations. An input may have a value for each model."""
    values = dict(zip(map(id, inputs), given, strict=True))

    def read(atom: Any) -> np.ndarray:
        return np.asarray(values.get(id(atom), getattr(atom, "val", None)))

    for each in equations:
        [result] = each.outvars
        operands = (read(v).astype(result.aval.dtype) for v in each.invars)
        values[id(result)] = _IN_NUMPY[each.primitive.name](*operands)
    return list(map(read, outputs))


def _input_type(given: np.dtype, traced: np.dtype) -> Any:
    """Keeps sums of integers in float64."""
    return given if jnp.issubdtype(traced, jnp.integer) else _wide(traced, always=True)


def _wide(dtype: Any, *, always: bool = False) -> Any:
    """Returns the type for arithmetic.

    Unless `always`, unsigned integers wrap around, as hashes need, and bfloat16, which has the
    range of float32, rounds.
    """
    if jnp.issubdtype(dtype, jnp.integer if always else jnp.signedinteger):
        return np.dtype("float64")
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    return np.dtype("float32") if is_narrow and (always or dtype != jnp.bfloat16) else dtype


def _cast(x: jax.Array, dtype: Any) -> jax.Array:
    if x.dtype == dtype:
        return x
    is_rounded = jnp.issubdtype(x.dtype, jnp.floating) and jnp.issubdtype(dtype, jnp.integer)
    return (jnp.round(x) if is_rounded else x).astype(dtype)


def _evaluate(
    equations: Sequence[Any], inputs: Sequence[Any], given: Sequence[Any], outputs: Sequence[Any]
) -> list[jax.Array]:
    values = dict(zip(map(id, inputs), given, strict=True))  # A literal has no hash.

    def read(atom: Any) -> jax.Array:
        x = values.get(id(atom), getattr(atom, "val", None))
        return x if isinstance(x, jax.Array) else jnp.asarray(x, atom.aval.dtype)

    for each in equations:
        results = _results(each, list(map(read, each.invars)))
        values.update(zip(map(id, each.outvars), results, strict=True))
    return list(map(read, outputs))


def _results(equation: Any, operands: list[jax.Array]) -> Sequence[jax.Array]:
    name, params = equation.primitive.name, equation.params
    traced = [v.aval.dtype for v in equation.invars]
    if name == "convert_element_type":
        return [_converted(operands[0], traced[0], params["new_dtype"])]
    if name in (*jaxprs.SUMS, "sharding_constraint", "jaxdec_keep_sharding"):
        return operands  # There is one node, on one device.
    if name in ("cond", "scan"):
        return _control_flow(equation, _widened(operands, equation.invars))
    if name not in _WIDE:
        return apply(equation, list(map(_cast, operands, traced)))
    part, types = _WIDE[name], list(traced)
    has_sums = any(x.dtype != t for x, t in zip(operands[part], traced[part], strict=True))
    types[part] = [_wide(t, always=has_sums) for t in traced[part]]
    if name == "pow":  # An integer exponent has become a float, which the base must match.
        types = [max(types, key=lambda t: t.itemsize)] * 2
    operands, dtype = list(map(_cast, operands, types)), equation.outvars[0].aval.dtype
    if name == "scatter-add":
        (table, indices, updates), numbers = operands, params["dimension_numbers"]
        return [jax.lax.scatter_add(table, indices, updates, numbers, mode=params["mode"])]
    if name == "dot_general":
        return apply(equation, operands, preferred_element_type=_wide(dtype, always=has_sums))
    if name == "mul" and params.get("out_dtype"):
        return [operands[0] * operands[1]]
    results = apply(equation, operands)
    if name == "div" and jnp.issubdtype(dtype, jnp.integer):
        return [jnp.trunc(results[0])]
    return results


def _converted(x: jax.Array, old: Any, new: Any) -> jax.Array:
    if not jnp.issubdtype(new, jnp.integer):
        return jax.lax.convert_element_type(x, _wide(new))
    if jnp.issubdtype(old, jnp.integer) and x.dtype != old:
        return x
    return jax.lax.convert_element_type(x, new)


def _widened(arrays: Sequence[jax.Array], atoms: Sequence[Any]) -> list[jax.Array]:
    return [_cast(x, _wide(v.aval.dtype)) for x, v in zip(arrays, atoms, strict=True)]


def _control_flow(equation: Any, operands: list[jax.Array]) -> list[jax.Array]:
    def call(closed: core.ClosedJaxpr, given: list[jax.Array]) -> list[jax.Array]:
        body, constants = open_calls(closed)
        results = _evaluate(body.eqns, body.invars, [*constants, *given], body.outvars)
        return _widened(results, body.outvars)

    params = equation.params
    if equation.primitive.name == "cond":
        branches = [functools.partial(call, each) for each in params["branches"]]
        return jax.lax.switch(operands[0].astype("int32"), branches, operands[1:])
    fixed, carried = internals.scan_counts(equation)

    def iterate(carry: list[Any], x: list[Any]) -> tuple[list[Any], list[Any]]:
        results = call(params["jaxpr"], [*operands[:fixed], *carry, *x])
        return results[:carried], results[carried:]

    carry, scanned = operands[fixed : fixed + carried], operands[fixed + carried :]
    carry, stacked = jax.lax.scan(iterate, carry, scanned, params["length"], params["reverse"])
    return [*carry, *stacked]
