"""Finds out how each array of a loss depends on the examples of its batch.

The loss is traced on a batch whose size has a large prime factor, which marks the axis of the
examples in all arrays, and the numbers that count them.
"""

import enum
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxprs import SUMS, inputs_of, jaxprs_of, size_of

_SUMS = ("reduce_sum", "dot_general", "scatter-add")
_PRODUCTS = ("mul", "dot_general")
_CASTS = ("convert_element_type", "copy", "stop_gradient")
_GUARDS = {"max": 1, "add": 1e-3}  # The largest number that only keeps a divisor from being 0.
_LINEAR = (
    *("add", "sub", "neg", "reduce_sum", "reshape", "squeeze", "slice", "transpose"),
    *("concatenate", "stack", "broadcast_in_dim", *_CASTS, *SUMS),
)
_EXACT = 2**24  # float32 rounds a larger count.


class Kind(enum.IntEnum):
    """What an array is computed from."""

    ZERO = 0
    FIXED = 1  # Only constants and the model.
    SEPARATE = 2  # Each example by itself.
    SUMMED = 3  # It is linear in sums over the examples.
    FUNCTION = 4  # Any other function of such sums.
    COUPLED = 5


class Form(NamedTuple):
    """How an array depends on the batch.

    Attributes:
      kind: What it is computed from.
      degree: The power of the batch size with which it grows, which is 1 for a sum and 0 for a
        mean. It is None if that is unknown.
      uses_means: Whether its examples have seen means over their batch, as in BatchNorm.
    """

    kind: Kind
    degree: int | None = 0
    uses_means: bool = False


def of_constant(value: Any, prime: int) -> Form:
    """Returns the form of a constant, which may count the examples.

    >>> [of_constant(x, 251).degree for x in (1004.0, 1 / 1004, 0.1)]
    [1, -1, 0]
    """
    is_number = isinstance(value, int | float | np.ndarray | np.number) and not np.ndim(value)
    if not is_number or np.iscomplexobj(value):
        return Form(Kind.FIXED)
    if (size := abs(float(value))) == 0:
        return Form(Kind.ZERO)
    degree, count = (1, size) if size > 1 else (-1, 1 / size)
    is_count = count < _EXACT / 16 and abs(math.remainder(count, prime)) < 2 * count / _EXACT
    return Form(Kind.FIXED, degree if is_count or (size < _EXACT and size % prime == 0) else 0)


class Forms:
    """The form of each variable of a jaxpr.

    Args:
      jaxpr: The loss.
      known: The forms of its inputs, and of any other variables that need no analysis.
      prime: The factor that marks the examples.
      weight: The output with the batch's weight, if there is one. To divide by it gives a mean.

    Attributes:
      coupled_means: The numbers that couple examples, and are divided by their count.

    >>> import jax
    >>> jaxpr = jax.make_jaxpr(lambda x: (x.mean(), x.mean() ** 2, x.max()))(np.ones(7)).jaxpr
    >>> forms = Forms(jaxpr, {jaxpr.invars[0]: Form(Kind.SEPARATE)}, 7)
    >>> [forms[x].kind.name for x in jaxpr.outvars]
    ['SUMMED', 'FUNCTION', 'COUPLED']
    """

    def __init__(
        self, jaxpr: core.Jaxpr, known: Mapping[Any, Form], prime: int, weight: Any = None
    ):
        self._prime, self._forms = prime, dict(known)
        self.coupled_means: list[Any] = []
        weights = _copies_of(jaxpr, weight) if isinstance(weight, core.Var) else set()
        for each in jaxpr.eqns:
            given = [self[v] for v in each.invars]
            if each.primitive.name == "div":
                divisor = each.invars[1]
                if isinstance(divisor, core.Literal):
                    is_large = np.ndim(divisor.val) == 0 and abs(divisor.val) >= _EXACT
                    is_count = is_large and given[0][:2] == (Kind.SUMMED, 1)
                else:
                    is_count = divisor in weights
                given[1] = Form(Kind.FIXED, 1) if is_count else given[1]
                if given[:2] == [Form(Kind.COUPLED), Form(Kind.FIXED, 1)]:
                    self.coupled_means += [v for v in each.outvars if size_of([v]) == 1]
            for v, form in zip(each.outvars, self._results(each, given), strict=True):
                self._forms.setdefault(v, form)

    def __getitem__(self, atom: Any) -> Form:
        if isinstance(atom, core.Literal):
            return of_constant(atom.val, self._prime)
        return self._forms.get(atom, Form(Kind.FIXED))

    def _has_examples(self, atom: Any) -> bool:
        return getattr(atom.aval, "size", 1) % self._prime == 0

    def _pools(self, equation: Any, result: Any) -> bool:
        return not self._has_examples(result) and any(map(self._has_examples, equation.invars))

    def _results(self, equation: Any, given: list[Form]) -> list[Form]:
        inner, arity = jaxprs_of(equation), (len(given), len(equation.outvars))
        if [(len(x.invars), len(x.outvars)) for x in inner] == [arity]:
            is_scan = equation.primitive.name == "scan"
            return self._scanned(equation, given) if is_scan else self._called(inner[0], given)
        if equation.primitive.name == "optimization_barrier":
            return given
        return [self._result(equation, v, given) for v in equation.outvars]

    def _called(self, body: core.Jaxpr, given: list[Form]) -> list[Form]:
        forms = Forms(body, dict(zip(body.invars, given, strict=True)), self._prime)
        return [forms[v] for v in body.outvars]

    def _scanned(self, equation: Any, given: list[Form]) -> list[Form]:
        (fixed, carried), [body] = internals.scan_counts(equation), jaxprs_of(equation)
        found = self._called(body, given)
        for _ in range(carried):  # A form may pass from one carry to the next.
            before = given[fixed : fixed + carried]
            after = [y if y.kind >= x.kind else x for x, y in zip(before, found, strict=False)]
            if after == before:
                break
            given = [*given[:fixed], *after, *given[fixed + carried :]]
            found = self._called(body, given)
        if equation.params["length"] % self._prime:
            return found
        # The loop runs over the examples, so a carry either sums or couples them.
        added: Any = {
            x.outvars[0]: set(inputs_of(x)) for x in body.eqns if x.primitive.name == "add"
        }
        for i, (old, new) in enumerate(
            zip(body.invars[fixed:], body.outvars[:carried], strict=False)
        ):
            if found[i].kind == Kind.SEPARATE and not self._has_examples(new):
                is_sum = found[i].degree == 0 and added.get(new, set()) & _copies_of(body, old)
                found[i] = found[i]._replace(kind=Kind.SUMMED if is_sum else Kind.COUPLED, degree=1)
        return found

    def _result(self, equation: Any, result: Any, given: list[Form]) -> Form:
        name, kinds = equation.primitive.name, [x.kind for x in given]
        most, uses_means = max(kinds, default=Kind.FIXED), any(x.uses_means for x in given)
        if most == Kind.COUPLED or (most == Kind.ZERO and name in _LINEAR):
            return Form(most)
        if Kind.SEPARATE in kinds or (most > Kind.SEPARATE and self._has_examples(result)):
            if any(x.kind > Kind.SEPARATE and x.degree != 0 for x in given):
                return Form(Kind.COUPLED)
            form = self._of_examples(equation, result, given)
            return form._replace(uses_means=uses_means or most > Kind.SEPARATE)
        degree = _degree(equation, given)
        if most <= Kind.FIXED:
            if name in ("add", "sub"):  # Such as n − 1.
                degree = max(x.degree or 0 for x in given)
            elif name in _SUMS and degree is not None:
                degree += self._pools(equation, result)
            is_index = name == "select_n" and jnp.issubdtype(result.aval.dtype, jnp.integer)
            degree = 0 if is_index or result.aval.dtype == bool else degree
            return Form(Kind.FUNCTION if degree is None else Kind.FIXED, degree)
        is_summed = most == Kind.SUMMED and degree in (0, 1) and _is_linear(equation, kinds)
        return Form(Kind.SUMMED if is_summed else Kind.FUNCTION, degree, uses_means)

    def _of_examples(self, equation: Any, result: Any, given: list[Form]) -> Form:
        """Returns the form of a result of single examples."""
        prime, operands = self._prime, equation.invars
        if not jnp.issubdtype(result.aval.dtype, jnp.inexact):  # An index wraps at the batch size.
            given = [x._replace(degree=0) if x.kind == Kind.FIXED else x for x in given]
        degree = _degree(equation, given)
        reorders = any(operands[0].aval.shape[i] % prime == 0 for i in _ordered_axes(equation))
        if degree is None or reorders or result.aval.size % prime**2 == 0:
            return Form(Kind.COUPLED)
        if not self._pools(equation, result):
            return Form(Kind.SEPARATE, degree)
        is_sum = equation.primitive.name in _SUMS and degree in (-1, 0)
        if equation.primitive.name == "scatter-add":
            is_sum &= given[0].kind == Kind.ZERO
        return Form(Kind.SUMMED, degree + 1) if is_sum else Form(Kind.COUPLED)


def _degree(equation: Any, given: Sequence[Form]) -> int | None:
    name, degrees = equation.primitive.name, [x.degree for x in given if x.degree is not None]
    if len(degrees) < len(given):
        return None
    if name in _PRODUCTS:
        return sum(degrees)
    if name == "div":
        return degrees[0] - degrees[1]
    if name in (*_LINEAR, "select_n"):
        terms = {x.degree for x in given[name == "select_n" :] if x.kind != Kind.ZERO} or {0}
        return terms.pop() if len(terms) == 1 else None
    return None if any(degrees) else 0


def _is_linear(equation: Any, kinds: list[Kind]) -> bool:
    """Returns whether an equation is linear in those of its operands that are sums."""
    name = equation.primitive.name
    was_exact, is_exact = (
        not jnp.issubdtype(v.aval.dtype, jnp.inexact)
        for v in (equation.invars[-1], equation.outvars[0])
    )
    if equation.outvars[0].aval.dtype == bool or (is_exact and (name == "div" or not was_exact)):
        return False  # It rounds.
    if name in _PRODUCTS:
        return kinds.count(Kind.SUMMED) == 1
    if name in ("div", "select_n"):
        return kinds[name == "div"] != Kind.SUMMED
    return name in _LINEAR


def _copies_of(jaxpr: core.Jaxpr, original: core.Var) -> set[Any]:
    """Returns the variables that compute the same, apart from dtypes and guards against 0."""
    names: dict[Any, Any] = {}  # Equal computations get equal names, and a number is its own.
    computed: dict[Any, core.Var] = {}
    unguarded: dict[Any, Any] = {}

    def name_of(atom: Any) -> Any:
        if isinstance(atom, core.Literal):
            return id(atom) if np.ndim(atom.val) else complex(atom.val)
        return names.get(atom, atom)

    for each in jaxpr.eqns:
        name, operands = each.primitive.name, tuple(map(name_of, each.invars))
        if len(each.outvars) != 1 or (jaxprs_of(each) and name not in _SUMS):
            continue
        [result], key = each.outvars, (name, repr(each.params), operands)
        names[result] = operands[0] if name in _CASTS else computed.setdefault(key, result)
        for x, guard in (operands, operands[::-1]) if name in _GUARDS else ():
            if isinstance(guard, complex) and abs(guard) <= _GUARDS[name]:
                unguarded[names[result]] = unguarded.get(x, x)
    wanted = unguarded.get(name_of(original), name_of(original))
    return {original} | {v for v, x in names.items() if unguarded.get(x, x) is wanted}


def _ordered_axes(equation: Any) -> tuple[int, ...]:
    """Returns the axes of the first operand along which an equation moves values."""
    name, params = equation.primitive.name, equation.params
    if name == "gather":  # A further index selects within an example, as in x[arange(n), labels].
        indexed = params["dimension_numbers"].start_index_map
        return indexed if len(indexed) == 1 else ()
    if name == "sort" or name.startswith("cum"):
        return (params["dimension" if name == "sort" else "axis"],)
    return params["dimensions"] if name == "rev" else ()
