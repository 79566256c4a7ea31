"""Describes a computation by a hash of its operations and by digests of its constants.

Only the values on which the results depend count, so names, `jax.jit`, `jax.checkpoint` and
`jax.debug.print` do not, and neither does the order of a sum. A constant may come from private
data, so none is stored as it is.

>>> def described(f):
...     graph = ValueGraph()
...     return graph.describe(graph.add(jax.make_jaxpr(f)(1.0)))
>>> half = described(lambda x: x * 0.5)
>>> change(half, described(jax.jit(lambda x: (jnp.sin(x), x * 0.5)[1]))) is None
True
>>> change(half, described(lambda x: x * 0.51)), change(half, described(lambda x: x / 2))
('a constant', 'its operations')
"""

import dataclasses
import enum
import hashlib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec._arrays import is_key
from jaxdec.data import digests
from jaxdec.xla import internals

# The result of `ValueGraph.describe`. If it has the key "unknown", some or all of the code could
# not be described, for the reason that this entry gives.
Description = dict[str, Any]

_CALLS = ("jit", "closed_call", "custom_jvp_call", "custom_vjp_call", "eval_jaxpr")
_IDENTITIES = ("name", "sharding_constraint", "optimization_barrier")
_ROUNDING = 5e-6  # The relative difference up to which two scalars are the same.
PRECISION = "the precision of its products"  # A result of `change`.


def change(old: Description, new: Description) -> str | None:
    """Says what differs between two descriptions, as far as both are known."""
    if "operations" not in old or "operations" not in new:
        return None
    if (found := _ordered_change(old, new)) is None or not old.get("unordered"):
        return found
    are_same = [x == y for x, y in zip(old["unordered"], new.get("unordered", "??"), strict=True)]
    return None if all(are_same) else PRECISION if any(are_same) else found


def of_arrays(arrays: Sequence[np.ndarray]) -> Description:
    """Describes the values of some arrays."""
    shapes, found = _hash([x.shape for x in arrays]), list(map(digests.digest, arrays))
    return {"operations": shapes, "exact": "", "floats": [], "arrays": found}


def _ordered_change(old: Description, new: Description) -> str | None:
    if old["operations"] != new["operations"]:
        return "its operations"
    is_close = np.allclose(old["floats"], new["floats"], rtol=0, atol=_ROUNDING)
    if not is_close or old["exact"] != new["exact"]:
        return "a constant"
    if not all(map(digests.same_digest, old["arrays"], new["arrays"])):
        return "the values of an array"
    return None


class _Value(NamedTuple):
    operation: str
    operands: tuple[int, ...] = ()
    tag: object = None  # Keeps values apart that are otherwise alike. It is not described.


class ValueGraph:
    """The distinct values that some jaxprs compute. Each is referred to by its index."""

    def __init__(self) -> None:
        self._values: list[_Value] = []
        self._indices: dict[_Value, int] = {}
        self._constants: dict[int, Any] = {}  # A number, or the digest of an array.
        self._writes: list[int] = []  # The equations that may write to a mutable reference.
        self._unknown: dict[int, str] = {}  # The equations whose code is not in the jaxpr.
        self._plain: dict[int, str] = {}  # The operations of products, without their precision.
        self._sums: set[int] = set()  # The values that are the sum of their operands.

    def add(self, jaxpr: core.ClosedJaxpr) -> list[int]:
        """Adds the values of a jaxpr, and returns its results."""
        return self._add_nested(jaxpr, self._index(_Value("function")))

    def describe(self, results: Sequence[int], label: object = None) -> Description:
        """Describes all on which `results` depend. The text of `label` counts as an operation."""
        roots = [*results, *self._writes]
        pending, position = list(roots), dict[int, int]()
        for i in pending:  # The list grows meanwhile.
            if i not in position:
                position[i] = len(position)
                pending += self._values[i].operands
        lines = [_Value(repr(label), tuple(roots)), *(self._values[i] for i in position)]
        constants = [self._constants[i] for i in position if i in self._constants]
        floats = np.array([x for x in constants if isinstance(x, float)])
        # Sums of logarithms show a relative change of any one scalar, without listing them.
        logarithms = np.log(np.where(np.isfinite(floats) & (floats != 0), abs(floats), 1))
        rng, shape = np.random.RandomState(0), (2, len(floats))
        weights = rng.uniform(0.5, 1.5, shape) * rng.choice([-1, 1], shape)
        signs = np.sign(floats) * (1 + np.isinf(floats))
        found = {
            "operations": _hash([(x.operation, [position[i] for i in x.operands]) for x in lines]),
            "exact": _hash([signs.tolist(), *(x for x in constants if isinstance(x, int | str))]),
            "floats": (weights * logarithms).sum(1).tolist(),
            "arrays": [x for x in constants if isinstance(x, list)],
            "unordered": [
                self._unordered(lines[0], sorted(position), x) for x in ({}, self._plain)
            ],
        }
        unknown = [reason for i, reason in self._unknown.items() if i in position]
        return found | ({"unknown": unknown[0]} if unknown else {})

    def _unordered(self, root: _Value, used: Sequence[int], renamed: dict[int, str]) -> str:
        """Returns an exact hash that depends neither on the order of sums nor on rematerialization.

        The hash of a sum is the sum of its terms' hashes. Loops of one length share their index,
        so a value that one stacks for another equals the same value when it is computed again.
        A carry depends on its own update, so the pass is repeated while it tells more carries
        apart.
        """
        carries = {i: x.operands[2] for i in used if (x := self._values[i]).operation == "carry"}
        updates, count = dict.fromkeys(carries, 0), 0
        while True:
            hashes, items = dict[int, int](), dict[tuple[int, int], int]()
            for i in used:
                name, operands, tag = self._values[i]
                parts: list[Any] = [hashes[x] for x in (operands[:2] if i in carries else operands)]
                if name.startswith("scan "):
                    name = name.rpartition(" ")[0]  # Only a carry depends on the direction.
                elif i in carries:
                    parts += [self._values[operands[0]].operation, updates[i]]
                elif isinstance(tag, bytes):
                    parts.append(tag)
                hashes[i] = int(_hash((renamed.get(i, name), parts)), 16)
                if name == "stacked":
                    items[parts[0], hashes[i]] = parts[1]
                elif name == "slice":
                    hashes[i] = items.get(tuple(parts), hashes[i])
                elif i in self._sums:
                    hashes[i] = sum(parts) % 2**256
            updates = {i: hashes[x] for i, x in carries.items()}
            rules = {(hashes[i], updates[i]) for i in carries}
            if len(rules) == count:
                return _hash([root.operation, [hashes[i] for i in root.operands], sorted(rules)])
            count = len(rules)

    def _add_nested(self, jaxpr: Any, scope: int) -> list[int]:
        """Adds a jaxpr whose arguments are known only by their positions."""
        inputs = enumerate(getattr(jaxpr, "jaxpr", jaxpr).invars)
        arguments = [self._index(_Value(f"input {i} {_type(v)}", (scope,))) for i, v in inputs]
        return self._add_body(jaxpr, arguments, scope)

    def _add_body(self, closed: Any, arguments: Sequence[int], scope: int) -> list[int]:
        """Adds a jaxpr. `scope` stands for the function, loop or branch that runs it."""
        jaxpr, constants = getattr(closed, "jaxpr", closed), getattr(closed, "consts", ())
        known = {v: self._constant(x, v) for v, x in zip(jaxpr.constvars, constants, strict=True)}
        known |= zip(jaxpr.invars, arguments, strict=True)

        def read(v: Any) -> int:
            return self._constant(v.val, v) if isinstance(v, core.Literal) else known[v]

        for equation in jaxpr.eqns:
            results = self._add_equation(equation, tuple(map(read, equation.invars)), scope)
            known |= zip(equation.outvars, results, strict=True)
        return list(map(read, jaxpr.outvars))

    def _add_equation(
        self, equation: core.JaxprEqn, operands: tuple[int, ...], scope: int
    ) -> Sequence[int]:
        name, params = internals.name_of(equation), internals.params_of(equation)
        if name in _IDENTITIES:
            return operands
        if name == "scan":
            return self._add_scan(equation, operands, scope)
        if name == "cond":
            return self._add_cond(params["branches"], operands[0], operands[1:], scope)
        parts = list(_parts(params))
        bodies = [x for x in parts if isinstance(x, core.Jaxpr | core.ClosedJaxpr)]
        if name in _CALLS or internals.is_checkpoint(equation):
            return self._add_body(bodies[0], operands, scope)
        operands += tuple(self._constant(x) for x in parts if isinstance(x, np.ndarray))
        name += " ".join(x for x in parts if isinstance(x, str))
        has_reference = any(_is_reference(v) for v in (*equation.invars, *equation.outvars))
        if has_reference:  # Its result depends on the writes so far.
            operands += (scope, *self._writes[-1:])
        call = self._index(_Value(name, operands))
        if "precision" in params:
            others = _parts(params | {"precision": None})
            self._plain[call] = internals.name_of(equation) + " ".join(map(str, others))
        if bodies:
            nested = [i for body in bodies for i in self._add_nested(body, call)]
            call = self._index(_Value("nested", (call, *nested)))
        if has_reference and equation.primitive.name != "get":
            self._writes.append(call)
        if equation.primitive.name.endswith("_callback") or internals.is_users_hijax(equation):
            self._unknown[call] = f"the code behind its {internals.name_of(equation)} is not traced"
        outputs = enumerate(equation.outvars)
        results = [self._index(_Value(f"output {i} {_type(v)}", (call,))) for i, v in outputs]
        self._sums.update([call, *results] * _is_sum(equation))
        return results

    def _add_scan(self, equation: core.JaxprEqn, operands: Sequence[int], scope: int) -> list[int]:
        """Follows each result through the loop by itself, so that unused ones do not count."""
        params, (fixed, carried) = equation.params, internals.scan_counts(equation)
        text = f"scan {params['length']} {params['reverse']}"
        loop = self._index(_Value(text, (scope,), tag=len(self._values)))
        varying = [
            self._index(_Value("carry" if i < carried else "slice", (loop, x), tag=i))
            for i, x in enumerate(operands[fixed:])
        ]
        results = self._add_body(params["jaxpr"], [*operands[:fixed], *varying], loop)
        for carry, result in zip(varying[:carried], results, strict=False):
            self._values[carry] = _Value("carry", (*self._values[carry].operands, result))
        last = (_Value("last", (x,)) for x in varying[:carried])
        stacked = (_Value("stacked", (loop, x)) for x in results[carried:])
        return list(map(self._index, itertools.chain(last, stacked)))

    def _add_cond(
        self, branches: Sequence[Any], index: int, arguments: Sequence[int], scope: int
    ) -> list[int]:
        results = [
            self._add_body(branch, arguments, self._index(_Value(f"branch {i}", (scope, index))))
            for i, branch in enumerate(branches)
        ]
        return [self._index(_Value("cond", (index, *x))) for x in zip(*results, strict=True)]

    def _constant(self, x: Any, variable: Any = None) -> int:
        """Returns the index of the constant `x`, which a jaxpr may hold in `variable`.

        The exact hash merges equal constants within this graph. Only the digest is stored.
        """
        if variable is not None and _is_reference(variable):  # Training changes its content.
            return self._index(_Value("reference", tag=id(x)))
        x = np.asarray(jax.random.key_data(x) if is_key(x) else x)
        if jnp.iscomplexobj(x):
            x = np.stack([x.real, x.imag])
        text = f"constant {x.shape if variable is None else _type(variable)}"
        index = self._index(_Value(text, tag=hashlib.sha256(x.tobytes()).digest()))
        if index not in self._constants and x.nbytes:
            self._constants[index] = x.item() if x.size == 1 else digests.digest(x)
        return index

    def _index(self, value: _Value) -> int:
        if value not in self._indices:
            self._indices[value] = len(self._values)
            self._values.append(value)
        return self._indices[value]


def _parts(x: Any) -> Iterator[Any]:
    """Yields the jaxprs and arrays in a primitive's parameters, and the rest as text.

    Functions, meshes and places in the source are left out, since they differ between processes.
    """
    if isinstance(x, core.Jaxpr | core.ClosedJaxpr | np.ndarray):
        yield x
    elif isinstance(x, float | np.floating):
        yield np.asarray(x)
    elif isinstance(x, int | str | bytes | enum.Enum | np.generic | np.dtype | None):
        yield str(x)
    elif isinstance(x, dict):
        yield from _parts(sorted(x.items(), key=lambda item: str(item[0])))
    elif isinstance(x, set | frozenset):
        yield str(sorted(map(str, x)))
    elif isinstance(x, tuple | list) and not isinstance(x, core.DebugInfo):
        yield from itertools.chain("(", *map(_parts, x), ")")
    elif dataclasses.is_dataclass(x) and not isinstance(x, type):
        yield from _parts([getattr(x, field.name) for field in dataclasses.fields(x)])


def _is_sum(equation: core.JaxprEqn) -> bool:
    """A checkpoint rounds what it saves to its own dtype, which is a sum of one term."""
    if equation.primitive.name == "reduce_precision":
        own = jnp.finfo(equation.outvars[0].aval.dtype)  # type: ignore[attr-defined]
        return equation.params == {"exponent_bits": own.nexp, "mantissa_bits": own.nmant}
    return equation.primitive.name in ("add", "add_any")


def _is_reference(variable: Any) -> bool:
    return isinstance(variable.aval, jax.ref.AbstractRef)


def _type(variable: Any) -> str:
    return f"{getattr(variable.aval, 'dtype', '')}{getattr(variable.aval, 'shape', '')}"


def _hash(content: object) -> str:
    return hashlib.sha256(repr(content).encode()).hexdigest()
