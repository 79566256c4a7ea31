"""Print a table of existing runs, and plot their curves in one figure.

Each method is a row at its best settings, as mean ± standard error over seeds. Each condition is a
column, and a panel of the figure. A single run of a sweep also gets its own plots.
"""

import argparse
import sys

from jaxdec import storage
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.studies import workdirs
from jaxdec.studies.comparison import FIGURES, X_AXES, Comparison, check_suffix
from jaxdec.workdir.workdir import read_summary


def main(argv: list[str] | None = None) -> int:
    """Runs `jaxdec compare`. On failure, prints one line to stderr and returns exit code 2."""
    parser = argparse.ArgumentParser(prog="jaxdec compare", description=__doc__)
    parser.add_argument("dirs", nargs="+", metavar="DIR", help="a workdir, or a folder of workdirs")
    parser.add_argument(
        "--out",
        action="append",
        default=[],
        help="a table (.tex, .md, .csv) or figure (.pdf, .svg, .png) to write; it may be repeated "
        "(default: comparison.png)",
    )
    parser.add_argument("--png", help="like --out, for a PNG file")
    parser.add_argument(
        "--x",
        default="steps",
        help=f"the horizontal axis: {', '.join(X_AXES)}, a tuned field such as learning_rate, or a "
        "condition such as data.alpha",
    )
    parser.add_argument(
        "--y", action="append", help="the metric to compare, or several (default: the test loss)"
    )
    parser.add_argument("--reach", help="add the cost of reaching this value, in the unit of --x")
    parser.add_argument(
        "--yscale", choices=["linear", "log"], help="the scale of the figure's y axis"
    )
    parser.add_argument(
        "--ylim", type=_limits, metavar="LOW,HIGH", help="its limits; one may be left out"
    )
    parser.add_argument(
        "--link",
        action="append",
        help="for --x=seconds: the network rate, or several, as in 100Mbit/s,1Gbit/s",
    )
    parser.add_argument(
        "--compute_seconds", type=float, help="for --x=seconds: a step's time without communication"
    )
    given = parser.parse_args(argv)
    time = {"link": given.link, "compute_seconds": given.compute_seconds}
    paths = [*given.out, *filter(None, [given.png])] or ["comparison.png"]
    try:
        if given.png and check_suffix("--png", given.png) != ".png":
            raise ConfigError(f"--png={given.png} is no PNG file; use --out={given.png}")
        kinds = ["figure" if check_suffix("--out", x) in FIGURES else "table" for x in paths]
        folders = [storage.path(each, "DIR") for each in given.dirs]
        study = Comparison(workdirs.read(folders))
        print(study.cells(given.x, given.y, given.reach, has_all_metrics=True, **time).as_text())
        for path, kind in zip(paths, kinds, strict=True):
            study.save(
                path,
                given.x,
                given.y,
                reach=given.reach,
                yscale=given.yscale,
                ylim=given.ylim,
                **time,
            )
            print(f"the {kind} is in {path}")
        if len(folders) == 1:
            _draw_run(folders[0])
    except (ConfigError, CheckpointError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    return 0


def _limits(text: str) -> tuple[float | None, ...]:
    try:
        return tuple(float(each) if each.strip() else None for each in text.split(","))
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text} must be two numbers, as in 0.1,2") from error


def _draw_run(folder: storage.Path) -> None:
    """Draws the plots of a finished run that has none, as those of a sweep do."""
    if read_summary(folder) is not None and not any(folder.glob("plots/*")):
        from jaxdec.loop.reporting import plots

        plots.save_run(folder / "plots", None, read_records(folder))
        print(f"the run's plots are in {folder / 'plots'}")
