"""Replaces a matrix product in each iteration of a `scan` by one product for all iterations.

A CPU packs a weight anew for each product, which takes longer than multiplying it with a few rows.
Of a recurrent layer's products, only those that feed the next iteration have to stay in the loop.
"""

import collections
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.extend import core

from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxpr_edit import as_function
from jaxdec.xla.tracing.jaxprs import bytes_of, inputs_of, outputs_of, variables

MAX_BYTES = 2**26  # For all iterations of one product. A loop may be there to save memory.


class _Products(NamedTuple):
    """The products that can leave a loop.

    Attributes:
      of_inputs: Those of a scanned input and a weight.
      of_outputs: Those with a weight that only give a scanned output, by the index of that result.
      summed: Those that are only added to a carry, as a weight's gradient is, by its index. Each
        comes with the permutation of its axes, if it is transposed first.
    """

    of_inputs: list[core.JaxprEqn]
    of_outputs: dict[int, core.JaxprEqn]
    summed: dict[int, tuple[core.JaxprEqn, tuple[int, ...] | None]]


def rule_for(equation: core.JaxprEqn) -> Callable[..., list[jax.Array]] | None:
    """Returns a function that replaces the equation if that is a `scan` with such products."""
    if equation.primitive.name != "scan" or equation.effects or equation.params["jaxpr"].consts:
        return None
    counts = internals.scan_counts(equation)
    products = _find(equation.params["jaxpr"].jaxpr, equation.params["length"], *counts)
    return functools.partial(_scan, products, *counts) if any(products) else None


def _find(body: core.Jaxpr, length: int, fixed: int, carried: int) -> _Products:
    uses = collections.Counter(v for each in body.eqns for v in inputs_of(each))
    uses.update(variables(body.outvars))
    only_reader = {v: each for each in body.eqns for v in inputs_of(each) if uses[v] == 1}
    only_result = {v: body.outvars.index(v) for v in variables(body.outvars) if uses[v] == 1}

    def pays(weight: Any, others: list[Any]) -> bool:
        return bytes_of(others) < bytes_of([weight]) and length * bytes_of(others) <= MAX_BYTES

    found = _Products([], {}, {})
    for each in body.eqns:
        if each.primitive.name != "dot_general" or len(inputs_of(each)) < 2:
            continue
        (x, weight), [y] = each.invars, each.outvars
        if weight in body.invars[:fixed] and pays(weight, [x, y]):
            if x in body.invars[fixed + carried :]:
                found.of_inputs.append(each)
            elif only_result.get(y, -1) >= carried:
                found.of_outputs[only_result[y]] = each
        elif pays(y, each.invars):
            reader, axes = only_reader.get(y), None
            if reader and reader.primitive.name == "transpose":
                axes, reader = reader.params["permutation"], only_reader.get(reader.outvars[0])
            if reader and reader.primitive.name == "add_any":
                i = only_result.get(reader.outvars[0], carried)
                if i < carried and only_reader.get(body.invars[fixed + i]) is reader:
                    found.summed[i] = each, axes
    return found


def _scan(products: _Products, fixed: int, carried: int, *args: Any, **params: Any) -> list[Any]:
    body = params["jaxpr"].jaxpr
    given, outputs = dict(zip(body.invars, args, strict=True)), list(body.outvars)
    for i, each in products.of_outputs.items():
        outputs[i] = each.invars[0]
    for i in products.summed:
        outputs[i] = body.invars[fixed + i]
    factors = list({v: None for each, _ in products.summed.values() for v in each.invars})
    others = [each for each in body.eqns if each not in products.of_inputs]
    inputs = [*body.invars, *outputs_of(products.of_inputs)]
    iteration = as_function(body, others, inputs, [*outputs, *factors])

    def step(carry: list[Any], xs: list[Any]) -> tuple[list[Any], list[Any]]:
        results = iteration(*args[:fixed], *carry, *xs)
        return results[:carried], results[carried:]

    early = [_of_all(each, *(given[v] for v in each.invars)) for each in products.of_inputs]
    options = {name: params[name] for name in ("length", "reverse", "unroll")}
    start, xs = list(args[fixed : fixed + carried]), [*args[fixed + carried :], *early]
    carry, ys = lax.scan(step, start, xs, **options)
    results = [*carry, *ys]
    stacked = dict(zip(factors, results[len(outputs) :], strict=True))
    for i, each in products.of_outputs.items():
        results[i] = _of_all(each, results[i], given[each.invars[1]])
    for i, (each, axes) in products.summed.items():
        total = _sum_of_all(each, *(stacked[v] for v in each.invars))
        results[i] += total if axes is None else total.transpose(axes)
    return results[: len(outputs)]


def _of_all(product: core.JaxprEqn, stacked: jax.Array, weight: jax.Array) -> jax.Array:
    return jax.vmap(lambda x: product.primitive.bind(x, weight, **product.params))(stacked)


def _sum_of_all(product: core.JaxprEqn, *stacked: jax.Array) -> jax.Array:
    """Also contracts the leading axis, which has the iterations."""
    summed, batch = jax.tree.map(lambda axis: axis + 1, product.params["dimension_numbers"])
    numbers = tuple((0, *axes) for axes in summed), batch
    return product.primitive.bind(*stacked, **product.params | {"dimension_numbers": numbers})
