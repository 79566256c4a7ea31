"""Supports passing a function that builds a model, in place of the model itself.

Each device can then initialize just its own shard of the parameters.
"""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Collection
from typing import Any

import jax
from flax import nnx
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.models.adapters.base import Use
from jaxdec.models.adapters.container import ContainerAdapter
from jaxdec.models.adapters.flax_nnx import NnxAdapter
from jaxdec.models.pure import Pure, take_apart
from jaxdec.xla.calls import determinism


def is_builder(model: Any) -> bool:
    """Returns whether `model` is a function or class that builds a model."""
    is_function = inspect.isroutine(model) or isinstance(model, type | functools.partial)
    return is_function and not isinstance(model, jax.tree_util.Partial)  # That is a pytree.


def call(builder: Callable[..., Any], seed: int) -> Any:
    """Calls `builder`, and returns the model that it builds.

    If `builder` requires an argument `rngs`, it gets `nnx.Rngs(seed)`. If it requires `key`, it
    gets `jax.random.key(seed)`.

    Raises:
      ConfigError: The builder requires other arguments.
    """
    bound: Any = functools.partial(builder)
    if inspect.isclass(bound.func):  # The metaclass of NNX hides the constructor's signature.
        bound = functools.partial(bound.func.__init__, None, *bound.args, **bound.keywords)
    makers: dict[str, Callable[[int], Any]] = {"rngs": nnx.Rngs, "key": jax.random.key}
    arguments = {}
    for name, parameter in inspect.signature(bound).parameters.items():
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if is_variadic or parameter.default is not parameter.empty:
            continue
        if name not in makers:
            raise ConfigError(
                f"model is a function that requires the argument {name!r}; it may only require "
                "rngs or key, as in lambda rngs: Model(..., rngs=rngs)"
            )
        arguments[name] = makers[name](seed)
    # Flax would look for the annotated axes in a mesh. The trainer shards the parameters instead.
    with nnx.use_eager_sharding(False):
        return builder(**arguments)


def take_apart_lazily(
    build: Callable[[], Any],
    trainable: Any = None,
    use: Use | None = None,
    state: Collection[str] = (),
) -> Pure:
    """Splits the model that `build()` returns into arrays and functions, allocating no parameters.

    The result has shapes in place of its parameters, both trainable and frozen. Call
    `result.initialize()` to compute their values.

    `trainable` selects the parameters to train. `use` is a function that calls the model in the
    same way as the training step. `state` names parameters that count as state. All three are
    passed to `take_apart`.
    """
    traced: list[Pure] = []

    def arrays() -> PyTree:
        pure = take_apart(build(), trainable, use, state)
        traced.append(pure)
        graph = _nnx_adapter(pure)
        return (pure.params, pure.frozen), (pure.statistics, graph and graph.streams)

    jaxpr, shapes = jax.make_jaxpr(arrays, return_shape=True)()

    def evaluate() -> PyTree:
        return jax.tree.unflatten(jax.tree.structure(shapes), core.jaxpr_as_fun(jaxpr)())

    # `jax.jit` drops the initializers of the parameters, which these outputs do not need.
    statistics, streams = determinism.jit(lambda: evaluate()[1])()
    [pure] = traced
    adapter: Any = pure.adapter
    if (graph := _nnx_adapter(pure)) is not None:  # It still holds traced random streams.
        graph = dataclasses.replace(graph, streams=streams)
        adapter = (
            graph
            if isinstance(adapter, NnxAdapter)
            else dataclasses.replace(adapter, modules=graph)
        )
    params, frozen = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), shapes[0])
    return pure._replace(
        params=params,
        statistics=statistics,
        frozen=frozen,
        call=adapter.call,
        bind=adapter.bind,
        adapter=adapter,
        initialize=lambda: evaluate()[0],
    )


def _nnx_adapter(pure: Pure) -> NnxAdapter | None:
    adapter = pure.adapter.modules if isinstance(pure.adapter, ContainerAdapter) else pure.adapter
    return adapter if isinstance(adapter, NnxAdapter) else None
