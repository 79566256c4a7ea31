"""Measures a cluster for `jaxdec plan`: jaxdec calibrate --config=FILE --out=profile.json.

Times the config's step without gossip, and messages of several sizes between hosts. Launch this
command as you launch training. With --config.engine=host, use mpirun. Otherwise, the command uses
all of JAX's devices.

--link=25Gbit/s gives the nominal bandwidth of a NIC; measured rates are stored as fractions of it.
--link is required with a single process. --trace=WORKDIR reads gradient times from a run that used
config.profile_steps, instead of measuring them.
"""

import dataclasses
import math
import pathlib
import platform
from collections.abc import Callable, Sequence

import jax
import numpy as np
from absl import flags
from jax.experimental import multihost_utils
from ml_collections import ConfigDict

from jaxdec import engines
from jaxdec import topology as topologies
from jaxdec.config import variants
from jaxdec.console import screen
from jaxdec.contrib.host_engine.buckets import members
from jaxdec.distributed import engine_table
from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError
from jaxdec.planning.audit.targets import rate
from jaxdec.planning.runtime import fitting, host, spmd, traces
from jaxdec.planning.runtime.fitting import Line, Point
from jaxdec.planning.runtime.profile import Calibration, ModelProfile, Profile
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.runtime_model.network import Link
from jaxdec.tools import command
from jaxdec.trainer.experiment import Experiment
from jaxdec.xla import compiler

OUT = flags.DEFINE_string("out", None, "Writes the profile to this JSON file.")
# `jaxdec audit` defines this flag too, and a program may import both.
LINK = flags.DEFINE_string(
    "link", None, "Nominal bandwidth of a NIC, such as 25Gbit/s.", allow_override=True
)
TRACE = flags.DEFINE_string("trace", None, "A workdir that contains a jax.profiler trace.")

WARM, STEPS = 4, 30
SMALLEST, SIZES, REPEATS = 1 << 16, 5, 7
LARGE = 1 << 22  # Smaller messages take mostly latency, so they say little about the bandwidth.


def sizes_of(model: int) -> list[int]:
    """Returns the message sizes to measure, spaced geometrically around `model` bytes."""
    found = np.geomspace(min(SMALLEST, model), max(LARGE, model), SIZES) // 4 * 4
    return sorted({int(each) for each in found})


def time_transfers(world: World, sizes: Sequence[int]) -> list[Point]:
    """Times point-to-point transfers and all-reduces. All processes must call this function.

    `sizes` holds the message sizes in bytes.
    """
    n = world.size
    graphs = {
        "permute": topologies.one_peer_exponential(n),
        "all_reduce": topologies.complete(n),
    }
    points = []
    for what, graph in graphs.items():
        for size in sizes:
            own = host.time_messages(world, graph, size, REPEATS)
            seconds = np.median(np.mean(world.all_gather(own), axis=0))
            points.append(Point(what, n, size, float(seconds)))
    return points


def measure_with_mpi(
    world: World,
    run: Run,
    bandwidth: float | None = None,
    least: Callable[[int], float] = lambda step: 0.0,
) -> Profile:
    """Measures compute and link speeds with one MPI process per node (`engine="host"`).

    All processes must call this function.

    Args:
      world: the MPI processes.
      run: the run to measure, for `run.config.steps` steps.
      bandwidth: the nominal bandwidth of a NIC in bytes/s.
      least: a function from the step number to a minimum gradient time in seconds. A faster process
        sleeps for the remainder. The minimum applies only if the algorithm updates and sends the
        parameters in separate groups (buckets).
    """
    if run.settings.is_bucketed:
        steps = host.HostStepTimer(world, run.program, run.data).time_steps(WARM, least)[:2]
    else:
        steps = spmd.time_gradients(run, run.config.steps - WARM)
    every = np.array(world.all_gather(np.array(steps)))  # [nodes, 2, steps]
    points = time_transfers(world, sizes_of(run.program.model.bytes))
    buckets = len(members(jax.tree.leaves(run.program.model.params)))
    gradients, updates = every[:, 0], every[:, 1]
    return _profile(
        run.program, "host", gradients, updates, points, bandwidth=bandwidth, buckets=buckets
    )


def measure_on_devices(
    run: Run, bandwidth: float | None = None, trace: str | None = None
) -> Profile:
    """Measures compute and link speeds on all JAX devices. All processes must call it.

    Args:
      run: the run to measure.
      bandwidth: the nominal bandwidth of a NIC in bytes/s.
      trace: a workdir with a profiler trace to read gradient times from.

    Raises:
      ConfigError: there is one process and no `bandwidth`, or the trace contains no steps.
    """
    several = jax.process_count() > 1
    if not several and bandwidth is None:
        raise ConfigError(
            "a job with only one process has no links between hosts to measure; pass the NIC's "
            "bandwidth as --link=25Gbit/s, or launch this command on several hosts"
        )
    compute, update = spmd.time_gradients(run, STEPS)
    if trace is not None:
        compute = traces.step_seconds(pathlib.Path(trace))
    if several:
        compute, update = multihost_utils.process_allgather((compute, update))
    sizes = sizes_of(run.program.model.bytes)
    has_inside = spmd.by_host().shape[1] > 1
    return _profile(
        run.program,
        "serial" if jax.default_backend() == "cpu" else "spmd",
        np.atleast_2d(compute),
        np.atleast_2d(update),
        spmd.time_transfers(sizes, REPEATS, inside=False) if several else [],
        inside=spmd.time_transfers(sizes, REPEATS, inside=True) if has_inside else [],
        bandwidth=bandwidth,
        buckets=math.ceil(run.program.model.bytes / compiler.ALL_REDUCE_BUCKET),
    )


def _profile(
    program: Program,
    engine: str,
    compute: np.ndarray,
    update: np.ndarray,
    between: list[Point],
    *,
    inside: Sequence[Point] = (),
    bandwidth: float | None = None,
    buckets: int = 1,
) -> Profile:
    """Fits a `Profile`, the performance parameters of a cluster, to measured times.

    `compute` and `update` hold the seconds of gradient computations and optimizer updates, each
    with shape [nodes, steps]. `between` and `inside` hold timed transfers between and within hosts.
    `buckets` is the number of groups in which the parameters are sent.
    """
    gradients, error = fitting.compute(compute)
    link, lines = fitting.link(between, bandwidth) if between else (Link(bandwidth or 0.0), {})
    link_inside, lines_inside = fitting.link(inside) if inside else (None, {})
    sizes = [point.size for point in (*between, *inside)] or [program.model.bytes]
    hosts, devices = (points[0].nodes if points else 1 for points in (between, inside))
    calibration = Calibration(
        nodes=(hosts, hosts * devices),
        bytes=(min(sizes), max(sizes)),
        bandwidth=link.bandwidth,
        compute_error=error,
        permute_error=_error("permute", lines, lines_inside),
        all_reduce_error=_error("all_reduce", lines, lines_inside),
        points=tuple(
            (*point, found[point.what].seconds(point))
            for points, found in ((between, lines), (inside, lines_inside))
            for point in points
        ),
    )
    return Profile(
        machine=f"{hosts * devices} × {jax.devices()[0].device_kind}, {platform.node()}",
        engine=engine,
        model=ModelProfile(program.model_name, program.model.bytes, buckets),
        compute=dataclasses.replace(gradients, source="as measured"),
        between=link,
        update=float(np.median(update)),
        inside=link_inside,
        devices=devices,
        batch=spmd.batch_entries(program),
        calibration=calibration,
    )


def _error(kind: str, *found: dict[str, Line]) -> float:
    """Returns the largest relative error of the latency and bandwidth fits in `found`.

    Only fits for transfers of this `kind`, "permute" or "all_reduce", are considered.
    """
    return max((lines[kind].error for lines in found if lines), default=0.0)


def calibrate(
    config: ConfigDict,
    world: World | None = None,
    bandwidth: float | None = None,
    trace: str | None = None,
) -> Profile:
    """Measures a cluster's compute and link speeds, from which `jaxdec plan` predicts step times.

    Transfers are timed over MPI if config.engine="host" (one process per node), and otherwise on a
    device mesh.

    Args:
      config: the config whose gradients and updates are timed.
      world: the processes that mpirun started.
      bandwidth: the nominal bandwidth of a NIC in bytes/s.
      trace: a workdir with a profiler trace to read gradient times from.

    Raises:
      ConfigError: the config cannot run here, or there are no links to measure.
    """
    config = variants.without_local_steps(config)  # `plan` models these
    config.steps = WARM + STEPS
    config.schedule.update(name="constant", warmup_steps=0, boundaries=())
    config.wire_compression = False  # compression would distort the measured bandwidth
    if not engine_table.row(config.engine).is_synchronous_mpi:
        config = spmd.compute_only_config(config)
        return measure_on_devices(Experiment(config).build(), bandwidth, trace)
    if world is None:
        raise ConfigError("config.engine='host' needs one process per node; start this with mpirun")
    run = Experiment(config).build(engines.processes_of(world))
    return measure_with_mpi(world, run, bandwidth)


def _write(profile: Profile) -> None:
    profile.save(pathlib.Path(str(OUT.value)))
    link, compute = profile.between, profile.compute
    screen().print(
        f"{OUT.value}: gradient time {1e3 * compute.mean:.3g} ms (± {100 * compute.std:.2g} %), "
        f"bandwidth {8 * link.bandwidth / 1e9:.3g} Gbit/s, latency {1e6 * link.latency:.0f} µs"
    )


def main(_: Sequence[str]) -> None:
    """Runs the calibration. Exits with 2 if the config cannot run on this machine."""
    config = command.CONFIG.value
    with command.failures():
        bandwidth = None if LINK.value is None else rate("--link", LINK.value)
        times_mpi = engine_table.row(config.engine).is_synchronous_mpi
    with command.connected(config.engine if times_mpi else engine_table.DEFAULT) as world:
        profile = calibrate(config, world, bandwidth, TRACE.value)
        if engines.processes_of(world).is_first:
            _write(profile)


def start() -> None:
    """Parses the command line and runs `jaxdec calibrate`."""
    command.start(main, str(__doc__), (command.CONFIG, OUT))
