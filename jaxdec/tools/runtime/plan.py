"""Rank topologies by the time of a step: jaxdec plan --profile=FILE --config=configs/NAME.py.

--nodes=8,16,32 asks for several clusters; --set bandwidth=25Gbit/s compute_std=0.2 for another
machine than the profile's; --audit=FILE, the JSON of jaxdec audit, says beside how much of the
gradient gossip runs, in place of all; --json=FILE has all that was found, --png=FILE the speed-up
by bandwidth and variance. Profiles come from jaxdec calibrate, or are written by hand (see
jaxdec/tools/runtime/profile.py). A node's own batch is the profile's, however many there are.
"""

import json
import pathlib
import re
import sys
from collections.abc import Sequence

from absl import flags

from jaxdec.errors import ConfigError
from jaxdec.tools import command
from jaxdec.tools.runtime import report
from jaxdec.tools.runtime.options import load_of, options
from jaxdec.tools.runtime.profile import ENGINES, load
from jaxdec.topology import text_files
from jaxdec.training.configuration import factories
from jaxdec.training.reporting.console import screen

PROFILE = flags.DEFINE_string("profile", None, "The machine and the model, a JSON file.")
NODES = flags.DEFINE_list("nodes", None, "Numbers of nodes; the config's by default.")
SET = flags.DEFINE_multi_string("set", [], "Fields of the profile to change, NAME=VALUE.")
AUDIT = flags.DEFINE_string("audit", None, "An audit's JSON, of the config on such a machine.")
JSON = flags.DEFINE_string("json", None, "File for all that was found.")
PNG = flags.DEFINE_string("png", None, "File (.png) for the speed-up by bandwidth and variance.")


def separated(argv: Sequence[str]) -> list[str]:
    """Repeat --set for each NAME=VALUE that follows it.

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
    """Parse the numbers of --nodes.

    Raises:
      ConfigError: one is none, or below two.
    """
    if not all(each.isdigit() and int(each) > 1 for each in given):
        raise ConfigError(f"--nodes={','.join(given)} must be numbers from 2 on, such as 8,16,32")
    return [int(each) for each in given]


def hidden(path: pathlib.Path) -> float:
    """Read from an audit the share of a step that overlaps with gossip, the least of all rounds.

    Raises:
      ConfigError: the file is no audit's.
    """
    try:
        phases = json.loads(text_files.read(path))["phases"]
        return float(min(phase["flops_in_flight_share"] for phase in phases))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"--audit={path} cannot be read ({error!r}); jaxdec audit --json=FILE writes such files"
        ) from error


def main(_: Sequence[str]) -> None:
    """Plan. Exits with 2 where the profile, the config or a number of nodes cannot be."""
    with command.failures():
        json_file, picture = command.output(JSON), command.output(PNG, ".png")
        changes = dict(each.partition("=")[::2] for each in SET.value)
        if AUDIT.value is not None:
            changes = {"hidden": str(hidden(pathlib.Path(AUDIT.value)))} | changes
        profile = load(pathlib.Path(str(PROFILE.value)), changes)
        if AUDIT.value is not None and profile.engine != "spmd":
            raise ConfigError(
                f"--audit={AUDIT.value} is of engine='spmd', and the profile of "
                f"{profile.engine!r}; leave it out, or write --set engine=spmd"
            )
        config = command.CONFIG.value
        nodes = numbers(NODES.value or [str(config.nodes)])
        sent = load_of(config, profile)
        console = screen()
        console.print(f"{profile.machine}: {profile.model.name}, engine {profile.engine}")
        plans = {}
        for n in nodes:
            plans[n] = options(profile, config, sent, n)
            console.print(report.table(n, profile.devices, plans[n]), "")
        for n, found in plans.items():
            console.print(report.reasons(profile, n, found), soft_wrap=True)
        for warning in report.warnings(profile, nodes):
            console.print(f"note: {warning}", soft_wrap=True)
        if json_file is not None:
            json_file.write_text(json.dumps(report.to_json(profile, plans), indent=1))
        if picture is not None:
            config = config.copy_and_resolve_references()
            config.nodes = nodes[-1]
            overlap = ENGINES[profile.engine][1 if sent.waits else 0]
            drawn = report.picture(profile, factories.make_topology(config), overlap)
            drawn.savefig(picture, dpi=150)


def start() -> None:
    """Plan by the flags of the command line."""
    sys.argv = separated(sys.argv)
    command.start(main, str(__doc__), (command.CONFIG, PROFILE))


if __name__ == "__main__":
    start()
