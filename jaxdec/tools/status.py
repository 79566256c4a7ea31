"""Show the runs on a hub and their peers.

  jaxdec status hub/invitation

Without an argument, the invitation comes from JAXDEC_HUB. Speeds, waiting times and traffic count
from the moment at which a peer has joined.
"""

import argparse
import asyncio
import os
import statistics
import sys
from collections.abc import Sequence

from rich import box, filesize
from rich.console import Console
from rich.table import Table

from jaxdec import errors, peers
from jaxdec.peers import invitation, options
from jaxdec.peers.records import Lease, MessageError, Record

SECONDS = 60.0


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    parser = argparse.ArgumentParser(
        prog="jaxdec status",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("invitation", nargs="?", help="the file that jaxdec hub writes")
    given = parser.parse_args(argv).invitation or os.environ.get(options.HUB)
    try:
        if not given:
            raise errors.ConfigError("the invitation is missing; run jaxdec status hub/invitation")
        peers.check_installed()
        runs = _read(invitation.read(given, "invitation"))
    except (errors.ConfigError, errors.HostsError, MessageError) as error:
        print(f"error: {error}", file=sys.stderr)
        return errors.exit_code(error)
    console = Console(markup=False, emoji=False, highlight=False)
    for name, record, leases in runs:
        console.print(_headline(name, record, leases), soft_wrap=True)
        if leases:
            console.print(_table(leases))
    if not runs:
        console.print("the hub has no run yet")
    return 0


def _read(found: invitation.Invitation) -> list[tuple[str, Record, list[Lease]]]:
    from jaxdec.peers import board, connection

    async def read(hub: board.Board) -> list[tuple[str, Record, list[Lease]]]:
        await hub.connection.open()
        try:
            async with asyncio.timeout(SECONDS):
                return [(run, x, await hub.leases(run)) for run, x in (await hub.runs()).items()]
        except TimeoutError:
            raise errors.PeerTimeoutError("the hub has stopped answering; try again") from None
        finally:
            await hub.connection.close()

    return connection.run(read(board.Board(found)))


def _headline(name: str, record: Record, leases: Sequence[Lease]) -> str:
    parts = [f"step {record.step:,} of {record.steps:,}", f"round {record.round:,}"]
    if losses := [x["loss"] for x in (record.entry.metrics if record.entry else ()) if "loss" in x]:
        parts.append(f"loss {statistics.fmean(losses):.4g}")
    if record.result is not None:
        parts.append("finished")
    else:
        parts.append(f"{len(leases)} peer{'s' * (len(leases) != 1)}")
        saved = record.checkpoints
        parts.append(f"checkpoint of step {saved[-1].step:,}" if saved else "no checkpoint yet")
    return f"run {name}: {', '.join(parts)}"


def _table(leases: Sequence[Lease]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    for name in ("node", "peer", "state", "loss", "ex/s", "waits", "sent", "received", "route"):
        is_text = name in ("peer", "state", "route")
        table.add_column(name, justify="left" if is_text else "right", overflow="fold")
    for x in sorted(leases, key=lambda lease: lease.node):
        table.add_row(
            str(x.node),
            f"{x.name[:64]} ({x.peer.partition('.')[0]})",
            x.phase,
            f"{x.metrics['loss']:.4g}" if "loss" in x.metrics else "",
            f"{x.examples_per_second:,.{int(x.examples_per_second < 100)}f}",
            f"{x.waiting:.0%}",
            filesize.decimal(x.sent),
            filesize.decimal(x.received),
            x.route or "",
        )
    return table
