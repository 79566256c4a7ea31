"""The adapter for dicts, lists and other pytrees that contain NNX modules."""

import dataclasses
from collections.abc import Collection, Iterator
from typing import Any

import jax
from flax import nnx

from jaxdec.models.adapters import flax_nnx, pytree
from jaxdec.models.adapters.base import Adapter, ModelArrays, PyTree, Use, by_name, selects


@dataclasses.dataclass(frozen=True, eq=False)
class ContainerAdapter(Adapter):
    """Rebuilds a pytree that contains NNX modules from flat dicts of arrays keyed by dotted path.

    Attributes:
      modules: The adapter that rebuilds all the modules as one NNX graph, so that shared layers
        stay shared.
      names: Pytrees with the structure of the modules' parameters and state. Each leaf is the
        dotted path under which the flat dicts hold that array.
      rest: The adapter that rebuilds the surrounding pytree, with a placeholder for each module.
    """

    modules: flax_nnx.NnxAdapter
    names: ModelArrays
    rest: pytree.PytreeAdapter

    def merge(self, arrays: ModelArrays, key: jax.Array | None = None, train: bool = False) -> Any:
        modules = self.modules.merge(self._of_modules(arrays), key, train)
        return _filled(self.rest.merge(arrays, key, train), modules)

    def statistics_after(self, model: Any, before: PyTree) -> PyTree:
        nested = jax.tree.map(before.get, self.names.statistics)
        return before | by_name(self.modules.statistics_after(modules_in(model), nested))

    def assignable(self, model: Any) -> dict[str, Any]:
        return self.modules.assignable(modules_in(model))

    def with_returned_state(self, state: PyTree, before: PyTree) -> PyTree:
        explicit = {name: x for name, x in before.items() if name in self.rest.constants}
        return before | self.rest.with_returned_state(state, explicit)

    def layouts(self, arrays: ModelArrays) -> Iterator[PyTree]:
        for modules in self.modules.layouts(self._of_modules(arrays)):
            yield _filled(next(self.rest.layouts(arrays)), modules)
        yield nnx.state(self.merge(arrays), nnx.Param)

    def _of_modules(self, arrays: ModelArrays) -> ModelArrays:
        return jax.tree.map((arrays.params | arrays.statistics | arrays.frozen).get, self.names)


@dataclasses.dataclass(frozen=True)
class _ModulePlaceholder:
    """A placeholder for an NNX module that was taken out of the pytree that contained it."""

    name: str


def _is_module(x: Any) -> bool:
    return isinstance(x, nnx.Module | nnx.Rngs | nnx.EMA)


def _filled(tree: PyTree, modules: Any) -> PyTree:
    return jax.tree.map(
        lambda x: modules.get(x.name) if isinstance(x, _ModulePlaceholder) else x, tree
    )


def modules_in(tree: PyTree) -> dict[str, Any]:
    """Returns the outermost NNX modules of a pytree by name."""
    return {name: x for name, x in by_name(tree, _is_module).items() if _is_module(x)}


def split(
    tree: PyTree, trainable: Any, use: Use | None, state: Collection[str] = ()
) -> tuple[ContainerAdapter, ModelArrays]:
    """Splits a pytree that contains NNX modules into its static structure and its arrays.

    The filter `trainable` selects the parameters to train by their paths. For example, if `tree` is
    a list of layers, the first layer's kernel has the path ("0", "kernel", "value").

    `use(model)` computes the training loss. If given, it is traced to find the variables recorded
    with `sow`, and to see whether the loss returns a new model state. `state` names parameters
    of the modules that count as state instead.
    """
    modules = modules_in(tree)
    leaves = [
        _ModulePlaceholder(n) if n in modules else x for n, x in by_name(tree, _is_module).items()
    ]
    marked = jax.tree.unflatten(jax.tree.structure(tree, _is_module), leaves)

    def is_trained(path: tuple[Any, ...], x: Any) -> bool:
        if trainable is None:
            return isinstance(x, nnx.Param)
        suffix = ("value",) if isinstance(x, nnx.Variable) else ()
        return selects(trainable, (*".".join(map(str, path)).split("."), *suffix), x)

    use_modules = None if use is None else lambda modules: use(_filled(marked, modules))
    use_rest = None if use is None else lambda rest: use(_filled(rest, nnx.clone(modules)))
    graph, nested = flax_nnx.split(modules, is_trained, use_modules, state)
    rest, flat = pytree.split(marked, trainable, use_rest)
    names = ModelArrays(
        *(jax.tree.unflatten(jax.tree.structure(x), list(by_name(x))) for x in nested)
    )
    arrays = ModelArrays(
        *(by_name(inside) | beside for inside, beside in zip(nested, flat, strict=True))
    )
    norms = graph.batch_norms | rest.batch_norms
    return ContainerAdapter(graph, names, rest, batch_norms=norms, stuck=rest.stuck), arrays
