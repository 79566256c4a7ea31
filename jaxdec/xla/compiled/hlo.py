"""Parses compiled HLO text into scheduled instructions, and counts their FLOPs and bytes."""

import dataclasses
import functools
import itertools
import math
import re
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import NamedTuple

import jax
import numpy as np

from jaxdec.xla.compiled.replica_groups import integers, replica_groups
from jaxdec.xla.tracing.flops import ATTENTION

GOSSIP = "jaxdec_gossip"  # The named scope of the exchanges in a step from `Nodes.jit`.
COLLECTIVES = (
    "all-gather",
    "all-reduce",
    "all-to-all",
    "collective-broadcast",
    "collective-permute",
    "ragged-all-to-all",
    "reduce-scatter",
)
_CALLED = re.compile(
    r"\b(?:body|calls|to_apply|true_computation|false_computation|branch_computations)="
    r"(\{[^}]*\}|%?[\w.\-]+)"
)
_ARRAY = re.compile(r"\b([a-z]\w*)\[([\d,]*)\]")
# Comments and source metadata, which may contain arbitrary text.
_NOISE = re.compile(r'/\*.*?\*/|, metadata=\{(?:[^"}]|"(?:\\.|[^"\\])*")*\}')
# Matmuls and convolutions that were lowered to cuBLAS or cuDNN calls.
_LIBRARY_DOT = re.compile(r'custom_call_target="__cublas\$[^"]*')
_LIBRARY_CONVOLUTION = re.compile(r'custom_call_target="__cudnn\$conv(\w+)"')


class ArrayType(NamedTuple):
    """An array's element type and shape."""

    dtype: str
    dims: tuple[int, ...]

    @property
    def size(self) -> int:
        return math.prod(self.dims)

    @property
    def bytes(self) -> int:
        """The size in bytes, without padding; 0 for an HLO token."""
        if self.dtype == "pred":
            return self.size
        bits = re.search(r"\d+", self.dtype)
        return 0 if bits is None else self.size * int(bits[0]) // 8


@dataclasses.dataclass(frozen=True)
class Instruction:
    """One HLO instruction.

    Attributes:
      name: its name, which is unique in the module.
      opcode: the operation, including any "-start" or "-done" suffix.
      result: its output arrays, with nested tuples flattened.
      operands: the operand names; for a parameter its index, and for a constant its value.
      attributes: the rest of the line.
      is_attention: whether it belongs to the built-in attention, which cuDNN replaces on GPUs.
      is_gossip: whether it is marked with the scope `GOSSIP`.
      most_trips: the bound of a `loop_of_at_most`.
    """

    name: str
    opcode: str
    result: tuple[ArrayType, ...]
    operands: tuple[str, ...]
    attributes: str
    is_attention: bool = False
    is_gossip: bool = False
    most_trips: int | None = None

    @property
    def called(self) -> tuple[str, ...]:
        """The names of the computations that this instruction calls, except loop conditions."""
        found = _CALLED.findall(self.attributes)
        names = [name for text in found for name in text.strip("{}").split(",")]
        return tuple(name.strip(" %") for name in names)

    def attribute(self, name: str) -> str:
        """Returns the text of an attribute's value, or "" if the attribute is absent."""
        found = re.search(rf"\b{name}=(.*?)(?=, (?!device_ids=)\w+=|$)", self.attributes)
        return "" if found is None else found[1]


@contextmanager
def _reporting_truncation() -> Iterator[None]:
    """Converts lookup failures, such as those caused by truncated HLO text, to a ValueError."""
    try:
        yield
    except (IndexError, KeyError, RecursionError, StopIteration, ZeroDivisionError) as error:
        raise ValueError(
            f"the HLO text is incomplete ({type(error).__name__}: {error}); compile it again"
        ) from error


def loop_of_at_most(trips: int) -> AbstractContextManager[None]:
    """Records the maximum iterations of a loop with a traced length, for `HloModule.trips`."""
    return jax.named_scope(f"at_most_{trips}_trips")


class HloModule:
    """A parsed HLO module whose instructions are in execution order.

    Args:
      text: `compiled.as_text()`.

    Raises:
      ValueError: the text is not a scheduled module. Incomplete text can also cause a ValueError
        later, when a method is called.

    Attributes:
      computations: {computation name: {instruction name: instruction}}.
      entry: the name of the entry computation.
    """

    def __init__(self, text: str):
        head, _, rest = text.partition("\n")
        if "is_scheduled=true" not in head:
            raise ValueError(
                f"the HLO header lacks is_scheduled=true, so this is "
                f"not the text of a scheduled module: {head[:60]!r}; pass compiled.as_text()"
            )
        self.computations: dict[str, dict[str, Instruction]] = {}
        self.entry = ""
        body: dict[str, Instruction] = {}
        for line in rest.splitlines():
            if line.endswith("{") and " -> " in line:
                words = line.split()
                is_entry = words[0] == "ENTRY"
                name = words[is_entry].lstrip("%")
                self.entry = name if is_entry else self.entry
                body = self.computations[name] = {}
            elif line.startswith("  ") and " = " in line:
                try:
                    found = _instruction(line)
                except (IndexError, ValueError) as error:
                    raise ValueError(f"cannot parse the HLO instruction {line[:60]!r}") from error
                body[found.name] = found

    def scheduled(self, computation: str | None = None) -> Iterator[tuple[str, Instruction]]:
        """Yields (computation name, instruction) in execution order.

        A call that contains collectives is inlined, and a loop that contains collectives is
        unrolled. A call or loop without collectives is yielded as one instruction. For a
        conditional, the branch with the most FLOPs is used.
        """
        name = self.entry if computation is None else computation
        with _reporting_truncation():
            for instruction in self.computations[name].values():
                below = instruction.called
                if instruction.opcode == "conditional":
                    below = (max(below, key=self._computation_flops),)
                if instruction.opcode == "async-start" or not any(map(self._communicates, below)):
                    yield name, instruction
                    continue
                trips = self.trips(instruction) if instruction.opcode == "while" else 1
                for inner in itertools.chain.from_iterable(itertools.repeat(below, trips)):
                    yield from self.scheduled(inner)

    @_reporting_truncation()
    def trips(self, loop: Instruction) -> int:
        """Returns the trip count of a while loop that counts up from 0.

        XLA records the count for GPUs and CPUs. For TPUs, the count is read from the loop
        condition. A `loop_of_at_most` has its largest count, and any other unknown count is 1.
        """
        if loop.most_trips is not None:
            return loop.most_trips
        if known := re.search(r'"known_trip_count":\{"n":"(\d+)"', loop.attributes):
            return int(known[1])
        condition = self.computations[loop.attribute("condition").lstrip("%")]
        last = next(reversed(condition.values()))
        if last.attribute("direction") != "LT":
            return 1
        bound = condition[last.operands[1]]
        return int(bound.operands[0]) if bound.opcode == "constant" else 1

    @_reporting_truncation()
    def collective(self, instruction: Instruction) -> str | None:
        """Returns the kind of collective that an instruction performs or starts, or None."""
        if instruction.opcode.endswith(("-done", "-update")):
            return None
        if instruction.opcode == "async-start":
            wrapped = self.computations[instruction.called[0]].values()
            return next(filter(None, map(self.collective, wrapped)), None)
        kind = instruction.opcode.removesuffix("-start")
        return kind if kind in COLLECTIVES else None

    @_reporting_truncation()
    def unwrapped(self, start: Instruction) -> Instruction:
        """Returns the collective inside an "async-start", and any other collective as it is."""
        if start.opcode != "async-start":
            return start
        return next(filter(self.collective, self.computations[start.called[0]].values()))

    @_reporting_truncation()
    def launched(self, computation: str, start: Instruction) -> list[tuple[Instruction, int]]:
        """Returns each collective that an instruction launches, and the bytes of its operands."""
        if start.opcode != "async-start":
            return [(start, _bytes(self.read(computation, start)))]
        inside = start.called[0]
        members = filter(self.collective, self.computations[inside].values())
        return [(each, _bytes(self.read(inside, each))) for each in members]

    @_reporting_truncation()
    def is_gossip(self, collective: Instruction) -> bool:
        """Returns whether a collective is marked. Combined all-reduces keep that in the reducer."""
        inner = (each for name in collective.called for each in self.computations[name].values())
        return collective.is_gossip or any(map(self.is_gossip, inner))

    @_reporting_truncation()
    def read(self, computation: str, instruction: Instruction) -> tuple[ArrayType, ...]:
        """Returns the types of an instruction's operand arrays."""
        lines = self.computations[computation]
        return tuple(array for name in instruction.operands for array in lines[name].result)

    @_reporting_truncation()
    def bytes_read(self, computation: str, instruction: Instruction) -> int:
        """Returns the bytes that an HLO instruction reads from its operands.

        Elements that a slice skips are not counted, nor is a buffer that is updated in place.
        """
        lines = self.computations[computation]
        sizes = [_bytes(lines[name].result) for name in instruction.operands]
        match instruction.opcode:
            case "slice" | "dynamic-slice":
                return _bytes(instruction.result)
            case "dynamic-update-slice":
                return sum(sizes[1:])
            case "fusion" | "fusion-start":
                inside = instruction.called[0]
                taken = [self._bytes_taken(inside, str(number)) for number in range(len(sizes))]
                pairs = zip(sizes, taken, strict=True)
                return sum(size if part is None else part for size, part in pairs)
            case _:
                return sum(sizes)

    def _bytes_taken(self, computation: str, number: str) -> int | None:
        """Counts the bytes in the slices that an HLO computation reads from one parameter.

        `number` is the parameter's index. Returns None if the whole parameter is read.
        """
        lines = self.computations[computation].values()
        names = {e.name for e in lines if e.opcode == "parameter" and e.operands == (number,)}
        taken = 0
        for each in lines:
            if names.isdisjoint(each.operands) or each.opcode == "tuple":
                continue
            if not names.isdisjoint(each.operands[1:]):
                return None
            if each.opcode in ("bitcast", "dynamic-update-slice"):
                names.add(each.name)
            elif each.opcode in ("slice", "dynamic-slice"):
                taken += _bytes(each.result)
            else:
                return None
        return taken

    @_reporting_truncation()
    def bytes_written(self, computation: str, instruction: Instruction) -> int:
        """Returns the bytes written. For an in-place update, only the updated part counts."""
        match instruction.opcode:
            case "fusion" | "fusion-start":
                inside = instruction.called[0]
                return self._bytes_made(inside, next(reversed(self.computations[inside])))
            case "dynamic-update-slice":
                return _bytes(self.read(computation, instruction)[1:2])
            case "custom-call":  # the second result of a library call is its workspace
                return _bytes(instruction.result[:1])
            case _:
                return _bytes(instruction.result)

    def _bytes_made(self, computation: str, name: str) -> int:
        """Counts the bytes written for the output of the instruction `name` in an HLO fusion.

        Input buffers that become part of the output without being copied are not counted.
        """
        lines = self.computations[computation]
        each = lines[name]
        match each.opcode:
            case "parameter":
                return 0
            case "bitcast" | "tuple":
                return sum(self._bytes_made(computation, operand) for operand in each.operands)
            case "dynamic-update-slice":
                updated, updates = each.operands[:2]
                return self._bytes_made(computation, updated) + _bytes(lines[updates].result)
            case _:
                return _bytes(each.result)

    @_reporting_truncation()
    def flops(self, computation: str, instruction: Instruction) -> float:
        """Returns an instruction's matmul and convolution FLOPs, at two per multiply-add."""
        if instruction.opcode == "while":
            return self.trips(instruction) * self._flops_of(instruction.called)
        if instruction.opcode == "conditional":
            return max(map(self._computation_flops, instruction.called))
        if instruction.called:
            return self._flops_of(instruction.called)
        if instruction.opcode not in ("dot", "convolution", "custom-call"):
            return 0.0
        operands = self.read(computation, instruction)
        if instruction.opcode == "dot":
            contracted = integers(instruction.attribute("lhs_contracting_dims"))
            return _dot_flops(instruction.result[0], operands[0], contracted)
        if instruction.opcode == "convolution":
            return _convolution_flops(instruction, operands[0], operands[1], instruction.result[0])
        if _LIBRARY_DOT.search(instruction.attributes):
            contracted = integers(_after(instruction.attributes, '"lhs_contracting_dimensions":'))
            return _dot_flops(instruction.result[0], operands[0], contracted)
        if found := _LIBRARY_CONVOLUTION.search(instruction.attributes):
            given = (*operands[:2], instruction.result[0])
            # Reorder a backward convolution's arrays to the forward one's (input, filter, output).
            order = {"BackwardInput": (2, 1, 0), "BackwardFilter": (0, 2, 1)}
            lhs, rhs, out = (given[i] for i in order.get(found[1], (0, 1, 2)))
            return _convolution_flops(instruction, lhs, rhs, out)
        return 0.0

    @functools.cache  # noqa: B019 modules are few, and are used until the process ends
    def _computation_flops(self, name: str) -> float:
        return sum(self.flops(name, each) for each in self.computations[name].values())

    def _flops_of(self, names: Iterable[str]) -> float:
        return sum(map(self._computation_flops, names))

    @functools.cache  # noqa: B019
    def _communicates(self, name: str) -> bool:
        return any(
            self.collective(each) is not None or any(map(self._communicates, each.called))
            for each in self.computations[name].values()
        )


def _instruction(line: str) -> Instruction:
    """Parses a line of the form `[ROOT] %name = type opcode(operands), attributes`."""
    left, _, right = _NOISE.sub("", line).partition(" = ")
    end = _closing_parenthesis(right, 0) + 1 if right.startswith("(") else right.index(" ")
    opening = right.index("(", end)
    closing = _closing_parenthesis(right, opening)
    opcode, operands = right[end:opening].strip(), right[opening + 1 : closing]
    is_text = opcode in ("parameter", "constant")
    bound = re.search(r'at_most_(\d+)_trips/while"', line) if opcode == "while" else None
    return Instruction(
        name=left.split()[-1].lstrip("%"),
        opcode=opcode,
        result=_arrays(right[:end]),
        operands=(operands,) if is_text else tuple(re.findall(r"%([\w.\-]+)", operands)),
        attributes=right[closing + 1 :].lstrip(", "),
        is_attention=ATTENTION in line,
        is_gossip=GOSSIP in line,
        most_trips=int(bound[1]) if bound else None,
    )


def _closing_parenthesis(text: str, opening: int) -> int:
    """Returns the index of the parenthesis that closes the one at `opening`."""
    depth = 0
    for index in range(opening, len(text)):
        depth += (text[index] == "(") - (text[index] == ")")
        if depth == 0:
            return index
    raise ValueError(
        f"in the HLO text, a parenthesis is not closed: {text[opening : opening + 60]!r}"
    )


def _arrays(text: str) -> tuple[ArrayType, ...]:
    return tuple(ArrayType(dtype, integers(dims)) for dtype, dims in _ARRAY.findall(text))


def _bytes(arrays: Iterable[ArrayType]) -> int:
    return sum(array.bytes for array in arrays)


def _after(text: str, key: str) -> str:
    """Returns the text of the JSON list that follows `key`."""
    return text.partition(key)[2].partition("]")[0]


def _dot_flops(result: ArrayType, lhs: ArrayType, contracted: tuple[int, ...]) -> float:
    return 2.0 * result.size * math.prod(lhs.dims[axis] for axis in contracted)


def _convolution_flops(
    convolution: Instruction, lhs: ArrayType, rhs: ArrayType, out: ArrayType
) -> float:
    """Returns a convolution's FLOPs, excluding products with padding and dilation zeros."""
    labels = re.split("_|->", convolution.attribute("dim_labels"))
    window = dict(part.split("=") for part in convolution.attribute("window").strip("{}").split())
    groups = [
        int(convolution.attribute(name) or 1)
        for name in ("feature_group_count", "batch_group_count")
    ]
    spatial = [label for label in labels[0] if label.isdigit()]
    positions = 1
    for axis in sorted(spatial):
        at = int(axis)
        size, taps, outputs = (
            array.dims[label.index(axis)]
            for array, label in zip((lhs, rhs, out), labels, strict=True)
        )
        low = int(window["pad"].split("x")[at].split("_")[0]) if "pad" in window else 0
        stride, dilated, spread = (
            int(window[name].split("x")[at]) if name in window else 1
            for name in ("stride", "lhs_dilate", "rhs_dilate")
        )
        positions *= _products(size, taps, outputs, low, stride, dilated, spread)
    inputs, features = lhs.dims[labels[0].index("f")], rhs.dims[labels[1].index("o")]
    batch = lhs.dims[labels[0].index("b")]
    return 2.0 * positions * (inputs // groups[0]) * features * (batch // groups[1])


def _products(
    size: int, taps: int, outputs: int, low: int, stride: int, dilated: int, spread: int
) -> int:
    """Counts a convolution's multiplications along one axis.

    Multiplications by the zeros that padding and dilation insert are not counted.

    Args:
      size: the length of the input.
      taps: the length of the kernel.
      outputs: the length of the output.
      low: the padding before the input.
      stride: the stride of the kernel.
      dilated: the dilation of the input.
      spread: the dilation of the kernel.
    """
    at = np.arange(outputs)[:, None] * stride + np.arange(taps)[None] * spread - low
    return int(np.sum((at >= 0) & (at <= (size - 1) * dilated) & (at % dilated == 0)))


def stream_of(start: Instruction) -> str | None:
    """Names the CUDA stream that XLA assigns to the start of an asynchronous collective.

    Collectives share one stream, unless they have an annotation or a communication domain of their
    own. The result is None for one that runs on the stream of the computation, and so blocks it.
    """
    if not start.opcode.endswith("-start"):
        return None
    if annotation := re.search(r'_xla_stream_annotation="(\d+)"', start.attributes):
        return annotation[1]
    return "scale-up" if "DOMAIN_SCALE_UP_FABRIC" in start.attributes else "0"


def groups_of(instruction: Instruction, devices: int) -> list[list[int]]:
    """Returns the groups of devices that communicate in a collective.

    These are (source, target) pairs for a collective-permute, and replica groups otherwise.

    >>> [line] = HloModule('''HloModule m, is_scheduled=true
    ... ENTRY %main (x: f32[2]) -> f32[2] {
    ...   ROOT %r = f32[2]{0} all-reduce(%x), replica_groups=[2,2]<=[2,2]T(1,0)
    ... }''').computations["main"].values()
    >>> groups_of(line, 4)
    [[0, 2], [1, 3]]
    """
    if pairs := instruction.attribute("source_target_pairs"):
        return [list(map(int, pair)) for pair in re.findall(r"(\d+),(\d+)", pairs)]
    return replica_groups(instruction.attribute("replica_groups"), devices)
