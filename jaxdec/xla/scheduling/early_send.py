"""Makes XLA send a message as soon as a training step can compute it.

By default, XLA merges the sums of a node's gradients, and then the transfers of all layers, so that
gossip that needs the gradient starts after the backward pass. It also fuses the encoding of
quantized messages into kernels that read the same parameters, which may wait for a gradient that
the message does not need. The barriers of this module prevent both, and change no result.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend import core

from jaxdec.xla import internals, passes
from jaxdec.xla.scheduling import overlap, streams
from jaxdec.xla.tracing.jaxpr_edit import OrderedInterpreter, evaluate
from jaxdec.xla.tracing.jaxprs import (
    ancestors,
    axis_names,
    bytes_of,
    descendants,
    free_inputs,
    inputs_of,
    outputs_of,
    walk,
    work_of,
)

# The first launch starts when this share of the bytes is ready.
FIRST_SHARE = 0.5

Equations = Sequence[core.JaxprEqn]


def send_early(
    step: Callable[..., Any], axis_name: str, *, encodes: bool, groups: bool
) -> Callable[..., Any]:
    """Returns `step` with barriers that start its `ppermute`s over `axis_name` early.

    If all messages need the gradient, they are sent in two launches, the first during the backward
    pass. More would not help: NCCL starts a GPU's collectives in order, so a transfer that is
    queued behind another would hold up those of the backward pass.

    Args:
      step: A function of one node's arrays. Its keyword arguments are static.
      axis_name: The name of the node axis.
      encodes: Whether messages are quantized. The forward pass then waits until those that do not
        need the gradient are encoded.
      groups: Whether to make an NCCL group of each launch, as in `streams.together`.
    """

    @functools.wraps(step)
    def reordered(*args: Any, **static: Any) -> Any:
        closed, shapes = jax.make_jaxpr(functools.partial(step, **static), return_shape=True)(*args)
        if not passes.understands("overlap", closed.jaxpr):
            return evaluate(closed, shapes, *args)
        jaxpr, _ = internals.dce_jaxpr(closed.jaxpr, instantiate=True)
        evaluation = OrderedInterpreter(jaxpr, closed.consts, jax.tree.leaves(args))
        products = [each for each in jaxpr.eqns if work_of(each)]
        sends = [each for each in jaxpr.eqns if _permutes(each, axis_name)]
        sends = _without(sends, [*products, *descendants(sends, jaxpr.eqns)])
        independent = _without(sends, descendants(products, jaxpr.eqns))
        if independent and encodes:
            _encode_first(evaluation, independent, products)
        elif sends and not independent:
            _launch_twice(evaluation, sends, groups)
        evaluation.run(evaluation.remaining())
        return jax.tree.unflatten(jax.tree.structure(shapes), evaluation.results())

    return reordered


def _encode_first(evaluation: OrderedInterpreter, sends: Equations, products: Equations) -> None:
    """Evaluates the messages of `sends`, and makes the first matrix products wait for them."""
    equations = evaluation.remaining()
    first = _without(products, descendants([*sends, *products], equations))
    evaluation.run(ancestors([*sends, *first], equations))
    operands = [min(inputs_of(each), key=lambda v: bytes_of([v])) for each in first]
    evaluation.barrier([*free_inputs(sends), *operands])


def _launch_twice(evaluation: OrderedInterpreter, sends: Equations, groups: bool) -> None:
    """Evaluates `sends` in two launches, unless all become ready together."""
    equations = evaluation.remaining()
    others = _without(equations, [*sends, *descendants(sends, equations)])
    products = [each for each in others if work_of(each)]
    in_main = set(map(id, [*products, *ancestors(products, others)]))
    main = [each for each in others if id(each) in in_main]
    needs = _prefix_lengths(main, equations)
    sends = sorted(sends, key=lambda each: needs[id(each)])
    sent = np.cumsum([bytes_of(each.invars) for each in sends])
    least = needs[id(sends[np.searchsorted(sent, FIRST_SHARE * sent[-1])])]
    cut, frontier = overlap.barrier_after(main, least)
    first = [each for each in sends if needs[id(each)] <= cut]
    if not frontier or len(first) in (0, len(sends)):
        return
    evaluation.run([each for each in others if needs[id(each)] <= cut])
    _launch(evaluation, first, frontier, groups)
    evaluation.run([each for each in others if needs[id(each)] > cut])
    # This also keeps XLA from merging the two launches.
    _launch(evaluation, _without(sends, first), outputs_of(first), groups)


def _launch(
    evaluation: OrderedInterpreter, sends: Equations, held: Sequence[Any], groups: bool
) -> None:
    """Evaluates `sends` after one barrier on their messages and on the variables `held`."""
    evaluation.barrier([*free_inputs(sends), *held])
    if groups and all(each.primitive.name == "ppermute" for each in sends):
        messages = [evaluation.values[each.invars[0]] for each in sends]
        evaluation.finish(sends, streams.group(sends, messages))
    else:
        with streams.early():
            evaluation.run(sends)


def _prefix_lengths(main: Equations, equations: Equations) -> dict[int, int]:
    """Returns how many equations of `main` must precede the results of each equation, by its id."""
    lengths = {id(each): i for i, each in enumerate(main, 1)}
    of_variable: dict[Any, int] = {}
    for each in equations:
        longest = max((of_variable.get(v, 0) for v in inputs_of(each)), default=0)
        of_variable.update(dict.fromkeys(each.outvars, lengths.setdefault(id(each), longest)))
    return lengths


def _permutes(equation: core.JaxprEqn, axis_name: str) -> bool:
    """Returns whether an equation is or contains a `ppermute` over an axis."""
    inside = walk([equation])
    return any(x.primitive.name == "ppermute" and axis_name in axis_names(x) for x in inside)


def _without(equations: Equations, excluded: Equations) -> list[core.JaxprEqn]:
    ids = set(map(id, excluded))
    return [each for each in equations if id(each) not in ids]
