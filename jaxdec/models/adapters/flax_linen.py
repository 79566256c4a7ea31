"""The adapter for Flax Linen modules."""

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import flax.linen as nn
import jax
from flax.core import freeze, unfreeze
from flax.traverse_util import flatten_dict, unflatten_dict

from jaxdec.models.adapters.base import Adapter, Arrays, PyTree, Use, selects, trace_on_one_node


@dataclasses.dataclass(frozen=True, eq=False)
class LinenAdapter(Adapter):
    """Rebuilds a Flax Linen model from its arrays.

    Attributes:
      module: The module, unbound.
      sown: The variable collections that the module writes to with `sow`. They are empty at the
        start of every step.
    """

    module: nn.Module
    sown: frozenset[str]

    def merge(self, arrays: Arrays, key: jax.Array | None = None, train: bool = False) -> Any:
        variables = {"params": _all_params(arrays), **arrays.statistics}
        if key is None and not train:
            return self.module.bind(variables)
        # Linen derives missing RNG streams from the "params" stream.
        rngs = None if key is None else {"params": key}
        mutable = self.sown.union(arrays.statistics) if train else self.sown
        return self.module.bind(variables, rngs=rngs, mutable=sorted(mutable))

    def statistics_after(self, model: Any, before: PyTree) -> PyTree:
        after = flatten_dict(model.variables)
        return unflatten_dict({path: after[path] for path in flatten_dict(before)})

    def layouts(self, arrays: Arrays) -> Iterator[PyTree]:
        for tree in (arrays.params, _all_params(arrays), {"params": _all_params(arrays)}):
            yield tree
            yield freeze(tree)


def module_of(model: Any) -> nn.Module | None:
    """Returns the unbound module of a Linen module or (module, variables) pair, or else None."""
    if isinstance(model, tuple) and len(model) == 2:
        model = model[0]
    if not isinstance(model, nn.Module):
        return None
    return model if model.scope is None else model.unbind()[0]


def split(model: Any, trainable: Any, use: Use | None) -> tuple[LinenAdapter, Arrays]:
    """Splits a Linen model into its static structure and its arrays.

    `model` is a bound module or a (module, variables) pair. The filter `trainable` selects the
    parameters to train.

    `use(model)` computes the training loss. It is only traced, to find the calls of `sow`.
    """
    module = module_of(model)
    assert module is not None
    variables = unfreeze(nn.unbox(model[1] if isinstance(model, tuple) else model.variables))
    sown = set() if use is None else _sown(module, variables, use)
    params, statistics, frozen = {}, {}, {}
    for path, x in flatten_dict(variables).items():
        if path[0] != "params":
            if (path[0], path[-1]) not in sown:
                statistics[path] = x
        elif selects(trainable, path[1:], x):
            params[path[1:]] = x
        else:
            frozen[path[1:]] = x
    adapter = LinenAdapter(module, frozenset(collection for collection, _ in sown))
    return adapter, Arrays(*map(unflatten_dict, (params, statistics, frozen)))


def _all_params(arrays: Arrays) -> PyTree:
    return unflatten_dict(flatten_dict(arrays.params) | flatten_dict(arrays.frozen))


def _sown(module: nn.Module, variables: PyTree, use: Use) -> set[tuple[str, str]]:
    """Returns the (collection, name) of every variable that the module records with Flax's `sow`.

    A value sown with a `reduce_fn` looks like any other variable, so this function traces the model
    once and intercepts the calls of `sow`.

    `use(model)` computes the training loss. It is only traced, to find the calls of `sow`.
    """
    sown = set()

    def watch(method: Callable[..., Any], args: Any, kwargs: Any, context: Any) -> Any:
        def sow(col: str, name: str, *args: Any, **kwargs: Any) -> bool:
            sown.add((col, name))
            return type(context.module).sow(context.module, col, name, *args, **kwargs)

        attributes = vars(context.module)
        if "sow" in attributes:  # one method of the module calls another
            return method(*args, **kwargs)
        attributes["sow"] = sow
        try:
            return method(*args, **kwargs)
        finally:
            del attributes["sow"]

    def trace(variables: PyTree) -> None:
        with nn.intercept_methods(watch):
            nn.apply(use, module, nn.DenyList("params"))(variables, rngs=jax.random.key(0))

    trace_on_one_node(trace, variables)
    return sown
