"""Says along which axes a primitive treats the entries of its operands separately.

The rules read only an equation's primitive, its parameters and its shapes. A primitive without a
rule is taken to mix its entries along every axis, unless JAX batches it as an elementwise one.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
from jax.extend import core

from jaxdec.xla import internals

# JAX's rules for batching do not show that these are elementwise.
_ELEMENTWISE = """add_any clamp convert_element_type iota jaxdec_keep_sharding layout_constraint
    name pvary select_n sharding_constraint stop_gradient"""
# How the results of some rows and of the others combine, for a reduction over the rows.
_MERGES = {
    "reduce_sum": "sum",
    "reduce_prod": "prod",
    "reduce_max": "max",
    "reduce_min": "min",
    "reduce_or": "max",
    "reduce_and": "min",
}
_OF_MATRICES = "cholesky eigh lu qr svd triangular_solve"
_OF_LAST_AXIS = """bitcast_convert_type from_edtype random_bits random_split random_unwrap
    random_wrap to_edtype"""


class Link(NamedTuple):
    """Axes along which a part of the results needs only the same part of the operands.

    Attributes:
      operands: The axis of each operand, or None if every part needs all of it.
      results: The axis of each result, or None for a reduction.
      merge: How the parts of a reduction combine: "sum", "prod", "max" or "min".
    """

    operands: tuple[int | None, ...]
    results: tuple[int | None, ...]
    merge: str | None = None


def links(equation: core.JaxprEqn) -> Iterator[Link]:
    """Yields the links of an equation.

    >>> [product] = jax.make_jaxpr(jax.lax.dot)(*[jax.numpy.ones((2, 2))] * 2).eqns
    >>> [tuple(each) for each in links(product)]
    [((0, None), (0,), None), ((None, 1), (1,), None), ((1, 0), (None,), 'sum')]
    """
    atoms: list[Any] = equation.invars
    # Other generators draw the numbers of a whole array of keys from its first.
    has_other_keys = any(str(getattr(v.aval, "dtype", "")).endswith("rbg>") for v in atoms)
    rule = rule_of(equation.primitive)
    return iter(()) if rule is None or has_other_keys else rule(equation)


def rule_of(primitive: core.Primitive) -> Callable[[Any], Iterator[Link]] | None:
    """Returns the function that yields the links of a primitive's equations, if there is one."""
    return _RULES.get(primitive.name, _in_place if internals.maps_entries(primitive) else None)


def _shapes(atoms: Any) -> list[tuple[int, ...]]:
    return [v.aval.shape for v in atoms]


def _others(count: int, excluded: Any) -> list[int]:
    return [axis for axis in range(count) if axis not in excluded]


def _in_place(equation: Any, is_free: Callable[[int], bool] = lambda _: True) -> Iterator[Link]:
    """Links the free axes, which keep their place. Operands may be broadcast along them."""
    shapes = _shapes(equation.invars)
    for axis, size in enumerate(equation.outvars[0].aval.shape):
        if is_free(axis):
            operands = (axis if x[axis : axis + 1] == (size,) else None for x in shapes)
            yield Link(tuple(operands), (axis,) * len(equation.outvars))


def _except(name: str) -> Callable[[core.JaxprEqn], Iterator[Link]]:
    """Returns the rule of a primitive that works along the axes in its parameter `name`."""

    def rule(equation: Any) -> Iterator[Link]:
        used, rank = jax.tree.leaves(equation.params[name]), equation.outvars[0].aval.ndim
        return _in_place(equation, lambda axis: axis not in used and axis - rank not in used)

    return rule


def _leading(equation: Any, trailing: int) -> Iterator[Link]:
    rank = min(equation.invars[0].aval.ndim - trailing, *map(len, _shapes(equation.outvars)))
    return _in_place(equation, lambda axis: axis < rank)


def _slice(equation: Any) -> Iterator[Link]:
    before, after = _shapes([equation.invars[0], equation.outvars[0]])
    return _in_place(equation, lambda axis: before[axis] == after[axis])


def _update_slice(equation: Any) -> Iterator[Link]:
    whole, update = _shapes(equation.invars[:2])
    return _in_place(equation, lambda axis: whole[axis] == update[axis])


def _pad(equation: Any) -> Iterator[Link]:
    return _in_place(equation, lambda axis: not any(equation.params["padding_config"][axis]))


def _window(equation: Any) -> Iterator[Link]:
    names, params = ("window_dimensions", "window_strides", "base_dilation"), equation.params
    sizes = [params[name] for name in names if name in params]
    return _in_place(
        equation, lambda i: all(x[i] == 1 for x in sizes) and not any(params["padding"][i])
    )


def _fft(equation: Any) -> Iterator[Link]:
    return _leading(equation, len(equation.params["fft_lengths"]))


def _attention(equation: Any) -> Iterator[Link]:
    """The rule of cuDNN's attention, whose first axis is the batch."""
    return _in_place(equation, lambda axis: axis == 0)


def _broadcast(equation: Any) -> Iterator[Link]:
    (before,), (after,) = _shapes(equation.invars), _shapes(equation.outvars)
    places = enumerate(equation.params["broadcast_dimensions"])
    sources = {axis: i for i, axis in places if before[i] == after[axis]}
    return (Link((sources.get(axis),), (axis,)) for axis in range(len(after)))


def _transpose(equation: Any) -> Iterator[Link]:
    return (Link((x,), (axis,)) for axis, x in enumerate(equation.params["permutation"]))


def _without(name: str) -> Callable[[core.JaxprEqn], Iterator[Link]]:
    """Returns the rule of a primitive that removes the axes in its parameter `name`."""

    def rule(equation: Any) -> Iterator[Link]:
        removed, shapes = jax.tree.leaves(equation.params[name]), _shapes(equation.invars)
        for place, axis in enumerate(_others(len(shapes[0]), removed)):
            yield Link(tuple(axis if x else None for x in shapes), (place,) * len(equation.outvars))
        is_bitwise = equation.primitive.name.endswith(("or", "and")) and not _is_bool(equation)
        if (merge := _MERGES.get(equation.primitive.name)) and not is_bitwise:
            yield from (Link((axis,), (None,), merge) for axis in removed)

    return rule


def _is_bool(equation: Any) -> bool:
    return equation.outvars[0].aval.dtype == "bool"


def _stack(equation: Any) -> Iterator[Link]:
    places = _others(equation.outvars[0].aval.ndim, [equation.params["axis"]])
    return (Link((axis,) * len(equation.invars), (x,)) for axis, x in enumerate(places))


def _dot(equation: Any) -> Iterator[Link]:
    contracted, batched = equation.params["dimension_numbers"]
    left, right = (
        _others(len(shape), (*contracted[i], *batched[i]))
        for i, shape in enumerate(_shapes(equation.invars))
    )
    kept = [*zip(*batched, strict=True), *((x, None) for x in left), *((None, x) for x in right)]
    yield from (Link(operands, (axis,)) for axis, operands in enumerate(kept))
    if not _is_bool(equation):
        yield from (Link(operands, (None,), "sum") for operands in zip(*contracted, strict=True))


def _convolution(equation: Any) -> Iterator[Link]:
    numbers = equation.params["dimension_numbers"]
    if equation.params["batch_group_count"] == 1:
        yield Link((numbers.lhs_spec[0], None), (numbers.out_spec[0],))


def _gather(equation: Any) -> Iterator[Link]:
    numbers, (table, _) = equation.params["dimension_numbers"], _shapes(equation.invars)
    batched = numbers.start_indices_batching_dims, numbers.operand_batching_dims
    paired = dict(zip(*batched, strict=True))
    for axis, place in enumerate(_others(equation.outvars[0].aval.ndim, numbers.offset_dims)):
        yield Link((paired.get(axis), axis), (place,))
    windows = _others(len(table), (*numbers.collapsed_slice_dims, *batched[1]))
    for axis, place in zip(windows, numbers.offset_dims, strict=True):
        is_whole = equation.params["slice_sizes"][axis] == table[axis]
        if is_whole and axis not in numbers.start_index_map:
            yield Link((axis, None), (place,))


def _scatter(equation: Any) -> Iterator[Link]:
    numbers, (table, _, updates) = equation.params["dimension_numbers"], _shapes(equation.invars)
    batched = numbers.scatter_indices_batching_dims, numbers.operand_batching_dims
    paired = dict(zip(*batched, strict=True))
    for axis, place in enumerate(_others(len(updates), numbers.update_window_dims)):
        if axis in paired:
            yield Link((paired[axis], axis, place), (paired[axis],))
        elif equation.primitive.name == "scatter-add" and not _is_bool(equation):
            yield Link((None, axis, place), (None,), "sum")
    windows = _others(len(table), (*numbers.inserted_window_dims, *batched[1]))
    for axis, place in zip(windows, numbers.update_window_dims, strict=True):
        if updates[place] == table[axis] and axis not in numbers.scatter_dims_to_operand_dims:
            yield Link((axis, None, place), (axis,))


_RULES: dict[str, Callable[[Any], Iterator[Link]]] = {
    **dict.fromkeys(_ELEMENTWISE.split(), _in_place),
    **dict.fromkeys(_OF_LAST_AXIS.split(), lambda x: _leading(x, 0)),
    **dict.fromkeys(_OF_MATRICES.split(), lambda x: _leading(x, 2)),
    **dict.fromkeys([*_MERGES, "argmax", "argmin"], _without("axes")),
    **dict.fromkeys(("cumsum", "cumprod", "cummax", "cummin", "cumlogsumexp"), _except("axis")),
    **dict.fromkeys(("split", "top_k"), _except("axis")),
    **dict.fromkeys(("concatenate", "sort"), _except("dimension")),
    **dict.fromkeys(("squeeze", "reduce"), _without("dimensions")),
    **dict.fromkeys(("slice", "dynamic_slice", "tile"), _slice),
    **dict.fromkeys([f"reduce_window{x}" for x in ("", "_sum", "_max", "_min")], _window),
    **dict.fromkeys(
        [f"scatter{x}" for x in ("", "-add", "-sub", "-mul", "-min", "-max")], _scatter
    ),
    **dict.fromkeys(("select_and_gather_add", "select_and_scatter_add"), _window),
    "broadcast_in_dim": _broadcast,
    "conv_general_dilated": _convolution,
    "dot_general": _dot,
    "dot_product_attention_fwd_wrapper": _attention,
    "dynamic_update_slice": _update_slice,
    "fft": _fft,
    "gather": _gather,
    "pad": _pad,
    "rev": _except("dimensions"),
    "stack": _stack,
    "transpose": _transpose,
    "unstack": _without("axis"),
}


class Cut(NamedTuple):
    """Where the rows are in an array: its `axis` is a flattened [outer, rows, inner]."""

    axis: int
    outer: int = 1

    def inner(self, shape: tuple[int, ...], rows: int) -> int:
        """Returns the number of consecutive entries of the axis that belong to one row."""
        return shape[self.axis] // (self.outer * rows)

    def shape(self, shape: tuple[int, ...], rows: int, size: int) -> tuple[int, ...]:
        """Returns the shape of `size` of the `rows` rows."""
        return (*shape[: self.axis], shape[self.axis] // rows * size, *shape[self.axis + 1 :])

    def reshaped(self, old: tuple[int, ...], new: tuple[int, ...], rows: int) -> "Cut | None":
        """Returns where the rows are after a reshape, or None if several axes then share them.

        >>> Cut(1).reshaped((3, 8, 5), (24, 5), 8), Cut(0).reshaped((8,), (4, 2), 8)
        (Cut(axis=0, outer=3), None)
        """
        before = math.prod(old[: self.axis]) * self.outer
        for axis in range(len(new) if 0 not in new else 0):
            outer, rest = divmod(before, math.prod(new[:axis]))
            if not rest and new[axis] % (outer * rows) == 0:
                return Cut(axis, outer)
        return None
