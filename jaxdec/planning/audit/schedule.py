"""Predicts the duration of a compiled training step with a roofline model.

The order of the step's computations and collectives is read from its HLO.
"""

import collections
import dataclasses
import functools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from jax.sharding import Mesh

from jaxdec.nodes import MANUAL_AXES
from jaxdec.planning.audit.targets import Chip
from jaxdec.xla.compiled import hlo

# Opcodes that cost no time: bookkeeping, and a TPU's background copies to fast memory.
_FREE = frozenset(
    (
        *("parameter", "constant", "tuple", "get-tuple-element", "bitcast", "after-all"),
        *("partition-id", "iota", "copy-start", "copy-done", "slice-start", "slice-done"),
        *("async-update", "async-done", "fusion-done"),
    )
)


@dataclasses.dataclass(frozen=True)
class Collective:
    """One collective operation, such as an all-reduce, in a compiled training step.

    Attributes:
      kind: one of `hlo.COLLECTIVES`.
      axes: the mesh axes over which it runs.
      bytes: the size of its operands on one device.
      device_bytes: the bytes that one device sends, assuming that collectives such as all-reduce
        use a ring algorithm.
      host_bytes: the bytes that the busiest host sends to other hosts.
      start: index of the operation that starts it.
      done: index of the operation that waits for it; equal to `start` if it is synchronous.
      stream: the CUDA stream on which it waits for earlier collectives. It is None if the
        collective is synchronous, and on other platforms.
      is_stray: whether it runs between the nodes of a user's step, but is not gossip.
    """

    kind: str
    axes: tuple[str, ...]
    bytes: int
    device_bytes: float
    host_bytes: float
    start: int
    done: int
    stream: str | None = None
    is_stray: bool = False

    @property
    def is_gossip(self) -> bool:
        """Whether this collective is meant to average data-parallel replicas of the model."""
        return not self.is_stray and any(axis in MANUAL_AXES for axis in self.axes)


class Operation(NamedTuple):
    """The cost of a compute operation: its matmul FLOPs, and the bytes it reads and writes."""

    flops: float = 0.0
    bytes: float = 0.0

    def seconds(self, chip: Chip) -> float:
        """Returns its duration, limited by either the peak FLOP/s or the memory bandwidth."""
        return max(self.flops / chip.flops, self.bytes / chip.memory_rate)


@dataclasses.dataclass(frozen=True)
class Schedule:
    """The operations of a compiled training step, in execution order.

    The start of a collective and the wait for its result are each listed as an operation with no
    compute cost. The built-in attention is left out, because cuDNN's needs a GPU to compile.
    """

    operations: Sequence[Operation]
    transfers: Sequence[Collective]

    @property
    def gossip(self) -> list[Collective]:
        """The collectives that communicate between data-parallel replicas of the model."""
        return [transfer for transfer in self.transfers if transfer.is_gossip]

    @property
    def gossip_bytes(self) -> int:
        """The total bytes that one device passes as input to the step's gossip collectives."""
        return sum(transfer.bytes for transfer in self.gossip)

    @property
    def exposed_bytes(self) -> int:
        """The bytes of those gossip transfers that are not overlapped with any matmul."""
        return sum(each.bytes for each in self.gossip if not self.share_in_flight([each]))

    @property
    def host_bytes(self) -> float:
        """The gossip bytes that the busiest host sends to other hosts, summed over transfers."""
        return sum(transfer.host_bytes for transfer in self.gossip)

    @property
    def holds_up_nodes(self) -> bool:
        """Whether a collective within a node cannot run until some gossip has ended."""
        waits = {each.done for each in self.transfers if not each.is_gossip}
        return any(self._awaited[each.start] in waits for each in self.gossip)

    def share_in_flight(self, transfers: Iterable[Collective], chip: Chip | None = None) -> float:
        """Returns the fraction of the step's FLOPs that overlap at least one of `transfers`.

        The overlap ends where the step waits for the transfer, or for one that is queued behind it.
        Transfers of under a thousandth of the largest one's size, such as counters, do not count.
        With a `chip`, the result is a fraction of the compute time instead.
        """
        transfers = list(transfers)
        least = max((each.bytes for each in transfers), default=0) / 1000
        work = np.array([x.seconds(chip) if chip else x.flops for x in self.operations])
        covered = np.zeros(len(work), bool)
        for transfer in (each for each in transfers if each.bytes >= least):
            covered[transfer.start : self._awaited[transfer.start]] = True
        total = work.sum()
        return float(work[covered].sum() / total) if total else 0.0

    def sent_at(self, chip: Chip, parts: int) -> list[float]:
        """For equal parts of the gossip, returns the share of the compute time that each misses."""
        gossip = self.gossip
        middles = (np.arange(parts) + 0.5) / parts * self.gossip_bytes
        carriers = np.searchsorted(np.cumsum([each.bytes for each in gossip]), middles)
        missed = {i: 1 - self.share_in_flight(gossip[i:], chip) for i in set(carriers)}
        return [missed[i] for i in carriers]

    @functools.cached_property
    def _awaited(self) -> dict[int, int]:
        """For the `start` of each transfer, the first operation that cannot run until it ends."""
        awaited, earliest = {}, dict[str, int]()
        needs_launch = len(self.operations)  # The first wait for this transfer or any later one.
        for each in reversed(self.transfers):
            needs_launch = min(needs_launch, each.done)
            awaited[each.start] = each.done
            if each.stream is not None:
                awaited[each.start] = min(each.done, earliest.get(each.stream, each.done))
                earliest[each.stream] = needs_launch
        return awaited

    def spans_all_products(self, transfers: Sequence[Collective]) -> bool:
        """Returns whether the transfers start before the first matmul and end after the last."""
        products = [i for i, operation in enumerate(self.operations) if operation.flops]
        if not products or not transfers:
            return False
        starts = [each.start for each in transfers]
        ends = [self._awaited[start] for start in starts]
        return min(starts) < products[0] and max(ends) > products[-1]


def read(module: hlo.HloModule, mesh: Mesh, hosts: Sequence[int], marked: bool = False) -> Schedule:
    """Lists the computations and collectives of a compiled training step in execution order.

    Args:
      module: the parsed HLO of the step.
      mesh: the mesh that it was compiled for.
      hosts: the host index of each device, in mesh order.
      marked: whether the step marks its gossip, as those from `Nodes.jit` do.
    """
    operations: list[Operation] = []
    transfers: list[Collective] = []
    in_flight: dict[str, Collective] = {}  # By the latest instruction of each.
    for computation, each in module.scheduled():
        index = len(operations)
        if (kind := module.collective(each)) is not None:
            operations.append(Operation())
            transfer = _transfer(module, computation, each, kind, mesh, hosts, index, marked)
            if each.opcode.endswith("-start"):
                in_flight[each.name] = transfer
            else:
                transfers.append(transfer)
        elif each.opcode.endswith("-update") and each.operands[0] in in_flight:
            in_flight[each.name] = in_flight.pop(each.operands[0])
        elif each.opcode.endswith("-done") and each.operands[0] in in_flight:
            operations.append(Operation())
            transfers.append(dataclasses.replace(in_flight.pop(each.operands[0]), done=index))
        elif each.opcode not in _FREE:
            operations += _operations(module, computation, each)
    return Schedule(operations, sorted(transfers, key=lambda transfer: transfer.start))


def _operations(
    module: hlo.HloModule, computation: str, instruction: hlo.Instruction, times: int = 1
) -> Iterator[Operation]:
    """Yields the cost of `times` executions of an instruction, descending into loops and calls."""
    if instruction.is_attention:
        return
    if instruction.opcode in ("while", "call"):
        if instruction.opcode == "while":
            times *= module.trips(instruction)
        for name in instruction.called:
            for each in module.computations[name].values():
                if each.opcode not in _FREE:
                    yield from _operations(module, name, each, times)
        return
    read, written = module.bytes_read, module.bytes_written
    moved = read(computation, instruction) + written(computation, instruction)
    yield Operation(times * module.flops(computation, instruction), times * moved)


def _transfer(
    module: hlo.HloModule,
    computation: str,
    instruction: hlo.Instruction,
    kind: str,
    mesh: Mesh,
    hosts: Sequence[int],
    index: int,
    marked: bool,
) -> Collective:
    coordinates = np.array(np.unravel_index(np.arange(mesh.devices.size), mesh.devices.shape))
    leaving = np.zeros(max(hosts) + 1)
    differ, total, device_bytes = [], 0, 0.0
    for collective, size in module.launched(computation, instruction):
        groups = hlo.groups_of(collective, mesh.devices.size)
        for group in groups:
            differ.append(np.ptp(coordinates[:, group], axis=1) > 0)
            for host, sent in _host_traffic(kind, size, [hosts[device] for device in group]):
                leaving[host] += sent
        total += size
        device_bytes += max(_bytes_sent(kind, size, len(group)) for group in groups)
    axes = tuple(np.array(mesh.axis_names)[np.any(differ, axis=0)].tolist())
    stream = hlo.stream_of(instruction) if mesh.devices.flat[0].platform == "gpu" else None
    stray = marked and "node" in axes and not module.is_gossip(instruction)
    return Collective(
        kind, axes, total, device_bytes, float(leaving.max()), index, index, stream, stray
    )


def _bytes_sent(kind: str, size: float, members: int) -> float:
    """Returns the bytes that each member of a collective sends, for an operand of `size` bytes."""
    match kind:
        case "collective-permute":
            return size
        case "all-gather":
            return (members - 1) * size
        case "all-reduce":
            return 2 * (members - 1) / members * size
        case _:
            return (members - 1) / members * size


def _host_traffic(kind: str, size: float, hosts: list[int]) -> list[tuple[int, float]]:
    """Counts the bytes that each host sends to other hosts during a collective.

    The result has one (host index, bytes) pair per sending host.

    `kind` is the collective's opcode, `size` is its operand's size in bytes, and `hosts` holds the
    host of each participating device.
    """
    if kind == "collective-permute":
        source, target = hosts
        return [] if source == target else [(source, size)]
    distinct = sorted(set(hosts))
    if "all-to-all" in kind:
        here = [hosts.count(host) for host in distinct]
        return [
            (host, own * size * (len(hosts) - own) / len(hosts))
            for host, own in zip(distinct, here, strict=True)
        ]
    sent = _bytes_sent(kind, size, len(hosts))  # The ring of all devices leaves each host once.
    return [(host, sent) for host in distinct] if len(distinct) > 1 else []


class TimeSpan(NamedTuple):
    """A period of computation or communication in the predicted timeline of a step, in seconds.

    `lane` names its row in the timeline plot, such as "compute" or "gossip, between hosts".
    """

    lane: str
    start: float
    seconds: float


class Prediction(NamedTuple):
    """The predicted timing of one step, in seconds.

    Attributes:
      step_s: the total time.
      exposed_s: the time that gossip adds, also by delaying other collectives.
      compute_s: the time spent computing.
      transfer_s: the time that gossip would take on its own.
      ideal_s: the step time if gossip overlapped perfectly with everything else.
      spans: the intervals of the timeline, in order.
    """

    step_s: float
    exposed_s: float
    compute_s: float
    transfer_s: float
    ideal_s: float
    spans: list[TimeSpan]


def predict(schedule: Schedule, chip: Chip, compute_s: float | None = None) -> Prediction:
    """Predicts how long the operations of a compiled training step (`schedule`) take on `chip`.

    Operations run in sequence, each limited by either peak FLOP/s or memory bandwidth. Transfers
    run concurrently with them, take latency + bytes / bandwidth, and queue on each link and stream.
    On GPUs, none is launched before an earlier one, as with NCCL_LAUNCH_ORDER_IMPLICIT=1.
    If `compute_s` is given, all operations slow down by one factor, to take that long together.
    """
    if compute_s and (speed := sum(x.seconds(chip) for x in schedule.operations) / compute_s):
        rates = speed * chip.flops, speed * chip.memory_rate
        chip = dataclasses.replace(chip, flops=rates[0], memory_rate=rates[1])
    step, spans = _timeline(schedule.operations, schedule.transfers, chip)
    others = [each for each in schedule.transfers if not each.is_gossip]
    alone, _ = _timeline(schedule.operations, others, chip)
    compute = sum(span.seconds for span in spans if span.lane == "compute")
    gossip = sum(seconds(each, chip) for each in schedule.gossip)
    return Prediction(step, step - alone, compute, gossip, max(alone, gossip), spans)


def _timeline(
    operations: Sequence[Operation], transfers: Sequence[Collective], chip: Chip
) -> tuple[float, list[TimeSpan]]:
    """Returns the duration of a step, and its intervals of computation and communication."""
    starting = {transfer.start: transfer for transfer in transfers}
    free: dict[str, float] = collections.defaultdict(float)  # When each link and stream is idle.
    arrival: dict[int, float] = collections.defaultdict(float)  # By the operation that waits.
    now, launch, spans = 0.0, 0.0, []
    for index, operation in enumerate(operations):
        if busy := operation.seconds(chip):
            spans.append(TimeSpan("compute", now, busy))
            now += busy
        if (transfer := starting.get(index)) is not None:
            queues = _queues(transfer, chip)
            if transfer.stream is not None:
                launch = max(launch, free[transfer.stream])
            start = max(now, launch, *(free[queue] for queue in queues))
            spans.append(TimeSpan(_lane(transfer), start, seconds(transfer, chip)))
            end = start + spans[-1].seconds
            free.update(dict.fromkeys(queues, end))
            arrival[transfer.done] = max(arrival[transfer.done], end)
        now = max(now, arrival[index])
    return now, spans


def _queues(transfer: Collective, chip: Chip) -> list[str]:
    """Names the link and the stream that a transfer occupies."""
    if chip.gpu is None:  # Each axis of a TPU mesh has links of its own.
        return [_lane(transfer)]
    link = "network" if transfer.host_bytes else "local"
    return [link] if transfer.stream is None else [link, transfer.stream]


def seconds(transfer: Collective, chip: Chip) -> float:
    """Returns a transfer's duration without contention, limited by its slowest link."""
    inside = transfer.device_bytes / chip.link_rate
    between = 0.0 if chip.network_rate is None else transfer.host_bytes / chip.network_rate
    return chip.latency + max(inside, between)


def _lane(transfer: Collective) -> str:
    what = "gossip" if transfer.is_gossip else "+".join(transfer.axes)
    return f"{what}, {'between' if transfer.host_bytes else 'inside'} hosts"
