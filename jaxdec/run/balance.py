"""Gives a run the shares in `config.node_microbatches`, which it may have to measure."""

import dataclasses
import math
import numbers
import time
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec.config.settings import Settings
from jaxdec.console import screen
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.distributed import hosts
from jaxdec.distributed.engine_table import Feature
from jaxdec.errors import ConfigError, setting, warn
from jaxdec.run import device_memory
from jaxdec.run.gradient import make_gradient
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.run.run_data import RunData
from jaxdec.run.shares import Shares, fastest_counts
from jaxdec.xla.calls import determinism
from jaxdec.xla.compiled import footprint

MEASURED = "measured"
# A change is only made or advised if it brings a step to this fraction of its time.
WORTHWHILE = 0.9
# A device repeats a microbatch at least this often and for this long. The fastest time counts.
REPEATS, SECONDS = 5, 0.5


def with_given_shares(run: Run) -> Run:
    """Returns the run with the counts that its config lists, if any.

    Raises:
      ConfigError: The counts are invalid, or the run cannot have unequal shares.
    """
    counts, settings = run.config.node_microbatches, run.settings
    if counts is None or counts == MEASURED:
        return run
    named = f"{setting('node_microbatches')}={counts!r}"
    is_list = isinstance(counts, tuple | list)
    if not (is_list and all(isinstance(x, numbers.Integral) and int(x) >= 1 for x in counts)):
        raise ConfigError(f"{named} must be {MEASURED!r}, None, or counts of at least 1")
    if obstacle := _obstacle(run):
        raise ConfigError(f"{named} cannot be combined with {obstacle}; set it to None")
    if _is_measured(settings):
        return run
    total = settings.nodes * settings.accumulate
    if (len(counts), sum(counts)) != (settings.nodes, total):
        raise ConfigError(
            f"{named} must have {settings.nodes} counts that add up to "
            f"{setting('nodes')}={settings.nodes} × {setting('accumulate')}={settings.accumulate} "
            f"= {total}; change them, or set it to {MEASURED!r}"
        )
    return _with_counts(run, counts)


def with_measured_shares(run: Run) -> Run:
    """Returns the run with the shares that suit its devices, if its config asks for that.

    All processes must call this function.
    """
    settings, is_first = run.settings, run.processes.is_first
    is_simulated = settings.traits.is_one_program and settings.lift == "simulate"
    if not _is_measured(settings) or is_simulated or settings.nodes == 1:
        return run
    if obstacle := _obstacle(run) or (
        settings.nodes_per_device > 1 and "nodes that share a device"
    ):
        if is_first:
            warn(
                f"the nodes keep equal shares, because {setting('node_microbatches')}={MEASURED!r} "
                f"cannot be combined with {obstacle}; set it to None"
            )
        return run
    seconds = run.program.placement.gather_own(microbatch_seconds(run.program, run.data))
    if not np.isfinite(seconds).all():  # The check of memory reports that.
        return run
    counts = chosen_counts(seconds, settings.accumulate)
    for line in _report(seconds, counts, list(map(hosts.host_of, _devices(run.program)))):
        screen(quiet=not is_first).print(line, soft_wrap=True, markup=False)
    return _with_counts(run, counts.tolist())


def chosen_counts(seconds: np.ndarray, accumulate: int) -> np.ndarray:
    """Returns the fastest counts for these times of a microbatch, unless equal ones nearly are.

    >>> [chosen_counts(np.array([slow, 1.0]), accumulate=20).tolist() for slow in (1.2, 1.5)]
    [[20, 20], [16, 24]]
    """
    equal = np.full(len(seconds), accumulate)
    counts = fastest_counts(seconds.tolist(), equal.sum())
    return counts if max(counts * seconds) < WORTHWHILE * max(equal * seconds) else equal


def microbatch_seconds(program: Program, run_data: RunData) -> np.ndarray:
    """Times one microbatch on each device of this process. The time is ∞ if it does not fit."""
    model, gradient = program.model, determinism.jit(make_gradient(program.objective))
    batch = run_data.node_batches(program.own_nodes[:1], 1)[0]
    microbatch = jax.tree.map(lambda x: x[0, :: program.settings.accumulate], batch)
    frozen = program.objective.at_step(model.frozen, jnp.int32(0))
    inputs = model.params, model.statistics, frozen, microbatch, jax.random.key(0)

    def compiled_for(device: jax.Device) -> jax.stages.Compiled:
        sharding = jax.sharding.SingleDeviceSharding(device)
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), inputs
        )
        return gradient.lower(*shapes).compile()

    def timed(program: jax.stages.Compiled, device: jax.Device) -> float:
        if footprint.peak(footprint.buffers(program)) > (device_memory.limit() or math.inf):
            return math.inf
        arguments = jax.tree.map(lambda x: _on_device(x, device), inputs)
        times: list[float] = []
        while len(times) < REPEATS or sum(times) < SECONDS:
            began = time.perf_counter()
            jax.block_until_ready(program(*arguments))
            times.append(time.perf_counter() - began)
        return min(times)

    devices = _devices(program)[list(program.own_nodes)]
    programs = list(map(compiled_for, devices))
    # A process that still compiles would slow down others on its host.
    program.processes.any(False)
    return np.array(list(map(timed, programs, devices)), np.float32)


def _on_device(x: Any, device: jax.Device) -> jax.Array:
    """Copies an array to a device. Zeros stand in for weights that are not initialized yet."""
    if isinstance(x, jax.ShapeDtypeStruct):
        return jnp.zeros(x.shape, x.dtype, device=device)
    local = x.addressable_data(0) if isinstance(x, jax.Array) else np.asarray(x)
    return jax.device_put(local, device)


def _devices(program: Program) -> np.ndarray:
    assert program.placement.mesh is not None
    return program.placement.mesh.devices.ravel()


def _report(seconds: np.ndarray, counts: np.ndarray, host_of: Sequence[Any]) -> Iterator[str]:
    """Yields the lines that show the measured shares, and what would make a step faster."""
    total, step = counts.sum(), max(counts * seconds)
    delivered = total / step / sum(1 / seconds)
    yield (
        f"node_microbatches={tuple(counts.tolist())}: a microbatch takes "
        f"{', '.join(f'{1000 * x:,.1f}' for x in seconds)} ms, so the nodes can deliver "
        f"{100 * delivered:.0f} % of their summed speed"
    )
    slowest = int(np.argmax(seconds))
    others = np.delete(seconds, slowest)
    if max(fastest_counts(others.tolist(), total) * others) < WORTHWHILE * step:
        where = f" on {host}" if isinstance(host := host_of[slowest], str) else ""
        yield f"a step would be faster without node {slowest}{where}"
    if delivered < WORTHWHILE:
        yield f"smaller microbatches could be divided more evenly; raise {setting('accumulate')}"


def _is_measured(settings: Settings) -> bool:
    """An elastic run also measures if its counts are for another number of nodes."""
    counts = settings.config.node_microbatches
    is_outdated = counts is not None and settings.elastic and len(counts) != settings.nodes
    return counts == MEASURED or is_outdated


def _obstacle(run: Run) -> str | None:
    """Names the feature of a run that rules out unequal shares, if there is one."""
    settings, partition = run.settings, run.config.data.partition
    obstacles = (
        (
            Feature.SHARES not in settings.traits.features,
            f"{setting('engine')}={settings.engine!r}",
        ),
        (run.config.clock.enabled, "the virtual clock"),
        (run.data.dataset.train is None, "train as an iterator, each_node or split_by"),
        (not run.data.has_shared_iid_data, f"{setting('data.partition')}={partition!r}"),
        (isinstance(run.data.dataset, PairsDataset), "the batches of translation"),
        (
            settings.mesh.devices_per_node > 1,
            f"{setting('mesh.data')} or {setting('mesh.model')} above 1",
        ),
        (run.program.objective.spans_nodes, "axis_name='node' in the model or loss"),
    )
    return next((name for applies, name in obstacles if applies), None)


def _with_counts(run: Run, counts: Sequence[int]) -> Run:
    if len(set(counts)) == 1:
        return run
    # No transfer can start inside the loop.
    gossip = dataclasses.replace(run.program.gossip, parts=1)
    return run.with_program(shares=Shares(tuple(map(int, counts))), gossip=gossip)
