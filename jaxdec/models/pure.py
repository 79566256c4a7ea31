"""Converts NNX modules, Linen modules and pytrees to pure functions of their arrays."""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from flax import nnx

from jaxdec._arrays import is_key, tree_bytes
from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.models.adapters import container, flax_linen, flax_nnx, pytree
from jaxdec.models.adapters.base import Adapter, Use, as_filter, by_name, is_array, with_key_data
from jaxdec.models.gpt import Gpt
from jaxdec.models.sharding import Annotation, read_annotations
from jaxdec.models.transformer import Transformer


class Pure(NamedTuple):
    """A model split into its arrays and the pure functions that use them.

    Attributes:
      params: the parameters that are trained and gossiped.
      statistics: per-node state that the forward pass updates, such as batch statistics.
      frozen: the parameters that are not trained. All nodes share them.
      dtypes: the compute dtype of each parameter.
      call: `call(f, params, statistics, frozen, key, train)` rebuilds the model, passes it to the
        function `f`, and returns (f(model), new statistics). `train` selects training mode. All of
        the model's randomness derives from `key`.
      bind: (params, statistics, frozen) → the model in evaluation mode.
      adapter: the object that rebuilds the model from its arrays, or None for a model given as
        functions.
      annotations: the Flax partitioning annotations, by parameter name.
      initialize: a function that creates and returns the arrays for `params` and `frozen`. It is
        set when initialization is deferred, in which case `params` and `frozen` hold only shapes.
    """

    params: PyTree
    statistics: PyTree
    frozen: PyTree
    dtypes: PyTree
    call: Callable[..., tuple[Any, PyTree]]
    bind: Callable[..., Any]
    adapter: Adapter | None = None
    annotations: dict[str, Annotation] | None = None
    initialize: Callable[[], tuple[PyTree, PyTree]] | None = None

    @property
    def bytes(self) -> int:
        """The total size of the trained parameters in bytes."""
        return tree_bytes(self.params)

    def apply(
        self, params: PyTree, statistics: PyTree, inputs: Any, *, key: jax.Array | None = None
    ) -> tuple[Any, PyTree]:
        """Returns the model's outputs and its new state, such as batch statistics.

        The model runs in training mode if a PRNG `key` is given.
        """
        return self.call(
            lambda module: outputs(module, inputs, key),
            params,
            statistics,
            self.frozen,
            key,
            key is not None,
        )


def outputs(module: Any, inputs: Any, key: jax.Array | None, **keywords: Any) -> Any:
    """Calls a module, with random streams as `rngs` if there is a key and the module takes them.

    Flax's layers would all draw the same numbers from a plain key. Only the built-in models get
    one, because they split it among their layers.
    """
    call = type(module).__call__
    if key is None or "rngs" not in inspect.signature(call).parameters:
        return module(inputs, **keywords)
    splits_key = call in (Gpt.__call__, Transformer.__call__)
    return module(inputs, rngs=key if splits_key else nnx.Rngs(key_of_rngs(key)), **keywords)


@jax.jit
def key_of_rngs(key: jax.Array) -> jax.Array:
    """Returns a key that differs from those of a module's own streams, which count from 0."""
    return jax.random.fold_in(key, 2**31 - 1)


def take_apart(
    model: Any, trainable: Any = None, use: Use | None = None, state: Collection[str] = ()
) -> Pure:
    """Splits a model into trained parameters, state, frozen parameters and pure functions.

    Args:
      model: An `nnx.Module`, a bound Linen module, a Linen (module, variables) pair, or any pytree
        of arrays and NNX modules.
      trainable: Selects the parameters to train: an NNX filter such as `nnx.LoRAParam`, a function
        of a parameter's path and value, or a tree of booleans. None selects all.
      use: A function that calls the model as training will. Tracing it shows which variables are
        persistent state, and which only hold values recorded with Flax's `sow`. With None, all
        variables that are not parameters count as state.
      state: The dotted names of NNX parameters that count as state, such as moving averages.

    Raises:
      ConfigError: no parameter is selected, or a selected one is not floating-point.

    In the example, the arguments of `call` are a function of the model, the parameters, the state,
    the frozen parameters, a PRNG key and the training flag. It returns the function's result and
    the new state.

    >>> line = take_apart({"slope": jnp.ones(2), "name": "line"})
    >>> line.call(lambda model: model["slope"].sum(), line.params, {}, {}, None, False)
    (Array(2., dtype=float32), {})
    """
    adapter: Adapter
    chosen = as_filter(trainable)
    if isinstance(model, nnx.Module):
        adapter, parts = flax_nnx.split(model, chosen, use, state)
    elif flax_linen.module_of(model) is not None:
        adapter, parts = flax_linen.split(model, chosen, use)
    elif container.modules_in(model):
        adapter, parts = container.split(model, chosen, use, state)
    else:
        adapter, parts = pytree.split(model, chosen, use)
    _check(parts.params, type(model).__name__, trainable)
    dtypes = adapter.compute_dtypes(parts)
    keys = {k: jax.random.key_impl(x) for k, x in by_name(parts.statistics).items() if is_key(x)}
    adapter = dataclasses.replace(adapter, key_types=keys)
    parts = parts._replace(statistics=with_key_data(parts.statistics))
    return Pure(*parts, dtypes, adapter.call, adapter.bind, adapter, read_annotations(model))


def arrays(model: Any) -> PyTree:
    """Returns a model's arrays for saving: NNX state, Linen variables, or a pytree of arrays."""
    if isinstance(model, nnx.Module):
        return nnx.state(model)
    if isinstance(model, nn.Module):
        return model.variables
    return jax.tree.map(lambda x: x if is_array(x) else None, model)


def _check(params: PyTree, name: str, trainable: Any) -> None:
    if not jax.tree.leaves(params):
        which = "no parameters" if trainable is None else f"no parameters that {trainable=} selects"
        raise ConfigError(
            f"model={name} has {which}, so nothing would be trained; pass a Flax module, or a "
            "pytree of jax.numpy arrays"
            + ("" if trainable is None else ", and a filter that selects some")
        )
    for path, x in jax.tree_util.tree_leaves_with_path(params):
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            where = jax.tree_util.keystr(path, simple=True, separator=".").removesuffix(".value")
            raise ConfigError(
                f"model={name} has a parameter of {x.dtype}, {where}, and that dtype has no "
                "gradient; make it a float, or leave it out: trainable=lambda path, x: "
                "jnp.issubdtype(x.dtype, jnp.floating)"
            )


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
