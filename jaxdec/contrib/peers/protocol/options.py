"""The settings of one peer. They differ between machines, so they come from the environment."""

import dataclasses
import hashlib
import os
import platform
from collections.abc import Mapping

from jaxdec.contrib.peers.protocol import invitation, records
from jaxdec.errors import ConfigError

HUB = "JAXDEC_HUB"
RUN = "JAXDEC_RUN"
NAME = "JAXDEC_NAME"
NODE = "JAXDEC_NODE"
LISTEN = "JAXDEC_LISTEN"
ADDRESS = "JAXDEC_ADDRESS"
MIN_PEERS = "JAXDEC_MIN_PEERS"
CHECK = "JAXDEC_CHECK_UPDATES"


@dataclasses.dataclass(frozen=True)
class Options:
    """The settings of one peer.

    Attributes:
      hub: The invitation or its file. None starts a hub on loopback.
      run: The name of the run on the hub.
      name: What other peers and `jaxdec status` call this peer.
      node: The peer's index, for `each_node`. None takes a free one.
      place: A hash of the host and the workdir, by which a peer gets its former index back.
      former_node: The index that the workdir has recorded. It takes precedence over `place`.
      run_id: The identifier of the run that the workdir belongs to.
      listen: HOST:PORT on which to accept direct connections, or None.
      address: The HOST or HOST:PORT under which other peers reach `listen`.
      min_peers: A new run starts when this many peers are ready.
      is_checked: Whether this peer's updates and statistics are left out if they are too large.
    """

    hub: str | None = dataclasses.field(default=None, repr=False)
    run: str = "default"
    name: str = "peer"
    node: int | None = None
    place: str | None = None
    former_node: int | None = None
    run_id: str | None = None
    listen: str | None = None
    address: str | None = None
    min_peers: int = 1
    is_checked: bool = True


def from_environment(workdir: object, environment: Mapping[str, str] = os.environ) -> Options:
    """Reads the options of a peer. `workdir` is its absolute workdir, or None.

    Raises:
      ConfigError: A variable has an invalid value.
    """
    given = {name: value for name, value in environment.items() if value}

    def number(variable: str) -> int | None:
        text = given.get(variable)
        if text is not None and not (text.isdecimal() and int(text) < records.MAX_NODES):
            raise ConfigError(f"{variable}={text!r} must be from 0 to {records.MAX_NODES - 1}")
        return None if text is None else int(text)

    if LISTEN in given:
        bound = invitation.split_address(LISTEN, given[LISTEN])
        invitation.public_address(ADDRESS, given.get(ADDRESS), *bound)
    elif ADDRESS in given:
        raise ConfigError(
            f"{ADDRESS} is set, but nothing listens there; set {LISTEN}=HOST:PORT too"
        )
    if (check := given.get(CHECK, "1")) not in ("0", "1"):
        raise ConfigError(f"{CHECK}={check!r} must be 0 or 1")
    place = hashlib.sha256(os.fsencode(f"{platform.node()} {workdir}")).hexdigest()[:16]
    return Options(
        hub=given.get(HUB),
        run=invitation.check_name(RUN, given.get(RUN, Options.run)),
        name=records.plain(given.get(NAME, platform.node()))[:64],
        node=number(NODE),
        place=None if workdir is None else place,
        listen=given.get(LISTEN),
        address=given.get(ADDRESS),
        min_peers=number(MIN_PEERS) or 1,
        is_checked=check == "1",
    )
