"""Compile a config for machines that are not here, and tell whether its gossip is hidden there.

All figures are a compiler's and a roofline's: nothing is run.
"""

import dataclasses
import itertools
import math
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec.errors import ConfigError
from jaxdec.gossip import all_reduce_bytes
from jaxdec.tools.audit import hlo
from jaxdec.tools.audit.schedule import Prediction, Schedule, predict, read
from jaxdec.tools.audit.targets import Target
from jaxdec.topology import Topology
from jaxdec.training.build import Run, build
from jaxdec.training.configuration import factories
from jaxdec.xla.compiler import Options

# Without a device, kernels cannot be timed against each other.
AHEAD_OF_TIME: dict[str, Options] = {
    "cuda": {"xla_gpu_enable_triton_gemm": False, "xla_gpu_autotune_level": 0},
}


@dataclasses.dataclass(frozen=True)
class Compiled:
    """One compiled step.

    Attributes:
      schedule: in which order it computes and communicates.
      prediction: its replay on the target.
      memory: bytes a device, by kind, by the compiler's own figure.
      seconds: that compiling took.
    """

    schedule: Schedule
    prediction: Prediction
    memory: dict[str, int]
    seconds: float

    @property
    def peak_memory(self) -> int:
        """Bytes a device: arguments and temporaries, and results that take no argument's place."""
        memory = self.memory
        return memory["argument"] + memory["output"] - memory["alias"] + memory["temporary"]


@dataclasses.dataclass(frozen=True)
class Audit:
    """The audit of a config's step on a target.

    Attributes:
      target: the machine.
      options: of XLA, that the trainer would give too.
      phases: each distinct round's compiled step.
      least_host_bytes: for each of them, the fewest that must leave the busiest host.
      allreduce: the same step with all-reduce in place of gossip; None: left out, or it is one.
    """

    target: Target
    options: Options
    phases: dict[int, Compiled]
    least_host_bytes: dict[int, float]
    allreduce: Compiled | None


def audit(
    config: ConfigDict,
    target: Target,
    phases: Sequence[int] | None = None,
    *,
    compares: bool = True,
) -> Audit:
    """Compile distinct rounds of a config's step for a target.

    Of sentence pairs, with the longest batch.

    Args:
      config: a complete config.
      target: of `targets.find`.
      phases: of the rounds; None: all of them.
      compares: whether the step with all-reduce is compiled, too.

    Raises:
      ConfigError: the config cannot run, or not on that many devices.
    """
    run = _build(config, target)
    if phases is None:
        phases = sorted(set(run.phases))
    compares &= config.algorithm.name != "allreduce"
    baseline = [(_build(_allreduce(config), target), 0)] if compares else []
    compiled = _compile_all([*((run, phase) for phase in phases), *baseline], target)
    return Audit(
        target=target,
        options=run.placement.compiler_options or {},
        phases=dict(zip(phases, compiled, strict=not compares)),
        least_host_bytes={phase: _least_host_bytes(run, phase, target) for phase in phases},
        allreduce=compiled[-1] if compares else None,
    )


def _build(config: ConfigDict, target: Target) -> Run:
    if config.engine != "spmd":
        raise ConfigError(
            f"config.engine={config.engine!r} has no step over all devices to compile; write "
            "--config.engine=spmd"
        )
    each = math.prod(factories.mesh_sizes(config).values()) // config.nodes
    nodes, rest = divmod(len(target.devices), each)
    if config.nodes != nodes or rest:
        remedy = "a config.mesh whose data × model divides that"
        raise ConfigError(
            f"config.nodes={config.nodes} take {each} devices each, and --target={target.name} has "
            f"{len(target.devices)}; write {remedy if rest else f'--config.nodes={nodes}'}"
        )
    config = config.copy_and_resolve_references()
    config.lift = "mesh"
    return build(config, abstract=True, devices=target.devices)


def _allreduce(config: ConfigDict) -> ConfigDict:
    """The baseline of a config: the same optimizer, its gradients averaged over all nodes."""
    config = config.copy_and_resolve_references()
    own = config.algorithm.to_dict()
    optimizer = "adamw" if "adam" in own["name"] else "momentum"
    kept = (
        "learning_rate",
        "weight_decay",
        "l2",
        "decay",
        "clip_norm",
        "b1",
        "b2",
        "eps",
        "momentum",
    )
    config.algorithm.update({field: None for field in own if field not in kept})
    config.algorithm.update({"name": "allreduce", "optimizer": optimizer})
    config.wire_dtype = None
    return config


def _compile_all(steps: Sequence[tuple[Run, int]], target: Target) -> list[Compiled]:
    """Compile the steps of runs and phases, several at a time: XLA mostly uses one core each."""
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        compiling = [
            pool.submit(_compile, run.lower(phase, run.batch_shapes - 1), run, target)
            for run, phase in steps
        ]
        return [each.result() for each in compiling]
    finally:
        pool.shutdown(cancel_futures=True)


def _compile(lowered: jax.stages.Lowered, run: Run, target: Target) -> Compiled:
    mesh = run.placement.mesh
    assert mesh is not None
    start = time.perf_counter()
    compiled = lowered.compile(compiler_options=AHEAD_OF_TIME.get(target.platform))
    seconds = time.perf_counter() - start
    schedule = read(hlo.Module(str(compiled.as_text())), mesh, _hosts(run, target))
    memory = compiled.memory_analysis()
    return Compiled(
        schedule,
        predict(schedule, target.chip),
        {
            kind: getattr(memory, f"{name}_size_in_bytes")
            for kind, name in (
                ("argument", "argument"),
                ("output", "output"),
                ("alias", "alias"),
                ("temporary", "temp"),
            )
        },
        seconds,
    )


def _hosts(run: Run, target: Target) -> tuple[int, ...]:
    """The host of each device of the run's mesh, in its order."""
    mesh = run.placement.mesh
    assert mesh is not None
    host = {device.id: host for device, host in zip(target.devices, target.hosts, strict=True)}
    return tuple(host[device.id] for device in mesh.devices.flat)


def _least_host_bytes(run: Run, phase: int, target: Target) -> float:
    params, topology = run.model.params, run.topology
    hosts = len(set(target.hosts))
    if run.config.algorithm.name == "allreduce" or topology.is_mean(phase):
        return all_reduce_bytes(params, hosts)
    flat = dataclasses.replace(run.gossip, local_axis=None, specs=None)
    sent = dataclasses.replace(run, gossip=flat).bytes_sent(phase)
    model = sent * topology.n / max(topology.messages(phase), 1)
    of_devices = _hosts(run, target)
    return model * least_messages(topology, phase, of_devices[:: len(of_devices) // topology.n])


def least_messages(topology: Topology, phase: int, hosts: tuple[int, ...]) -> int:
    """The fewest models that must leave the busiest host in a round, and cross to others.

    What host a's nodes need of host b's is W[a, b] x_b: as many vectors as that block has ranks.

    Args:
      topology: over nodes.
      phase: of the round.
      hosts: the host of each node.

    >>> import jaxdec
    >>> aer = jaxdec.topology.alternating_exponential_ring(8, local=4)
    >>> [least_messages(aer, phase, (0,) * 4 + (1,) * 4) for phase in range(2)]
    [0, 1]
    """
    matrix, of = topology.matrix(phase), np.array(hosts)
    blocks = {
        (to, host): matrix[np.ix_(of == to, of == host)]
        for to, host in itertools.permutations(set(hosts), 2)
    }
    sent = dict.fromkeys(hosts, 0)
    for (_, host), block in blocks.items():
        sent[host] += int(np.linalg.matrix_rank(block))
    return max(sent.values())
