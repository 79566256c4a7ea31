"""Models of any kind as pure functions of their arrays: NNX and Linen modules, and pytrees."""

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from flax import nnx

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.models.adapters import container, flax_linen, flax_nnx, pytree
from jaxdec.models.adapters.base import Adapter, Use, as_filter, is_array


class Pure(NamedTuple):
    """A model taken apart: which of its arrays are trained, and how to put it together again.

    Attributes:
      params: trained, and averaged with neighbours.
      statistics: each node's own, which a call in training changes: running batch statistics.
      frozen: the same on all nodes for ever: parameters that are not trained.
      dtypes: of the parameters as layers compute with them.
      call: (f, params, statistics, frozen, key, train) → (f(model), statistics). All that the model
        draws comes from the key.
      bind: (params, statistics, frozen) → the model, in evaluation.
      adapter: The adapter of the model's framework, or None for a model given as functions.
    """

    params: PyTree
    statistics: PyTree
    frozen: PyTree
    dtypes: PyTree
    call: Callable[..., tuple[Any, PyTree]]
    bind: Callable[..., Any]
    adapter: Adapter | None = None

    @property
    def bytes(self) -> int:
        """Of the parameters."""
        return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(self.params))

    def apply(
        self, params: PyTree, statistics: PyTree, inputs: Any, *, key: jax.Array | None = None
    ) -> tuple[Any, PyTree]:
        """The outputs of a module, and its statistics; with a key: as in training."""
        return self.call(
            lambda module: outputs(module, inputs, key),
            params,
            statistics,
            self.frozen,
            key,
            key is not None,
        )


def outputs(module: Any, inputs: Any, key: jax.Array | None) -> Any:
    """What a module makes of inputs, and of a key, in training, if its call takes `rngs`."""
    draws = key is not None and "rngs" in inspect.signature(type(module).__call__).parameters
    return module(inputs, rngs=key) if draws else module(inputs)


def take_apart(model: Any, trainable: Any = None, use: Use | None = None) -> Pure:
    """The arrays of a model, and its function of them.

    Args:
      model: An `nnx.Module`, a bound Linen module, a Linen (module, variables) pair, or any pytree
        of arrays and NNX modules.
      trainable: an NNX filter of what is trained, such as `nnx.LoRAParam` or a function of a
        parameter's path and value; a tree of booleans like the parameters; None: all parameters.
      use: A function that calls the model as training will. It is traced to tell sown values from
        state. With None, all variables that are not parameters count as state.

    Raises:
      ConfigError: nothing would be trained, or something that has no gradient.

    >>> line = take_apart({"slope": jnp.ones(2), "name": "line"})
    >>> line.call(lambda model: model["slope"].sum(), line.params, {}, {}, None, False)
    (Array(2., dtype=float32), {})
    """
    adapter: Adapter
    chosen = as_filter(trainable)
    if isinstance(model, nnx.Module):
        adapter, parts = flax_nnx.split(model, chosen, use)
    elif flax_linen.module_of(model) is not None:
        adapter, parts = flax_linen.split(model, chosen, use)
    elif container.modules_in(model):
        adapter, parts = container.split(model, chosen, use)
    else:
        adapter, parts = pytree.split(model, chosen, use)
    _check(parts.params, type(model).__name__, trainable)
    return Pure(*parts, adapter.compute_dtypes(parts), adapter.call, adapter.bind, adapter)


def arrays(model: Any) -> PyTree:
    """All arrays of a model, to save: NNX's state, Linen's variables, or a pytree of arrays."""
    if isinstance(model, nnx.Module):
        return nnx.state(model)
    if isinstance(model, nn.Module):
        return model.variables
    return jax.tree.map(lambda x: x if is_array(x) else None, model)


def _check(params: PyTree, name: str, trainable: Any) -> None:
    if not jax.tree.leaves(params):
        which = "no parameters" if trainable is None else f"no parameters that {trainable=} selects"
        raise ConfigError(
            f"model={name} has {which}, so nothing would be trained; write a Flax module, or a "
            "pytree of jax.numpy arrays"
            + ("" if trainable is None else ", and a filter that selects some")
        )
    for path, x in jax.tree_util.tree_leaves_with_path(params):
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            where = jax.tree_util.keystr(path, simple=True, separator=".").removesuffix(".value")
            raise ConfigError(
                f"model={name} has a parameter of {x.dtype}, {where}, which has no gradient; make "
                "it a float, or leave it out: trainable=lambda path, x: "
                "jnp.issubdtype(x.dtype, jnp.floating)"
            )
