"""Remembers the config files that this user has run or trusts, so that no other stored code runs.

A digest covers a file's source and the text of its path, because the file's folder joins
`sys.path`. Each is an empty file in the user's state folder, which no workdir can influence.
"""

import contextlib
import hashlib
import json
import os
import pathlib

from jaxdec.errors import ConfigError

granted: set[str] = set()  # The digests of this process, which also hold without a home folder.


def grant(path: str, source: str) -> None:
    """Allows this user's processes to execute `source` as the config file `path`."""
    granted.add(digest := _digest(path, source))
    with contextlib.suppress(OSError):  # Only later processes then have to be told again.
        os.makedirs(folder := _folder(), mode=0o700, exist_ok=True)
        pathlib.Path(folder, digest).touch()


def check(path: str, source: str) -> None:
    """Raises a `ConfigError` unless `grant` was called for this path and source."""
    digest = _digest(path, source)
    if digest not in granted and not os.path.exists(os.path.join(_folder(), digest)):
        raise ConfigError(
            f"the run stores the Python code of {path!r}, which you have not run on this machine, "
            "or only with an earlier jaxdec; read task.source in its config.json, and to execute "
            "it pass --trust_code or trust_code=True once, or else use jaxdec.load_arrays"
        )


def _digest(path: str, source: str) -> str:
    return hashlib.sha256(json.dumps([path, source]).encode()).hexdigest()


def _folder() -> str:
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    # A relative path could lead into a stranger's folder. Nothing exists below the null device.
    return os.path.join(state if os.path.isabs(state) else os.devnull, "jaxdec", "trusted")
