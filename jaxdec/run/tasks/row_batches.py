"""Runs a `Schedule` on one batch of the rows for which its jaxpr was traced."""

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core
from jax.extend.random import threefry2x32_p

from jaxdec.run.tasks.row_flow import Schedule, Step, row_axes
from jaxdec.run.tasks.row_links import Cut
from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxpr_edit import apply


class Window(NamedTuple):
    """The place of a batch among all rows.

    Attributes:
      rows: The number of all rows.
      size: The number of rows in the batch.
      first: The index of its first row.
      real: The number of its rows that are not padding.
    """

    rows: int
    size: int
    first: Any
    real: Any

    def shape(self, atom: Any, cut: Cut) -> tuple[int, ...]:
        """Returns the shape of the batch's part of a variable."""
        return cut.shape(atom.aval.shape, self.rows, self.size)

    def positions(self, atom: Any, cut: Cut) -> jax.Array:
        """Returns where the batch's part of a variable lies on its axis of rows."""
        inner = cut.inner(atom.aval.shape, self.rows)
        grid = [
            jax.lax.broadcasted_iota("int32", (cut.outer, self.size, inner), i) for i in range(3)
        ]
        row = jax.lax.rem(grid[1] + self.first, np.int32(self.rows))  # See `_shard_map`.
        return ((grid[0] * self.rows + row) * inner + grid[2]).ravel()

    def masked(self, x: jax.Array, cut: Cut, fill: Any) -> jax.Array:
        """Replaces the padding in the batch's part of a variable."""
        inner = x.shape[cut.axis] // (cut.outer * self.size)
        grid = jax.lax.broadcasted_iota("int32", (cut.outer, self.size, inner), 1)
        is_real = jax.lax.broadcast_in_dim((grid < self.real).ravel(), x.shape, [cut.axis])
        return jax.lax.select(is_real, x, jnp.full(x.shape, fill, x.dtype))


def run(schedule: Schedule, window: Window, inputs: Sequence[Any]) -> list[Any]:
    """Returns a schedule's outputs, given the batch's part of each input but the constants.

    A sum of integers is a pair: the sum, which may have wrapped around, and the same in float32.
    """
    flow = schedule.flow
    given = zip(flow.jaxpr.invars, [*schedule.constants, *inputs], strict=True)
    values = {(v, flow.cuts.get(v)): x for v, x in given}

    def read(atom: Any, cut: Cut | None) -> Any:
        if isinstance(atom, core.Literal):
            whole = atom.val
        elif (atom, cut) in values:
            return values[atom, cut]
        else:
            whole = values[atom, None]
        if cut is None:
            return whole
        whole = whole if isinstance(whole, jax.Array) else jnp.asarray(whole)
        return jnp.take(whole, window.positions(atom, cut), cut.axis, mode="clip")

    for step in schedule.steps:
        results = _results(step, window, list(map(read, step.equation.invars, step.operands)))
        places = zip(step.equation.outvars, step.results, strict=True)
        values.update(zip(places, results, strict=True))
    return [read(*each) for each in schedule.outputs]


def _results(step: Step, window: Window, operands: list[Any]) -> Sequence[Any]:
    equation, name = step.equation, step.equation.primitive.name
    if name == "pvary":  # `_shard_map` does not track which arrays vary between devices.
        return operands
    if not any(step.operands + step.results):
        return apply(equation, operands)
    if name == "scan":
        return _scan(step, window, operands)
    if name == "cond":
        branches = [functools.partial(run, body, window) for body in step.bodies]
        return jax.lax.switch(operands[0], branches, operands[1:])
    if name == "shard_map":
        return _shard_map(step, window, operands)
    if any(step.merges):
        return [_reduction(step, window, operands)]
    result, cut = equation.outvars[0], step.results[0]
    if name == "iota" and cut and cut.axis == equation.params["dimension"]:
        positions = window.positions(result, cut).astype(result.aval.dtype)
        return [jax.lax.broadcast_in_dim(positions, window.shape(result, cut), [cut.axis])]
    if name == "random_bits" and cut and not step.operands[0]:
        return [_random_bits(operands[0], result, cut, window)]
    if step.row_column is not None and step.operands[1]:
        own = jax.lax.broadcasted_iota("int32", operands[1].shape[:-1], step.operands[1].axis)
        operands[1] = operands[1].at[..., step.row_column].set(own.astype(operands[1].dtype))
    return apply(equation, operands, **resized_params(step, window))


def resized_params(step: Step, window: Window) -> dict[str, Any]:
    """Returns those parameters of an equation that hold the number of rows, for the batch."""
    equation, before, after = step.equation, step.operands[:1], step.results[0]
    name, params = equation.primitive.name, equation.params
    if after and name in ("broadcast_in_dim", "iota", "reshape"):
        field = "new_sizes" if name == "reshape" else "shape"
        return {field: window.shape(equation.outvars[0], after)}
    if name in ("slice", "dynamic_slice", "gather") and (cut := before[0]):
        field = "limit_indices" if name == "slice" else "slice_sizes"
        numbers = params.get("dimension_numbers")
        if (
            not numbers
            or cut.axis not in numbers.collapsed_slice_dims + numbers.operand_batching_dims
        ):
            return {field: cut.shape(params[field], window.rows, window.size)}
    return {}


def _shard_map(step: Step, window: Window, operands: list[Any]) -> list[Any]:
    """Divides the batch among the devices, and pads it if they cannot share it equally.

    The body was traced for one device's share of all rows, so a row's position wraps around there.
    """
    equation, [body] = step.equation, step.bodies
    devices = window.rows // body.flow.rows
    size = math.ceil(window.size / devices)

    def resized(x: jax.Array, cut: Cut | None, old: int, new: int) -> jax.Array:
        if cut is None or old == new:
            return x
        widths = [(0, n // old * (new - old) * (i == cut.axis), 0) for i, n in enumerate(x.shape)]
        return jax.lax.pad(x, jnp.zeros((), x.dtype), widths)

    def on_device(first: jax.Array, *own: jax.Array) -> tuple[Any, ...]:
        # No reduction over the rows leaves the body, so the padding needs no mask.
        return tuple(run(body, Window(body.flow.rows, size, first[0], jnp.int32(size)), own))

    given = zip(operands, step.operands, strict=True)
    results = jax.shard_map(
        on_device,
        mesh=equation.params["mesh"],
        in_specs=(jax.P(row_axes(equation, step.operands)), *equation.params["in_specs"]),
        out_specs=tuple(equation.params["out_specs"]),
        axis_names=equation.params["newly_manual_axes"],
        check_vma=False,
    )(
        window.first + size * jnp.arange(devices, dtype="int32"),
        *(resized(x, cut, window.size, size * devices) for x, cut in given),
    )
    cuts = zip(results, step.results, strict=True)
    return [resized(x, cut, size * devices, window.size) for x, cut in cuts]


def _scan(step: Step, window: Window, operands: list[Any]) -> list[Any]:
    params, (fixed, carried) = step.equation.params, internals.scan_counts(step.equation)
    if not step.bodies:
        return _scan_over_rows(step, window, operands)
    body, length = functools.partial(run, step.bodies[0], window), params["length"]

    def iterate(carry: list[Any], x: list[Any]) -> tuple[list[Any], list[Any]]:
        results = body([*operands[:fixed], *carry, *x])
        return results[:carried], results[carried:]

    carry, scanned = operands[fixed : fixed + carried], operands[fixed + carried :]
    carry, stacked = jax.lax.scan(iterate, carry, scanned, length, params["reverse"])
    return [*carry, *stacked]


def _scan_over_rows(step: Step, window: Window, operands: list[Any]) -> list[Any]:
    """Maps a loop's body over the rows. Its carries are sums, to which each row adds its term."""
    fixed, carried = internals.scan_counts(step.equation)
    body, starts = core.jaxpr_as_fun(step.equation.params["jaxpr"]), operands[fixed:][:carried]
    given = [*operands[:fixed], *map(jnp.zeros_like, starts)]
    results = jax.lax.map(lambda x: body(*given, *x), operands[fixed + carried :])
    for i, start in enumerate(starts):
        terms = window.masked(results[i], step.operands[-1] or Cut(0), 0)
        results[i] = terms.sum(0) + jax.lax.select(window.first == 0, start, jnp.zeros_like(start))
    return results


def _reduction(step: Step, window: Window, operands: list[Any]) -> Any:
    """Reduces the batch's rows without its padding, in a type that does not overflow."""
    equation, dtype = step.equation, step.equation.outvars[0].aval.dtype
    name, fill = equation.primitive.name, _neutral(step.merges[0], dtype)
    given = zip(operands, step.operands, strict=True)
    operands = [window.masked(x, cut, fill) if cut else x for x, cut in given]
    if name == "scatter-add":  # The array that it adds to counts once.
        operands[0] = jax.lax.select(window.first == 0, operands[0], jnp.zeros_like(operands[0]))

    def in_type(wide: Any) -> jax.Array:
        if name == "dot_general":
            cast = (x if jnp.issubdtype(x.dtype, jnp.inexact) else x.astype(wide) for x in operands)
            return apply(equation, list(cast), preferred_element_type=np.dtype(wide))[0]
        if name == "scatter-add":
            table, indices, updates = operands
            numbers, mode = equation.params["dimension_numbers"], equation.params["mode"]
            return jax.lax.scatter_add(
                table.astype(wide), indices, updates.astype(wide), numbers, mode=mode
            )
        return apply(equation, [operands[0].astype(wide)])[0]

    if step.merges[0] == "sum" and jnp.issubdtype(dtype, jnp.integer):
        return in_type(dtype), in_type("float32")
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    return in_type("float32" if is_narrow else dtype)


def _neutral(merge: str | None, dtype: np.dtype) -> Any:
    if merge in ("sum", "prod"):
        return merge == "prod"
    if jnp.issubdtype(dtype, jnp.integer):
        return dtype.type(jnp.iinfo(dtype).min if merge == "max" else jnp.iinfo(dtype).max)
    if dtype == "bool":
        return merge == "min"
    largest = np.inf if np.isinf(dtype.type(np.inf)) else jnp.finfo(dtype).max  # As in float8.
    return -largest if merge == "max" else largest


def _random_bits(key: jax.Array, result: Any, cut: Cut, window: Window) -> jax.Array:
    """Returns the batch's part of the bits that Threefry would draw for all rows."""
    whole, shape = result.aval.shape, window.shape(result, cut)
    counters = jnp.zeros(shape, "uint32")
    for axis, size in enumerate(shape):
        index = window.positions(result, cut) if axis == cut.axis else jnp.arange(size)
        offsets = index.astype("uint32") * np.uint32(math.prod(whole[axis + 1 :]))
        counters += jax.lax.broadcast_in_dim(offsets, shape, [axis])
    words = jax.random.key_data(key)
    zeros = (counters ^ words[0]) & np.uint32(0)  # Under `vmap`, both halves need all its axes.
    first, second = threefry2x32_p.bind(words[0], words[1], zeros, counters + zeros)
    return (first ^ second).astype(result.aval.dtype)
