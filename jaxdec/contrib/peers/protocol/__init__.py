"""The protocol of `engine="peers"`: machines that join and leave a run, and meet at a NATS hub.

Nothing here imports JAX. `rounds` is a peer's loop, and `averaging` its interface to the three
kinds of exchange. The loop talks through `peer` to a side process, in which `member` keeps the
peer's lease, changes the run's record, and moves files. `opening`, `tallies` and `pacing` only
decide. All traffic with the hub passes through a `session`, and all times come from the event loop
or from `Peer.now`, so that tests can run the same code with a hub in memory and a virtual clock.
"""

import importlib.util

from jaxdec.errors import ConfigError

# The version of the rules that peers follow. A run of an earlier version continues with this one.
PROTOCOL = 5
UNRECORDED_PROTOCOL = 3  # The latest whose runs do not say with which one they began.


def check_installed() -> None:
    """Raises a `ConfigError` unless the packages of the extra "peers" are installed."""
    for module in ("nats", "aiohttp", "cryptography"):
        if importlib.util.find_spec(module) is None:
            raise ConfigError(
                f"peers and hubs need the module {module}: pip install 'jaxdec[peers]'"
            )
