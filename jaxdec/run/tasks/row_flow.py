"""Follows the rows of a batch through a jaxpr, and plans how to compute it for some of them."""

import collections
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend import core

from jaxdec.run.tasks.row_links import Cut, links
from jaxdec.xla import internals
from jaxdec.xla.tracing.inlining import called, open_calls
from jaxdec.xla.tracing.jaxprs import axis_names, bytes_of, has_reference, inputs_of, walk

Cuts = tuple[Cut | None, ...]


class Step(NamedTuple):
    """An equation, and where the rows are in its operands and results. None stands for all of one.

    Attributes:
      merges: For each result, how the values of several batches combine if it is a reduction.
      bodies: The schedules of the branches, or of the body of a loop or `shard_map`, if the rows
        pass through them.
      row_column: For a gather in which each row looks up itself, that column of the indices.
    """

    equation: Any
    operands: Cuts
    results: Cuts
    merges: tuple[str | None, ...] = ()
    bodies: tuple["Schedule", ...] = ()
    row_column: int | None = None


class Flow:
    """How each variable of a jaxpr depends on the rows. Those in no attribute do not.

    Args:
      jaxpr: The jaxpr. For a `Schedule`, it must come from `open_calls`.
      inputs: Where the rows are in each input.
      rows: Their number.
      fixes_mixed: Whether a value that mixes rows counts as a constant when it meets rows again, as
        the statistics of BatchNorm do in training.

    Attributes:
      cuts: The variables in which each row depends only on that row of the inputs.
      merges: The reductions of such variables over the rows, each with `Link.merge`.
      mixed: All other variables that depend on the rows, and all references. Rows also count as
        mixed once they meet an array that can only be made for all of them, as some noise can.
      steps: The step that computes each variable of `cuts` and `merges`, by its equation's id.

    >>> jaxpr = jax.make_jaxpr(lambda x: (x.max(1), x.max(), x.cumsum(0)))(jax.numpy.ones((5, 2)))
    >>> flow = Flow(open_calls(jaxpr)[0], [Cut(0)], 5)
    >>> first, second, third = flow.jaxpr.outvars
    >>> flow.cuts[first], flow.merges[second], third in flow.mixed
    (Cut(axis=0, outer=1), 'max', True)
    """

    def __init__(
        self, jaxpr: core.Jaxpr, inputs: Sequence[Cut | None], rows: int, fixes_mixed: bool = False
    ):
        self.jaxpr, self.rows, self._fixes_mixed = jaxpr, rows, fixes_mixed
        self.cuts = {v: x for v, x in zip(jaxpr.invars, inputs, strict=True) if x}
        self.merges: dict[Any, str] = {}
        self.mixed: set[Any] = set()
        self.steps: dict[int, Step] = {}
        self.makers: dict[Any, Any] = {v: each for each in jaxpr.eqns for v in each.outvars}
        self._divisible: set[tuple[Any, Cut]] = set()
        for each in jaxpr.eqns:
            given = tuple(map(self.cut_of, each.invars))
            is_mixed = any(v in self.mixed or v in self.merges for v in inputs_of(each))
            is_possible = any(given) and (fixes_mixed or not is_mixed)
            if has_reference([*each.invars, *each.outvars]):
                self.mixed.update(each.outvars)
            elif is_possible and (step := self._step(each, given)) and self._has_parts(step):
                self.steps[id(each)] = step
                self.cuts |= {v: x for v, x in zip(each.outvars, step.results, strict=True) if x}
                self.merges |= {v: x for v, x in zip(each.outvars, step.merges, strict=False) if x}
            elif is_mixed or any(given):
                self.mixed.update(each.outvars)

    def cut_of(self, atom: Any) -> Cut | None:
        """Returns where the rows are in a variable or a literal, if it keeps them apart."""
        return None if isinstance(atom, core.Literal) else self.cuts.get(atom)

    def is_fixed(self, atom: Any) -> bool:
        """Returns whether a variable or a literal does not depend on the rows."""
        if isinstance(atom, core.Literal):
            return True
        return not (atom in self.cuts or atom in self.merges or atom in self.mixed)

    def are_alike(self, a: Any, b: Any) -> bool:
        """Returns whether two variables or literals are computed in the same way."""
        if isinstance(a, core.Literal) and isinstance(b, core.Literal):
            return np.array_equal(a.val, b.val)
        if a is b or not all(isinstance(v, core.Var) and v in self.makers for v in (a, b)):
            return a is b
        x, y = self.makers[a], self.makers[b]
        is_same = x.primitive is y.primitive and repr(x.params) == repr(y.params)
        return is_same and len(x.outvars) == 1 and all(map(self.are_alike, x.invars, y.invars))

    def _has_parts(self, step: Step) -> bool:
        """Returns whether a batch can compute its own part of a step's fixed operands."""
        pending, seen = [] if self._fixes_mixed else [step], set[tuple[Any, Cut]]()
        for each in pending:  # The list grows meanwhile.
            for atom, cut in zip(each.equation.invars, each.operands, strict=True):
                made = cut and isinstance(atom, core.Var) and self.makers.get(atom)
                if cut and made and self.is_fixed(atom) and (atom, cut) not in self._divisible:
                    if not (earlier := _step_for(made, made.outvars.index(atom), cut, self.rows)):
                        return False
                    pending += [earlier] * ((atom, cut) not in seen)
                    seen.add((atom, cut))
        self._divisible |= seen
        return True

    def _step(self, equation: Any, given: Cuts) -> Step | None:
        name, first = equation.primitive.name, next(filter(None, given))
        if name == "reshape":
            cut = _reshaped(equation, first, equation.invars[0], equation.outvars[0], self.rows)
            return cut and Step(equation, given, (cut,))
        if name in ("device_put", "optimization_barrier", "jaxdec_barrier"):
            return Step(equation, given, given)
        if name == "scan":
            return self._scan(equation, given)
        if name == "cond":
            return None if given[0] else self._cond(equation, given)
        if name == "shard_map":
            return self._shard_map(equation, given)
        if (body := called(equation)) is not None:
            flow = self._inner(open_calls(body)[0], given)
            return None if flow._has_mixed_outputs() else Step(equation, given, *flow._outputs())
        for step in _steps(equation, first.outer):
            if _agree(given, step.operands):
                return step
        return self._own_rows(equation, given) if name == "gather" else None

    def _own_rows(self, equation: Any, given: Cuts) -> Step | None:
        """Returns the step of `x[jnp.arange(len(x)), ...]`, if the gather has that form."""
        (table, indices), cut = equation.invars, given[0]
        numbers, joined = equation.params["dimension_numbers"], self._maker(indices, "concatenate")
        if not (cut and joined and cut.axis in numbers.collapsed_slice_dims):
            return None
        are_columns = joined.params["dimension"] == indices.aval.ndim - 1
        if not are_columns or len(joined.invars) != len(numbers.start_index_map):
            return None
        column = (
            numbers.start_index_map.index(cut.axis) if cut.axis in numbers.start_index_map else None
        )
        axis = None if column is None else self._counted_axis(joined.invars[column])
        if axis is None or indices.aval.shape[axis] != table.aval.shape[cut.axis]:
            return None
        for step in _steps(equation, cut.outer):
            if step.operands == (None, Cut(axis, cut.outer)) and given[1] in step.operands:
                return step._replace(operands=(cut, step.operands[1]), row_column=column)
        return None

    def _counted_axis(self, atom: Any) -> int | None:
        """Returns the axis along which an array is `jnp.arange`, if its equations show that."""
        if made := self._maker(atom, "iota"):
            return made.params["dimension"]
        if made := self._maker(atom, "convert_element_type"):
            return self._counted_axis(made.invars[0]) if atom.aval.dtype == "int32" else None
        if made := self._maker(atom, "broadcast_in_dim"):
            axis = self._counted_axis(made.invars[0])
            places = {x.operands[0]: x.results[0] for x in links(made)}
            return None if axis is None else places.get(axis)
        if (made := self._maker(atom, "select_n")) and (test := self._maker(made.invars[0], "lt")):
            # Indexing wraps negative indices, of which a range has none.
            index, bound = test.invars
            if index is made.invars[1] and isinstance(bound, core.Literal) and bound.val == 0:
                return self._counted_axis(index)
        return None

    def _maker(self, atom: Any, name: str) -> Any:
        made = None if isinstance(atom, core.Literal) else self.makers.get(atom)
        return made if made and made.primitive.name == name else None

    def _scan(self, equation: Any, given: Cuts) -> Step | None:
        fixed, carried = internals.scan_counts(equation)
        start, scanned = fixed + carried, {x for x in given[fixed + carried :] if x}
        body, constants = open_calls(equation.params["jaxpr"])
        if any(x.axis == 0 for x in scanned):  # The loop runs over the rows.
            carries = zip(
                body.invars[len(constants) + fixed :], body.outvars[:carried], strict=False
            )
            if (
                any(given[:start])
                or len(scanned) > 1
                or not all(_is_sum(body, *x) for x in carries)
            ):
                return None
            [cut], stacked = scanned, len(equation.outvars) - carried
            operands = (*given[:start], *[cut] * (len(given) - start))
            results = (None,) * carried + (cut,) * stacked
            return Step(equation, operands, results, ("sum",) * carried + (None,) * stacked)
        inputs = (*given[:start], *_shifted(given[start:], -1))
        while True:
            flow = self._inner(body, inputs)
            results, merges = flow._outputs()
            carry = _united(inputs[fixed:start], results[:carried])
            if carry is None or any(merges[:carried]) or flow._has_mixed_outputs():
                return None
            results = (*carry, *results[carried:])
            after = (*inputs[:fixed], *carry, *inputs[start:])
            if after == inputs:
                schedule = Schedule(flow, zip(body.outvars, results, strict=True), constants)
                if (after := _with_parts(inputs, [schedule])) == inputs:
                    operands = (*inputs[:start], *_shifted(inputs[start:], 1))
                    results = (*carry, *_shifted(results[carried:], 1))
                    return Step(equation, operands, results, merges, (schedule,))
            inputs = after

    def _cond(self, equation: Any, given: Cuts) -> Step | None:
        branches, inputs = list(map(open_calls, equation.params["branches"])), given[1:]
        while True:
            flows = [self._inner(body, inputs) for body, _ in branches]
            results = _united(*(flow._outputs()[0] for flow in flows))
            if results is None or any(
                x._has_mixed_outputs() or any(x._outputs()[1]) for x in flows
            ):
                return None
            schedules = tuple(
                Schedule(flow, zip(body.outvars, results, strict=True), constants)
                for flow, (body, constants) in zip(flows, branches, strict=True)
            )
            if (after := _with_parts(inputs, schedules)) == inputs:
                return Step(equation, (None, *inputs), results, bodies=schedules)
            inputs = after

    def _shard_map(self, equation: Any, given: Cuts) -> Step | None:
        """Returns a step if each device computes its own rows, without the other devices."""
        axes, params = row_axes(equation, given), equation.params
        devices = math.prod(params["mesh"].shape[name] for name in axes)
        named = (axis_names(each) for each in walk([equation]) if each.primitive.name != "pvary")
        if self.rows % devices or not all(each.isdisjoint(axes) for each in named):
            return None
        body, constants = open_calls(core.ClosedJaxpr(params["jaxpr"], []))
        # An operand that is divided like the rows, such as a mask, has a part for each of them.
        inputs = tuple(
            x or _cut_by(y, axes) for x, y in zip(given, params["in_specs"], strict=True)
        )
        while True:
            flow = Flow(body, [None] * len(constants) + [*inputs], self.rows // devices)
            results, merges = flow._outputs()
            if any(merges) or flow._has_mixed_outputs():
                return None
            schedule = Schedule(flow, zip(body.outvars, results, strict=True), constants)
            if (after := _with_parts(inputs, [schedule])) == inputs:
                break
            inputs = after
        specs = zip(inputs + results, (*params["in_specs"], *params["out_specs"]), strict=True)
        if all(_is_divided(cut, spec, axes) for cut, spec in specs):
            return Step(equation, inputs, results, bodies=(schedule,))
        return None

    def _inner(self, body: core.Jaxpr, inputs: Cuts) -> "Flow":
        constants = [None] * (len(body.invars) - len(inputs))
        return Flow(body, [*constants, *inputs], self.rows, self._fixes_mixed)

    def _outputs(self) -> tuple[Cuts, tuple[str | None, ...]]:
        atoms = self.jaxpr.outvars
        merges = (None if self.is_fixed(v) else self.merges.get(v) for v in atoms)
        return tuple(map(self.cut_of, atoms)), tuple(merges)

    def _has_mixed_outputs(self) -> bool:
        return any(not self.is_fixed(v) and v in self.mixed for v in self.jaxpr.outvars)


class Schedule:
    """The steps that compute some variables of a `Flow` for a part of the rows.

    An array that meets the rows but does not depend on them, such as a mask or noise, is also
    computed only for that part, if its equations allow that.

    Args:
      flow: The jaxpr.
      outputs: Variables that are not mixed, each with where its rows are.
      constants: The values of the jaxpr's first inputs.

    Attributes:
      steps: The steps, in order.
      parts: Which parts of each variable are read.
      bytes: The size of the arrays that are computed for all rows, only for a part to be read.
    """

    def __init__(
        self, flow: Flow, outputs: Iterable[tuple[Any, Cut | None]], constants: Sequence[Any]
    ):
        self.flow, self.outputs, self.constants = flow, list(outputs), constants
        self.parts: dict[Any, dict[Cut | None, None]] = collections.defaultdict(dict)
        self.steps: list[Step] = []
        self.bytes = 0
        self._read(self.outputs)
        for each in reversed(flow.jaxpr.eqns):
            for step in self._steps_of(each):
                self.steps.append(step)
                self.bytes += sum(body.bytes for body in step.bodies)
                self._read(zip(each.invars, step.operands, strict=True))
        self.steps.reverse()

    def _read(self, pairs: Iterable[tuple[Any, Cut | None]]) -> None:
        for atom, cut in pairs:
            if isinstance(atom, core.Var):
                self.parts[atom][cut] = None

    def _steps_of(self, equation: Any) -> list[Step]:
        wanted = [(i, cut) for i, v in enumerate(equation.outvars) for cut in self.parts.get(v, ())]
        if wanted and id(equation) in self.flow.steps:
            return [self.flow.steps[id(equation)]]
        whole = Step(equation, (None,) * len(equation.invars), (None,) * len(equation.outvars))
        found = {}
        for i, cut in wanted:
            step = cut and _step_for(equation, i, cut, self.flow.rows)
            self.bytes += bytes_of([equation.outvars[i]]) if cut and not step else 0
            found[(step or whole).results] = step or whole
        return list(found.values())


def row_axes(equation: Any, operands: Cuts) -> tuple[str, ...]:
    """Returns the mesh axes over which a `shard_map` divides the rows of its first such operand."""
    pairs = zip(operands, equation.params["in_specs"], strict=True)
    return next(_mesh_axes(spec, cut.axis) for cut, spec in pairs if cut)


def _mesh_axes(spec: jax.P, axis: int) -> tuple[str, ...]:
    return tuple(jax.tree.leaves(tuple(spec)[axis : axis + 1]))


def _cut_by(spec: jax.P, axes: tuple[str, ...]) -> Cut | None:
    """Returns the cut along the axis of an array that the mesh axes `axes` divide, if any."""
    return next((Cut(i) for i in range(len(spec)) if axes and _mesh_axes(spec, i) == axes), None)


def _is_divided(cut: Cut | None, spec: jax.P, axes: tuple[str, ...]) -> bool:
    """Returns whether `axes` divide an array into consecutive rows, and only if it has rows."""
    if cut is None:
        return set(axes).isdisjoint(jax.tree.leaves(tuple(spec)))
    return cut == _cut_by(spec, axes) if axes else not _mesh_axes(spec, cut.axis)


def _steps(equation: Any, outer: int) -> Iterator[Step]:
    def cuts(axes: tuple[int | None, ...]) -> Cuts:
        return tuple(None if axis is None else Cut(axis, outer) for axis in axes)

    for link in links(equation):
        yield Step(equation, cuts(link.operands), cuts(link.results), (link.merge,))


def _step_for(equation: Any, result: int, cut: Cut, rows: int) -> Step | None:
    """Returns a step that computes only some rows of a result, if there is one."""
    if equation.primitive.name == "reshape":
        before = _reshaped(equation, cut, equation.outvars[0], equation.invars[0], rows)
        return before and Step(equation, (before,), (cut,))
    if equation.primitive.name == "random_bits" and _counts_entries(equation):
        return Step(equation, (None,), (cut,))
    return next((x for x in _steps(equation, cut.outer) if x.results[result] == cut), None)


def _counts_entries(equation: Any) -> bool:
    """Returns whether random bits are a hash of the key and of a 32-bit position in the array."""
    key, bits = equation.invars[0].aval, equation.outvars[0].aval
    is_threefry = str(key.dtype) == "key<fry>" and jax.config.jax_threefry_partitionable
    return is_threefry and not key.ndim and bits.size < 2**32 and bits.dtype.itemsize <= 4


def _reshaped(equation: Any, cut: Cut, old: Any, new: Any, rows: int) -> Cut | None:
    is_plain = equation.params["dimensions"] is None
    return cut.reshaped(old.aval.shape, new.aval.shape, rows) if is_plain else None


def _is_sum(body: Any, old: Any, new: Any) -> bool:
    """Returns whether a loop only adds to a carry of wide floats, and reads it nowhere else."""
    readers = [each for each in body.eqns for v in each.invars if v is old]
    if any(v is old for v in body.outvars):
        is_plain = old.aval.dtype in ("float32", "float64") and not readers
        return is_plain and old is new and sum(v is old for v in body.outvars) == 1
    if len(readers) != 1:
        return False
    name, result = readers[0].primitive.name, readers[0].outvars[0]
    is_cast = name == "convert_element_type" and result.aval.dtype == old.aval.dtype
    return (is_cast or name == "add") and _is_sum(body, result, new)


def _agree(given: Cuts, needed: Cuts) -> bool:
    return all(x in (None, y) for x, y in zip(given, needed, strict=True))


def _shifted(cuts: Cuts, by: int) -> Cuts:
    return tuple(x and x._replace(axis=x.axis + by) for x in cuts)


def _united(*alternatives: Cuts) -> Cuts | None:
    """Returns the cuts that any of the alternatives has, or None if they contradict each other."""
    each = [set(filter(None, cuts)) for cuts in zip(*alternatives, strict=True)]
    return None if any(len(x) > 1 for x in each) else tuple(min(x, default=None) for x in each)


def _with_parts(inputs: Cuts, schedules: Sequence[Schedule]) -> Cuts:
    """Adds the cut of each input that the bodies read only in parts, to make only those."""

    def cut(i: int) -> Cut | None:
        read = {x for s in schedules for x in s.parts.get(s.flow.jaxpr.invars[i - len(inputs)], ())}
        return read.pop() if len(read) == 1 else None

    return tuple(x or cut(i) for i, x in enumerate(inputs))
