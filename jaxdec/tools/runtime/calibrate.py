"""Measure a machine for plans: jaxdec calibrate --config=FILE --out=profile.json.

Times the config's gradients and steps, and messages of many sizes between nodes. With
--config.engine=host under mpirun, a node a process; otherwise on all devices that JAX has, in one
process or in several (as the trainer is started). --link=25Gbit/s is the rate that a NIC is said to
have: links are then a share of it; one device alone has no other. --trace=WORKDIR takes the
gradients' seconds from a run with config.profile_steps, in place of timing them.
"""

import pathlib
import platform
from collections.abc import Callable, Sequence

import jax
import numpy as np
from absl import flags
from jax.experimental import multihost_utils
from ml_collections import ConfigDict

from jaxdec import topology as topologies
from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous.messages import Messages
from jaxdec.engines.host.buckets import members
from jaxdec.engines.host.exchange import messages_of
from jaxdec.errors import ConfigError
from jaxdec.tools import command
from jaxdec.tools.audit.targets import rate
from jaxdec.tools.runtime import fitting, host, spmd, traces
from jaxdec.tools.runtime.fitting import Line, Point
from jaxdec.tools.runtime.network import Link
from jaxdec.tools.runtime.profile import Calibration, Model, Profile
from jaxdec.training import consistency
from jaxdec.training.build import Run, build
from jaxdec.training.reporting.console import screen

OUT = flags.DEFINE_string("out", None, "File for the profile.")
LINK = flags.DEFINE_string("link", None, "Rate that a NIC is said to have, such as 25Gbit/s.")
TRACE = flags.DEFINE_string("trace", None, "Workdir with a trace of jax.profiler.")

WARM, STEPS = 4, 30
SMALLEST, SIZES, REPEATS = 1 << 16, 5, 7


def sizes_of(model: int) -> list[int]:
    """The message sizes to time, up to a whole model."""
    found = np.geomspace(min(SMALLEST, model), model, SIZES) // 4 * 4
    return sorted({int(each) for each in found})


def time_transfers(messages: Messages, sizes: Sequence[int]) -> list[Point]:
    """Time transfers of so many bytes between the processes that mpirun started, on all of them."""
    comm, n = messages.world.comm, messages.world.size
    graphs = {
        "permute": topologies.one_peer_exponential(n),
        "all_reduce": topologies.complete(n),
    }
    points = []
    for what, graph in graphs.items():
        for size in sizes:
            own = host.time_messages(messages, graph, size, REPEATS)
            seconds = np.median(np.mean(comm.allgather(own), axis=0))
            points.append(Point(what, n, size, float(seconds)))
    return points


def of_processes(
    messages: Messages,
    run: Run,
    bandwidth: float | None = None,
    least: Callable[[int], float] = lambda step: 0.0,
) -> Profile:
    """Measure the profile of the host engine; called on all processes that mpirun started.

    Args:
      messages: between them.
      run: of the config; `run.config.steps` of its steps are taken.
      bandwidth: bytes a second that a NIC is said to have.
      least: seconds that a gradient takes at least, by step.
    """
    comm = messages.world.comm
    steps = host.Engine(messages, run).time_steps(WARM, least)
    every = np.array(comm.allgather(np.array(steps)))  # [nodes, 3, steps]
    points = time_transfers(messages, sizes_of(run.model.bytes))
    buckets = len(members(jax.tree.leaves(run.model.params)))
    gradients, updates = every[:, 0], every[:, 1]
    return _profile(run, "host", gradients, updates, points, bandwidth=bandwidth, buckets=buckets)


def of_devices(run: Run, bandwidth: float | None = None, trace: str | None = None) -> Profile:
    """Measure the profile of a mesh of all devices; called on every process.

    Args:
      run: of the config.
      bandwidth: bytes a second that a NIC is said to have.
      trace: workdir whose trace has the gradients' seconds.

    Raises:
      ConfigError: there is but one process, and no bandwidth is said; or the trace has no steps.
    """
    several = jax.process_count() > 1
    if not several and bandwidth is None:
        raise ConfigError(
            "one process has no links between hosts to measure; write --link=25Gbit/s, the rate of "
            "a NIC, or start this on several hosts, as the trainer is"
        )
    compute, update = spmd.time_gradients(run, STEPS)
    if trace is not None:
        compute = traces.step_seconds(pathlib.Path(trace))
    if several:
        compute, update = multihost_utils.process_allgather((compute, update))
    sizes = sizes_of(run.model.bytes)
    has_inside = jax.local_device_count() > 1
    return _profile(
        run,
        "serial" if jax.default_backend() == "cpu" else "spmd",
        np.atleast_2d(compute),
        np.atleast_2d(update),
        spmd.time_transfers(sizes, REPEATS, inside=False) if several else [],
        inside=spmd.time_transfers(sizes, REPEATS, inside=True) if has_inside else [],
        bandwidth=bandwidth,
    )


def _profile(
    run: Run,
    engine: str,
    compute: np.ndarray,
    update: np.ndarray,
    between: list[Point],
    *,
    inside: Sequence[Point] = (),
    bandwidth: float | None = None,
    buckets: int = 1,
) -> Profile:
    """Fit a profile to seconds of gradients and of updates, [nodes, steps], and of transfers."""
    gradients, error = fitting.compute(compute)
    link, lines = fitting.link(between, bandwidth) if between else (Link(bandwidth or 0.0), {})
    link_inside, lines_inside = fitting.link(inside) if inside else (None, {})
    sizes = [point.size for point in (*between, *inside)] or [run.model.bytes]
    nodes = max((point.nodes for point in (*between, *inside)), default=1)
    calibration = Calibration(
        nodes=(nodes, nodes),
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
        machine=f"{nodes} × {jax.devices()[0].device_kind}, {platform.node()}",
        engine=engine,
        model=Model(run.model_name, run.model.bytes, buckets),
        compute=gradients,
        between=link,
        update=float(np.median(update)),
        inside=link_inside,
        devices=jax.local_device_count() if inside else 1,
        calibration=calibration,
    )


def _error(kind: str, *found: dict[str, Line]) -> float:
    """The largest relative error of a kind of transfer."""
    return max((lines[kind].error for lines in found if lines), default=0.0)


def calibrate(
    config: ConfigDict,
    world: World | None = None,
    bandwidth: float | None = None,
    trace: str | None = None,
) -> Profile:
    """Measure the profile of a config: on a world with config.engine="host", else on a mesh.

    Args:
      config: whose gradients and steps are timed.
      world: the processes that mpirun started.
      bandwidth: bytes a second that a NIC is said to have.
      trace: workdir whose trace has the gradients' seconds.

    Raises:
      ConfigError: the config cannot run here, or there are no links to measure.
    """
    config = config.copy_and_resolve_references()
    config.steps = WARM + STEPS
    config.schedule.update(name="constant", warmup_steps=0, boundaries=())
    config.wire_compression = False  # what it saves is not the links'
    if config.engine != "host":
        config.engine, config.lift = "spmd", "mesh" if jax.process_count() > 1 else "simulate"
        return of_devices(consistency.built(config, lambda: build(config)), bandwidth, trace)
    if world is None:
        raise ConfigError("config.engine='host' is a node a process; start this with mpirun")
    run = consistency.built(config, lambda: build(config), world)
    return of_processes(messages_of(world), run, bandwidth)


def _write(profile: Profile) -> None:
    profile.save(pathlib.Path(str(OUT.value)))
    link, compute = profile.between, profile.compute
    screen().print(
        f"{OUT.value}: a gradient {1e3 * compute.mean:.3g} ms (± {100 * compute.std:.2g} %), "
        f"links {8 * link.bandwidth / 1e9:.3g} Gbit/s, {1e6 * link.latency:.0f} µs"
    )


def main(_: Sequence[str]) -> None:
    """Calibrate. Exits with 2 where the config cannot run here."""
    config = command.CONFIG.value
    with command.failures():
        bandwidth = None if LINK.value is None else rate("--link", LINK.value)
    with command.connected("host" if config.engine == "host" else "spmd") as world:
        profile = calibrate(config, world, bandwidth, TRACE.value)
        if (jax.process_index() if world is None else world.rank) == 0:
            _write(profile)


def start() -> None:
    """Calibrate by the flags of the command line."""
    command.start(main, str(__doc__), (command.CONFIG, OUT))


if __name__ == "__main__":
    start()
