"""A stand-in for a step number, which finds all steps that would trace the same code.

Code can only depend on an integer through what it reads from it: the outcome of a comparison, or
the value itself. The stand-in does its arithmetic for all steps at once, and each read narrows the
steps to those that would have read the same.

>>> watch = StepReads(step=1, count=8)
>>> (WatchedStep(np.arange(8), watch) + 1) % 4 == 0
False
>>> np.flatnonzero(~watch.alike).tolist()
[3, 7]
"""

import contextlib
import operator
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

# `StepRepresentatives` compares this many consecutive steps in one trace.
_BLOCK = 2**16


class StepReads:
    """What the code that is traced for one step has read from the step's number.

    Args:
      step: The index of the step among those that are compared.
      count: The number of those steps.
      rounds: By the `id` of a topology, the first round that runs the same code as each of its
        rounds. For other topologies, that is the first round with the same mixing matrix.
      reads_remainders: Whether `%` returns a true int, for code that passes it on to JAX.
      hides_text: Whether a number turns into a placeholder instead of text, without being read.

    Attributes:
      alike: For each step, whether it would have read the same so far.
      has_remainder: Whether the code has used `%`.
      has_text: Whether it has turned a number into text.
    """

    def __init__(
        self,
        step: int,
        count: int,
        rounds: Mapping[int, Sequence[int]] | None = None,
        *,
        reads_remainders: bool = False,
        hides_text: bool = False,
    ):
        self.step = step
        self.rounds = rounds or {}
        self.reads_remainders = reads_remainders
        self.hides_text = hides_text
        self.alike = np.ones(count, bool)
        self.has_remainder = False
        self.has_text = False

    def read(self, values: np.ndarray) -> Any:
        """Returns this step's entry of `values`, which has one for each step."""
        self.alike &= values == values[self.step]
        return values[self.step].item()


class WatchedStep:
    """An integer that was computed from the step number.

    It passes `isinstance(x, int)` without being a subclass, whose value C code such as `table[x]`
    would read unnoticed. Only `type(x)` and its identity tell it from an int without a read.
    """

    __class__ = int  # type: ignore[assignment]

    def __init__(self, values: np.ndarray, watch: StepReads):
        self._values = values
        self._watch = watch

    def round_of(self, topology: Any, *, reads_matrix: bool = False) -> int:
        """Returns the index of this step's round in `topology`.

        It reads only which code the round runs, or with `reads_matrix` which matrix it has.
        """
        watch = self._watch
        rounds = None if reads_matrix else watch.rounds.get(id(topology))
        rounds = rounds or [*map(topology.phase, range(topology.period))]
        watch.read(np.asarray(rounds)[self._values % len(rounds)])
        return int(self._values[watch.step]) % topology.period

    def __bool__(self) -> bool:
        return self._watch.read(self._values != 0)

    def __divmod__(self, divisor: Any) -> tuple[Any, Any]:
        return operator.floordiv(self, divisor), operator.mod(self, divisor)

    def __repr__(self) -> str:
        return self._text("")

    def __format__(self, spec: str) -> str:
        return self._text(spec)

    def _text(self, spec: str) -> str:
        if self._watch.hides_text:
            return "<phase>"
        caller = sys._getframe(2).f_globals.get("__name__", "")
        self._watch.has_text |= not caller.startswith("jax.")  # JAX words errors that it catches.
        return format(self._watch.read(self._values), spec)

    def __getattr__(self, name: str) -> Any:
        if name not in vars(int):
            raise AttributeError(f"'int' object has no attribute {name!r}")
        return getattr(self._watch.read(self._values), name)


def steps_like(
    trace: Callable[[Any], Any],
    steps: np.ndarray,
    index: int,
    rounds: Mapping[int, Sequence[int]] | None = None,
    *,
    hides_text: bool = False,
) -> np.ndarray | None:
    """Returns which of `steps` run the code of `steps[index]`, or None if that needs a true int.

    `trace(number)` traces the code for a stand-in. See `StepReads` for the options.
    """
    for reads_remainders in (False, True):
        watch = StepReads(
            index, len(steps), rounds, reads_remainders=reads_remainders, hides_text=hides_text
        )
        with contextlib.suppress(Exception):  # A fault of the code recurs with a true int.
            trace(WatchedStep(steps, watch))
            return watch.alike
        if not watch.has_remainder:
            break
    return None


class StepRepresentatives:
    """Maps each step to an earlier one whose compiled program it can run."""

    def __init__(self, first: int):
        self._compiled = [first]
        self._blocks: dict[int, np.ndarray] = {}  # Each step's index in `_compiled`, or -1.

    def first(self, step: int, trace: Callable[[Any], Any]) -> int:
        """Returns the step to run in place of `step`. See `steps_like` for `trace`."""
        if step in self._compiled:
            return step
        block, index = divmod(step, _BLOCK)
        if block not in self._blocks:
            self._blocks[block] = np.full(_BLOCK, -1, np.int32)
        programs = self._blocks[block]
        if programs[index] < 0:
            steps = np.append(block * _BLOCK + np.arange(_BLOCK), self._compiled)
            alike = steps_like(trace, steps, index)
            in_block, compiled = np.split(steps == step if alike is None else alike, [_BLOCK])
            programs[in_block] = compiled.argmax() if compiled.any() else len(compiled)
            if not compiled.any():
                self._compiled.append(step)
        return self._compiled[programs[index]]


def peek(number: Any) -> tuple[int, np.ndarray]:
    """Returns an int's value in the traced step and in all steps, without counting as a read."""
    if isinstance(number, WatchedStep):
        return int(number._values[number._watch.step]), number._values
    return int(number), np.asarray(number)


def has_become_text(number: Any) -> bool:
    """Returns whether the traced code has turned a stand-in, or a result of it, into text."""
    return isinstance(number, WatchedStep) and number._watch.has_text


def _differs_in_numpy(operation: Callable[[Any, Any], Any], left: Any, right: Any) -> Any:
    """Returns for each step, or for all, whether NumPy would overflow or divide by zero."""
    if operation in (operator.floordiv, operator.mod):
        return right == 0
    if operation in (operator.add, operator.sub, operator.mul):
        return np.abs(operation(np.float64(left), np.float64(right))).max() > 2**62
    return False


def _binary(operation: Callable[[Any, Any], Any], *, is_reflected: bool) -> Callable[..., Any]:
    def apply(own: Any, other: Any) -> Any:
        return operation(other, own) if is_reflected else operation(own, other)

    def method(self: WatchedStep, given: Any) -> Any:
        watch, other = self._watch, given
        if isinstance(other, WatchedStep):
            other = other._values
        elif not isinstance(other, int | float | np.number):
            return apply(watch.read(self._values), other)
        operands = (other, self._values) if is_reflected else (self._values, other)
        differs = _differs_in_numpy(operation, *operands)
        if np.any(differs) and watch.read(np.broadcast_to(differs, self._values.shape)):
            return apply(watch.read(self._values), given)
        with np.errstate(all="ignore"):  # Another step may divide by zero.
            values = apply(self._values, other)
        watch.has_remainder |= operation is operator.mod
        if values.dtype.kind != "i" or (operation is operator.mod and watch.reads_remainders):
            return watch.read(values)
        return WatchedStep(values, watch)

    return method


def _reading(name: str) -> Callable[..., Any]:
    def method(self: WatchedStep, *args: Any) -> Any:
        return getattr(self._watch.read(self._values), name)(*args)

    return method


for _name in vars(int).keys() - vars(WatchedStep).keys() - {"__new__", "__getattribute__"}:
    if _name.startswith("__"):
        setattr(WatchedStep, _name, _reading(_name))
for _name in ("add", "sub", "mul", "floordiv", "mod", "and", "eq", "ne", "lt", "le", "gt", "ge"):
    _operation = getattr(operator, f"__{_name}__")
    setattr(WatchedStep, f"__{_name}__", _binary(_operation, is_reflected=False))
    if hasattr(int, f"__r{_name}__"):
        setattr(WatchedStep, f"__r{_name}__", _binary(_operation, is_reflected=True))
