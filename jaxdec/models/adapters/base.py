"""The interface that all framework adapters implement."""

import abc
import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError

# Calls a model as a training step does, and returns the explicit state that the loss returned, or
# None. Adapters only trace it.
Use = Callable[[Any], Any]


class Arrays(NamedTuple):
    """The arrays of a model, grouped by their role in training."""

    params: PyTree  # trained, and averaged with neighbours
    statistics: PyTree  # state that a forward pass changes; each node has its own
    frozen: PyTree  # constant, and shared by all nodes


class Adapter(abc.ABC):
    """The static part of a model. It holds no weights, and can be pickled if the model can.

    Each framework's module has a function `split` that returns an adapter and its `Arrays`.
    """

    @abc.abstractmethod
    def merge(self, arrays: Arrays, key: jax.Array | None = None, train: bool = False) -> Any:
        """Returns the model in training or evaluation mode, drawing random numbers from `key`."""

    @abc.abstractmethod
    def statistics_after(self, model: Any, before: PyTree) -> PyTree:
        """Returns the state of a merged model after it was called, structured like `before`."""

    @abc.abstractmethod
    def layouts(self, arrays: Arrays) -> Iterator[PyTree]:
        """Yields the parameter trees that a user's optax code may expect, most common first."""

    def with_returned_state(self, state: PyTree, before: PyTree) -> PyTree:
        """Updates the statistics `before` with the `state` that the loss returned, if any.

        Raises:
          ConfigError: That state does not match the model's explicit state.
        """
        if state is not None:
            raise ConfigError(
                "loss returned a third value, but model has no explicit state; return (loss, "
                "metrics), or pass jaxdec.Stateful(model, state)"
            )
        return before

    def compute_dtypes(self, arrays: Arrays) -> PyTree:
        """Returns the dtype in which the layers use each parameter."""
        return jax.tree.map(lambda x: jnp.dtype(x.dtype), arrays.params)

    def call(
        self,
        f: Callable[[Any], Any],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
        key: jax.Array | None,
        train: bool,
    ) -> tuple[Any, PyTree]:
        """Returns `f(model)` and the model's state afterwards."""
        model = self.merge(Arrays(params, statistics, frozen), key, train)
        return f(model), self.statistics_after(model, statistics)

    def bind(self, params: PyTree, statistics: PyTree, frozen: PyTree) -> Any:
        """Returns the model in evaluation mode."""
        return self.merge(Arrays(params, statistics, frozen))


def trace_on_one_node(f: Callable[..., Any], *args: Any) -> Any:
    """Returns the shapes of `f(*args)`, which may use the axis "node", without computing it."""
    return jax.make_jaxpr(f, axis_env=[("node", 1)], return_shape=True)(*args)[1]


def is_array(x: Any) -> bool:
    """Returns whether `x` is an array or a ShapeDtypeStruct."""
    return isinstance(x, jax.Array | np.ndarray | jax.ShapeDtypeStruct)


def is_key(x: Any) -> bool:
    """Returns whether an array holds typed PRNG keys."""
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def name_of(path: tuple[Any, ...]) -> str:
    """Returns the dotted name of a pytree path, such as "layers.0.weight"."""
    return jax.tree_util.keystr(path, simple=True, separator=".") or "value"


def by_name(tree: PyTree, is_leaf: Callable[[Any], bool] | None = None) -> dict[str, Any]:
    """Returns the leaves of a tree in order, by their dotted names, which are made unique.

    >>> by_name({"a": [1, 2], "a.1": 3})
    {'a.0': 1, 'a.1': 2, 'a.1_': 3}
    """
    leaves: dict[str, Any] = {}
    for path, leaf in jax.tree.leaves_with_path(tree, is_leaf):
        name = name_of(path)
        while name in leaves:
            name += "_"
        leaves[name] = leaf
    return leaves


def as_filter(trainable: Any) -> Any:
    """Converts a tree of booleans, as `equinox.partition` takes, to a filter. Filters are kept.

    >>> chosen = as_filter({"body": False, "head": True})
    >>> chosen(("head", "bias"), None), chosen(("body", "bias"), None)
    (True, False)
    """
    flags = by_name(trainable)
    if isinstance(trainable, bool) or {type(flag) for flag in flags.values()} != {bool}:
        return trainable

    def is_chosen(path: tuple[Any, ...], x: Any) -> bool:
        if isinstance(x, nnx.Variable) and not isinstance(x, nnx.Param):
            return False
        for prefix in itertools.accumulate(map(str, (*path, "value")), "{}.{}".format):
            if prefix in flags:
                return flags[prefix]
        raise ConfigError(
            f"trainable has no entry for {'.'.join(map(str, path))}; give it the structure of the "
            "model, or use a function of a parameter's path and value"
        )

    return is_chosen


def selects(trainable: Any, path: tuple[Any, ...], x: Any) -> bool:
    """Returns whether the filter `trainable` selects an array. None selects all."""
    return trainable is None or bool(nnx.filterlib.to_predicate(trainable)(path, x))
