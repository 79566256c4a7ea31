"""Supports passing a function that builds a model, in place of the model itself.

Each device can then initialize just its own shard of the parameters.
"""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Collection
from typing import Any

import flax.linen as nn
import jax
from flax import nnx
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError, warn
from jaxdec.models.adapters.base import Use
from jaxdec.models.adapters.container import ContainerAdapter
from jaxdec.models.adapters.flax_nnx import NnxAdapter
from jaxdec.models.pure import Pure, take_apart
from jaxdec.xla.calls import determinism
from jaxdec.xla.cpu import cpu_effort

# Placeholders for the parts of a model that are put back after tracing.
_TRACED, _MODULE = object(), object()


def is_builder(model: Any) -> bool:
    """Returns whether `model` is a function or class that builds a model."""
    is_function = inspect.isroutine(model) or isinstance(model, type | functools.partial)
    return is_function and not isinstance(model, jax.tree_util.Partial)  # That is a pytree.


def call(builder: Callable[..., Any], seed: int) -> Any:
    """Calls `builder`, and returns the model that it builds.

    If `builder` requires an argument `rngs`, it gets `nnx.Rngs(seed)`. If it requires `key`, it
    gets `jax.random.key(seed)`. Within `cpu_effort.for_initializers`, such a builder is traced. If
    that fails, this function warns and calls it again.

    Raises:
      ConfigError: The builder requires other arguments.
    """
    bound: Any = functools.partial(builder)
    if inspect.isclass(bound.func):  # The metaclass of NNX hides the constructor's signature.
        bound = functools.partial(bound.func.__init__, None, *bound.args, **bound.keywords)
    makers: dict[str, Callable[[jax.Array], Any]] = {"rngs": nnx.Rngs, "key": lambda key: key}
    required = []
    for name, parameter in inspect.signature(bound).parameters.items():
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if is_variadic or parameter.default is not parameter.empty:
            continue
        if name not in makers:
            raise ConfigError(
                f"model is a function that requires the argument {name!r}; it may only require "
                "rngs or key, as in lambda rngs: Model(..., rngs=rngs)"
            )
        required.append(name)

    def build(key: jax.Array) -> Any:
        # Flax would look for the annotated axes in a mesh. The trainer shards parameters instead.
        with nnx.use_eager_sharding(False):
            return builder(**{name: makers[name](key) for name in required})

    key, options = jax.random.key(seed), cpu_effort.initializer_options()
    if not (required and options):
        return build(key)
    try:
        closed, assemble = _trace(build, key)
    except Exception as error:
        reason = f"{type(error).__name__}: {error}".splitlines()[0]
    else:
        return assemble(cpu_effort.run_eagerly(closed, options, key))
    model = build(key)  # This raises any error that tracing did not cause.
    warn(
        f"the function that builds the model cannot be traced ({reason}), so it was called again, "
        "and its initializers compiled more slowly; use only JAX on its random values and keep "
        "them in the model's own arrays, or pass the built model"
    )
    return model


def _trace(
    build: Callable[[jax.Array], Any], key: jax.Array
) -> tuple[core.ClosedJaxpr, Callable[[list[jax.Array]], Any]]:
    """Returns a jaxpr for the arrays that depend on `key`, and a function from them to the model.

    All else, such as loading weights, is computed at once. It is an error if a traced array
    outlives the call, for example in a closure.
    """
    found: list[Any] = []

    def random_arrays(key: jax.Array) -> list[jax.Array]:
        with jax.ensure_compile_time_eval():
            model = build(key)
        if isinstance(model, nn.Module) and model.scope is not None:
            model = model.unbind()  # A scope hides its arrays, and this pair is the same model.
        parts, outer = jax.tree.flatten(model, _is_nnx)
        graph, state = nnx.split([x for x in parts if _is_nnx(x)])
        leaves, inner = jax.tree.flatten((state, [_MODULE if _is_nnx(x) else x for x in parts]))
        known = [_TRACED if isinstance(x, jax.core.Tracer) else x for x in leaves]
        found.extend((outer, graph, inner, known))
        return [x for x in leaves if isinstance(x, jax.core.Tracer)]

    def assemble(arrays: list[jax.Array]) -> Any:
        outer, graph, inner, known = found
        state, parts = jax.tree.unflatten(inner, _filled(known, _TRACED, arrays))
        return jax.tree.unflatten(outer, _filled(parts, _MODULE, nnx.merge(graph, state)))

    with jax.checking_leaks():
        return jax.make_jaxpr(random_arrays)(key), assemble


def _is_nnx(x: Any) -> bool:
    return isinstance(x, nnx.Pytree | nnx.Variable)


def _filled(leaves: list[Any], placeholder: object, values: list[Any]) -> list[Any]:
    remaining = iter(values)
    return [next(remaining) if x is placeholder else x for x in leaves]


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
