"""The keywords that an optimizer's `update` can ask for, in addition to `phase` and `key`.

`choices` reads them from the signature, which a transform in `optax.chain` does not show. The
caller tries the remaining choices in order, and keeps the first with which the update can be
traced. A keyword with a default is thus left alone, and `check_default_step` refuses that for a
`step` that looks like a count.
"""

import functools
import gc
import inspect
import numbers
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import optax

from jaxdec.errors import ConfigError

STEP = "step"
NODE_KEY = "node_key"  # Unlike `key`, it differs between nodes.
FUNCTIONS = "value_fn", "obj_fn"  # What line searches and Sophia call the loss of the parameters.
_OF_LOSS = ((), ("value",), ("obj_fn",), ("value", "grad", "value_fn"))
_OF_RUN = ((), (STEP,), (NODE_KEY,), (STEP, NODE_KEY))
CHOICES = tuple(of_run + of_loss for of_run in _OF_RUN for of_loss in _OF_LOSS)
# What an update may raise if a keyword is missing, or if it expects other parameters.
MISMATCHES = (AssertionError, AttributeError, LookupError, TypeError, ValueError)

Parameters = Mapping[str, inspect.Parameter]


def node_key(key: jax.Array) -> jax.Array:
    """Returns the value of `NODE_KEY`, given the PRNG key that the node's loss gets."""
    return jax.random.fold_in(key, 2**31 - 1)  # A loss would fold in small numbers.


def with_functions(extra: dict[str, Any], wrap: Callable[[Any], Any]) -> dict[str, Any]:
    """Returns the keywords `extra` with `wrap(f)` in place of each function of the parameters."""
    return extra | {name: wrap(extra[name]) for name in FUNCTIONS if extra.get(name)}


def tolerant(optimizer: Any) -> optax.GradientTransformationExtraArgs:
    """Returns an object with `init` and `update` as a transform that ignores unknown keywords.

    An `update` that does not name `phase` is not written for jaxdec, and gets only the keywords
    that it requires.

    >>> def update(grads, state, params, *, step, key=None):
    ...     return (step, key), state
    >>> tx = tolerant(optax.GradientTransformation(lambda _: (), update))
    >>> tx.update(0.0, (), 0.0, phase=0, key=1, step=5)
    ((5, None), ())
    """
    parameters = inspect.signature(optimizer.update).parameters
    if (taken := _taken(parameters)) is None:
        return optax.GradientTransformationExtraArgs(optimizer.init, optimizer.update)

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> Any:
        extra = {name: x for name, x in extra.items() if name in taken}
        return optimizer.update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def forwarding(
    tx: optax.GradientTransformationExtraArgs, inner: Any
) -> optax.GradientTransformationExtraArgs:
    """Declares that `tx` passes its keywords on to `inner`, whose signature `choices` reads."""
    update: Any = functools.partial(tx.update)
    update.forwards_to = getattr(inner.update, "forwards_to", inner.update)
    return optax.GradientTransformationExtraArgs(tx.init, update)


def choices(tx: optax.GradientTransformation) -> tuple[tuple[str, ...], ...]:
    """Returns those `CHOICES` that the signature of an update allows, and can tell apart.

    >>> def update(grads, state, params, *, phase, step, node_key): ...
    >>> choices(optax.GradientTransformation(lambda _: (), update))
    (('step', 'node_key'),)
    >>> choices(optax.chain(optax.sgd(0.1))) == CHOICES
    True
    """
    update = getattr(tx.update, "forwards_to", tx.update)
    # A decorator may supply a keyword itself.
    parameters = inspect.signature(update, follow_wrapped=False).parameters
    known, taken = set().union(*CHOICES), _taken(parameters)
    distinct: dict[frozenset[str], tuple[str, ...]] = {}
    for choice in CHOICES:
        if known.intersection(_required(parameters)).issubset(choice):
            distinct.setdefault(frozenset(x for x in choice if taken is None or x in taken), choice)
    return tuple(distinct.values()) or CHOICES[-1:]  # If none fits, the trial says what is missing.


def _keywords(parameters: Parameters) -> set[str]:
    by_position = [name for name, each in parameters.items() if each.kind is not each.KEYWORD_ONLY]
    return parameters.keys() - by_position[:3]  # The first may be named like the keyword `grad`.


def _required(parameters: Parameters) -> set[str]:
    return {x for x in _keywords(parameters) if parameters[x].default is inspect.Parameter.empty}


def _taken(parameters: Parameters) -> set[str] | None:
    """Returns the keywords that `tolerant` passes on, or None for all."""
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return None
    return _keywords(parameters) if "phase" in parameters else _required(parameters)


def check_default_step(tx: optax.GradientTransformation) -> None:
    """Refuses an update in `tx` that has a default for `step`, unless that is a step size."""
    for function in _functions(tx.update, set()):
        parameters = inspect.signature(function, follow_wrapped=False).parameters
        if STEP not in list(parameters)[2:]:  # An update begins with the gradient and the state.
            continue
        default = parameters[STEP].default
        is_zero = isinstance(default, float) and default == 0
        if is_zero or isinstance(default, numbers.Integral | None):
            raise ConfigError(
                f"{function.__qualname__} has the default step={default!r}, which it would keep "
                "in every step; remove the default to get the run's step"
            )


def _functions(x: Any, seen: set[int]) -> Iterator[types.FunctionType]:
    """Yields the functions that `x` wraps, such as the updates in the closure of `optax.chain`."""
    if id(x) in seen:
        return
    seen.add(id(x))
    wrappers = tuple, list, dict, types.CellType, types.MethodType, functools.partial
    if isinstance(x, types.FunctionType):
        yield x
        yield from _functions(x.__closure__, seen)
    elif isinstance(x, (*wrappers, optax.MultiSteps, jax.stages.Wrapped)):
        for each in gc.get_referents(x):
            yield from _functions(each, seen)
    else:
        yield from _functions(inspect.getattr_static(x, "update", None), seen)
