"""Evaluates equations in their own types, but widens what grows with the number of rows.

That is sums, counts, ranks and positions, and arithmetic on them. Such integers are computed in
float64, which counts exactly up to 2⁵³, and float16 gets the range of float32. Casts to narrow
types round, and remainders and operations on bits see integers that have wrapped around.
"""

import functools
import math
import operator
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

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

_ARITHMETIC = """abs add add_any broadcast_in_dim cbrt ceil clamp concatenate copy cummax cummin
    cumprod cumsum div dot_general dynamic_slice eq exp exp2 expm1 floor gather ge gt integer_pow
    is_finite le log log1p log2 logistic lt max min mul ne neg pad pow reduce_max reduce_min
    reduce_prod reduce_sum reshape rev round rsqrt scatter-add select_n sign slice sort sqrt square
    squeeze stack stop_gradient sub tanh transpose unstack""".split()  # noqa: SIM905
_OF_BITS = (
    "and",
    "bitcast_",
    "clz",
    "mulhi",
    "not",
    "or",
    "population_",
    "random_",
    "shift_",
    "xor",
)
# The operands of these primitives that are no indices.
_VALUES = {"select_n": slice(1, None), "gather": slice(1), "dynamic_slice": slice(1)}
_VALUES |= dict.fromkeys(("scatter", "scatter-add"), slice(0, None, 2))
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


class _Grown(NamedTuple):
    """A value that grows with the rows, in the type for which it was traced, and in a wide one."""

    own: jax.Array
    wide: jax.Array


def extent(equation: Any) -> int | None:
    """Returns how many terms an equation adds up or how many positions it counts, if it does."""
    name, params = equation.primitive.name, equation.params
    if name in ("reduce_sum", "reduce_prod", "argmax", "argmin"):
        return equation.invars[0].aval.size // max(1, equation.outvars[0].aval.size)
    if name in ("cumsum", "cumprod", "top_k"):
        return equation.invars[0].aval.shape[params.get("axis", -1)]
    if name == "dot_general":
        return math.prod(
            equation.invars[0].aval.shape[i] for i in params["dimension_numbers"][0][0]
        )
    if name == "scatter-add":
        return equation.invars[2].aval.size
    return params["shape"][params["dimension"]] if name == "iota" else params.get("length")


def function(
    equations: Sequence[core.JaxprEqn],
    inputs: Sequence[Any],
    outputs: Sequence[Any],
    constants: Sequence[tuple[Any, Any]] = (),
    steady: Collection[int] = (),
    programs: dict[Any, Any] | None = None,
) -> Callable[[Sequence[np.ndarray], int], list[np.ndarray]]:
    """Turns equations into a function that runs on the host.

    Args:
      equations: The equations, in order.
      inputs: The variables and literals whose values are given.
      outputs: Those that are returned.
      constants: Further variables, each with its value.
      steady: The ids of the given variables that do not grow with the rows, and of the equations
        whose `extent` does not.
      programs: Lets functions share their program if they differ only in their literals.

    Returns:
      A function of the inputs, stacked for some models, and of the number of those models.

    >>> square = jax.make_jaxpr(jax.lax.square)(1).jaxpr
    >>> function(square.eqns, square.invars, square.outvars)([np.array([10**6])], 1)
    [array([1.e+12])]
    """
    atoms, values = [*(v for v, _ in constants), *inputs], [x for _, x in constants]
    read = {id(v): v for v in (*(v for each in equations for v in each.invars), *outputs)}
    literals = [v for v in read.values() if isinstance(v, core.Literal) and v not in inputs]
    numbers = [np.asarray(v.val, v.aval.dtype) for v in literals]  # type: ignore[attr-defined]

    @functools.partial(determinism.jit, static_argnums=2)
    def of_models(stacked: list[jax.Array], numbers: list[jax.Array], count: int) -> Any:
        def of_one(_: None, own: list[jax.Array]) -> tuple[None, list[jax.Array]]:
            pairs = zip(atoms, [*values, *own], strict=True)
            given = [x if id(v) in steady else _grown(x, v.aval.dtype) for v, x in pairs]
            found = _evaluate(equations, [*atoms, *literals], given + numbers, outputs, steady)
            return None, list(map(_widest, found))

        return jax.lax.scan(of_one, None, stacked, count)[1]

    if programs is not None and not constants:
        every = [*inputs, *literals, *(v for each in equations for v in each.outvars)]
        places = {id(v): (i, v.aval, id(v) in steady) for i, v in enumerate(every)}
        lines = [(x.primitive, x.params, id(x) in steady) for x in equations]
        used = [
            [places[id(v)] for v in x] for x in (inputs, outputs, *(x.invars for x in equations))
        ]
        of_models = programs.setdefault(repr((lines, used)), of_models)
    is_simple = all(map(_is_simple, equations)) and not any(v.aval.shape for v in outputs)

    @np.errstate(all="ignore")
    def call(stacked: Sequence[np.ndarray], count: int) -> list[np.ndarray]:
        given = zip(stacked, inputs, strict=True)
        cast = [x if id(v) in steady else x.astype(_wide(v.aval.dtype)) for x, v in given]
        if is_simple:
            found = _in_numpy(equations, atoms, [*values, *cast], outputs)
            return [np.full(count, x) for x in found]
        with jax.enable_x64(True), jax.default_device(host_device()):
            return jax.device_get(of_models(cast, numbers, count))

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


def _wide(dtype: Any) -> Any:
    if jnp.issubdtype(dtype, jnp.integer):
        return np.dtype("float64")
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    return np.dtype("float32") if is_narrow else dtype


def _cast(x: jax.Array, dtype: Any) -> jax.Array:
    if jnp.issubdtype(x.dtype, jnp.floating) and jnp.issubdtype(dtype, jnp.integer):
        x = jnp.round(x).astype("int64")  # From there, it wraps around.
    return x if x.dtype == dtype else x.astype(dtype)


def _grown(x: Any, dtype: Any, own: jax.Array | None = None) -> _Grown:
    """Returns a value of `dtype` that grows. Only integers and booleans can differ from `own`."""
    wide = _cast(jnp.asarray(x), _wide(dtype))
    own = _cast(wide, dtype) if own is None or jnp.issubdtype(dtype, jnp.inexact) else own
    if dtype == "float16":  # It rounds, but does not overflow.
        wide = jnp.where(jnp.isfinite(own), own.astype(wide.dtype), wide)
    return _Grown(own, wide)


def _own(x: Any) -> jax.Array:
    return x.own if isinstance(x, _Grown) else x


def _widest(x: Any) -> jax.Array:
    return x.wide if isinstance(x, _Grown) else x


def _narrowed(x: Any) -> jax.Array:
    return _cast(x.wide, x.own.dtype) if isinstance(x, _Grown) else x


def _evaluate(
    equations: Sequence[Any], inputs: Any, given: Any, outputs: Any, steady: Collection[int] = ()
) -> list[Any]:
    values = dict(zip(map(id, inputs), given, strict=True))  # A literal has no hash.

    def read(atom: Any) -> Any:
        x = values.get(id(atom), getattr(atom, "val", None))
        return x if isinstance(x, jax.Array | jax.Ref | _Grown) else jnp.asarray(x, atom.aval.dtype)

    for each in equations:
        counts = id(each) not in steady and extent(each) is not None
        results = _results(each, list(map(read, each.invars)), counts=counts)
        values.update(zip(map(id, each.outvars), results, strict=True))
    return list(map(read, outputs))


def _results(equation: Any, operands: list[Any], *, counts: bool) -> Sequence[Any]:
    """Applies an equation. With `counts`, its results grow even if its operands do not."""
    name, grows = equation.primitive.name, [isinstance(x, _Grown) for x in operands]
    if name in (*jaxprs.SUMS, "sharding_constraint", "jaxdec_keep_sharding"):
        return operands  # There is one node, on one device.
    if name in ("cond", "scan"):
        return _control_flow(equation, operands, counts=counts)
    if equation.effects or not (counts or any(grows[_VALUES.get(name, slice(None))])):
        return apply(equation, list(map(_narrowed, operands)))
    if name == "convert_element_type":
        return [_converted(operands[0], equation.params["new_dtype"])]
    own = apply(equation, list(map(_own, operands)))
    if name.startswith(_OF_BITS) and own[0].dtype != "bool":
        return own
    if name == "rem" and jnp.issubdtype(own[0].dtype, jnp.integer):
        return [_grown(own[0], own[0].dtype)]
    if name in _ARITHMETIC:
        wide = _in_wide_types(equation, operands)
    else:
        wide = apply(equation, list(map(_narrowed, operands)))
    # Data that is only sorted stays as it is.
    grows = {"sort": grows, "top_k": [*grows, True]}.get(name, [True] * len(own))
    results = zip(wide, own, grows, strict=True)
    return [_grown(x, y.dtype, y) if z else _cast(x, y.dtype) for x, y, z in results]


def _in_wide_types(equation: Any, operands: list[Any]) -> Sequence[jax.Array]:
    name, params, dtype = equation.primitive.name, equation.params, equation.outvars[0].aval.dtype
    part, cast = _VALUES.get(name, slice(None)), list(map(_narrowed, operands))
    cast[part] = [_cast(x, _wide(x.dtype)) for x in map(_widest, operands[part])]
    if name == "pow":  # An integer exponent has become a float, which the base must match.
        return [cast[0].astype("float64") ** cast[1].astype("float64")]
    if name == "scatter-add":
        (table, indices, updates), numbers = cast, params["dimension_numbers"]
        return [jax.lax.scatter_add(table, indices, updates, numbers, mode=params["mode"])]
    if name == "dot_general":
        return apply(equation, cast, preferred_element_type=_wide(dtype))
    results = [cast[0] * cast[1]] if name == "mul" else apply(equation, cast)
    is_truncated = name == "div" and jnp.issubdtype(dtype, jnp.integer)
    return [jnp.trunc(results[0])] if is_truncated else results


def _converted(x: _Grown, dtype: Any) -> Any:
    own, wide = (jax.lax.convert_element_type(each, dtype) for each in x)
    is_narrow = dtype.itemsize < 4 and dtype not in ("bool", "float16")
    if is_narrow or jnp.issubdtype(dtype, jnp.unsignedinteger):
        wraps = all(jnp.issubdtype(each, jnp.integer) for each in (x.own.dtype, dtype))
        return own if wraps else wide
    if jnp.issubdtype(dtype, jnp.integer):
        return _grown(jnp.trunc(x.wide.astype("float64")), dtype, own)
    return _grown(x.wide if dtype == "float16" else wide, dtype, own)


def _control_flow(equation: Any, operands: list[Any], *, counts: bool) -> list[Any]:
    """Runs a branch or a loop. What grows in one branch or iteration is wide in all of them."""

    def call(closed: core.ClosedJaxpr, like: Any, given: list[Any]) -> list[Any]:
        body, constants = open_calls(closed)
        results = _evaluate(body.eqns, body.invars, [*constants, *given], body.outvars)
        return widened(results, like)

    def widened(values: list[Any], like: Any) -> list[Any]:
        grown = {i for each in like for i, x in enumerate(each) if isinstance(x, _Grown)}
        pairs = enumerate(values)
        return [_grown(x, x.dtype) if i in grown and _own(x) is x else x for i, x in pairs]

    params = equation.params
    if equation.primitive.name == "cond":
        branches, given = params["branches"], operands[1:]
        like = [jax.eval_shape(functools.partial(call, x, ()), given) for x in branches]
        calls = [functools.partial(call, x, like) for x in branches]
        return jax.lax.switch(_narrowed(operands[0]), calls, given)
    fixed, carried = internals.scan_counts(equation)

    def iterate(carry: list[Any], x: list[Any]) -> tuple[list[Any], list[Any]]:
        results = call(params["jaxpr"], [carry], [*operands[:fixed], *carry, *x])
        return results[:carried], results[carried:]

    carry, scanned = operands[fixed : fixed + carried], operands[fixed + carried :]
    carry = [_grown(x, x.dtype) if counts and _own(x) is x else x for x in carry]
    item = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), scanned)
    while not all(
        map(operator.is_, carry, new := widened(carry, jax.eval_shape(iterate, carry, item)[:1]))
    ):
        carry = new
    carry, stacked = jax.lax.scan(iterate, carry, scanned, params["length"], params["reverse"])
    return [*carry, *stacked]
