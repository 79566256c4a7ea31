"""The benchmarks of steps and of links that `jaxdec check` and `jaxdec calibrate` share."""

import collections
import functools
import itertools
import time
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import AxisType, Mesh
from ml_collections import ConfigDict

from jaxdec.config import variants
from jaxdec.distributed import hosts
from jaxdec.distributed.placement import Placement
from jaxdec.errors import ConfigError
from jaxdec.gossip import exchange
from jaxdec.planning.runtime.fitting import Point
from jaxdec.run.compiled_step import TrainStep
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData


def slowest(seconds: float) -> float:
    """Returns the longest of the processes' times."""
    return float(np.max(multihost_utils.process_allgather(np.float32(seconds))))


def _timed(f: Callable[..., Any], argument: Any, **keywords: Any) -> float:
    jax.block_until_ready(argument)
    start = time.perf_counter()
    jax.block_until_ready(f(argument, **keywords))
    return time.perf_counter() - start


def time_steps(
    program: Program, run_data: RunData, steps: int, train_step: TrainStep | None = None
) -> tuple[np.ndarray, dict[str, jax.Array]]:
    """Returns the seconds of training steps, [periods, phases], and the last step's metrics."""
    train_step = train_step or program.train_step()
    state = train_step.pack(program.initial_state())
    # A user's method may have a cycle that is longer than the run.
    batches = itertools.chain.from_iterable(run_data.batches() for _ in itertools.count())
    metrics: dict[str, jax.Array] = {}

    def step(batch: Any, phase: int) -> Any:
        nonlocal state, metrics
        state, metrics = train_step(state, batch, phase=phase)
        return state, metrics

    seconds = _periods(program, steps, lambda: program.put_batch(next(batches)), step)
    return seconds, metrics


def time_updates(program: Program, steps: int) -> np.ndarray:
    """Like `time_steps`, for optimizer updates, whose gossip has no gradient to overlap with."""

    def update(arguments: tuple[Any, Any, Any], *, phase: int) -> tuple[Any, Any]:
        extra = program.algorithm.example_args(arguments[0])
        return program.tx.update(*arguments, phase=phase, key=jax.random.key(0), **extra)

    state, lifted = program.initial_state(), program.placement.lift(update, donate_argnums=())
    return _periods(program, steps, lambda: (state.params, state.opt_state, state.params), lifted)


def _periods(
    program: Program, steps: int, prepare: Callable[[], Any], f: Callable[..., Any]
) -> np.ndarray:
    """Times `f(prepare(), phase=)` at least `steps` times, in periods that compile nothing."""
    seconds: list[list[float]] = []
    compiled: set[Hashable] = set()
    while len(seconds) * len(program.phases) < steps:
        period, before = [], len(compiled)
        for phase in program.phases:
            argument = prepare()
            compiled.add((phase, *(x.shape for x in jax.tree.leaves(argument))))
            period.append(_timed(f, argument, phase=phase))
        if len(compiled) == before:
            seconds.append(period)
    return np.array(seconds)


def per_step(seconds: np.ndarray) -> float:
    """Averages the median time of each phase, and returns that of the slowest process."""
    return slowest(np.median(seconds, axis=0).mean())


def compute_only_config(config: ConfigDict) -> ConfigDict:
    """Returns the config whose steps give the compute time. A single process times one node."""
    needed, found = config.mesh.data * config.mesh.model, jax.device_count()
    if needed > found:
        raise ConfigError(
            f"a node has config.mesh.data × config.mesh.model = {needed} devices, but found "
            f"{found}; use that many, or lower these fields and config.batch_size in proportion"
        )
    return variants.only_computing(config, config.nodes if jax.process_count() > 1 else 1)


def time_gradients(run: Run, steps: int) -> tuple[np.ndarray, np.ndarray]:
    """Times steps that send nothing, and splits their seconds into gradient and update."""
    if variants.flags(run.config, config := compute_only_config(run.config)):
        run = run.rebuild(config, processes=JAX_PROCESSES)
    whole = time_steps(run.program, run.data, steps)[0].ravel()[:steps]
    # Alone, an update pays for a call and for new arrays, and can take longer than a small step.
    update = min(np.median(time_updates(run.program, steps)), whole.min() / 2)
    return whole - update, np.full(steps, update)


def batch_entries(program: Program) -> float:
    """Returns the size of a device's batch, which grows with its rows and with their length."""
    entries = sum(x.size // x.shape[0] for x in jax.tree.leaves(program.abstract_batch()))
    return entries / program.settings.mesh.devices_per_node


@functools.cache
def _spans_hosts() -> bool:
    return len(set(map(hosts.host_of, jax.devices()))) > 1


def host_of(device: jax.Device) -> Hashable:
    """Identifies a device's host. If a job has only one, each of its processes counts as a host."""
    return hosts.host_of(device) if _spans_hosts() else device.process_index


def senders(by_node: np.ndarray, n: int) -> Placement:
    """Places `n` nodes on the rows of a matrix of devices. Each device sends a whole message."""
    return Placement(n, Mesh(by_node, ("node", "copy"), (AxisType.Auto,) * 2))


def mean(x: jax.Array) -> jax.Array:
    """The all-reduce that is timed."""
    return jnp.broadcast_to(jax.lax.pmean(x, "node"), x.shape)


def time_collective(
    placement: Placement, lifted: Callable[..., Any], size: int, repeats: int
) -> float:
    """Returns the median seconds of a collective of `size` bytes per device."""
    x = placement.spread(np.ones(max(1, size // 4), np.float32))
    return slowest(float(np.median([_timed(lifted, x) for _ in range(1 + repeats)][1:])))


def messages_per_host(by_node: np.ndarray, source: Sequence[int]) -> int:
    """Counts the messages of a `ppermute` that leave the busiest host, or if none does, a node."""
    leaving = collections.Counter(
        host_of(sender)
        for sender, receiver in zip(by_node[list(source)].flat, by_node.flat, strict=True)
        if host_of(sender) != host_of(receiver)
    )
    return max(leaving.values(), default=by_node.shape[1])


def by_host() -> np.ndarray:
    """Returns the job's devices, with a row for each host."""
    names = dict.fromkeys(map(host_of, jax.devices()))
    return np.array([[x for x in jax.devices() if host_of(x) == name] for name in names])


def time_transfers(sizes: list[int], repeats: int, inside: bool) -> list[Point]:
    """Times point-to-point transfers (`ppermute`) and all-reduces. All processes must call it.

    Args:
      sizes: the bytes that a host sends, which its devices divide, or with `inside` a device's.
      repeats: the number of measurements per size, of which the median is kept.
      inside: whether to measure between the devices of each host, instead of between hosts.
    """
    devices = by_host().T if inside else by_host()
    n, shares = len(devices), 1 if inside else devices.shape[1]
    placement, source = senders(devices, n), (n - 1, *range(n - 1))
    permute: Callable[..., Any] = functools.partial(exchange, source=source, axis_name="node")
    points = []
    for (what, f), size in itertools.product([("permute", permute), ("all_reduce", mean)], sizes):
        lifted = placement.lift(f, donate_argnums=())
        seconds = time_collective(placement, lifted, size // shares, repeats)
        points.append(Point(what, n, size, seconds))
    return points
