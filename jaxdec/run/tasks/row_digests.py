"""Describes what a `Schedule` computes from a batch, apart from the number of all rows."""

import hashlib
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend import core

from jaxdec._arrays import is_key
from jaxdec.run.tasks.row_batches import Window, resized_params
from jaxdec.run.tasks.row_flow import Schedule
from jaxdec.run.tasks.row_links import Cut


class Digest(NamedTuple):
    """The hash of a computation, and whether its result depends on the rows' positions."""

    text: str
    has_positions: bool = False


def of_outputs(schedule: Schedule) -> list[Digest]:
    """Returns digests that are equal in two traces only if a batch yields the same in both."""
    flow, values = schedule.flow, dict[Any, Digest]()
    window = Window(flow.rows, 1, 0, 1)
    constants = dict(zip(flow.jaxpr.invars, schedule.constants, strict=False))
    for i, v in enumerate(flow.jaxpr.invars[len(constants) :]):
        values[v, flow.cuts.get(v)] = _digest(i)

    def read(atom: Any, cut: Cut | None) -> Digest:
        if isinstance(atom, core.Var) and (atom, cut) in values:
            return values[atom, cut]
        if cut is not None:
            return _digest((cut, flow.rows), [read(atom, None)], has_positions=True)
        x = atom.val if isinstance(atom, core.Literal) else constants[atom]
        content = np.asarray(jax.random.key_data(x) if is_key(x) else x).tobytes()
        return _digest((atom.aval, hashlib.sha256(content).digest()))

    for step in schedule.steps:
        equation, cut = step.equation, step.results[0] if step.results else None
        name, params = equation.primitive.name, dict(equation.params)
        operands = list(map(read, equation.invars, step.operands))
        if step.row_column is not None:  # The batch replaces that column.
            columns = enumerate(flow.makers[equation.invars[1]].invars)
            operands[1:] = (read(v, step.operands[1]) for i, v in columns if i != step.row_column)
        inner = [x for body in step.bodies for x in of_outputs(body)]
        counts = cut is not None and name == "iota" and cut.axis == params["dimension"]
        counts |= cut is not None and name == "random_bits" and not step.operands[0]
        if counts and cut:
            params |= {"shape": window.shape(equation.outvars[0], cut)}
        elif step.bodies:
            params |= {"jaxpr": None, "branches": None}
        elif any(step.operands + step.results):
            params |= {"length": None} if name == "scan" else resized_params(step, window)
        wraps = name == "shard_map" and any(x.has_positions for x in inner)
        rows = flow.rows if wraps or (counts and cut != Cut(0)) else None
        content = name, params, step.operands, step.results, step.row_column, rows
        found = _digest(content, operands + inner, has_positions=counts)
        for i, place in enumerate(zip(equation.outvars, step.results, strict=True)):
            values[place] = _digest(i, [found])
    return [read(*each) for each in schedule.outputs]


def _digest(content: Any, parts: Iterable[Digest] = (), *, has_positions: bool = False) -> Digest:
    text = hashlib.sha256(repr((content, parts := list(parts))).encode()).hexdigest()
    return Digest(text, has_positions or any(x.has_positions for x in parts))
