"""The adapter for Flax Linen modules."""

import contextlib
import dataclasses
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
from flax.core import freeze, unfreeze
from flax.errors import InvalidRngError
from flax.linen import fp8_ops
from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT
from flax.traverse_util import flatten_dict, unflatten_dict

from jaxdec.models.adapters.base import (
    Adapter,
    ModelArrays,
    Path,
    PyTree,
    Use,
    name_of,
    selects,
    trace_on_one_node,
)
from jaxdec.xla import internals
from jaxdec.xla.calls import determinism
from jaxdec.xla.cpu import cpu_effort


@dataclasses.dataclass(frozen=True, eq=False)
class LinenAdapter(Adapter):
    """Rebuilds a Flax Linen model from its arrays.

    Attributes:
      module: The module, unbound.
      sown: The variable collections that the module writes to with `sow`. They are empty at the
        start of every step.
      streams: The random streams that the module asks for in training.
      fp8_layers: The paths of Flax's FP8 layers.
    """

    module: nn.Module
    sown: frozenset[str]
    streams: tuple[str, ...]
    fp8_layers: frozenset[Path]

    def merge(self, arrays: ModelArrays, key: jax.Array | None = None, train: bool = False) -> Any:
        variables = {"params": _all_params(arrays), **arrays.statistics}
        if not train:
            return self.module.bind(variables)
        if self.fp8_layers:
            variables[OVERWRITE_WITH_GRADIENT] = self._as_maxima(variables[OVERWRITE_WITH_GRADIENT])
        mutable = self.sown.union(arrays.statistics) - {OVERWRITE_WITH_GRADIENT}
        return self.module.bind(variables, rngs=_rngs(self.streams, key), mutable=sorted(mutable))

    def _apply(
        self, f: Callable[[Any], Any], arrays: ModelArrays, key: jax.Array | None, train: bool
    ) -> tuple[Any, Any]:
        """In evaluation, `has_rng` is false, but `make_rng` works, as a VAE needs."""
        if train:
            return super()._apply(f, arrays, key, train)
        variables = {"params": _all_params(arrays), **arrays.statistics}
        streams: tuple[str, ...] = ()
        while True:  # A call that draws from other streams than it was given is repeated.
            watcher = _Watcher(has_rng=False, given=("params", *streams))
            mutable = [*sorted(self.sown), _fresh_name()]
            model = self.module.bind(variables, rngs=_rngs(streams, key), mutable=mutable)
            with watcher.watching(model):
                result = f(model)
            if watcher.streams.keys() <= {"params", *streams}:
                return result, model
            streams = tuple(dict.fromkeys(streams) | watcher.streams)

    def _as_maxima(self, collection: PyTree) -> PyTree:
        """Gives FP8 scales Flax's dtype in which several uses combine by maximum, not by sum."""

        def converted(path: Path, x: Any) -> Any:
            is_fp8 = path[:-1] in self.fp8_layers
            return jax.lax.convert_element_type(x, fp8_ops.fp32_max_grad) if is_fp8 else x

        return unflatten_dict({k: converted(k, x) for k, x in flatten_dict(collection).items()})

    def statistics_after(self, model: Any, before: PyTree) -> PyTree:
        old, new = flatten_dict(before), flatten_dict(model.variables)
        return unflatten_dict(
            {
                path: x if path[0] == OVERWRITE_WITH_GRADIENT else new[path]
                for path, x in old.items()
            }
        )

    def layouts(self, arrays: ModelArrays) -> Iterator[PyTree]:
        for tree in (arrays.params, _all_params(arrays), {"params": _all_params(arrays)}):
            yield tree
            yield freeze(tree)


def module_of(model: Any) -> nn.Module | None:
    """Returns the unbound module of a Linen module or (module, variables) pair, or else None."""
    if isinstance(model, tuple) and len(model) == 2 and isinstance(model[1], Mapping):
        model = model[0]
    if not isinstance(model, nn.Module):
        return None
    return model if model.scope is None else model.unbind()[0]


def initialize(
    module: nn.Module,
    use: Callable[[Any, PyTree], Any],
    key: jax.Array,
    like: PyTree,
    first_batch: Callable[[], PyTree] | None,
    mapped: Callable[[Callable[[], Any]], Any],
) -> PyTree:
    """Returns the variables of an unbound module, without those that it records with `sow`.

    Args:
      module: The module.
      use: Computes the training loss of a model on a batch.
      key: The key of the stream "params".
      like: The shapes of a batch.
      first_batch: Reads a batch. It is called only if a variable depends on the batch. Otherwise,
        and if it is None, the module sees zeros.
      mapped: Calls a function where the axis names that the module uses are defined.
    """

    def variables(key: jax.Array, batch: PyTree) -> PyTree:
        watcher = _Watcher(has_rng=True)

        def watched(model: nn.Module) -> None:
            with watcher.watching(model):
                use(model, batch)

        found = flatten_dict(nn.init(watched, module, mutable=True)({"params": key}))
        return unflatten_dict({k: x for k, x in found.items() if not watcher.is_sown(k)})

    init = jax.jit(lambda key, batch: mapped(lambda: variables(key, batch)))
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), like)
    _, (_, *reads_batch) = internals.dce_jaxpr(init.trace(key, shapes).jaxpr.jaxpr)
    options = cpu_effort.initializer_options()
    if first_batch is not None and any(reads_batch):
        return jax.jit(init, compiler_options=options)(key, first_batch())
    return determinism.jit(
        lambda key: init(key, jax.tree.map(jnp.zeros_like, shapes)), compiler_options=options
    )(key)


def split(model: Any, trainable: Any, use: Use | None) -> tuple[LinenAdapter, ModelArrays]:
    """Splits a Linen model into its static structure and its arrays.

    `model` is a bound module or a (module, variables) pair. The filter `trainable` selects the
    parameters to train.

    `use(model)` computes the training loss. It is only traced, to see what the layers ask for.
    """
    module = module_of(model)
    assert module is not None
    variables = unfreeze(nn.unbox(model[1] if isinstance(model, tuple) else model.variables))
    seen = _Watcher(has_rng=True)

    def trace(variables: PyTree, use: Use) -> None:
        mutable = nn.DenyList(["params", _fresh_name()])
        bound = module.bind(variables, rngs={"params": jax.random.key(0)}, mutable=mutable)
        with seen.watching(bound):
            use(bound)

    if use is not None:
        trace_on_one_node(lambda variables: trace(variables, use), variables)
    params, statistics, frozen = {}, {}, {}
    for path, x in flatten_dict(variables).items():
        if path[0] != "params":
            if not seen.is_sown(path):
                statistics[path] = x
        elif selects(trainable, path[1:], x):
            params[path[1:]] = x
        else:
            frozen[path[1:]] = x
    norms = seen.paths_of(nn.BatchNorm)
    adapter = LinenAdapter(
        module,
        frozenset(collection for collection, _ in seen.sown),
        tuple(seen.streams),
        seen.paths_of(fp8_ops.Fp8DotGeneralBase),
        batch_norms=frozenset(name_of(path) for path in statistics if path[1:-1] in norms),
    )
    return adapter, ModelArrays(*map(unflatten_dict, (params, statistics, frozen)))


def _all_params(arrays: ModelArrays) -> PyTree:
    return unflatten_dict(flatten_dict(arrays.params) | flatten_dict(arrays.frozen))


def _rngs(streams: Collection[str], key: jax.Array | None) -> dict[str, jax.Array] | None:
    """Returns a key for each stream, and for "params", which Linen uses for any that is missing."""
    if key is None:
        return None
    names = dict.fromkeys([*streams, "params"])
    return {name: jax.random.fold_in(key, i) if i else key for i, name in enumerate(names)}


def _fresh_name() -> str:
    """Returns an unused name. In a filter of collections, it makes `nn.jit` trace again."""
    return uuid.uuid4().hex


@dataclasses.dataclass
class _Watcher:
    """Records what the layers of a Linen model ask for, also inside transforms such as `nn.scan`.

    Attributes:
      has_rng: What `has_rng` tells the layers.
      streams: The streams of `make_rng`, and those that `has_rng` has promised, in their order.
      sown: The collection and name of each call of `sow`. A value that is sown with a `reduce_fn`
        looks like any other variable.
      layers: The class of each layer, by path.
      given: The streams for which the model has keys.
    """

    has_rng: bool
    streams: dict[str, None] = dataclasses.field(default_factory=dict)
    sown: set[tuple[str, str]] = dataclasses.field(default_factory=set)
    layers: dict[Path, type] = dataclasses.field(default_factory=dict)
    given: Collection[str] = ()

    def is_sown(self, path: Path) -> bool:
        return (path[0], path[-1]) in self.sown

    def paths_of(self, kind: type) -> frozenset[Path]:
        return frozenset(path for path, each in self.layers.items() if issubclass(each, kind))

    @contextlib.contextmanager
    def watching(self, model: nn.Module) -> Iterator[None]:
        """Watches a bound model, and the layers that it calls."""

        def intercept(method: Callable[..., Any], args: Any, kwargs: Any, context: Any) -> Any:
            with self._layer(context.module):
                return method(*args, **kwargs)

        with nn.intercept_methods(intercept), self._layer(model):
            yield

    @contextlib.contextmanager
    def _layer(self, layer: nn.Module) -> Iterator[None]:
        def sow(col: str, name: str, *args: Any, **kwargs: Any) -> bool:
            self.sown.add((col, name))
            return type(layer).sow(layer, col, name, *args, **kwargs)

        def has_rng(name: str) -> bool:
            if self.has_rng:
                self.streams[name] = None
            return self.has_rng

        def make_rng(name: str = "params") -> jax.Array:
            self.streams[name] = None
            try:
                return type(layer).make_rng(layer, name)
            except InvalidRngError:
                if name in self.given:
                    raise
                return jax.random.key(0)  # A transform passes on only this stream, once it exists.

        attributes, own = vars(layer), {"sow": sow, "has_rng": has_rng, "make_rng": make_rng}
        if layer.scope is None or "sow" in attributes:  # One method of the layer calls another.
            yield
            return
        self.layers[layer.path] = type(layer)
        attributes.update(own)
        try:
            yield
        finally:
            for name in own:
                del attributes[name]
