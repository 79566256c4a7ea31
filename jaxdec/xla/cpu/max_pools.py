"""Computes max pools and their gradients with slices and selections, which XLA fuses on CPUs.

XLA's own gradient scatters one entry at a time, and takes half of a small CNN's step. The results
are the same: at a tie, the first maximum of a window gets its cotangent.
"""

import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend import core

MAX_WINDOW = 16  # Each entry of a window adds code.


def rule_for(equation: core.JaxprEqn) -> Callable[..., jax.Array] | None:
    """Returns a function that replaces the equation if that is a max pool or its gradient."""
    name, params = equation.primitive.name, equation.params
    is_gradient = name == "select_and_scatter_add" and params["select_prim"] is lax.ge_p
    if not (is_gradient or name == "reduce_window_max"):
        return None
    pooled: Any = (equation.invars if is_gradient else equation.outvars)[0].aval
    dilations = {1, *params.get("base_dilation", ()), *params.get("window_dilation", ())}
    is_plain = dilations == {1} and jnp.issubdtype(pooled.dtype, jnp.floating) and pooled.size
    if not is_plain or math.prod(params["window_dimensions"]) > MAX_WINDOW:
        return None
    return _gradient if is_gradient else _pool


def _entries(x: jax.Array, params: dict[str, Any]) -> list[jax.Array]:
    """Returns the first entry of all windows, then the second, and so on."""
    window, strides = params["window_dimensions"], params["window_strides"]
    x = lax.pad(x, np.array(-np.inf, x.dtype), [(low, high, 0) for low, high in params["padding"]])
    span = np.subtract(x.shape, window) + 1
    return [lax.slice(x, at, tuple(span + at), strides) for at in np.ndindex(window)]


def _pool(x: jax.Array, **params: Any) -> jax.Array:
    return lax.optimization_barrier(functools.reduce(jnp.maximum, _entries(x, params)))


def _gradient(cotangent: jax.Array, x: jax.Array, **params: Any) -> jax.Array:
    """Cuts the padded input into tiles of one stride, and adds up what the windows give each."""
    window, strides = params["window_dimensions"], params["window_strides"]
    best, *others = _entries(x, params)
    chosen = jnp.zeros(best.shape, jnp.int32)
    for i, entry in enumerate(others, 1):
        stays = best >= entry
        chosen, best = jnp.where(stays, chosen, i), jnp.where(stays, best, entry)
    chosen, cotangent = lax.optimization_barrier((chosen, cotangent))

    tiles = [-(-size // stride) for size, stride in zip(window, strides, strict=True)]
    numbers = np.full(np.multiply(tiles, strides), -1, np.int32)
    numbers[tuple(map(slice, window))] = np.arange(math.prod(window)).reshape(window)
    numbers = numbers.reshape(_alternate(tiles, strides))
    ones, whole = [1] * x.ndim, [slice(None)] * x.ndim
    terms = []
    for tile in np.ndindex(*tiles):
        ends = [(at, count - 1 - at) for at, count in zip(tile, tiles, strict=True)]
        shifted = [jnp.pad(each, ends) for each in (chosen, cotangent)]
        index, value = (each.reshape(_alternate(each.shape, ones)) for each in shifted)
        in_tile = numbers[_alternate(tile, whole)].reshape(_alternate(ones, strides))
        terms.append(jnp.where(index == in_tile, value, 0))
    total = lax.optimization_barrier(functools.reduce(jnp.add, terms))
    total = total.reshape(np.multiply(total.shape[::2], strides))
    sizes = zip(params["padding"], x.shape, total.shape, strict=True)
    crop = [(-low, size + low - found, 0) for (low, _), size, found in sizes]
    return lax.pad(total, np.zeros((), total.dtype), crop)


def _alternate(first: Sequence[Any], second: Sequence[Any]) -> tuple[Any, ...]:
    return tuple(itertools.chain(*zip(first, second, strict=True)))
