"""Ties a workdir to its run on the hub, so that it never stands for a run of another name."""

import dataclasses
import json
import os

from jaxdec import storage
from jaxdec.contrib.peers.protocol import PROTOCOL, UNRECORDED_PROTOCOL, options, records
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.errors import ConfigError, print_warning
from jaxdec.workdir import stored, workdir

FILE = "run.json"


@dataclasses.dataclass(frozen=True)
class Membership:
    """The name and the identifier of a workdir's run, and its peer's node index.

    `protocol` is the version with which the run began.
    """

    run: records.FileName
    id: str
    node: records.Node
    protocol: records.Count = UNRECORDED_PROTOCOL


def record(folder: storage.Path, peer: Peer, protocol: int) -> None:
    """Writes a peer's membership to its workdir."""
    known = Membership(peer.options.run, peer.run_id, peer.node, protocol)
    workdir.write_whole(folder / FILE, json.dumps(dataclasses.asdict(known)) + "\n")


def options_for(folder: storage.Path | None) -> options.Options:
    """Returns a peer's options. Its workdir supplies those that the environment does not.

    Raises:
      ConfigError: A variable is invalid, or the workdir has trained in a run of another name.
    """
    given = options.from_environment(folder and storage.absolute(folder))
    if folder is None or (known := _read(folder)) is None:
        return given
    if not stored.steps(folder):  # Without a checkpoint, the workdir may join any run.
        return dataclasses.replace(given, former_node=known.node)
    _check_name(folder, known)
    return dataclasses.replace(given, run=known.run, run_id=known.id, former_node=known.node)


def protocol(folder: storage.Path | None) -> int:
    """Returns the version of the protocol with which a workdir's run began, or will begin."""
    if folder is None or not stored.steps(folder):
        return PROTOCOL
    known = _read(folder)
    return UNRECORDED_PROTOCOL if known is None else known.protocol


def has_taken_part(folder: storage.Path | None, peer: Peer) -> bool:
    """Returns whether an earlier peer with this workdir was in the run that `peer` has joined."""
    known = None if folder is None else _read(folder)
    return known is not None and known.id == peer.run_id


def check_finished(folder: storage.Path) -> None:
    """Raises a `ConfigError` if a finished workdir is not of the run that the environment names."""
    if (known := _read(folder)) is not None:
        _check_name(folder, known)
    elif name := os.environ.get(options.RUN):
        print_warning(
            f"the workdir {folder} holds a finished run, and does not say whether that is "
            f"{options.RUN}={name!r}; to train a new run, use a new workdir"
        )


def _check_name(folder: storage.Path, known: Membership) -> None:
    if (name := os.environ.get(options.RUN) or known.run) != known.run:
        raise ConfigError(
            f"{options.RUN}={name!r}, but the workdir {folder} belongs to the run {known.run!r}; "
            f"use a new workdir, with restore={folder} if its model is to be trained further"
        )


def _read(folder: storage.Path) -> Membership | None:
    if (content := workdir.read_if_exists(folder / FILE)) is None:
        return None
    try:
        return records.parse(Membership, content)
    except records.MessageError as error:
        raise ConfigError(f"{folder / FILE} is damaged ({error}); delete that file") from None
