"""Checks which values of a per-node function are the same on all nodes of a mesh.

`shard_map` can track this with `check_vma=True`, but that option breaks code written for one
device. A scan whose carry starts from zeros becomes a type error, and a gradient with respect to a
constant is summed over nodes. This module therefore traces functions without that option, and
checks their jaxprs itself.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.api_util import flatten_axes
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.xla.gpu import cudnn
from jaxdec.xla.tracing.jaxpr_edit import evaluate
from jaxdec.xla.tracing.jaxprs import (
    GATHERS,
    REPLICATING,
    axis_names,
    is_collective,
    jaxprs_of,
    walk,
)

Axes = frozenset[str]  # The mesh axes along which a value differs.


def call(
    f: Callable[..., PyTree], args: tuple[Any, ...], in_axes: Any, out_axes: Any, mesh_axes: Any
) -> PyTree:
    """Calls a per-node function inside `shard_map`, after checking its jaxpr.

    Args:
      f: The function. It returns a pair, as from `in_place.with_reported_changes`.
      args: One node's arguments.
      in_axes: A prefix tree of the arguments, in which None marks those that all nodes share.
      out_axes: A prefix tree of the results. None marks those that must be equal on all nodes.
      mesh_axes: The names of the mesh axes that hold nodes.

    Raises:
      ValueError: A shared result differs by node, or only some nodes would reach a collective.
    """
    closed, shapes = jax.make_jaxpr(f, return_shape=True)(*args)
    cudnn.register_rules_for(closed.jaxpr)
    inputs = [Axes(() if axis is None else mesh_axes) for axis in leaf_axes(in_axes, args)]
    outputs = _propagate(closed, inputs, Axes())
    paths = [path for path, _ in jax.tree.leaves_with_path(shapes)]
    for path, axis, varying in zip(paths, leaf_axes(out_axes, shapes), outputs, strict=True):
        if axis is None and not varying.isdisjoint(mesh_axes):
            raise ValueError(
                f"result{jax.tree_util.keystr(path[1:])} differs between nodes, but its out_axes "
                "is None; set out_axes=0, or return jax.lax.pmean(result, 'node')"
            )
    evaluated = functools.partial(evaluate, closed, shapes, *args)
    if _reduces_alone(closed.jaxpr, mesh_axes):
        # `vmap` takes over the axis name, and makes each reduction a local operation.
        results = jax.vmap(evaluated, axis_name=mesh_axes[0], axis_size=1)()
        return jax.tree.map(lambda x: x[0], results)
    return evaluated()


def _reduces_alone(jaxpr: core.Jaxpr, mesh_axes: tuple[str, ...]) -> bool:
    """Returns whether the only node of a mesh has several devices, and all-reduces an array.

    XLA's partitioner fails on that if the array is sharded.
    """
    if jax.lax.axis_size(mesh_axes) > 1 or not jax.sharding.get_abstract_mesh().auto_axes:
        return False
    reductions = [x for x in walk(jaxpr.eqns) if x.primitive.name in REPLICATING - GATHERS]
    over_nodes = [x for x in reductions if mesh_axes[0] in axis_names(x)]
    return any(getattr(v.aval, "shape", ()) for each in over_nodes for v in each.outvars)


@jax.jit
def assume_equal(count: jax.Array) -> jax.Array:
    """Marks a step count as equal on all nodes, although each node stores its own copy.

    jaxdec rejects a collective inside a branch whose condition may differ between nodes, because it
    could deadlock. A condition computed from the returned value passes that check.
    """
    return jax.lax.optimization_barrier(count)  # JAX would bypass a jitted identity.


def largest(count: jax.Array, axes: Sequence[str]) -> jax.Array:
    """Returns the largest `count` along named axes, or `count` outside a per-node function."""
    try:
        jax.lax.axis_size(tuple(axes))
    except NameError:
        return count
    return jax.lax.pmax(count, tuple(axes))


def divergent_exchange(construct: str, axis: str) -> ValueError:
    """Returns the error for a collective that only some nodes would reach.

    `construct` names the enclosing control flow, such as "cond", whose condition differs along the
    mesh axis `axis`.
    """
    return ValueError(
        f"a collective inside lax.{construct} would deadlock, because the condition differs "
        "between nodes; use one condition for all nodes, such as "
        f"jax.lax.pmax(jnp.int32(condition), {axis!r}), or select the result with jnp.where"
    )


def _propagate(jaxpr: Any, inputs: Sequence[Axes], control: Axes) -> list[Axes]:
    """Returns, for each output of a jaxpr, the mesh axes along which its value may differ.

    `inputs` gives the mesh axes along which each input may differ. `control` gives the mesh axes
    along which the conditions of enclosing branches and loops may differ.
    """
    jaxpr = getattr(jaxpr, "jaxpr", jaxpr)
    varying = dict(zip(jaxpr.invars, inputs, strict=True))

    def read(variables: Sequence[Any]) -> list[Axes]:
        return [varying.get(v, Axes()) if isinstance(v, core.Var) else Axes() for v in variables]

    for equation in jaxpr.eqns:
        outputs = _equation(equation, read(equation.invars), control)
        varying.update(zip(equation.outvars, outputs, strict=True))
    return read(jaxpr.outvars)


def _equation(equation: core.JaxprEqn, inputs: list[Axes], control: Axes) -> list[Axes]:
    name, params = equation.primitive.name, equation.params
    if params.get("name") == "assume_equal":
        return [Axes()]
    if name == "axis_index":
        return [axis_names(equation)]
    if _replicates(equation):
        _check_reached_by_all(equation, control)
        return [x - axis_names(equation) for x in inputs]
    if name == "cond":
        index, *operands = inputs
        branches = [_propagate(each, operands, control | index) for each in params["branches"]]
        return [index.union(*outputs) for outputs in zip(*branches, strict=True)]
    if name == "while":
        return _while(equation, inputs, control)
    if name == "scan":
        return _scan(equation, inputs, control)
    called = jaxprs_of(equation)
    if [(len(f.invars), len(f.outvars)) for f in called] == [(len(inputs), len(equation.outvars))]:
        return _propagate(called[0], inputs, control)
    # Anything else, also a primitive of a later JAX, may differ along each axis that it names.
    varying = Axes().union(*inputs)
    for each in walk([equation]):
        _check_reached_by_all(each, control)
        if not _replicates(each):
            varying |= axis_names(each)
    return [varying] * len(equation.outvars)


def _replicates(equation: core.JaxprEqn) -> bool:
    is_grouped = equation.params.get("axis_index_groups") is not None
    return equation.primitive.name in REPLICATING and not is_grouped


def _check_reached_by_all(equation: core.JaxprEqn, control: Axes) -> None:
    if is_collective(equation) and (axes := axis_names(equation) & control):
        raise divergent_exchange("cond, switch or while_loop", max(axes))


def _while(equation: core.JaxprEqn, inputs: list[Axes], control: Axes) -> list[Axes]:
    params = equation.params
    body_start, carry_start = params["cond_nconsts"], len(inputs) - len(equation.outvars)
    carry, condition = inputs[carry_start:], Axes()
    while True:
        inside = control | condition
        [tested] = _propagate(params["cond_jaxpr"], inputs[:body_start] + carry, inside)
        outputs = _propagate(params["body_jaxpr"], inputs[body_start:carry_start] + carry, inside)
        widened = [old | new | tested for old, new in zip(carry, outputs, strict=True)]
        if (widened, tested) == (carry, condition):
            return carry
        carry, condition = widened, tested


def _scan(equation: core.JaxprEqn, inputs: list[Axes], control: Axes) -> list[Axes]:
    # The parameters that count constants and carries differ between JAX versions. In all of them,
    # scanned values come last and have one axis more outside the body than inside.
    def unscanned(outer: Sequence[Any], inner: Sequence[Any]) -> int:
        return sum(v.aval.ndim == aval.ndim for v, aval in zip(outer, inner, strict=True))

    body = equation.params["jaxpr"]
    count = unscanned(equation.outvars, body.out_avals)
    end = unscanned(equation.invars, body.in_avals)
    carry = inputs[end - count : end]
    while True:
        outputs = _propagate(body, inputs[: end - count] + carry + inputs[end:], control)
        widened = [old | new for old, new in zip(carry, outputs[:count], strict=True)]
        if widened == carry:
            return carry + outputs[count:]
        carry = widened


def leaf_axes(axes: Any, tree: PyTree) -> list[int | None]:
    """Expands a `vmap`-style prefix tree of axes into one axis per leaf of `tree`."""
    axes = tuple(axes) if isinstance(axes, list) else axes
    return flatten_axes("axes", jax.tree.structure(tree), axes)
