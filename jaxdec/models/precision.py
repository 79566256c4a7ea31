"""Float32 master weights for parameters of lower precision."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jaxdec._typing import PyTree
from jaxdec.models.pure import Pure


def with_master_weights(pure: Pure) -> Pure:
    """Returns the model `pure` with its parameters stored in at least float32.

    In bfloat16, an update below 1/256 of a weight is rounded away. The optimizer, gossip and
    checkpoints therefore work on float32 copies, which are cast to the original dtype whenever the
    model is used.

    >>> from jaxdec.models import take_apart
    >>> pure = with_master_weights(take_apart({"w": jnp.ones(2, jnp.bfloat16)}))
    >>> pure.params["w"].dtype.name, pure.bind(pure.params, {}, {})["w"].dtype.name
    ('float32', 'bfloat16')
    """
    dtypes = tuple(x.dtype if x.dtype.itemsize < 4 else None for x in jax.tree.leaves(pure.params))
    return pure._replace(
        params=_cast(pure.params, [None if dtype is None else jnp.float32 for dtype in dtypes]),
        call=functools.partial(_call, pure.call, dtypes),
        bind=functools.partial(_bind, pure.bind, dtypes),
    )


def _call(call: Callable[..., Any], dtypes: Any, f: Any, params: PyTree, *rest: Any) -> Any:
    return call(f, _cast(params, dtypes), *rest)


def _bind(bind: Callable[..., Any], dtypes: Any, params: PyTree, *rest: Any) -> Any:
    return bind(_cast(params, dtypes), *rest)


def _cast(tree: PyTree, dtypes: Any) -> PyTree:
    """Casts each leaf whose entry in `dtypes` is not None."""

    def cast(x: Any, dtype: Any) -> Any:
        if dtype is None:
            return x
        return x.update(dtype=dtype) if isinstance(x, jax.ShapeDtypeStruct) else x.astype(dtype)

    leaves, structure = jax.tree.flatten(tree)
    return jax.tree.unflatten(structure, map(cast, leaves, dtypes))
