"""Predicts which method reaches a loss first: jaxdec plan --profile=FILE --config=NAME.

The profile is a JSON file of compute times and link speeds. Create it with `jaxdec calibrate`, or
write it as jaxdec/tools/runtime/profile.py describes.

`--nodes=8,16,32` plans for several cluster sizes, with the same batch size per node.
`--set bandwidth=25Gbit/s compute_std=0.2` overrides fields of the profile.
`--set device=RTX4090` also replaces its compute time, and the link within a host.
`--audit=FILE` names a file from `jaxdec audit --json`, which says how much of the computation
overlaps with gossip and with all-reduce. The default is full overlap for gossip.

If config.local_steps is set, nodes take several steps between synchronizations. The command then
also compares different numbers of such steps, and different dtypes for the data sent. It
says whether DiLoCo, gossip or sparse updates suit the link and the number of nodes. For peers, it
predicts the choice of local_steps="auto". `--set bandwidth=20Mbit/s downlink=100Mbit/s` gives them
a home link.
"""

import dataclasses
import json
import math
import pathlib
import re
import sys
from collections.abc import Sequence

from absl import flags
from ml_collections import ConfigDict

from jaxdec.errors import ConfigError, warn
from jaxdec.tools import command
from jaxdec.tools.runtime import advice, audited, report, spmd
from jaxdec.tools.runtime.options import load_of, options
from jaxdec.tools.runtime.profile import ENGINES, Profile, load
from jaxdec.topology import complete, text_files
from jaxdec.training.build import build
from jaxdec.training.configuration import factories, spanning, variants
from jaxdec.training.configuration.settings import resolve_mesh
from jaxdec.training.console import screen
from jaxdec.training.reporting.throughput import model_flops
from jaxdec.xla import flops

PROFILE = flags.DEFINE_string("profile", None, "The JSON profile of the cluster and the model.")
NODES = flags.DEFINE_list("nodes", None, "Numbers of nodes to plan for; defaults to config.nodes.")
SET = flags.DEFINE_multi_string("set", [], "Fields of the profile to change, NAME=VALUE.")
AUDIT = flags.DEFINE_string("audit", None, "The output of jaxdec audit --json for this config.")
# `jaxdec audit` defines this flag too, and a program may import both.
JSON = flags.DEFINE_string(
    "json", None, "Writes the full results to this JSON file.", allow_override=True
)
PNG = flags.DEFINE_string(
    "png", None, "Plots speed-up against bandwidth and compute variance to this .png file."
)


def separated(argv: Sequence[str]) -> list[str]:
    """Expands `--set A=1 B=2` to `--set=A=1 --set=B=2`.

    >>> separated(["plan", "--set", "bandwidth=1Gbit/s", "compute_std=0.2", "--nodes=8"])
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


def hidden(path: pathlib.Path) -> float:
    """Returns the share of the computation that gossip overlaps, by an audit's JSON file.

    Raises:
      ConfigError: the file was not written by `jaxdec audit`.
    """
    try:
        return audited.hidden(json.loads(text_files.read(path)))
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"--audit={path} cannot be read ({error!r}); jaxdec audit --json=FILE writes such files"
        ) from error


def for_config(profile: Profile, config: ConfigDict, audit: audited.Results | None) -> Profile:
    """Returns the profile with the compute time of the config's batch."""
    mean, source = profile.compute.mean, profile.compute.source
    if mean and not profile.batch:
        source += ", which records no batch size"
    elif audit and not mean:
        mean, source = audited.compute_seconds(audit), "from the audit"
    else:
        run = build(variants.only_computing(config, 1), abstract=True)
        if not mean:
            counts = model_flops(run, run.abstract_batch(run.batch_shapes - 1))
            peak = flops.peak_seconds(counts, str(profile.device))
            mean = peak / run.settings.mesh.devices_per_node / flops.TYPICAL_MFU
            source = flops.ASSUMPTION
        elif profile.batch and (ratio := spmd.batch_entries(run) / profile.batch) != 1:
            mean, source = ratio * mean, f"{source}, scaled to {ratio:.3g} times its batch size"
    if not mean:
        raise ConfigError(
            f"the peak of device={profile.device!r} or the model's FLOPs are unknown; name a "
            "device such as 'A100', or pass --set compute.mean=SECONDS"
        )
    compute = dataclasses.replace(profile.compute, mean=mean, source=source)
    return dataclasses.replace(profile, compute=compute)


def main(_: Sequence[str]) -> None:
    """Prints the ranked step times. Exits with 2 if --profile, --config or --nodes is invalid."""
    with command.failures():
        json_file, picture = command.output(JSON), command.output(PNG, ".png")
        changes = dict(each.partition("=")[::2] for each in SET.value)
        if changes.keys() & {"compute.mean", "compute_mean"}:  # It is meant for this config.
            changes = {"batch": "null", "compute.source": "from --set"} | changes
        audit = None
        if AUDIT.value is not None:
            changes = {"hidden": str(hidden(pathlib.Path(AUDIT.value)))} | changes
            audit = json.loads(text_files.read(pathlib.Path(AUDIT.value)))
        config = command.CONFIG.value
        per_node = resolve_mesh(config).devices_per_node
        profile = load(pathlib.Path(str(PROFILE.value)), changes, per_node)
        if AUDIT.value is not None and "step" not in ENGINES[profile.engine]:
            raise ConfigError(
                f"--audit={AUDIT.value} applies to engine='spmd', but the profile has "
                f"{profile.engine!r}; remove --audit, or add --set engine=spmd"
            )
        nodes = numbers(NODES.value or [str(config.nodes)])
        sent = load_of(config, profile)
        if audit is not None:
            sent = audited.scheduled(sent, audit)
        profile = for_config(profile, config, audit)
        console = screen()
        console.print(f"{profile.machine}: {profile.model.name}, engine {profile.engine}")
        hosts = math.ceil(config.nodes * sent.devices_per_node / profile.devices)
        if spans := spanning.problem(config, [profile.devices] * hosts):
            warn(spans)
        network = sent.network(profile)
        plans = {}
        for n in nodes:
            plans[n] = options(profile, config, sent, n)
            console.print(report.table(n, network.devices, plans[n]), "")
        for n, found in plans.items():
            console.print(report.reasons(profile, n, found), soft_wrap=True)
            if sent.sync is not None:
                console.print(advice.method(profile, sent, n), soft_wrap=True)
        if min(nodes) > network.devices > 1:
            layout = "one node per host, which splits its batch over config.mesh.data devices"
            console.print(f"note: fewer nodes need fewer tokens; try {layout}", soft_wrap=True)
        if note := report.hierarchy_note(config, sent, network.devices):
            console.print(f"note: {note}", soft_wrap=True)
        warnings = report.warnings(profile, nodes) + ([report.SPANS_HOSTS] if spans else [])
        for warning in warnings:
            console.print(f"note: {warning}", soft_wrap=True)
        if json_file is not None:
            results = report.to_json(profile, plans) | {"warnings": warnings}
            json_file.write_text(json.dumps(results, indent=1))
        if picture is not None:
            config = variants.with_gossip(variants.resized(config, nodes[-1]))
            overlap = sent.overlap(profile.engine)
            graph = sent.placed(factories.make_topology(config), network, config.wire_dtype)
            if sent.name == "allreduce":
                graph = complete(config.nodes)
            drawn = report.picture(profile, graph, overlap, sent)
            drawn.savefig(picture, dpi=150)


def start() -> None:
    """Parses the command line and runs `jaxdec plan`."""
    sys.argv = separated(sys.argv)
    command.start(main, str(__doc__), (command.CONFIG, PROFILE))


if __name__ == "__main__":
    start()
