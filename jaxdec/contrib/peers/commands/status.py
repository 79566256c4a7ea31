"""Show the runs on a hub and their peers.

  jaxdec status hub/invitation

Without an argument, the invitation comes from JAXDEC_HUB. Speeds, waiting times and traffic count
from the moment at which a peer has joined. A peer is "behind" if it has missed rounds, and "stuck"
if its training loop has been silent for a minute and for ten of its usual steps. Its share is its
part of the weights with which the work of all peers has counted, over the whole run.
"""

import argparse
import datetime
import os
import statistics
import sys
from collections.abc import Callable, Sequence

from rich import box, filesize
from rich.console import Console
from rich.table import Table

from jaxdec import errors
from jaxdec.contrib.peers import protocol
from jaxdec.contrib.peers.protocol import disk, invitation, options, overview, tasks
from jaxdec.contrib.peers.protocol.records import MessageError, PeerLease, RunState
from jaxdec.contrib.peers.protocol.session import Dialer

COLUMNS = "node peer state loss ex/s share waits sent received route".split()  # noqa: SIM905


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    return with_hub(parser_for("jaxdec status", __doc__).parse_args(argv), _show)


def parser_for(command: str, description: str) -> argparse.ArgumentParser:
    """Returns the parser of a command that takes an invitation."""
    parser = argparse.ArgumentParser(
        prog=command, description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("invitation", nargs="?", help="the file that jaxdec hub writes")
    return parser


def with_hub(
    arguments: argparse.Namespace, command: Callable[[argparse.Namespace, Dialer, Console], None]
) -> int:
    """Runs a command with the hub of its invitation, and returns its exit code."""
    try:
        if not (given := arguments.invitation or os.environ.get(options.HUB)):
            raise errors.ConfigError(
                f"the invitation is missing; pass the file hub/invitation, or set {options.HUB}"
            )
        protocol.check_installed()
        from jaxdec.contrib.peers.protocol.nats_session import NatsDialer

        dialer = NatsDialer(invitation.read(given, "invitation"))
        command(arguments, dialer, Console(markup=False, emoji=False, highlight=False))
    except (errors.ConfigError, errors.HostsError, MessageError) as error:
        print(f"error: {error}", file=sys.stderr)
        return errors.exit_code(error)
    return 0


def _show(_: argparse.Namespace, dialer: Dialer, console: Console) -> None:
    runs, space = tasks.run(overview.read(dialer))
    for run in (runs := [run for run in runs if run.record or run.leases]):
        console.print(headline(run), soft_wrap=True)
        if run.leases:
            console.print(_table(run))
        if absent := _absent(run):
            console.print(f"shares of the peers that have left: {absent}", soft_wrap=True)
    if not runs:
        console.print("the hub has no run yet")
    console.print(disk.OVER_BUDGET if space.free == 0 else str(space), soft_wrap=True)


def headline(run: overview.HubRun) -> str:
    """Describes a run's progress in one line."""
    if (record := run.record) is None:
        return f"run {run.name}: starting"
    parts = [f"step {record.step:,} of {record.steps:,}", f"round {record.round:,}"]
    if losses := [x["loss"] for x in (record.entry.metrics if record.entry else ()) if "loss" in x]:
        parts.append(f"loss {statistics.fmean(losses):.4g}")
    if record.result is not None:
        return f"run {run.name}: {', '.join(parts)}, finished"
    parts.append(f"{len(run.leases)} peer{'s' * (len(run.leases) != 1)}")
    if speed := sum(x.examples_per_second for x in run.leases if record.is_followed_by(x)):
        parts.append(f"{_speed(speed)} examples/s")
        if run.batch_size is not None:
            seconds = min(max(record.steps - record.step, 0) * run.batch_size / speed, 1e9)
            parts.append(f"{datetime.timedelta(seconds=round(seconds))} left")
    saved = record.checkpoints
    parts.append(f"checkpoint of step {saved[-1].step:,}" if saved else "no checkpoint yet")
    return f"run {run.name}: {', '.join(parts)}"


def state_of(record: RunState | None, lease: PeerLease) -> str:
    """Returns a peer's phase. One whose loop has stopped cannot know that it has fallen behind."""
    if not lease.is_current:
        return lease.phase
    if record is None or not record.is_followed_by(lease):
        return "behind"
    return "left out" if lease.peer in record.outliers else lease.phase


def _speed(per_second: float) -> str:
    return f"{per_second:,.{int(per_second < 100)}f}"


def _absent(run: overview.HubRun) -> str:
    """Lists the shares of the machines that have no lease."""
    present = {(x.node, x.name) for x in run.leases}
    gone = {key: work for key, work in run.work.items() if key not in present}
    return ", ".join(f"{name[:64]} {work.weight:.0%}" for (_, name), work in gone.items())


def _table(run: overview.HubRun) -> Table:
    table = Table(box=box.SIMPLE_HEAD, padding=0)  # With more, it would not fit in 80 columns.
    for name in COLUMNS:
        is_text = name in ("peer", "state", "route")
        table.add_column(name, justify="left" if is_text else "right", overflow="fold")
    for x in sorted(run.leases, key=lambda lease: lease.node):
        table.add_row(
            str(x.node) * x.has_node,
            f"{x.name[:64]} ({x.peer.partition('.')[0]})",
            state_of(run.record, x),
            f"{x.metrics['loss']:.4g}" if "loss" in x.metrics else "",
            _speed(x.examples_per_second),
            f"{run.work[x.node, x.name].weight:.0%}",
            f"{x.waiting:.0%}",
            filesize.decimal(x.sent),
            filesize.decimal(x.received),
            x.route or "",
        )
    return table
