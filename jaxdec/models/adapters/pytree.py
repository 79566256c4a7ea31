"""Supports pytree models: containers of arrays, Equinox modules, and (model, state) pairs."""

import dataclasses
from collections.abc import Iterator
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np

from jaxdec.errors import ConfigError
from jaxdec.models.adapters import equinox
from jaxdec.models.adapters.base import (
    Adapter,
    ModelArrays,
    PyTree,
    Use,
    by_name,
    is_array,
    is_overwritten,
    name_of,
    selects,
    trace_on_one_node,
    with_key_data,
)

_NOT_RETURNED = (
    "model has explicit state, which the loss does not return, so it would never be updated; end "
    "the loss with: return loss, metrics, new_state"
)


class Stateful(NamedTuple):
    """A model whose state is passed explicitly, as in Haiku and Keras 3.

    `Stateful` is a named tuple `(model, state)`. The loss function receives the whole tuple as its
    first argument, and returns `(loss, metrics, new_state)`. The state is neither trained nor
    gossiped. An `equinox.nn.State` is recognized without this wrapper.

    Attributes:
      model: The parameters, as any pytree of arrays.
      state: The initial state, as any pytree of arrays.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> def loss(pair, batch):
      ...     params, state = pair
      ...     return jnp.mean(params["w"] * batch), {}, {"calls": state["calls"] + 1}
      >>> loss(jaxdec.Stateful({"w": jnp.ones(())}, {"calls": 0}), jnp.ones(4))[2]
      {'calls': 1}
    """

    model: Any
    state: Any


@dataclasses.dataclass(frozen=True, eq=False)
class PytreeAdapter(Adapter):
    """Rebuilds a pytree model from flat dicts of arrays keyed by dotted path.

    Attributes:
      structure: The tree definition.
      constants: All leaves in tree order, keyed by path, with None in place of arrays.
      inference_flags: The paths of Equinox's `inference` flags. Evaluation sets the flags to True.
      training_flags: Those of them that training sets to False.
      state_path: The path of the state that the loss updates and returns, or None if there is none.
    """

    structure: Any
    constants: dict[str, Any]
    inference_flags: list[str]
    training_flags: list[str]
    state_path: tuple[Any, ...] | None

    def merge(self, arrays: ModelArrays, key: jax.Array | None = None, train: bool = False) -> Any:
        leaves = self.constants | arrays.frozen | arrays.statistics | arrays.params
        leaves |= dict.fromkeys(self.training_flags if train else self.inference_flags, not train)
        return self.structure.unflatten([leaves[name] for name in self.constants])

    def statistics_after(self, model: Any, before: PyTree) -> PyTree:
        return before

    def with_returned_state(self, state: PyTree, before: PyTree) -> PyTree:
        if self.state_path is None:
            return super().with_returned_state(state, before)
        overwritten = {name: x for name, x in before.items() if is_overwritten(name)}
        if state is None and before.keys() - overwritten:
            raise ConfigError(_NOT_RETURNED)
        after = with_key_data(_state_leaves(self.state_path, state)) | overwritten
        old, new = ({name: x.shape for name, x in each.items()} for each in (before, after))
        for name in sorted(old.keys() | new.keys()):
            if old.get(name) != new.get(name):
                raise ConfigError(
                    f"loss returned a state in which {name} is {new.get(name, 'missing')}, but it "
                    f"was {old.get(name, 'missing')}; keep the structure and shapes of the state"
                )
        return after

    def layouts(self, arrays: ModelArrays) -> Iterator[PyTree]:
        tree = self.merge(arrays, train=True)
        if self.state_path is not None and isinstance(tree, tuple):
            yield tree[0]
        yield tree

    def __getstate__(self) -> dict[str, Any]:
        # An Equinox module survives pickling, but its tree definition does not.
        return vars(self) | {"structure": self.structure.unflatten([0] * len(self.constants))}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, structure=jax.tree.structure(state["structure"]))


def split(tree: PyTree, trainable: Any, use: Use | None) -> tuple[PytreeAdapter, ModelArrays]:
    """Splits a pytree model into its static structure and its arrays.

    Leaves that are not arrays stay constant. The filter `trainable` selects the parameters to
    train.

    `use(model)` runs the training loss. It is called only to find out whether the loss returns a
    new model state. With `use=None`, that check and those of the constants are skipped.
    """
    leaves, fields = by_name(tree), equinox.fields(tree)
    state_path, state = _find_state(tree, trainable, use)
    state |= {name: x for name, x in leaves.items() if is_array(x) and is_overwritten(name)}
    params, frozen, constants = {}, {}, dict.fromkeys(leaves)
    for name, x in leaves.items():
        if name in state:
            continue
        if isinstance(x, np.inexact) and name not in fields and _is_selected(trainable, name, x):
            params[name] = jnp.asarray(x)
        elif not is_array(x):
            constants[name] = x
        elif name in fields and not jnp.issubdtype(x.dtype, jnp.inexact):
            frozen[name] = x  # as `equinox.filter_grad` does
        elif _is_selected(trainable, name, x):
            params[name] = x
        else:
            frozen[name] = x
    stuck = [] if use is None else list(_stuck_constants(constants, fields, trainable))
    if state_path is None and any(map(equinox.is_state, jax.tree.leaves(tree, equinox.is_state))):
        stuck.append(_NOT_RETURNED)
    adapter = PytreeAdapter(
        jax.tree.structure(tree),
        constants,
        equinox.inference_flags(fields),
        equinox.training_flags(fields, params, frozen),
        state_path,
        batch_norms=equinox.batch_norms(tree),
        stuck=tuple(stuck),
    )
    return adapter, ModelArrays(params, state, frozen)


def _is_selected(trainable: Any, name: str, x: Any) -> bool:
    return selects(trainable, tuple(name.split(".")), x)


def _find_state(
    tree: PyTree, trainable: Any, use: Use | None
) -> tuple[tuple[Any, ...] | None, dict[str, Any]]:
    """Finds the part of a model that is state: a `Stateful.state` or an `equinox.nn.State`.

    Returns the state's path in `tree` and its leaves by name, or (None, {}) if there is none.
    An Equinox state counts as frozen if `trainable` leaves it out and the loss does not return it.
    """
    if isinstance(tree, Stateful):
        path: Any = (jax.tree_util.GetAttrKey("state"),)
        return path, _state_leaves(path, tree.state)
    nodes = jax.tree.leaves_with_path(tree, equinox.is_state)
    states = {path: _state_leaves(path, node) for path, node in nodes if equinox.is_state(node)}
    leaves = {name: x for state in states.values() for name, x in state.items()}
    is_excluded = leaves and not any(_is_selected(trainable, *item) for item in leaves.items())
    if is_excluded and use is not None and not _returns_state(tree, use):
        return None, {}
    if len(states) == 1:
        return states.popitem()
    if not states or use is None:
        return None, {}
    raise ConfigError(
        f"model has {len(states)} Equinox states, but the loss can return only one; pass "
        "jaxdec.Stateful(models, states)"
    )


def _returns_state(tree: PyTree, use: Use) -> bool:
    copy = jax.tree.map(lambda x: x, tree)  # Equinox invalidates a state when it is updated
    return trace_on_one_node(lambda: use(copy)) is not None


def _state_leaves(root: tuple[Any, ...], state: PyTree) -> dict[str, jax.Array]:
    return {name_of(root + path): jnp.asarray(x) for path, x in jax.tree.leaves_with_path(state)}


def _stuck_constants(
    constants: dict[str, Any], fields: dict[str, Any], trainable: Any
) -> Iterator[str]:
    """Describes the weights that are not arrays, unless `trainable` leaves them out.

    Numbers among the `fields` of Equinox modules are settings.
    """
    for name, x in constants.items():
        is_number = isinstance(x, float) and name not in fields
        if is_number and _is_selected(trainable, name, np.asarray(x)):
            yield (
                f"model has {name}={x}, which is a number and not an array; use jnp.asarray({x}) "
                "to train it, or leave it out with trainable= to keep it constant"
            )
        if isinstance(x, nn.Module) and x.scope is not None:
            weights = by_name({name: x.variables.get("params")})
            if any(_is_selected(trainable, *item) for item in weights.items()):
                yield (
                    f"model has a bound Linen module at {name}, which cannot be trained inside a "
                    "container; put its variables there and call apply in the loss, or leave it "
                    "out with trainable= to keep it constant"
                )
