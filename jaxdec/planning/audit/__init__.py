"""Compiles a config for a target platform, and reports whether gossip overlaps computation.

Nothing is executed, so the hardware is not needed. All figures come from the compiler and from a
roofline model.
"""

import collections
import dataclasses
import itertools
import os
import statistics
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec.algorithms.averaging import bytes_reduced
from jaxdec.config import automatic, elastic, factories, spanning
from jaxdec.config.completion import complete_config
from jaxdec.config.settings import resolve, resolve_mesh
from jaxdec.config.task import Task
from jaxdec.config.variants import with_allreduce
from jaxdec.contrib.peers.engine import states as peer_states
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError, warn
from jaxdec.gossip import Gossip, all_reduce_bytes, references
from jaxdec.loop.reporting.throughput import model_flops
from jaxdec.planning.audit.memory import Memory, buffers, peak, summarize
from jaxdec.planning.audit.schedule import Prediction, Schedule, predict, read
from jaxdec.planning.audit.targets import Target
from jaxdec.run import peer_step
from jaxdec.run.build import build
from jaxdec.run.evaluator import Evaluator
from jaxdec.run.optimizer.algorithm import Factory
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_traffic import Traffic
from jaxdec.topology import Topology, complete
from jaxdec.xla.compiled import hlo
from jaxdec.xla.compiler import Options
from jaxdec.xla.tracing import flops

# Autotuning needs a real device.
AHEAD_OF_TIME: dict[str, Options] = {
    "cuda": {"xla_gpu_enable_triton_gemm": False, "xla_gpu_autotune_level": 0},
}


@dataclasses.dataclass(frozen=True)
class Compiled:
    """The analysis of one compiled training step.

    Attributes:
      schedule: the order of its computation and communication.
      prediction: its predicted timing on the target.
      memory: the compiler's memory analysis, in bytes per device by kind of buffer.
      seconds: the compile time.
      compute_source: how the prediction's compute time was chosen.
    """

    schedule: Schedule
    prediction: Prediction
    memory: dict[str, int]
    seconds: float
    compute_source: str = ""

    @property
    def peak_memory(self) -> int:
        """Peak bytes per device: arguments, temporaries, and outputs that alias no argument."""
        return peak(self.memory)


@dataclasses.dataclass(frozen=True)
class Audit:
    """The predicted timing, traffic and memory of a config's training step on a target platform.

    Attributes:
      target: the platform that was compiled for.
      options: the XLA options, which are the same as in training.
      phases: the compiled variants of the training step, keyed by the first step number that runs
        each. There is one variant per distinct mixing matrix. Steps without communication, if any,
        share one more.
      least_host_bytes: for each entry of `phases`, a lower bound on the bytes that the busiest host
        sends.
      allreduce: the same step with an all-reduce in bfloat16. None if the comparison was
        skipped, or if the config already uses an exact all-reduce.
      memory: the peak memory of initialization, the step and evaluation, or None if only the step
        was compiled.
      cycle: the order in which the variants run, as keys of `phases`. Training repeats this cycle.
        It is empty if a variant chooses its communication while it runs.
      run: the audited run, if the verdict is to compare it with other methods.
    """

    target: Target
    options: Options
    phases: dict[int, Compiled]
    least_host_bytes: dict[int, float]
    allreduce: Compiled | None
    memory: Memory | None = None
    cycle: tuple[int, ...] = ()
    run: Run | None = None

    @property
    def speedup(self) -> float | None:
        """The time of all-reduce's step divided by gossip's, or None without that baseline.

        If the mean step is not known, the slowest compiled one counts.
        """
        if self.allreduce is None:
            return None
        slowest = max(step.prediction.step_s for step in self.phases.values())
        return self.allreduce.prediction.step_s / (self.per_step or {}).get("step_s", slowest)

    @property
    def per_step(self) -> dict[str, float] | None:
        """Predictions for an average training step: its duration, waiting time and traffic.

        The waiting time is the time blocked on gossip, and the traffic is in bytes sent per host.
        This property is None if the step was compiled for only some of the topology's mixing
        matrices, because the average is taken over all of them.
        """
        if set(self.cycle) != set(self.phases):
            return None
        steps = [self.phases[phase] for phase in self.cycle]
        return {
            "step_s": statistics.fmean(step.prediction.step_s for step in steps),
            "exposed_s": statistics.fmean(step.prediction.exposed_s for step in steps),
            "host_bytes": statistics.fmean(step.schedule.host_bytes for step in steps),
        }


def audit(
    config: ConfigDict,
    target: Target,
    phases: Sequence[int] | None = None,
    *,
    compares: bool = True,
    all_stages: bool = False,
) -> Audit:
    """Compiles and analyzes the training step for each distinct mixing matrix of the topology.

    If batches vary in shape, the step is compiled for the shape with the longest sequences. With
    `engine="peers"`, the target is one peer's machine, and the step has no communication.

    Args:
      config: a complete config.
      target: the platform, from `targets.find`.
      phases: the step numbers for which to compile the training step. The number determines how a
        step communicates. None compiles every distinct variant.
      compares: whether to also compile an all-reduce baseline.
      all_stages: whether to also compile initialization and evaluation, and report their memory.

    Raises:
      ConfigError: the config is invalid, or does not match the target's number of devices.
    """
    if engine_table.row(config.engine).uses_hub:
        return _audit_peer(config, target, all_stages)
    config = fitted(config, target)
    run = build_for(config, target)
    if spans := spans_hosts(config, target):
        warn(spans)
    needs_baseline = compares and (
        config.algorithm.name != "allreduce" or run.program.gossip.few_bits
    )
    baseline = build_for(with_allreduce(config), target) if needs_baseline else None
    found = audit_run(run, target, phases, baseline, all_stages=all_stages)
    return dataclasses.replace(found, run=run if compares and config.nodes > 1 else None)


def audit_run(
    run: Run,
    target: Target,
    phases: Sequence[int] | None = None,
    baseline: Run | None = None,
    *,
    all_stages: bool = False,
) -> Audit:
    """Like `audit`, for a run from `build_for` and, optionally, its all-reduce `baseline`."""
    if phases is None:
        phases = sorted(set(run.program.phases))
    if "float16" in run.program.objective.product_dtypes:
        target = target.in_float16()
    steps = [(run, phase) for phase in phases]
    compiled = _compile_all(steps if baseline is None else [*steps, (baseline, 0)], target)
    memory = None
    if all_stages:
        stages = run.program.lower_initialization().values(), run.evaluator.lower().values()
        memory = _memory(run.evaluator, target, compiled[: len(phases)], *stages)
    return Audit(
        target=target,
        options=run.program.placement.compiler_options or {},
        phases=dict(zip(phases, compiled, strict=False)),
        least_host_bytes={phase: _least_host_bytes(run.traffic, phase, target) for phase in phases},
        allreduce=None if baseline is None else compiled[-1],
        memory=memory,
        cycle=() if run.program.algorithm.pattern.branches else run.program.phases,
    )


def _audit_peer(config: ConfigDict, target: Target, all_stages: bool) -> Audit:
    """Audits the step of one peer, whose exchanges and outer state are on the host."""
    settings = resolve(automatic.resolve_automatic(config))
    if len(target.devices) != settings.mesh.devices_per_node:
        raise ConfigError(
            f"a peer uses {settings.mesh.devices_per_node} of the {len(target.devices)} devices of "
            f"--target={target.name}; name one peer's machine, and set config.mesh.data to match"
        )
    alone = settings.config.copy_and_resolve_references()
    alone.update(engine="spmd", nodes=1, batch_size=settings.node_batch_size)
    alone.outer.weights = None
    run = build_for(alone, target)
    if "float16" in run.program.objective.product_dtypes:
        target = target.in_float16()
    step = _compile(peer_step.lower(run.program), run.program, target)
    memory = None
    if all_stages:
        scores = [x for name, x in run.evaluator.lower().items() if name == "node scores"]
        memory = _memory(
            run.evaluator, target, [step], [peer_states.lower_inner(run.program)], scores
        )
    return Audit(
        target, run.program.placement.compiler_options or {}, {0: step}, {0: 0.0}, None, memory
    )


def _memory(
    evaluator: Evaluator,
    target: Target,
    steps: Sequence[Compiled],
    *stages: Iterable[jax.stages.Lowered],
) -> Memory:
    """Returns the peaks. `stages` has the programs of initialization, and those of evaluation."""
    options = AHEAD_OF_TIME.get(target.platform)
    initialization, evaluation = (
        [buffers(lowered.compile(compiler_options=options)) for lowered in stage]
        for stage in stages
    )
    return summarize(evaluator, target, initialization, [step.memory for step in steps], evaluation)


def build_for(
    config: ConfigDict, target: Target, task: Task | None = None, optimizer: Factory | None = None
) -> Run:
    """Builds a run on the devices of `target`. It can be compiled, but not trained."""
    if not engine_table.row(config.engine).is_one_program:
        raise ConfigError(
            f"config.engine={config.engine!r} cannot be audited, because its communication is not "
            "compiled; use --config.engine=spmd"
        )
    each = resolve_mesh(config).devices_per_node
    nodes, rest = divmod(len(target.devices), each)
    is_multiple = each == 1 and config.nodes % nodes == 0
    if rest or not (config.nodes == nodes or is_multiple):
        mesh = "a config.mesh whose data × model divides that device count"
        remedy = f"use {mesh if rest else f'--config.nodes={nodes}'}"
        raise ConfigError(
            f"the config.nodes={config.nodes} nodes need {each} devices each, "
            f"but in total --target={target.name} has {len(target.devices)}; "
            f"{spans_hosts(config, target) or remedy}"
        )
    config = complete_config(config).copy_and_resolve_references()
    config.lift = "mesh"
    host_of = dict(zip(target.devices, target.hosts, strict=True))
    return build(config, task, optimizer, abstract=True, devices=target.devices, host_of=host_of)


def fitted(config: ConfigDict, target: Target) -> ConfigDict:
    """Returns the config with the nodes and microbatches that it has on `target`, if elastic."""
    nodes = len(target.hosts) // resolve_mesh(config).devices_per_node
    if not (config.elastic and nodes and len(target.hosts) > 1):
        return config
    if elastic.splits_batches(config, nodes):
        return elastic.with_more_microbatches(config, nodes)
    return elastic.with_nodes(config, nodes)


def spans_hosts(config: ConfigDict, target: Target) -> str | None:
    """Returns a message with a remedy if a node would span the hosts of a GPU target."""
    sizes = collections.Counter(target.hosts).values()
    return spanning.problem(config, sizes) if target.platform == "cuda" else None


def _compile_all(steps: Sequence[tuple[Run, int]], target: Target) -> list[Compiled]:
    """Compiles and analyzes the training step for each (run, step number) in `steps`.

    The compilations run in parallel, since each mostly uses one core.
    """
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        compiling = [
            pool.submit(
                _compile,
                run.program.lower_packed(phase, run.program.batch_shapes - 1),
                run.program,
                target,
            )
            for run, phase in steps
        ]
        return [each.result() for each in compiling]
    finally:
        pool.shutdown(cancel_futures=True)


def _compile(lowered: jax.stages.Lowered, program: Program, target: Target) -> Compiled:
    mesh = program.placement.mesh
    assert mesh is not None
    return analyze(lowered, mesh, target, peak_seconds(program, target))


def peak_seconds(program: Program, target: Target) -> float:
    """Returns the time of the model's FLOPs per step at the target's peak, or 0 if unknown."""
    counts = model_flops(program, program.abstract_batch(program.batch_shapes - 1))
    seconds = flops.peak_seconds(counts, target.devices[0].device_kind)
    seconds = seconds or counts.total() / target.chip.flops
    if program.shares is not None:
        # The target's devices are equal, so all wait for the largest share.
        seconds *= program.shares.most / program.shares.mean
    return seconds * program.settings.nodes / len(target.devices)


def analyze(
    lowered: jax.stages.Lowered,
    mesh: jax.sharding.Mesh,
    target: Target,
    peak_s: float = 0.0,
    marked: bool = False,
) -> Compiled:
    """Compiles and analyzes a step that was lowered for a mesh of the target's devices.

    Without `peak_s`, from `peak_seconds`, the FLOPs of the compiled step count as the model's.
    `marked` is as in `schedule.read`.
    """
    start = time.perf_counter()
    compiled = lowered.compile(compiler_options=AHEAD_OF_TIME.get(target.platform))
    seconds = time.perf_counter() - start
    schedule = read(hlo.HloModule(str(compiled.as_text())), mesh, _hosts(mesh, target), marked)
    peak_s = peak_s or sum(x.flops for x in schedule.operations) / target.chip.flops
    roofline = sum(x.seconds(target.chip) for x in schedule.operations)
    compute, source = peak_s / flops.TYPICAL_MFU, flops.ASSUMPTION
    if target.compute_seconds is not None:
        compute, source = target.compute_seconds, "as measured"
    elif roofline > compute:
        compute, source = roofline, f"the roofline without attention, which exceeds {source}"
    prediction = predict(schedule, target.chip, compute)
    return Compiled(schedule, prediction, buffers(compiled), seconds, source)


def _hosts(mesh: jax.sharding.Mesh, target: Target) -> tuple[int, ...]:
    """Returns the host index of each device of a mesh, in mesh order."""
    host = {device.id: host for device, host in zip(target.devices, target.hosts, strict=True)}
    return tuple(host[device.id] for device in mesh.devices.flat)


def _least_host_bytes(traffic: Traffic, phase: int, target: Target) -> float:
    program, settings, gossip = traffic.program, traffic.program.settings, traffic.program.gossip
    params, topology, hosts = program.model.params, program.topology, len(set(target.hosts))
    sync, round_, name = settings.sync, phase, settings.algorithm.name
    if sync is not None:
        if (exchange := sync.finished(phase)) is None:
            return 0.0
        round_, name = exchange.round, settings.outer.name
        owners, leaves = sync.assign(params), jax.tree.leaves(params)
        params = [x for i, x in enumerate(leaves) if owners[i] == exchange.fragment]
    if name == "sparseloco":  # On a ring, a host passes on all messages but those of the next.
        return traffic.bytes_sent(phase) / max(topology.n - 1, 1) * topology.n * (hosts - 1) / hosts
    all_reduces = name in factories.ALL_REDUCING
    sends_links = settings.has_references and not references.is_exact(topology, round_)
    if not (all_reduces or sends_links) and gossip.slices_means:
        between = Gossip(complete(hosts), wire_dtype=gossip.wire_dtype)
        one = gossip.bytes_sent(params, 0)
        models = traffic.bytes_sent(phase) / one if program.algorithm.has_method else 1
        return models * between.bytes_sent(params, 0)
    if all_reduces:
        return bytes_reduced(gossip, params, hosts)
    flat = dataclasses.replace(gossip, local_axis=None, specs=None)
    assert program.placement.mesh is not None
    of_devices = _hosts(program.placement.mesh, target)
    of_nodes = tuple(of_devices[i * len(of_devices) // topology.n] for i in range(topology.n))

    def least(round_: int, sent: float) -> float:
        if topology.is_mean(round_) and not sends_links:
            models = (
                sent / all_reduce_bytes(params, topology.n) if program.algorithm.has_method else 1
            )
            return models * all_reduce_bytes(params, hosts)
        model = sent * topology.n / max(topology.messages(round_), 1)
        return model * least_messages(topology, round_, of_nodes)

    sent = program.algorithm.bytes_by_call(flat, program.model.params, phase, np.array([phase]))
    return float(sum(least(round_ // (call.every if call else 1), x) for call, (x,) in sent))


def least_messages(topology: Topology, phase: int, hosts: tuple[int, ...]) -> int:
    """Returns a lower bound on the number of models that the busiest host sends in a step.

    Let W[a, b] be the block of the mixing matrix with the weights that the nodes of host a give to
    the nodes of host b. Host b must send host a at least rank(W[a, b]) model-sized messages.

    Args:
      topology: the communication topology.
      phase: the step number, which selects the mixing matrix.
      hosts: the host of each node.

    >>> import jaxdec
    >>> aer = jaxdec.topology.alternating_exponential_ring(8, local=4)
    >>> [least_messages(aer, phase, (0,) * 4 + (1,) * 4) for phase in range(2)]
    [0, 1]
    """
    matrix, of = topology.matrix(phase), np.array(hosts)
    sent = dict.fromkeys(hosts, 0)
    for to, host in itertools.permutations(set(hosts), 2):
        sent[host] += int(np.linalg.matrix_rank(matrix[np.ix_(of == to, of == host)]))
    return max(sent.values())
