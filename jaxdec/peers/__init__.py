"""The protocol of `engine="peers"`: machines that join and leave a run, and meet at a NATS hub.

Nothing here imports JAX. `rounds` is a peer's loop. It talks through `peer` to a side process, in
which `member` keeps the peer's lease, changes the run's record, and moves files.
"""

import importlib.util

from jaxdec.errors import ConfigError

# The version of everything that peers exchange: records, requests and messages.
PROTOCOL = 1


def check_installed() -> None:
    """Raises a `ConfigError` unless the packages of the extra "peers" are installed."""
    for module in ("nats", "aiohttp", "cryptography"):
        if importlib.util.find_spec(module) is None:
            raise ConfigError(
                f"peers and hubs need the module {module}: pip install 'jaxdec[peers]'"
            )
