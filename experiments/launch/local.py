"""Starts a module as several local processes, with the launcher of `jaxdec launch`.

Run: python experiments/launch/local.py --processes=2 --devices=4 -- \
         --config=configs/quickstart.py --workdir=runs/local

The arguments after -- go to `python -m jaxdec`, or to the module that --module names, followed by
--coordinator, --processes and --process.
"""

import argparse
import sys
from collections.abc import Sequence

from jaxdec.distributed.launchers import Job
from jaxdec.tools.launch import local
from jaxdec.tools.launch.local import PATIENCE as PATIENCE


class Launcher(local.Launcher):
    """A launcher that also passes the coordinator, process count and index as flags."""

    def command_for(self, command: Sequence[str], job: Job) -> Sequence[str]:
        fields = ("coordinator", "processes", "process")
        return [*command, *(f"--{field}={getattr(job, field)}" for field in fields)]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--processes", type=int, required=True)
    parser.add_argument("--devices", type=int, default=1, help="CPU devices of each process")
    parser.add_argument("--module", default="jaxdec", help="the module to run with python -m")
    parser.add_argument("--grace", type=float, default=30.0, help="seconds from SIGTERM to SIGKILL")
    parser.add_argument("arguments", nargs="*", help="the module's arguments, after --")
    given = parser.parse_args()
    if given.processes < 1 or given.devices < 1:
        parser.error("--processes and --devices must be at least 1")
    command = [sys.executable, "-m", given.module, *given.arguments]
    sys.exit(Launcher(command, given.processes, given.devices, given.grace).wait())


if __name__ == "__main__":
    main()
