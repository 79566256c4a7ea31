"""Adds the node axis to arrays and removes it, and keeps their sharding within a node."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdec._arrays import is_key
from jaxdec._typing import PyTree
from jaxdec.gossip.wire import sum_dtype


def copies(x: Any, n: int) -> jax.Array:
    """Stacks `n` copies of an array. Of a PRNG key, node i gets `fold_in(key, i)`."""
    if is_raw_key(x):
        return jax.random.key_data(copies(jax.random.wrap_key_data(x), n))
    if is_key(x):
        fold_in = functools.partial(jax.vmap(jax.random.fold_in, (0, None)), x.reshape(-1))
        return jax.vmap(fold_in)(jnp.arange(n)).reshape(n, *x.shape)
    return jnp.broadcast_to(x, (n, *jnp.shape(x)))


def placed_copies(x: Any, mesh: Mesh, axes: tuple[str, ...], memory_kind: str | None = None) -> Any:
    """Returns `copies(x, n)` for the n nodes along `axes`, each of which makes only its own row."""
    n = math.prod(mesh.shape[axis] for axis in axes)
    spec = inner_spec(x, mesh, axes)
    sharding = NamedSharding(mesh, PartitionSpec(axes, *spec), memory_kind=memory_kind)
    if isinstance(x, jax.ShapeDtypeStruct):
        return x.update(shape=(n, *x.shape), sharding=sharding)
    x = _put(x, NamedSharding(mesh, spec))
    return jax.jit(copies, static_argnums=1, out_shardings=sharding)(x, n)


def _put(x: Any, sharding: NamedSharding) -> jax.Array:
    """Like `jax.device_put`, which cannot make every array of one process a global one."""
    if sharding.is_fully_addressable or not getattr(x, "is_fully_addressable", False):
        return jax.device_put(x, sharding)
    if is_key(x):
        data = _put(jax.random.key_data(x), sharding)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    return jax.make_array_from_callback(x.shape, sharding, jax.device_get(x).__getitem__)


def mean(tree: PyTree) -> PyTree:
    """Averages over nodes and keeps each dtype. It rounds integers, and takes node 0's flags."""

    def leaf_mean(x: jax.Array) -> jax.Array:
        if _are_keys(x) or x.dtype == bool:
            return x[0]
        if not jnp.issubdtype(x.dtype, jnp.integer):
            return jnp.mean(x, axis=0, dtype=sum_dtype(x.dtype)).astype(x.dtype)
        nearest = jnp.round(jnp.mean(x, axis=0, dtype=jnp.result_type(float))).astype(x.dtype)
        return jnp.where(jnp.all(x == x[:1], axis=0), x[0], nearest)

    return jax.tree.map(functools.partial(_reduce, leaf_mean), tree)


def float_if_unequal(x: jax.Array) -> jax.Array:
    """Converts concrete integers or booleans that differ between nodes to floats."""
    if isinstance(x, jax.core.Tracer) or _are_keys(x) or jnp.issubdtype(x.dtype, jnp.inexact):
        return x
    with jax.transfer_guard("allow"), jax.ensure_compile_time_eval():
        return _as_float(x) if _are_unequal(x) else x


@jax.jit
def _are_unequal(x: jax.Array) -> jax.Array:
    x = on_device(x)
    return (x.min(0) != x.max(0)).any()


@jax.jit
def _as_float(x: jax.Array) -> jax.Array:
    return on_device(x).astype(float)


def on_device(x: jax.Array) -> jax.Array:
    """Fetches a traced array if it is offloaded."""
    device = jax.memory.Space.Device
    return x if jax.typeof(x).memory_space == device else jax.device_put(x, device)


def _are_keys(stacked: jax.Array) -> bool:
    return is_key(stacked) or (_has_raw_keys(stacked) and stacked.ndim == 2)


def _reduce(f: Callable[[jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Returns `f(x)`, which removes the node axis. `f` may index it even if it is explicit."""
    if not isinstance(x, jax.Array) or not any(jax.typeof(x).sharding.spec[:1]):
        return f(x)
    sharding = jax.typeof(x).sharding
    without_nodes = sharding.update(spec=sharding.spec[1:])
    return jax.sharding.auto_axes(f, out_sharding=without_nodes)(x)


def inner_spec(x: Any, mesh: Mesh, axes: tuple[str, ...], start: int = 0) -> PartitionSpec:
    """Returns the sharding of the dimensions of `x` from `start` on, without the node `axes`."""
    spec = getattr(getattr(x, "sharding", None), "spec", ())
    sizes = {name: size for name, size in mesh.shape.items() if name not in axes}

    def kept(entry: Any, length: int) -> tuple[str, ...] | None:
        names = tuple(name for name in jax.tree.leaves(entry) if name in sizes)
        # On another mesh than that of `x`, an axis may no longer divide the dimension.
        return names if names and length % math.prod(sizes[name] for name in names) == 0 else None

    return PartitionSpec(*[*map(kept, spec, getattr(x, "shape", ()))][start:])


def _has_raw_keys(x: Any) -> bool:
    """Returns whether `x` looks like a result of `jax.random.PRNGKey`, or an array of them."""
    if getattr(x, "dtype", None) != jnp.uint32:
        return False
    return x.shape[-1:] == jax.eval_shape(jax.random.PRNGKey, 0).shape


def is_raw_key(x: Any) -> bool:
    """Returns whether `x` looks like one result of `jax.random.PRNGKey`."""
    return _has_raw_keys(x) and x.ndim == 1


def check_keys(name: str, tree: PyTree) -> None:
    """Raises ValueError if an array for all nodes may be either several raw keys or a table."""
    for path, x in jax.tree.leaves_with_path(tree):
        if _has_raw_keys(x) and x.ndim > 1:
            raise ValueError(
                f"{name}{jax.tree_util.keystr(path)} is uint32{list(x.shape)} like raw PRNG keys, "
                "with which all nodes would draw the same numbers; use jax.random.key instead of "
                "jax.random.PRNGKey, or give other data another dtype or shape"
            )


def consensus_distance(params: PyTree, mean: PyTree = None) -> jax.Array:
    """Returns the nodes' root mean square distance from the mean model, √(Σ_i ‖x_i − x̄‖² / n).

    Passing that `mean`, if it is known, saves an all-reduce of the model.

    >>> consensus_distance({"x": jnp.array([[0.0, 0.0], [6.0, 8.0]])})
    Array(5., dtype=float32)
    """

    def squared(x: jax.Array, known: jax.Array | None = None) -> jax.Array:
        center = jnp.mean(x, axis=0, keepdims=True) if known is None else known[None]
        return jnp.sum(jnp.where(x == center, 0, abs(x - center)) ** 2) / len(x)  # ∞ − ∞ is NaN.

    trees = [params] if mean is None else [params, mean]
    return jnp.sqrt(sum(jax.tree.leaves(jax.tree.map(squared, *trees))))
