"""List the runs on a hub, or delete one.

  jaxdec runs hub/invitation
  jaxdec runs hub/invitation --delete=first

Without an argument, the invitation comes from JAXDEC_HUB. Deleting a run removes its checkpoints
and its final model from the hub, and frees its name. The peers' workdirs stay.
"""

import argparse
from collections.abc import Sequence

from rich import box, filesize
from rich.console import Console
from rich.table import Table

from jaxdec.contrib.peers.commands import status
from jaxdec.contrib.peers.protocol import overview, tasks
from jaxdec.contrib.peers.protocol.session import Dialer


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    parser = status.parser_for("jaxdec runs", __doc__)
    parser.add_argument("--delete", metavar="NAME", help="delete a run that has no live peers")
    return status.with_hub(parser.parse_args(argv), _run)


def _run(arguments: argparse.Namespace, dialer: Dialer, console: Console) -> None:
    if (name := arguments.delete) is not None:
        size = tasks.run(overview.delete(dialer, name))
        console.print(f"deleted the run {name}, which took {filesize.decimal(size)}")
        return
    runs, space = tasks.run(overview.read(dialer))
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for column in ("run", "state", "step", "peers", "size"):
        table.add_column(column, justify="left" if column in ("run", "state") else "right")
    for run in runs:
        state = "running" if run.leases else "paused" if run.record else "not started"
        table.add_row(
            run.name,
            "finished" if run.record and run.record.result else state,
            f"{run.record.step:,} of {run.record.steps:,}" if run.record else "",
            str(len(run.leases)),
            filesize.decimal(run.size),
        )
    console.print(table if runs else "the hub has no run yet")
    console.print(str(space), soft_wrap=True)
