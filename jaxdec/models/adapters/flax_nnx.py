"""The adapter for Flax NNX modules."""

import dataclasses
import inspect
import itertools
from collections.abc import Collection, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from jaxdec.models.adapters.base import (
    Adapter,
    ModelArrays,
    Path,
    PyTree,
    Use,
    by_name,
    frozen_layers,
    is_key,
    selects,
    trace_on_one_node,
)

# The attributes that `Module.eval` sets to True, and the arguments of `set_view` for the same.
_MODE_FLAGS = ("deterministic", "use_running_average")
# Variables that are not trained even if a filter by path covers them.
_NEVER_TRAINED = (nnx.BatchStat, nnx.Cache, nnx.Intermediate, nnx.RngState)


class FrozenParam(nnx.Param):
    """A parameter that is trained only if an explicit `trainable` filter selects it."""


@dataclasses.dataclass(frozen=True, eq=False)
class NnxAdapter(Adapter):
    """Rebuilds an NNX module, or a dict of modules, from its arrays.

    Attributes:
      graph: The graph definition.
      streams: The random streams, which are seeded again in every step.
      sown: Empty copies of the variables to which Flax's `sow` appends values.
      pinned: The layers that stay in evaluation mode during training, as pairs of a module path and
        the name of a flag such as "deterministic".
    """

    graph: Any
    streams: PyTree
    sown: PyTree
    pinned: frozenset[tuple[Path, str]]

    @property
    def module_type(self) -> type:
        """The class of the module."""
        return self.graph.nodes[0].type

    def merge(self, arrays: ModelArrays, key: jax.Array | None = None, train: bool = False) -> Any:
        streams = self.streams if key is None else _reseed_streams(self.streams, key)
        model = nnx.merge(self.graph, *arrays, streams, self.sown, copy=True)
        modules = dict(nnx.iter_modules(model))
        for path, module in modules.items():
            if hasattr(module, "set_view"):
                _set_view(module, {x: not train or (path, x) in self.pinned for x in _MODE_FLAGS})
        for root in [model] if isinstance(model, nnx.Module) else model.values():
            if isinstance(root, nnx.Module):
                (root.train if train else root.eval)()
        for path, flag in self.pinned:
            setattr(modules[path], flag, True)
        return model

    def statistics_after(self, model: Any, before: PyTree) -> PyTree:
        after = _variables(model)  # those that the call added were sown, and are dropped
        return nnx.map_state(
            lambda path, x: x if isinstance(x, nnx.Intermediate) else after.get(path, x), before
        )

    def assignable(self, model: Any) -> dict[str, Any]:
        return by_name(nnx.state(model))

    def layouts(self, arrays: ModelArrays) -> Iterator[PyTree]:
        assigned = nnx.filter_state(arrays.statistics, nnx.Param)
        for state in (arrays.params, nnx.merge_state(arrays.params, arrays.frozen, assigned)):
            yield state
            yield nnx.State(nnx.to_pure_dict(state))
            yield nnx.to_pure_dict(state)
        yield nnx.merge(self.graph, *arrays, self.streams, self.sown, copy=True)

    def compute_dtypes(self, arrays: ModelArrays) -> PyTree:
        casting = {
            path: module.dtype
            for path, module in nnx.iter_modules(self.merge(arrays))
            if isinstance(module, nnx.Linear | nnx.Conv) and module.dtype is not None
        }

        def dtypes(path: Path, variable: Any) -> Any:
            return jax.tree.map(lambda x: jnp.dtype(casting.get(path[:-1], x.dtype)), variable)

        return nnx.map_state(dtypes, arrays.params)


def split(
    model: Any, trainable: Any, use: Use | None, state: Collection[str] = ()
) -> tuple[NnxAdapter, ModelArrays]:
    """Splits an NNX module, or a dict of modules, into its static structure and its arrays.

    The filter `trainable` selects the parameters to train, by default every `nnx.Param` that is not
    a `FrozenParam`.

    `use` is a function that calls the model in the same way as a training step. `state` names
    parameters that count as state instead.
    """
    sown_paths = _sown_paths(model, use)

    def is_state(path: Path, x: Any) -> bool:
        name = ".".join(map(str, path))
        return name in state or f"{name}.value" in state

    def is_trained(path: Path, x: Any) -> bool:
        chosen = nnx.All(nnx.Param, nnx.Not(FrozenParam)) if trainable is None else trainable
        return not (isinstance(x, _NEVER_TRAINED) or is_state(path, x)) and selects(chosen, path, x)

    def is_frozen(path: Path, x: Any) -> bool:
        return isinstance(x, nnx.Param) and not is_state(path, x)

    filters: Any = (nnx.filterlib.PathIn(*sown_paths), is_trained, nnx.RngState, is_frozen, ...)
    graph, sown, params, streams, frozen, statistics = nnx.split(model, *filters)  # type: ignore[misc]
    # Variables may hold Python numbers, as in `nnx.Param(1.0)`.
    arrays = jax.tree.map(
        lambda x: jnp.asarray(x) if isinstance(x, int | float) else x,
        ModelArrays(params, statistics, frozen),
    )
    emptied = nnx.map_state(lambda _, variable: variable.replace(()), sown)
    untrained = nnx.merge_state(frozen, nnx.filter_state(statistics, nnx.Param))
    pinned = _evaluation_only_layers(
        model, nnx.to_flat_state(params).paths, nnx.to_flat_state(untrained).paths
    )
    layers = {path for path, x in nnx.iter_modules(model) if isinstance(x, nnx.BatchNorm)}
    norms = frozenset(by_name(nnx.filter_state(statistics, lambda path, _: path[:-1] in layers)))
    return NnxAdapter(graph, streams, emptied, frozenset(pinned), batch_norms=norms), arrays


def _set_view(module: Any, flags: dict[str, bool]) -> None:
    """Passes a layer the flags that it takes, as `nnx.view` does, but without a copy."""
    taken = inspect.signature(module.set_view).parameters
    takes_all = any(each.kind is each.VAR_KEYWORD for each in taken.values())
    module.set_view(**{name: x for name, x in flags.items() if takes_all or name in taken})


def _variables(model: Any) -> dict[Path, Any]:
    return dict(nnx.to_flat_state(nnx.state(model)))


def _sown_paths(model: Any, use: Use | None) -> set[Path]:
    """Returns the paths of the variables that the model records with Flax's `sow`.

    They are recognized as tuples that grow when the model is called.

    `use` is a function that calls the model in the same way as a training step.
    """

    def lengths(model: Any) -> set[tuple[Path, int]]:
        return {
            (path, len(x.get_value()))
            for path, x in _variables(model).items()
            if isinstance(x, nnx.Variable) and isinstance(x.get_value(), tuple)
        }

    changed = lengths(model)
    if use is None or not changed:
        return set()
    graph, state = nnx.split(model)

    def trace(state: PyTree) -> None:
        copy = nnx.merge(graph, state, copy=True)
        use(copy)
        changed.difference_update(lengths(copy))

    trace_on_one_node(trace, state)
    return {path for path, _ in changed}


def _evaluation_only_layers(
    model: Any, trained: Collection[Path], frozen: Collection[Path]
) -> Iterator[tuple[Path, str]]:
    """Yields the layers that must stay in evaluation mode during training.

    A layer in evaluation mode keeps that mode in two cases. Either the layer is frozen, or another
    layer of the same type is in training mode, which suggests that the user chose the modes. All
    other layers are switched to training mode. This matters because a run returns its model in
    evaluation mode, and the user may train that model again.

    `trained` and `frozen` hold parameter paths. Each layer is yielded as its path and the name of
    its mode flag, such as "deterministic".
    """
    is_frozen = frozen_layers(trained, frozen)
    modules = dict(nnx.iter_modules(model))
    for flag in _MODE_FLAGS:
        training = {type(each) for each in modules.values() if getattr(each, flag, None) is False}
        for path, module in modules.items():
            if getattr(module, flag, None) is True and (
                type(module) in training or is_frozen(path)
            ):
                yield path, flag


def _reseed_streams(streams: PyTree, key: jax.Array) -> PyTree:
    """Returns the RNG streams reseeded from `key`."""
    numbers = itertools.count()

    def restart(x: jax.Array) -> jax.Array:
        if not is_key(x):
            return jnp.zeros(x.shape, x.dtype)  # the stream's counter
        own = jax.random.fold_in(key, next(numbers))
        return jax.random.split(own, x.shape) if x.shape else own

    return jax.tree.map(restart, streams)
