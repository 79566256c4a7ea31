"""Turns the numbers in a traced function into an argument, so that other numbers share its program.

The function still gets Python's numbers, and computes with them in double precision. Only those
that reach a sum or a product are replaced, because XLA computes these alike for any value.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.extend import core

from jaxdec.xla import internals

MOST = 32  # Any further numbers stay in the program.
_OPERATIONS = ("add", "sub", "mul")


class Constants:
    """The numbers that the calls of `replacing` have met, until `close` is called."""

    def __init__(self) -> None:
        # By operation too, because a factor of 0 would otherwise share its place with a summand.
        self._index: dict[tuple[str, bytes], int] = {}
        self._is_open = True

    def close(self) -> None:
        """Leaves any other numbers in the program, so that `values` serves all later traces."""
        self._is_open = False

    @property
    def values(self) -> np.ndarray:
        """The argument that takes the numbers' place."""
        found = np.frombuffer(b"".join(bits for _, bits in self._index), np.float32)
        return np.pad(found, (0, MOST - len(found)))

    def replacing[T](self, f: Callable[[], T], values: jax.Array) -> T:
        """Returns `f()`, which reads its numbers from the traced `values`."""
        closed, shapes = jax.make_jaxpr(f, return_shape=True)()
        variables: dict[int, core.Var] = {}

        def operand(atom: Any, operation: str) -> Any:
            if (index := self._index_of(atom, operation)) is None:
                return atom
            return variables.setdefault(index, core.Var(atom.aval.update(weak_type=False)))

        def edited(equation: core.JaxprEqn) -> core.JaxprEqn:
            operands = [operand(x, equation.primitive.name) for x in equation.invars]
            return equation.replace(invars=operands)

        equations = [edited(x) if _is_arithmetic(x) else x for x in closed.jaxpr.eqns]
        jaxpr = internals.replace_jaxpr(closed.jaxpr, eqns=equations, invars=[*variables.values()])
        numbers = (jax.lax.index_in_dim(values, index, keepdims=False) for index in variables)
        results = core.jaxpr_as_fun(core.ClosedJaxpr(jaxpr, closed.consts))(*numbers)
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    def _index_of(self, atom: Any, operation: str) -> int | None:
        if not isinstance(atom, core.Literal) or np.ndim(atom.val):
            return None
        key = operation, np.float32(atom.val).tobytes()
        if self._is_open and len(self._index) < MOST:
            self._index.setdefault(key, len(self._index))
        return self._index.get(key)


def _is_arithmetic(equation: core.JaxprEqn) -> bool:
    """A result with a weak type would lose that, and so change the dtype of later results."""
    if equation.primitive.name not in _OPERATIONS:
        return False
    types: list[Any] = [x.aval for x in (*equation.outvars, *equation.invars)]
    return all(x.dtype == np.float32 for x in types) and not types[0].weak_type
