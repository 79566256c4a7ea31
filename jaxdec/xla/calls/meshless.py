"""Hides the device mesh from code that was written for one device, or that has its own mesh."""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.extend import core

from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxpr_edit import evaluate


def entry_point[**P, T](f: Callable[P, T]) -> Callable[P, T]:
    """Makes a function run without the mesh that its caller may have set by `jax.set_mesh`."""

    @functools.wraps(f)
    def without_mesh(*args: P.args, **kwargs: P.kwargs) -> T:
        if jax.sharding.get_abstract_mesh().empty or internals.is_tracing():
            return f(*args, **kwargs)
        with jax.set_mesh(None):
            return f(*args, **kwargs)

    return without_mesh


def call(
    f: Callable[..., Any], *args: Any, rewrite: Callable[[core.Jaxpr], core.Jaxpr] | None = None
) -> Any:
    """Returns `f(*args)`, traced as if there were no mesh.

    Collectives in `f`, such as `psum`, can still use the enclosing axis names. If there is a
    mesh, `rewrite` is applied to the traced jaxpr, whose inputs are the leaves of `args`.

    Hiding the mesh avoids two problems inside `shard_map`. Flax would look up the axis names of a
    model's partitioning annotations in the mesh. Equinox would refuse to set a layer's state to a
    constant.
    """
    if jax.sharding.get_abstract_mesh().empty:
        return f(*args)
    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())):
        closed, shapes = jax.make_jaxpr(f, return_shape=True)(*jax.tree.map(_unsharded, args))
        if rewrite is not None:
            closed = core.ClosedJaxpr(rewrite(closed.jaxpr), closed.consts)
    return evaluate(closed, shapes, *args)


def _unsharded(x: Any) -> jax.ShapeDtypeStruct:
    kind = jax.typeof(x)
    return jax.ShapeDtypeStruct(kind.shape, kind.dtype, weak_type=kind.weak_type)
