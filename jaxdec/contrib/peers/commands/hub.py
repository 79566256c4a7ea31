"""Run a hub, where the peers of engine="peers" meet, or invite and revoke its members.

  jaxdec hub --store=hub
  jaxdec hub --store=hub --listen=0.0.0.0:4222 --address=hub.example.org
  jaxdec hub --store=hub --invite=ada
  jaxdec hub --store=hub --revoke=ada

The hub writes the file STORE/invitation. Whoever has it can join runs, and read and change their
models. To restart a hub, repeat its command. --invite and --revoke also work while it runs.
jaxdec runs lists and deletes its runs.
"""

import argparse
import re
import signal
import sys
from collections.abc import Sequence

from rich import filesize

from jaxdec import errors
from jaxdec.contrib.peers import protocol
from jaxdec.distributed import signals


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    arguments = _parser().parse_args(argv)
    try:
        protocol.check_installed()
        _run(arguments)
    except KeyboardInterrupt:
        pass
    except (errors.ConfigError, errors.HostsError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return errors.exit_code(error)
    return 0


def _run(arguments: argparse.Namespace) -> None:
    from jaxdec.contrib.peers.protocol.hub import Addresses, Hub

    hub = Hub(arguments.store)
    if arguments.invite is not None:
        print(f"the invitation of {arguments.invite} is in {hub.invite(arguments.invite)}")
        return
    if arguments.revoke is not None:
        hub.revoke(arguments.revoke)
        print(f"the invitation of {arguments.revoke} is revoked")
        return
    addresses = Addresses(arguments.listen, arguments.address, arguments.websocket)
    with (
        signals.with_handler(signal.SIGTERM, signal.default_int_handler),
        hub.running(addresses, arguments.budget) as server,
    ):
        print(f"the hub runs at {' and '.join(hub.urls())}", flush=True)
        if (path := hub.invitation_file()).exists():
            print(f"to join, set JAXDEC_HUB to the file {path}, or to its one line", flush=True)
        print(f"its runs may store {filesize.decimal(hub.budget())}", flush=True)
        server.wait()
        raise hub.files.failure()


def _size(text: str) -> int:
    if not (found := re.fullmatch(r"([1-9]\d*(?:\.\d+)?) ?([MGT])B?", text.upper())):
        raise argparse.ArgumentTypeError(f"{text!r} is not a size; write it as 500MB or 20GB")
    return int(float(found[1]) * 1000 ** ("MGT".index(found[2]) + 2))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="jaxdec hub",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--store", required=True, metavar="FOLDER", help="holds the hub's members and runs")
    add("--listen", default="127.0.0.1:4222", metavar="HOST:PORT", help="default: %(default)s")
    add("--address", metavar="HOST[:PORT]", help="where peers reach the hub; default: --listen")
    add("--websocket", metavar="HOST:PORT", help="also listen for secure websockets")
    add(
        "--budget",
        type=_size,
        metavar="SIZE",
        help="what its runs may store, such as 20GB; default: 3/4 of the disk's free space",
    )
    add = parser.add_mutually_exclusive_group().add_argument
    add("--invite", metavar="NAME", help="write an invitation for a new member, and exit")
    add("--revoke", metavar="NAME", help="expel a member, and exit; the first is called default")
    return parser
