"""Test whether this machine trains a config correctly: jaxdec check --config=NAME.

Launch the check with the same flags and in the same way as training, for example: jaxdec launch
--processes=2 --devices=4 check --config=quickstart

It runs every `ppermute` that the topology's gossip uses and an all-reduce, checks their results
against NumPy, and times them. Then it times each link between two processes, and training steps
with and without gossip, and compares a few steps with and without jaxdec's optimization passes. It
keeps no file, and exits with 0 if the hosts are healthy, 1 if not, and 2 if the config cannot run.

If a node has several GPUs, it first tries a step on two CUDA streams, and gives up after
config.watchdog_seconds.

--workdir=DIR tests whether the hosts share that folder. If they do not, it times a save there.

--compare also times the step with gossip and with all-reduce, each in bfloat16 and in few bits, and
with the delayed all-reduce. It says which of them reaches a loss first.

--sizes=64,1024,16384,65536 lists the KiB per device. --repeats=10 sets the number of timings
per size, of which the median is used. --steps=20 sets the number of training steps to time.
--slow=0.5 sets the fraction of the median speed below which a link is reported as slow.
"""

import dataclasses
import functools
import importlib.metadata
import os
import platform
import re
import sys
from collections.abc import Callable, Iterator, Sequence

import jax
import numpy as np
from absl import flags
from flax.traverse_util import flatten_dict
from ml_collections import ConfigDict
from rich.console import Console
from rich.table import Table

from jaxdec import storage
from jaxdec.config import communication, ignored, serialization, variants
from jaxdec.config.completion import complete_config
from jaxdec.config.defaults import default_config
from jaxdec.console import screen
from jaxdec.distributed import engine_table, hosts
from jaxdec.distributed.placement import Placement
from jaxdec.errors import ConfigError, print_warning
from jaxdec.gossip import exchange
from jaxdec.planning import token_cost, verdict
from jaxdec.planning.runtime import spmd
from jaxdec.run import build as runs
from jaxdec.run import device_memory
from jaxdec.run.compiled_step import TrainStep
from jaxdec.run.program import Program
from jaxdec.run.run import Run
from jaxdec.tools import check_disks, check_steps, command
from jaxdec.trainer.experiment import Experiment
from jaxdec.xla import compiler
from jaxdec.xla.simulation import per_node

Exchange = Callable[[jax.Array], jax.Array]
PACKAGES = (
    *("jaxdec", "jax", "jaxlib", "jax-cuda12-plugin", "jax-cuda13-plugin", "libtpu"),
    *("flax", "optax", "orbax-checkpoint", "numpy"),
)


def sources(program: Program) -> dict[str, tuple[int, ...]]:
    """Returns each distinct permutation that the run's gossip uses, keyed by a label to print.

    Entry i of a permutation is the node from which node i receives.
    """
    found: dict[tuple[int, ...], str] = {}
    if program.settings.config.algorithm.name == "allreduce":
        return {}
    for phase in program.topology.distinct_phases:
        if not program.topology.is_mean(phase):
            for i, (source, _) in enumerate(program.topology.rounds[phase]):
                found.setdefault(source, f"round {phase}, exchange {i}")
    return {name: source for source, name in found.items()}


def links(
    found: Sequence[tuple[int, ...]], process_of: Sequence[int]
) -> dict[tuple[int, int], tuple[int, ...]]:
    """Returns one `ppermute` pattern for each link between processes, to time that link alone.

    Entry i of a pattern is the node from which node i receives, or i if it receives nothing.
    `found` holds the patterns that gossip uses, and `process_of[i]` is the process that runs node
    i.

    For each link, the pattern that sends the most messages over that link is chosen. Messages over
    other links are then removed from the pattern. The result is keyed by (sending process,
    receiving process).

    >>> links([(3, 0, 1, 2)], process_of=[0, 0, 1, 1])
    {(0, 0): (0, 0, 2, 3), (0, 1): (0, 1, 1, 3), (1, 0): (3, 1, 2, 3), (1, 1): (0, 1, 2, 2)}
    """
    best: dict[tuple[int, int], tuple[int, ...]] = {}
    for source in found:
        ends = {(process_of[s], process_of[i]) for i, s in enumerate(source) if s != i}
        for link in ends:
            pairs = tuple(
                s if (process_of[s], process_of[i]) == link else i for i, s in enumerate(source)
            )
            if link not in best or _moved(pairs) > _moved(best[link]):
                best[link] = pairs
    return dict(sorted(best.items()))


def slow_links(speed: dict[tuple[int, int], float], share: float) -> Iterator[str]:
    """Yields a message for each link that is slower than `share` times the median speed.

    `speed` maps (sending process, receiving process) to GB/s. Links within a process and links
    between processes have separate medians.

    >>> list(slow_links({(0, 1): 10.0, (1, 2): 9.0, (2, 0): 1.0, (0, 0): 99.0}, share=0.5))
    ['process 2 → 0 is slow: 1.00 GB/s, and the median between processes is 9.00']
    """
    for inside, kind in ((True, "inside a process"), (False, "between processes")):
        similar = {link: s for link, s in speed.items() if (link[0] == link[1]) == inside}
        for (a, b), s in similar.items():
            median = float(np.median(list(similar.values())))
            if s < share * median:
                yield (
                    f"process {a} → {b} is slow: {_rate(s)} GB/s, and the median {kind} is "
                    f"{_rate(median)}"
                )


def _moved(source: tuple[int, ...]) -> int:
    return sum(s != i for i, s in enumerate(source))


class Check:
    """Verifies and times collectives and training steps, and lists failures in `problems`.

    All processes must call the same methods in the same order.
    """

    def __init__(self, placement: Placement, sizes: Sequence[int], repeats: int):
        self._placement = placement
        self._sizes = sizes  # bytes per device
        self._repeats = repeats
        self.problems: list[str] = []

    def collective(
        self, name: str, f: Exchange, expected: Callable[[np.ndarray], np.ndarray]
    ) -> list[float]:
        """Checks the collective `f` against its NumPy reference `expected`, and times it.

        Returns the seconds that the slowest process took, for each message size.
        """
        placement = self._placement
        lifted = placement.lift(f, donate_argnums=())
        numbers = np.arange(placement.n, dtype=np.float32)[:, np.newaxis] + 1
        found = placement.fetch(lifted(placement.put(numbers)))
        wrong = np.flatnonzero(~np.isclose(found, expected(numbers), rtol=1e-6).all(axis=1))
        if len(wrong):
            self.problems.append(f"{name} gave wrong values on node {', '.join(map(str, wrong))}")
        return [spmd.time_collective(placement, lifted, x, self._repeats) for x in self._sizes]

    def step(self, run: Run, steps: int, train_step: TrainStep | None = None) -> float:
        """Returns the training step time of the slowest process, in seconds."""
        seconds, metrics = spmd.time_steps(run.program, run.data, steps, train_step)
        norms = run.program.placement.fetch(metrics["train/gradient_norm_nodes"])
        bad = np.flatnonzero(~np.isfinite(norms))
        if len(bad):
            self.problems.append(
                f"after {seconds.size} steps on {run.program.topology.name} the "
                f"gradient of node {', '.join(map(str, bad))} is not finite"
            )
        return spmd.per_step(seconds)

    def gossip_cost(self, run: Run, steps: int, train_step: TrainStep | None = None) -> str:
        """Returns lines that say how much time gossip adds to a step, and how much is hidden."""
        with_gossip = self.step(run, steps, train_step)
        if run.program.placement.mesh is None or not run.settings.algorithm.gossips:
            return f"a step takes {1e3 * with_gossip:.2f} ms"
        isolated = runs.build(variants.without_edges(run.config))
        without = self.step(isolated, steps)
        update, bare = (spmd.per_step(spmd.time_updates(x.program, steps)) for x in (run, isolated))
        return (
            f"a step takes {1e3 * with_gossip:.2f} ms, and {1e3 * without:.2f} ms without gossip: "
            f"gossip costs {1e3 * (with_gossip - without):.2f} ms\n"
            + check_steps.hidden_share(with_gossip - without, update - bare)
        )

    def passes(self, run: Run, train_step: TrainStep | None = None) -> str:
        """Compares steps with and without the optimization passes, and returns a line to print."""
        try:
            difference = check_steps.difference_without_passes(run, train_step)
        except jax.errors.JaxRuntimeError as error:
            if "RESOURCE_EXHAUSTED" not in str(error):
                raise
            return "not compared, because the step does not fit in memory; try a smaller model"
        if not difference <= check_steps.TOLERANCE:
            self.problems.append(
                "the optimization passes change the results, or these are not finite; train with "
                "--config.disable_passes=all, and report this output as a bug if that helps"
            )
        return (
            f"{check_steps.COMPARED_STEPS} steps with and without optimization passes differ by "
            f"{difference:.1e} (relative; the limit is {check_steps.TOLERANCE})"
        )

    def compare(self, config: ConfigDict, steps: int, console: Console) -> str:
        """Times gossip and all-reduce in bfloat16 and in few bits, and returns the verdict."""
        if jax.device_count() == 1:
            return verdict.ONE_DEVICE
        gossip = [
            *variants.in_fewer_bits(variants.without_local_steps(variants.with_gossip(config)))
        ]
        if len(gossip) < 2:
            console.print("no gossip in few bits; --config.wire_dtype=int4 says why it is refused")
        methods = []
        for variant in [
            *(variants.with_allreduce(config, x) for x in ("bfloat16", "int4")),
            variants.with_delay(config),
            *map(variants.with_scaling, gossip),
        ]:
            kind = "all-reduce" if variant.algorithm.name == "allreduce" else "gossip"
            name = f"{'delayed ' * bool(variant.algorithm.delayed)}{kind} in {variant.wire_dtype}"
            try:
                run = _build_and_validate(variant)
                seconds = self.step(run, steps)
            except ValueError as error:  # An optimizer may refuse the model only in its first step.
                console.print(f"{name} cannot run: {error}", soft_wrap=True)
                continue
            console.print(f"a step of {name} takes {1e3 * seconds:.2f} ms")
            always_sends = all(size for _, size in run.traffic.bytes_by_step)
            tokens = (
                token_cost.cost_of_config(variant, run.program.topology) if always_sends else None
            )
            advice = variants.flags(config, variant), variants.caveat(config, variant)
            methods.append(verdict.TrainingMethod(name, seconds, tokens, *advice))
        return (
            verdict.text(methods, config.nodes) if any(x.tokens for x in methods) else "no verdict"
        )


def _build_and_validate(config: ConfigDict) -> Run:
    run = Experiment(config).build()
    ignored.check(run.config)
    if device_memory.limit():
        device_memory.check(run.program)
    return run


def check(
    config: ConfigDict,
    sizes: Sequence[int],
    repeats: int,
    steps: int,
    slow: float,
    compare: bool = False,
    folder: storage.Path | None = None,
) -> int:
    """Tests `config` on this job's devices, prints the results, and returns the exit code.

    Args:
      config: The config of the planned run.
      sizes: The message sizes to time, in bytes.
      repeats: The number of timings per size, of which the median is used.
      steps: The number of training steps to time.
      slow: The fraction of the median speed below which a link is reported as slow.
      compare: Whether to time other methods too, and name the best.
      folder: The workdir of the planned run.
    """
    console = screen(quiet=jax.process_index() != 0)
    if not engine_table.row(config.engine).is_one_program:
        raise ConfigError(
            f"config.engine={config.engine!r} does not use the JAX collectives that jaxdec check "
            "tests; set --config.engine=spmd, or measure MPI links with jaxdec calibrate"
        )
    run = _build_and_validate(_with_enough_steps(config, steps))
    if compare and run.program.placement.mesh is None:
        raise ConfigError(
            "--compare needs links, but one device has all nodes; launch it like training"
        )
    for line in _description(run.program, config):
        console.print(line, soft_wrap=True)
    _warn_of_cores()
    checks = Check(run.program.placement, sizes, repeats)
    if run.program.placement.mesh is None:
        console.print("one device simulates all nodes, so there are no links to test")
    else:
        checks.problems += _check_links(run.program, sizes, repeats, slow, console)
    if jax.process_count() > 1:
        console.print(check_disks.describe(run, folder), soft_wrap=True)
    train_step = run.program.train_step()  # All parts use it, so that it is compiled once.
    if communication.streams_of(run.settings, run.program.placement.platform).are_separate:
        console.print("trying two streams; --config.disable_passes=second_stream uses one")
        check_steps.try_second_stream(run.program, run.data, train_step)
    console.print("measuring training steps", style="dim")
    console.print(checks.gossip_cost(run, steps, train_step), soft_wrap=True)
    console.print("comparing steps with and without optimization passes", style="dim")
    console.print(checks.passes(run, train_step), soft_wrap=True)
    if compare:
        console.print(checks.compare(run.config, steps, console), soft_wrap=True)
    for problem in checks.problems:
        console.print(f"not healthy: {problem}", style="bold red", soft_wrap=True)
    if not checks.problems:
        console.print("healthy", style="bold green")
    return 1 if checks.problems else 0


def _warn_of_cores() -> None:
    """Warns if this process may use less than its share of the job's cores on its host."""
    # Slurm lists the job's cores on each host, as in "72(x2),36".
    granted = re.findall(r"(?:^|,)(\d+)", os.environ.get("SLURM_JOB_CPUS_PER_NODE", ""))
    total = min(map(int, granted), default=os.cpu_count() or 1)
    host_of = {device.process_index: hosts.host_of(device) for device in jax.devices()}
    share = total // list(host_of.values()).count(host_of[jax.process_index()])
    if (own := per_node.cores()) < share:
        print_warning(
            f"process {jax.process_index()} may use only {own} of its share of {share} cores, "
            "which can slow down steps and loading; pass --cpu-bind=none to srun, or --bind-to "
            "none to mpirun"
        )


def _with_enough_steps(config: ConfigDict, steps: int) -> ConfigDict:
    """Returns a copy of `config` that has batches for `steps` steps and two periods."""
    config = complete_config(config).copy_and_resolve_references()
    period = config.max_executables * (config.local_steps or 1)
    config.steps = max(config.steps, steps + 2 * period)
    return config


def _description(program: Program, config: ConfigDict) -> Iterator[str]:
    """Yields the lines that describe the machine, its software and the config."""
    kinds = dict.fromkeys(device.device_kind for device in jax.devices())
    settings = program.settings
    yield (
        f"{program.topology.name}: {settings.nodes} nodes on {jax.process_count()} processes × "
        f"{jax.local_device_count()} {' or '.join(kinds)}"
        + ", with hierarchical gossip"
        * (settings.mesh.local > 1)
    )
    installed = {each.name: each.version for each in importlib.metadata.distributions()}
    versions = ", ".join(f"{name} {installed[name]}" for name in PACKAGES if name in installed)
    yield f"Python {platform.python_version()} on {platform.platform()}; {versions}"
    backend = " ".join(jax.devices()[0].client.platform_version.split())
    yield f"backend: {backend}; XLA_FLAGS={os.environ.get('XLA_FLAGS', '')}"
    ours, defaults = (
        flatten_dict(serialization.fields_of(each), sep=".") for each in (config, default_config())
    )
    changed = (name for name in ours if ours[name] != defaults.get(name) and name != "task.source")
    yield "config: " + " ".join(f"{name}={ours[name]}" for name in changed)


def _check_links(
    program: Program, sizes: Sequence[int], repeats: int, slow: float, console: Console
) -> list[str]:
    """Verifies and times the run's collectives, prints a table, and returns any problems."""
    config, mesh = program.settings.config, program.placement.mesh
    assert mesh is not None
    # The run's own device order. All devices of a node exchange with their counterparts.
    by_node = mesh.devices.reshape(min(config.nodes, mesh.size), -1)
    flat = spmd.senders(by_node, config.nodes)
    of_nodes = by_node.repeat(flat.nodes_per_device, axis=0)
    process_of = [device.process_index for device in of_nodes[:, 0]]
    caption = "Rates count all that a host sends to others, or a node within its host."
    table = Table(title="pod check", title_justify="left", caption=caption, caption_justify="left")
    table.add_column("collective")
    table.add_column("nodes", justify="right")
    table.add_column(f"µs at {_size(sizes[0])}", justify="right")
    for size in sizes[1:]:
        table.add_column(f"GB/s at {_size(size)}", justify="right")

    checks = Check(flat, sizes, repeats)

    def row(name: str, count: int, messages: float, seconds: Sequence[float]) -> float:
        """Adds a row to the table, and returns its GB/s at the last size."""
        rates = [messages * size / s / 1e9 for size, s in zip(sizes, seconds, strict=True)]
        table.add_row(name, str(count), f"{1e6 * seconds[0]:.0f}", *map(_rate, rates[1:]))
        return rates[-1]

    def permutation(name: str, source: tuple[int, ...], by: Check = checks) -> float:
        console.print(f"measuring {name}", style="dim")
        f = functools.partial(exchange, source=source, axis_name="node")
        seconds = by.collective(name, f, lambda x: x[np.asarray(source)])
        return row(name, _moved(source), spmd.messages_per_host(of_nodes, source), seconds)

    found = sources(program)
    grouped = compiler.IF_IN_GROUPS.get(flat.platform) if flat.nodes_per_device == 1 else None
    in_groups = Check(dataclasses.replace(flat, compiler_options=grouped), sizes, repeats)
    for name, source in found.items():
        permutation(name, source)
        if grouped is not None and compiler.in_groups([[source]]):
            permutation(f"{name}, in groups", source, in_groups)
    checks.problems += in_groups.problems
    table.add_section()
    speed = {
        (a, b): permutation(f"process {a} → {b}", source)
        for (a, b), source in links(list(found.values()), process_of).items()
    }
    table.add_section()
    console.print("measuring all-reduce", style="dim")
    seconds = checks.collective("all-reduce", spmd.mean, lambda x: x.mean(axis=0, keepdims=True))
    rings = spmd.messages_per_host(by_node, range(-1, len(by_node) - 1))
    row("all-reduce", config.nodes, rings * (2 - 2 / len(by_node)), seconds)
    console.print(table)
    return [*checks.problems, *slow_links(speed, slow)]


def _rate(rate: float) -> str:
    return f"{rate:.2f}" if rate >= 1 else f"{rate:.4f}"


def _size(size: int) -> str:
    return f"{size / 2**20:g} MiB" if size >= 2**20 else f"{size / 2**10:g} KiB"


def main(_: Sequence[str]) -> None:
    """Runs `jaxdec check`, and exits with 0 if the hosts are healthy and with 1 if not."""
    given = flags.FLAGS
    with command.connected("spmd"):
        if not given.sizes or not all(size.isdecimal() and int(size) for size in given.sizes):
            raise ConfigError(
                f"--sizes={','.join(given.sizes)} must list message sizes in KiB, such as 64,1024"
            )
        sizes = [1024 * int(size) for size in given.sizes]
        folder = command.workdir() if command.WORKDIR.value else None
        code = check(
            command.CONFIG.value,
            sizes,
            given.repeats,
            given.steps,
            given.slow,
            given.compare,
            folder,
        )
    sys.exit(code)


def start() -> None:
    """Parses the command line and runs the check."""
    # Defined here, because a program that imports this module may have flags of these names.
    flags.DEFINE_list("sizes", ["64", "1024", "16384", "65536"], "Message sizes in KiB.")
    flags.DEFINE_integer("repeats", 10, "Timings per size; the median counts.", lower_bound=1)
    flags.DEFINE_integer("steps", 20, "Training steps to time.", lower_bound=1)
    flags.DEFINE_float("slow", 0.5, "Fraction of the median speed below which a link is slow.")
    flags.DEFINE_bool("compare", False, "Also times other methods, and names the best.")
    command.start(main, str(__doc__), (command.CONFIG,))
