"""Finds the state from which a model draws random numbers, such as a raw key or Keras's seeds."""

import collections
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax.extend import core

from jaxdec.xla.tracing.jaxprs import jaxprs_of, variables


class Origin(NamedTuple):
    """An input variable on which a value depends."""

    variable: Any
    through_random_draw: bool


Origins = frozenset[Origin]


def find(jaxpr: core.Jaxpr, key: Any, state: Mapping[str, tuple[Any, Any]]) -> frozenset[str]:
    """Returns the names of the integer state that seeds random draws, and serves nothing else.

    A counter that also sets a schedule is thus left out, and so is one that is folded into `key`.

    Args:
      jaxpr: The training loss.
      key: The jaxpr's input variable for the PRNG key of the node and step.
      state: The jaxpr's input and output variable for each array of the state, by name.
    """
    state = {name: x for name, x in state.items() if jnp.issubdtype(x[0].aval.dtype, jnp.integer)}
    if not state:
        return frozenset()
    watched = {key, *(old for old, _ in state.values())}
    inputs = [frozenset([Origin(x, False)] if x in watched else []) for x in jaxpr.invars]
    origins = _origins(jaxpr, inputs, key)
    seeds_a_draw = {x.variable for each in origins for x in each if x.through_random_draw}
    seeds = {name: (old, new) for name, (old, new) in state.items() if old in seeds_a_draw}
    next_seeds = [new for _, new in seeds.values()]
    others = [y for x, y in zip(jaxpr.outvars, origins, strict=True) if x not in next_seeds]
    has_other_use = {x.variable for each in others for x in each if not x.through_random_draw}
    return frozenset(name for name, (old, _) in seeds.items() if old not in has_other_use)


def _origins(jaxpr: core.Jaxpr, inputs: Sequence[Origins], key: Any) -> list[Origins]:
    """Returns the origins of the outputs of `jaxpr`, given those of its inputs."""
    known: dict[Any, Origins] = collections.defaultdict(frozenset)
    known.update(zip(jaxpr.invars[::-1], inputs[::-1], strict=False))

    def of(*atoms: Any) -> Origins:
        return frozenset().union(*(known[x] for x in variables(atoms)))

    for equation in jaxpr.eqns:
        operands, results = equation.invars, equation.outvars
        bodies = [x for x in jaxprs_of(equation) if len(x.outvars) == len(results)]
        # The last operands are the arguments of the bodies, and any others select among them.
        common = of(*operands[: len(operands) - max((len(x.invars) for x in bodies), default=0)])
        if equation.primitive.name in ("random_bits", "random_gamma"):
            common = frozenset(Origin(x, True) for x, _ in common if (key, False) not in common)
        nested = [_origins(body, list(map(of, operands)), key) for body in bodies]
        for result, *found in zip(results, *nested, strict=True):
            known[result] = common.union(*found)
    return list(map(of, jaxpr.outvars))
