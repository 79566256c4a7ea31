"""Invitations, which tell a peer where the hub is, how to recognize it, and how to log in."""

import base64
import dataclasses
import os
import re
import urllib.parse

from jaxdec.contrib.peers.protocol import records
from jaxdec.errors import ConfigError

PREFIX = "jaxdec1:"
SCHEMES = ("tls", "wss")


@dataclasses.dataclass(frozen=True)
class Invitation:
    """The credentials of one member of a hub.

    Attributes:
      urls: The hub's addresses, in order of preference.
      member: The user name.
      password: The member's secret.
      certificate: The hub's certificate, or None to trust the system's authorities.
    """

    urls: tuple[str, ...]
    member: str
    password: str = dataclasses.field(repr=False)
    certificate: str | None = dataclasses.field(repr=False)

    def line(self) -> str:
        """Returns the invitation as one line of text, which is a secret."""
        return PREFIX + base64.urlsafe_b64encode(records.encode(self)).decode()


def read(given: str, field: str) -> Invitation:
    """Reads an invitation, given as its line, as the URL of a NATS server, or as a file of either.

    Raises:
      ConfigError: It is none of these. The message names `field`, and quotes no secret.

    >>> read("tls://ada:secret@nats.example.org:4222", "JAXDEC_HUB")
    Invitation(urls=('tls://nats.example.org:4222',), member='ada')
    """
    line = given.strip()
    if not line.startswith(PREFIX) and "://" not in line:
        try:
            with open(os.path.expanduser(given), errors="replace") as file:
                line = file.readline(2**14).strip()
        except OSError as error:
            shown = f"={given}" if re.fullmatch(r"[^:@]{1,200}", given) else ""
            raise ConfigError(
                f"{field}{shown} cannot be read ({error.strerror}); pass the file `invitation` "
                "that jaxdec hub writes, or its one line"
            ) from None
    try:
        found = _parse(line)
        is_encrypted = all(urllib.parse.urlsplit(url).scheme in SCHEMES for url in found.urls)
    except ValueError:
        raise ConfigError(
            f"{field} is not a complete invitation of this version of jaxdec; copy the file that "
            "jaxdec hub writes again, or pass tls://USER:PASSWORD@HOST:PORT"
        ) from None
    if not (found.urls and is_encrypted):
        raise ConfigError(f"{field} names a server without TLS; use tls:// or wss://")
    check_name(f"the user name in {field}", found.member)
    return found


def _parse(line: str) -> Invitation:
    if line.startswith(PREFIX):
        return records.parse(Invitation, base64.urlsafe_b64decode(line.removeprefix(PREFIX)))
    url = urllib.parse.urlsplit(line)
    if not (url.username and url.password):
        raise ValueError("no credentials")
    bare = url._replace(netloc=url.netloc.rpartition("@")[2]).geturl()
    return Invitation((bare,), url.username, urllib.parse.unquote(url.password), None)


def check_name(field: str, name: str) -> str:
    """Returns the name of a run or member, or raises a `ConfigError` if it is not allowed."""
    if not re.fullmatch(records.NAME, name):
        raise ConfigError(f"{field}={name!r} must be 1 to 32 letters, digits, '-' or '_'")
    return name


def split_address(field: str, address: str, port: int | None = None) -> tuple[str, int]:
    """Splits HOST:PORT. `port` is the default, without which the address must have a port.

    >>> split_address("--listen", "[::1]:4222"), split_address("--address", "example.org", 443)
    (('::1', 4222), ('example.org', 443))
    """
    try:
        url = urllib.parse.urlsplit(f"//{address}")
        port = port if url.port is None else url.port
        if url.hostname and port is not None and url.netloc == address and "@" not in address:
            return url.hostname, port
    except ValueError:
        pass
    raise ConfigError(f"{field}={address!r} must have the form HOST:PORT")


def join_address(host: str, port: int) -> str:
    """Returns HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def public_address(field: str, address: str | None, host: str, port: int) -> str:
    """Returns the address under which others reach a server that listens on `host` and `port`."""
    if address is None and host in ("0.0.0.0", "::"):
        raise ConfigError(
            f"{field} is missing, and {host} does not tell peers where to connect; set it to this "
            "machine's public name or IP address"
        )
    return join_address(*((host, port) if address is None else split_address(field, address, port)))
