"""Predicts which method reaches a loss first, without the hardware and without compiling.

  jaxdec plan --config=gpt2_small:fast --target=cuda:a100:4x4 --link=25Gbit/s

  --target=cuda:KIND:HOSTSxDEVICES  The hardware, as for jaxdec audit
  --profile=FILE                    Or a profile, which jaxdec calibrate writes
  --link=25Gbit/s                   The rate of each host's network interface
  --compute_seconds=0.18            A step's measured computation
  --nodes=8,16,32                   Cluster sizes, with the same batch per node
  --set compute_std=0.2 device=L4   Other fields of the profile
  --audit=FILE                      The overlap from jaxdec audit --json=FILE
  --json=FILE                       Writes the full results
  --png=FILE.png                    Plots the speed-up against the link rate

KIND is t4, p100, v100, v100-16gb, a40, l4, a100, h100, h200, gh200, b200, rtx2080ti, rtx3090,
rtx4090, rtx5090 or a6000. Unless it was measured, a step runs at 45 % of the device's peak. Without
--audit, gossip overlaps fully. jaxdec/planning/runtime/profile.py describes a profile's fields.

If config.local_steps is set, the command compares numbers of local steps and formats of messages,
and says whether DiLoCo, gossip or sparse updates suit the link. For peers, it predicts the choice
of local_steps="auto". `--link=20Mbit/s --set downlink=100Mbit/s` gives them a home link.
"""

import contextlib
import dataclasses
import json
import math
import pathlib
import re
import sys
from collections.abc import Sequence

from absl import flags
from ml_collections import ConfigDict

from jaxdec.config import factories, recipes, spanning, variants
from jaxdec.config.settings import resolve_mesh
from jaxdec.console import screen
from jaxdec.distributed import engine_table
from jaxdec.errors import ConfigError
from jaxdec.files import json_files
from jaxdec.loop.reporting.throughput import model_flops
from jaxdec.planning.audit import fitted, spans_hosts, targets
from jaxdec.planning.runtime import advice, audited, layouts, report, spmd
from jaxdec.planning.runtime.options import traffic_of
from jaxdec.planning.runtime.profile import ENGINES, ModelProfile, Profile, load, with_overrides
from jaxdec.run.build import build, objective_of
from jaxdec.runtime_model.compute import Compute
from jaxdec.tools import command, config_file, config_flags
from jaxdec.topology import complete
from jaxdec.xla.tracing import flops

PROFILE = flags.DEFINE_string("profile", None, "The JSON profile of the cluster and the model.")
NODES = flags.DEFINE_list("nodes", None, "Numbers of nodes to plan for; defaults to config.nodes.")
SET = flags.DEFINE_multi_string("set", [], "Fields of the profile to change, NAME=VALUE.")
AUDIT = flags.DEFINE_string("audit", None, "The output of jaxdec audit --json for this config.")
# `jaxdec audit` defines the next four flags too, and a program may import both.
TARGET = flags.DEFINE_string("target", None, "The hardware to plan for.", allow_override=True)
LINK = flags.DEFINE_string("link", None, "The rate of a host's link.", allow_override=True)
COMPUTE = flags.DEFINE_float(
    "compute_seconds", None, "The measured compute time of a step.", allow_override=True
)
JSON = flags.DEFINE_string(
    "json", None, "Writes the full results to this JSON file.", allow_override=True
)
PNG = flags.DEFINE_string(
    "png", None, "Plots speed-up against bandwidth and compute variance to this .png file."
)


def expand_set_flags(argv: Sequence[str]) -> list[str]:
    """Expands `--set A=1 B=2` to `--set=A=1 --set=B=2`.

    >>> expand_set_flags(["plan", "--set", "bandwidth=1Gbit/s", "compute_std=0.2", "--nodes=8"])
    ['plan', '--set=bandwidth=1Gbit/s', '--set=compute_std=0.2', '--nodes=8']
    """
    found: list[str] = []
    follows = False
    for each in argv:
        if each == "--set":
            follows = True
        elif follows and re.match(r"[a-z][\w.]*=", each):
            found.append(f"--set={each}")
        else:
            follows = each.startswith("--set=")
            found.append(each)
    return found


def numbers(given: Sequence[str]) -> list[int]:
    """Parses the values of --nodes.

    Raises:
      ConfigError: a value is not an integer of at least 2.
    """
    if not all(each.isdigit() and int(each) > 1 for each in given):
        raise ConfigError(
            f"--nodes={','.join(given)} must be integers of at least 2, such as 8,16,32"
        )
    return [int(each) for each in given]


def overlap_share(path: pathlib.Path) -> float:
    """Returns the share of the computation that gossip overlaps, by an audit's JSON file.

    Raises:
      ConfigError: the file was not written by `jaxdec audit`.
    """
    try:
        return audited.overlap_share(json_files.document(path))
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"--audit={path} cannot be read ({error!r}); jaxdec audit --json=FILE writes such files"
        ) from error


def for_config(profile: Profile, config: ConfigDict, audit: audited.Results | None) -> Profile:
    """Returns the profile with the compute time of the config's batch."""
    seconds, source = profile.compute.mean, profile.compute.source
    if seconds and not profile.batch:
        if source == Compute().source:
            source += ", which records no batch size"
    elif audit and not seconds:
        seconds, source = audited.compute_seconds(audit), "from the audit"
    else:
        run = build(variants.only_computing(config, 1), abstract=True)
        if not seconds:
            counts = model_flops(
                run.program, run.program.abstract_batch(run.program.batch_shapes - 1)
            )
            peak = flops.peak_seconds(counts, str(profile.device))
            seconds = peak / run.settings.mesh.devices_per_node / flops.TYPICAL_MFU
            source = flops.ASSUMPTION
        elif profile.batch and (ratio := spmd.batch_entries(run.program) / profile.batch) != 1:
            seconds, source = (
                ratio * seconds,
                f"{source}, scaled to {ratio:.3g} times its batch size",
            )
    if not seconds:
        raise ConfigError(
            f"the peak of device={profile.device!r} or the model's FLOPs are unknown; name a "
            "device such as 'A100', or pass --set compute.mean=SECONDS"
        )
    compute = dataclasses.replace(profile.compute, mean=seconds, source=source)
    return dataclasses.replace(profile, compute=compute)


def _changes(config: ConfigDict) -> dict[str, str]:
    """Returns the fields of the profile that the flags and the config's engine override."""
    changes = dict(each.partition("=")[::2] for each in SET.value)
    if engine_table.row(config.engine).is_synchronous_mpi:
        changes = {"engine": "host"} | changes
    if COMPUTE.value is not None:
        changes = {"compute.mean": str(COMPUTE.value), "compute.source": "as measured"} | changes
    if changes.keys() & {"compute.mean", "compute_mean"}:  # It is meant for this config.
        changes = {"batch": "null", "compute.source": "from --set"} | changes
    if AUDIT.value is not None:
        changes = {"hidden": str(overlap_share(pathlib.Path(AUDIT.value)))} | changes
    return changes


def _refuse_spanning(problem: str | None) -> None:
    if problem:
        raise ConfigError(f"plan cannot predict the transfers within a node, and {problem}")


def _from_file(config: ConfigDict) -> tuple[ConfigDict, Profile]:
    """Returns the config, and the profile in --profile."""
    per_node, changes = resolve_mesh(config).devices_per_node, _changes(config)
    if LINK.value is not None:
        changes = {"bandwidth": f"{targets.rate('--link', LINK.value):f}B/s"} | changes
    profile = load(pathlib.Path(str(PROFILE.value)), changes, per_node)
    hosts = math.ceil(config.nodes * per_node / profile.devices)
    _refuse_spanning(spanning.problem(config, [profile.devices] * hosts))
    return config, profile


def _from_target(config: ConfigDict) -> tuple[ConfigDict, Profile]:
    """Like `_from_file`, for --target. The returned config has the nodes that fill the target."""
    target = targets.describe_target(str(TARGET.value)).measured(LINK.value, COMPUTE.value)
    _refuse_spanning(spans_hosts(config, target))
    per_node = resolve_mesh(config).devices_per_node
    nodes, rest = divmod(len(target.hosts), per_node)
    if rest or nodes < 2:
        raise ConfigError(
            f"the {len(target.hosts)} devices of --target={target.name} do not form several nodes "
            f"of {per_node} each; name more devices, or change config.mesh"
        )
    if config.elastic:
        config = fitted(config, target)
    elif nodes != config.nodes:
        given, config = config, variants.with_node_count(config, nodes)
        added = " ".join(variants.flags(given, config))
        screen().print(f"note: to fill the target, this plan adds {added}", soft_wrap=True)
    name, objective = objective_of(config)
    profile = audited.profile_of(target, nodes, ModelProfile(name, objective.pure.bytes))
    return config, with_overrides(profile, _changes(config))


def _other_variants() -> dict[str, ConfigDict]:
    """Returns the other variants in the config file's `VARIANTS`, with the same flags."""
    own, given, *_ = config_flags.split(sys.argv)
    if own is None or recipes.is_workdir(own):
        return {}
    listed = getattr(config_file.load(own, "planned")[0], "VARIANTS", ())
    found = {}
    for name in (f"{own.partition(':')[0]}:{variant}" for variant in listed):
        with contextlib.suppress(ConfigError):  # The flags need not suit every variant.
            found[name] = config_file.read(name, given)
    return {name: config for name, config in found.items() if name != own}


def main(_: Sequence[str]) -> None:
    """Prints the ranked step times. Exits with 2 if the config or a flag is invalid."""
    with command.failures():
        if (TARGET.value is None) == (PROFILE.value is None):
            raise ConfigError(
                "pass either the hardware, as in --target=cuda:a100:4x4 --link=25Gbit/s, or "
                "--profile=FILE"
            )
        json_file, picture = command.output(JSON), command.output(PNG, ".png")
        describe = _from_file if TARGET.value is None else _from_target
        config, profile = describe(command.CONFIG.value)
        audit = None
        if AUDIT.value is not None:
            audit = json_files.document(pathlib.Path(AUDIT.value))
            if "step" not in ENGINES[profile.engine]:
                raise ConfigError(
                    f"--audit={AUDIT.value} applies to engine='spmd', but the profile has "
                    f"{profile.engine!r}; remove --audit, or add --set engine=spmd"
                )
        nodes = numbers(NODES.value or [str(config.nodes)])
        sent = traffic_of(config, profile)
        if audit is not None:
            sent = audited.with_send_times(sent, audit)
        profile = for_config(profile, config, audit)
        console = screen()
        is_changed = bool(SET.value or (PROFILE.value and LINK.value))
        console.print(report.header(profile, config, is_changed), soft_wrap=True)
        network = sent.network(profile)
        plans, others = {}, _other_variants()
        for n in nodes:
            plans[n] = layouts.all_options(profile, config, sent, n, others)
            console.print(report.table(n, network.devices, plans[n]), "")
        for n, found in plans.items():
            console.print(report.reasons(profile, n, found), soft_wrap=True)
            if sent.sync is not None:
                console.print(advice.method(profile, sent, n), soft_wrap=True)
        if note := report.hierarchy_note(config, sent, network.devices):
            console.print(f"note: {note}", soft_wrap=True)
        console.print(report.WITHOUT_HOST, soft_wrap=True)
        for warning in report.warnings(profile, nodes):
            console.print(f"note: {warning}", soft_wrap=True)
        if json_file is not None:
            json_file.write_text(json.dumps(report.to_json(profile, plans), indent=1))
        if picture is not None:
            has_workers = engine_table.row(config.engine).has_workers
            mode = config.asynchronous.mode if has_workers else None
            config = variants.with_gossip(variants.with_node_count(config, nodes[-1]))
            overlap = sent.overlap(profile.engine)
            graph = sent.placed(factories.make_topology(config), network, config.wire_dtype)
            if sent.name == "allreduce":
                graph = complete(config.nodes)
            drawn = report.picture(profile, graph, overlap, sent, mode)
            drawn.savefig(picture, dpi=150)


def start() -> None:
    """Parses the command line and runs `jaxdec plan`."""
    sys.argv = expand_set_flags(sys.argv)
    command.start(main, str(__doc__), (command.CONFIG,))
