"""Reads the jaxpr of a trainer's step, to find out what it does to the arrays of its state."""

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend import core

from jaxdec import errors
from jaxdec.xla import internals
from jaxdec.xla.compiled import hlo
from jaxdec.xla.tracing import jaxprs

_COPIES = {"convert_element_type", "copy", "device_put", "pvary", "reshard", "sharding_constraint"}
_CALLS = {"closed_call", "cond", "custom_vmap_call", "jit", "shard_map"}
_PRODUCTS = {"conv_general_dilated", "dot_general", "gather"}


class Findings(NamedTuple):
    """The results of `read`, as indices into the arrays of the state."""

    unchanged: set[int]  # The step returns these as they were, apart from gossip.
    repeated: set[int]  # The step updates these parameters several times.
    gossiped: list[int]  # The optimizer sends these parameters before any change, in this order.


@dataclasses.dataclass(frozen=True, eq=False)
class _ArrayFacts:
    """What is known of an array. Copies of the array share one object."""

    updates: int = -1  # How often it was updated, or -1 unless it is a version of a parameter.
    reads: int = -1  # The latest version that has reached it through a product, as in a gradient.


_ZERO = _ArrayFacts()


def mark_sent(tree: Any) -> None:
    """Tells `read` that gossip sends these arrays. The compiled step does not change."""
    checkpoint_name(tree, hlo.GOSSIP)


def read(step: jax.stages.Traced, count: int, params: Sequence[int]) -> Findings:
    """Follows the state, which is the first `count` inputs and outputs, through a step.

    Raises:
      ValueError: If the step has a `shard_map` on a mesh without the axis "node".
    """
    try:
        return _read(step.jaxpr.jaxpr, count, params)
    except (AttributeError, LookupError, TypeError):
        consequence = "train_step is not checked for frozen parameters and repeated updates"
        errors.warn(errors.unsupported("jax", "the known jaxprs", consequence), RuntimeWarning)
        return Findings(set(), set(), [])


def unchanged_leaves(f: Callable[[Any], Any], tree: Any) -> set[int]:
    """Returns the indices of the leaves that `f` returns as they were, in a tree like `tree`."""
    jaxpr = jax.make_jaxpr(f)(tree).jaxpr
    with contextlib.suppress(AttributeError, LookupError, TypeError):  # `read` warns of these.
        return _read(jaxpr, len(jaxpr.outvars), ()).unchanged
    return set()


def _read(jaxpr: core.Jaxpr, count: int, params: Sequence[int]) -> Findings:
    for each in jaxprs.walk(jaxpr.eqns):
        if each.primitive.name == "shard_map" and "node" not in each.params["mesh"].shape:
            raise ValueError(
                f"train_step has a shard_map with mesh={dict(each.params['mesh'].shape)}, which "
                'lacks the axis "node"; give it the mesh of Nodes'
            )
    old = [_ArrayFacts(0 if i in params else -1) for i in range(len(jaxpr.invars))]
    new = _follow(jaxpr, old, sent := list[_ArrayFacts]())
    index = {old[i]: i for i in range(count)}
    return Findings(
        unchanged={i for i in range(count) if new[i] is old[i]},
        repeated={i for i in params if new[i].updates > 1},
        gossiped=[index[x] for x in dict.fromkeys(sent) if x in index],
    )


def _follow(
    jaxpr: core.Jaxpr, inputs: Sequence[_ArrayFacts], sent: list[_ArrayFacts]
) -> list[_ArrayFacts]:
    """Returns the values of a jaxpr's outputs, and adds the operands of gossip to `sent`."""
    known = dict(zip(jaxpr.invars[::-1], inputs[::-1], strict=False))  # A cond has one more.

    def value(v: Any) -> _ArrayFacts:
        if isinstance(v, core.Literal):
            return _ZERO if _magnitude(v) == 0 else _ArrayFacts()
        return known.get(v) or _ArrayFacts()

    for each in jaxpr.eqns:
        operands = list(map(value, each.invars))
        if internals.params_of(each).get("name") == hlo.GOSSIP:
            sent.extend(operands)
        if each.primitive.name in _CALLS or internals.is_checkpoint(each):
            branches = [_follow(inner, operands, sent) for inner in jaxprs.jaxprs_of(each)]
            results = list(map(_either, zip(*branches, strict=True)))
        elif each.primitive.name in ("scan", "while"):
            results = _loop(each, operands)
        else:
            results = _results(each, operands)
        known.update(zip(each.outvars, results, strict=False))
    return list(map(value, jaxpr.outvars))


def _shape(v: Any) -> tuple[int, ...] | None:
    return getattr(v.aval, "shape", None)  # A token has none.


def _magnitude(v: Any) -> float:
    """Returns the absolute value of a constant number, and infinity for anything else."""
    is_number = _shape(v) == () and jnp.issubdtype(v.aval.dtype, jnp.number)
    return abs(complex(v.val)) if is_number and isinstance(v, core.Literal) else jnp.inf


def _either(values: Sequence[_ArrayFacts]) -> _ArrayFacts:
    if len(set(values)) == 1:
        return values[0]
    return _ArrayFacts(max(x.updates for x in values), max(x.reads for x in values))


def _results(equation: Any, operands: list[_ArrayFacts]) -> list[_ArrayFacts]:
    name = equation.primitive.name
    if name in _COPIES:
        return operands
    if name == "select_n":
        return [_either(operands[1:])]
    if name in ("broadcast_in_dim", "mul", "neg") and _ZERO in operands:
        return [_ZERO]
    if name in ("add", "sub") and operands[1] is _ZERO:
        return operands[:1]
    reads = max((x.reads for x in operands), default=-1)
    if name in ("add", "sub", "mul", "max", "min"):
        pairs = zip(operands, equation.invars, strict=True)
        whole = [x for x, v in pairs if _shape(v) == _shape(equation.outvars[0])]
        updates = max((x.updates for x in whole), default=-1)
        if name in ("add", "sub"):
            return [_ArrayFacts(updates + (0 <= updates <= reads), reads)]
        is_decay = name == "mul" and any(_magnitude(v) < 0.5 for v in equation.invars)
        return [_ArrayFacts(updates if len(whole) == 1 and not is_decay else -1, reads)]
    if any(each.primitive.name in _PRODUCTS for each in jaxprs.walk([equation])):
        reads = max([reads, *(x.updates for x in operands)])
    return [_ArrayFacts(reads=reads) for _ in equation.outvars]


def _loop(loop: Any, operands: list[_ArrayFacts]) -> list[_ArrayFacts]:
    """Returns the results of a loop, which updates the parameters that it carries and changes."""
    body = loop.params["body_jaxpr" if loop.primitive.name == "while" else "jaxpr"].jaxpr
    operands, results = operands[len(operands) - len(body.invars) :], _results(loop, operands)
    # The carries are the last inputs that are not sliced, and the outputs that are not stacked.
    end, count = (
        sum(_shape(a) == _shape(b) for a, b in zip(outer[::-1], inner[::-1], strict=False))
        for outer, inner in ((loop.invars, body.invars), (loop.outvars, body.outvars))
    )
    before = [_ArrayFacts() for _ in operands]
    after = _follow(body, before, [])
    for i, place in enumerate(range(end - count, end)):
        if after[i] is before[place]:
            results[i] = operands[place]
        elif (updates := operands[place].updates) >= 0:
            results[i] = _ArrayFacts(updates + loop.params.get("length", 2), results[i].reads)
    return results
