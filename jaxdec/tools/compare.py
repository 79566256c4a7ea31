"""Print a table of existing runs, and plot their curves in one figure.

Runs that differ only in their seed are averaged, and shown as mean ± standard error.
"""

import argparse
import sys

from jaxdec import storage
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.studies import workdirs
from jaxdec.studies.comparison import X_AXES, Comparison


def main(argv: list[str] | None = None) -> int:
    """Runs `jaxdec compare`. On failure, prints one line to stderr and returns exit code 2."""
    parser = argparse.ArgumentParser(prog="jaxdec compare", description=__doc__)
    parser.add_argument("dirs", nargs="+", metavar="DIR", help="a workdir, or a folder of workdirs")
    parser.add_argument("--png", default="comparison.png", help="the figure (default: %(default)s)")
    parser.add_argument("--x", choices=X_AXES, default="steps", help="the horizontal axis")
    parser.add_argument("--y", help="the metric to plot (default: the test loss)")
    parser.add_argument("--link", help="for --x=seconds: the network rate, such as 1Gbit/s")
    parser.add_argument(
        "--compute_seconds", type=float, help="for --x=seconds: a step's time without communication"
    )
    given = parser.parse_args(argv)
    try:
        study = Comparison(workdirs.read([storage.path(each, "DIR") for each in given.dirs]))
        print(study)
        figure = study.plot(
            given.x, given.y, link=given.link, compute_seconds=given.compute_seconds
        )
        figure.savefig(storage.local_path(given.png, "--png"), format="png", dpi=130)
    except (ConfigError, CheckpointError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    print(f"the figure is in {given.png}")
    return 0
