"""The interface that all framework adapters implement."""

import abc
import dataclasses
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT

from jaxdec._arrays import is_key as is_key
from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError

# Calls a model as a training step does, and returns the explicit state that the loss returned, or
# None. Adapters only trace it.
Use = Callable[[Any], Any]
Path = tuple[Any, ...]


class ModelArrays(NamedTuple):
    """A model's arrays: its trained parameters, state (`statistics`) and frozen parameters."""

    params: PyTree  # trained, and averaged with neighbours
    statistics: PyTree  # state that a forward pass changes; each node has its own
    frozen: PyTree  # constant, and shared by all nodes


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Adapter(abc.ABC):
    """The structure of a model without its arrays, from which the model can be rebuilt.

    An adapter can be pickled if the model can.

    Each framework's module has a function `split` that returns an adapter and its `ModelArrays`.

    Attributes:
      key_types: The PRNG implementation of each typed random key in the state, by name. `call` and
        `bind` take those keys as integer arrays, which can be averaged, sent and saved.
      batch_norms: The names of the state of the framework's BatchNorm layers.
      stuck: A message for each part that training cannot change, although the user may expect it.
    """

    key_types: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    batch_norms: frozenset[str] = frozenset()
    stuck: tuple[str, ...] = ()

    @abc.abstractmethod
    def merge(self, arrays: ModelArrays, key: jax.Array | None = None, train: bool = False) -> Any:
        """Rebuilds the model from `arrays`, in training mode if `train` is set.

        The model's random numbers, such as dropout masks, derive from `key`.
        """

    @abc.abstractmethod
    def statistics_after(self, model: Any, before: PyTree) -> PyTree:
        """Extracts the state, such as batch statistics, from `model` after a forward pass.

        The result has the structure of `before`, which is the state before that pass.
        """

    @abc.abstractmethod
    def layouts(self, arrays: ModelArrays) -> Iterator[PyTree]:
        """Yields the parameters in each pytree structure that is usual in the model's framework.

        A user's optax mask or label tree may be written for any of these structures. The most
        common structure comes first.
        """

    def assignable(self, model: Any) -> dict[str, Any]:
        """Returns the current values of the arrays that a loss can assign to in `model`, by name.

        Only NNX modules have any. Under `jax.grad`, changes to a plain pytree are lost too.
        """
        return {}

    def with_returned_state(self, state: PyTree, before: PyTree) -> PyTree:
        """Merges `state`, which the user's loss returned, into the previous model state `before`.

        `state` is None if the loss function returned no state.

        Raises:
          ConfigError: `state` does not match the state that was passed in with the model.
        """
        if state is not None:
            raise ConfigError(
                "loss returned a third value, but model has no explicit state for that value to "
                "update; return (loss, metrics), or pass jaxdec.Stateful(model, state)"
            )
        return before

    def compute_dtypes(self, arrays: ModelArrays) -> PyTree:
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
        """Rebuilds the model from its arrays, and returns `f(model)` and the model's new state."""
        arrays = ModelArrays(params, self._with_typed_keys(statistics), frozen)
        result, model = self._apply(f, arrays, key, train)
        return result, with_key_data(self.statistics_after(model, statistics))

    def bind(self, params: PyTree, statistics: PyTree, frozen: PyTree) -> Any:
        """Rebuilds the model from its arrays, in evaluation mode."""
        return self.merge(ModelArrays(params, self._with_typed_keys(statistics), frozen))

    def _apply(
        self, f: Callable[[Any], Any], arrays: ModelArrays, key: jax.Array | None, train: bool
    ) -> tuple[Any, Any]:
        """Returns `f(model)`, and the model."""
        model = self.merge(arrays, key, train)
        return f(model), model

    def _with_typed_keys(self, statistics: PyTree) -> PyTree:
        if not self.key_types:
            return statistics
        named = by_name(statistics)
        keys = {k: jax.random.wrap_key_data(named[k], impl=x) for k, x in self.key_types.items()}
        return replace_leaves(statistics, keys)


def with_key_data(tree: PyTree) -> PyTree:
    """Replaces the typed random keys in a tree by their integers."""
    return jax.tree.map(lambda x: jax.random.key_data(x) if is_key(x) else x, tree)


def is_overwritten(name: str) -> bool:
    """Returns whether Flax replaces the array of this name by its gradient, as for FP8 scales."""
    return OVERWRITE_WITH_GRADIENT in name.split(".")


def frozen_layers(trained: Collection[Path], frozen: Collection[Path]) -> Callable[[Path], bool]:
    """Returns whether the layer at a path is frozen, given the paths of all parameters.

    A layer without parameters follows the module around it.

    >>> is_frozen = frozen_layers(trained=[("head", "w")], frozen=[("body", "w")])
    >>> is_frozen(("body", "dropout")), is_frozen(("dropout",))
    (True, False)
    """
    with_trained, with_frozen = (
        {path[:i] for path in paths for i in range(len(path))} for paths in (trained, frozen)
    )

    def is_frozen(path: Path) -> bool:
        while path and path not in with_trained and path not in with_frozen:
            path = path[:-1]
        return path not in with_trained

    return is_frozen


def trace_on_one_node(f: Callable[..., Any], *args: Any) -> Any:
    """Returns the output shapes of `f(*args)` by tracing. `f` may use the axis name "node"."""
    return jax.make_jaxpr(f, axis_env=[("node", 1)], return_shape=True)(*args)[1]


def is_array(x: Any) -> bool:
    """Returns whether `x` is an array or a ShapeDtypeStruct."""
    return isinstance(x, jax.Array | np.ndarray | jax.ShapeDtypeStruct)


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


def pick_leaves(tree: PyTree, names: Collection[str]) -> dict[str, Any]:
    """Returns the leaves of a tree that have one of the `names` in `by_name`."""
    return {name: x for name, x in by_name(tree).items() if name in names} if names else {}


def replace_leaves(tree: PyTree, leaves: Mapping[str, Any]) -> PyTree:
    """Returns a tree with other values for some leaves, which are named as in `by_name`.

    >>> replace_leaves({"a": [1, 2]}, {"a.1": 3})
    {'a': [1, 3]}
    """
    if not leaves:
        return tree
    return jax.tree.unflatten(jax.tree.structure(tree), (by_name(tree) | {**leaves}).values())


def as_filter(trainable: Any) -> Any:
    """Converts a tree of booleans that marks trainable parameters to a function of (path, value).

    The tree has the form that `equinox.partition` takes. Any other `trainable` is returned
    unchanged.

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
